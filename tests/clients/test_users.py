"""Tests that users are cluster-wide and stay consistent across node failures."""

import hashlib
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor

from protected import ADMIN, PASSWORD, SECRET, basic, eventually, rest_of

ALL = (1, 2, 3)


def test_acl_change_applies_to_the_next_command_on_every_node(protected):
    cluster = protected(ADMIN).start_all()
    admins = [cluster.root(node) for node in ALL]
    assert cluster.wire(1).call("GET a").startswith("-NOAUTH")
    assert admins[0].call("ACL SETUSER ann on >pw +@all") == "+OK"
    anns = [cluster.wire(node, "ann pw") for node in ALL * 2]
    for n in range(12):
        assert admins[n % 3].call(f"ACL SETUSER ann resetkeys ~{n}:*") == "+OK"
        for ann in anns:
            assert ann.call(f"SET {n}:a 1") == "+OK"
            assert ann.call(f"MGET {n}:a {n - 1}:a").startswith("-NOPERM")
    assert [one["user"] for one in cluster.admin(2).client_list()].count("ann") == 2
    latest = cluster.admin(2, decode_responses=True).acl_log(1)[0]
    assert (latest["username"], latest["object"], latest["count"]) == ("ann", "10:a", 2)
    assert admins[2].call("CLIENT KILL USER ann") == ":2"
    assert admins[0].call("ACL DELUSER ann nobody") == ":1"
    assert [rest_of(ann.stream) for ann in anns] == [b""] * 6


def test_concurrent_acl_changes_are_each_applied_once(protected):
    cluster = protected(ADMIN).start_all()

    def grant(node):
        admin = cluster.root(node)
        return {admin.call(f"ACL SETUSER ann (~{node}:{n})") for n in range(15)}

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(grant, ALL)) == [{"+OK"}] * 3
    for node in ALL:
        granted = [selector[3] for selector in cluster.root(node).call("ACL GETUSER ann")[-1]]
        assert sorted(granted) == sorted(f"~{node}:{n}" for node in ALL for n in range(15))


def test_returning_node_enforces_the_latest_users(protected):
    cluster = protected(ADMIN).start_all()
    admin = cluster.root(2)
    assert admin.call("ACL SETUSER ann on >pw ~* +@all") == "+OK"
    # Node 1 leads the partition that stores the users. The request is queued until node 1 resumes.
    ann = cluster.wire(1, "ann pw")
    cluster.processes[1].send_signal(signal.SIGSTOP)
    assert admin.call("ACL SETUSER ann -set") == "+OK"
    ann.send("SET a 1")
    cluster.processes[1].send_signal(signal.SIGCONT)
    assert ann.reply() == "", "the node closes the connections from before its absence"
    assert cluster.wire(1, "ann pw").call("SET a 1").startswith("-NOPERM")
    for old, new, loses_disk in [("pw", "second", False), ("second", "third", True)]:
        cluster.start_all().kill(3)
        assert admin.call(f"ACL SETUSER ann resetpass >{new}") == "+OK"
        if loses_disk:
            shutil.rmtree(cluster.directory / "data/node-3")
        cluster.start(3)
        early = cluster.wire(3)
        early.send(f"AUTH ann {old}", "INCR a", "QUIT")
        rest_of(early.stream)
        assert cluster.start_all().wire(3, f"ann {new}").call("GET a") == "$-1"


def test_frozen_node_distinguishes_a_recreated_user_from_the_deleted_one(protected):
    cluster = protected(ADMIN).start_all()
    admin = cluster.root(1)
    assert admin.call("ACL SETUSER ann on >pw ~* +@all") == "+OK"
    ann = cluster.wire(3, "ann pw")
    cluster.processes[3].send_signal(signal.SIGSTOP)
    assert [admin.call("ACL DELUSER ann"), admin.call("ACL SETUSER ann on >new ~* +@all")] == [":1", "+OK"]
    ann.send("GET a")
    cluster.processes[3].send_signal(signal.SIGCONT)
    assert rest_of(ann.stream) == b""


def test_stale_node_without_authentication_cannot_create_users(protected):
    cluster = protected("insecure: true").start_all()
    cluster.kill(3)
    assert cluster.wire(1).call("CONFIG SET requirepass pw") == "+OK"
    cluster.kill(1)
    cluster.kill(2)
    cluster.start(3)
    thief = cluster.wire(3)
    assert thief.call("ACL WHOAMI") == "default"
    thief.send("ACL SETUSER thief on nopass +@all")
    cluster.start_all()
    assert b"+OK" not in rest_of(thief.stream)
    admin = cluster.wire(3, "pw")
    # A deleted user cannot create a user through queued commands either.
    assert admin.call("ACL SETUSER ann on >pw +@all") == "+OK"
    ann = cluster.wire(2, "ann pw")
    ann.send("MULTI", "ACL DELUSER ann", "ACL SETUSER ann", "EXEC")
    rest_of(ann.stream)
    assert admin.call("ACL USERS") == ["default"]


def test_a_node_without_a_majority_keeps_its_users_and_checks_logins_again(protected):
    carts = "tables: [{ index: 2, mode: eventual, replicas: 3 }]\nlimits: { failover_wait: 1s }\n"
    cluster = protected(carts + "insecure: true").start_all()
    admin = cluster.wire(1)
    assert admin.call("CONFIG SET requirepass old") == "+OK"
    cluster.kill(3)
    assert admin.call("CONFIG SET requirepass new") == "+OK"
    cluster.kill(1)
    cluster.kill(2)
    cluster.start(3)
    assert cluster.wire(3).call("GET a").startswith("-NOAUTH")
    assert cluster.http(3, "/status")[0] == 401
    thief = cluster.wire(3, "old")
    assert "to confirm its users" in thief.call("SET a 1")
    assert "to confirm its users" in thief.call("ACL SETUSER thief on nopass +@all")
    assert [thief.call("SELECT 2"), thief.call("SET cart 1")] == ["+OK", "+OK"]
    cluster.start_all()
    assert rest_of(thief.stream) == b""
    assert cluster.wire(3, "new").call("ACL USERS") == ["default"]


def test_latest_change_wins_between_config_file_and_commands(protected, monkeypatch):
    monkeypatch.setenv("BOB", "by-variable")
    hashed = hashlib.sha256(b"by-hash").hexdigest()
    bob = f'  - {{ name: bob, password: [{{ env: BOB }}, {{ sha256: "{hashed}" }}], rules: +ping }}\n'
    cluster = protected(ADMIN + bob).start_all()
    for password in ("by-variable", "by-hash"):
        assert cluster.wire(2, f"bob {password}").call("PING") == "+PONG"
    assert cluster.root(1).call("ACL DELUSER bob") == ":1"
    assert cluster.root(1).call("ACL SETUSER ann") == "+OK"
    cluster.restart(*ALL)
    assert cluster.root(3).call("ACL USERS") == ["admin", "ann", "default"]
    (cluster.directory / "admin.pass").write_text("rotated")
    cluster.restart(3)
    admin = cluster.wire(1)
    eventually("node 1 takes it", lambda: admin.call("AUTH admin rotated") == "+OK")
    assert admin.call("ACL USERS") == ["admin", "ann", "default"]
    assert admin.call("ACL LOAD") == "+OK"
    assert cluster.wire(2, "admin rotated").call("ACL USERS") == ["admin", "bob", "default"]


def test_an_acl_file_is_saved_and_loaded(protected):
    cluster = protected("acl_file: users.acl\n")
    file = cluster.directory / "users.acl"
    file.write_text(f"user admin on >{PASSWORD} ~* +@all -shutdown\n")
    admin = cluster.start_all().root(1)
    assert [admin.call("ACL SETUSER ann (+get ~a)"), admin.call("ACL SAVE")] == ["+OK", "+OK"]
    saved = file.read_text()
    assert saved.splitlines() == admin.call("ACL LIST")
    assert admin.call("ACL DELUSER ann") == ":1"
    cluster.restart(*ALL)
    admin = cluster.root(2)
    file.write_text(saved + "user bob on mistyped-password\n")
    assert admin.call("ACL LOAD").startswith(f"-ERR {file}:4: rule 2: Syntax error.")
    assert admin.call("ACL USERS") == ["admin", "default"]
    file.write_text(saved)
    assert admin.call("ACL LOAD") == "+OK"
    assert cluster.root(3).call("ACL LIST") == saved.splitlines()


def test_rule_changes_apply_to_commands_in_progress(protected):
    cluster = protected(ADMIN).start_all()
    admin = cluster.root(1)
    assert admin.call("ACL SETUSER ann on >pw ~* &* +@all") == "+OK"
    queued, waiting, monitor, lost, kept = (cluster.wire(2, "ann pw") for _ in range(5))
    assert [queued.call(line) for line in ("MULTI", "SET a 1", "SET b 1")][-1] == "+QUEUED"
    waiting.send("BLPOP b 0")
    watcher = cluster.admin(2)
    eventually("it waits", lambda: watcher.info()["blocked_clients"])
    lost.call("SUBSCRIBE a b")
    lost.reply()
    kept.call("SUBSCRIBE a")
    assert monitor.call("MONITOR") == "+OK"
    assert admin.call("ACL SETUSER ann resetkeys ~a resetchannels &a -monitor") == "+OK"
    assert [rest_of(one.stream) for one in (waiting, monitor, lost)] == [b""] * 3
    assert queued.call("EXEC").startswith("-EXECABORT")
    assert [admin.call("EXISTS a b"), admin.call("PUBLISH a hello")] == [":0", ":1"]
    assert kept.reply() == ["message", "a", "hello"]
    queued.send("RESET", "GET a")
    assert [queued.reply(), queued.reply()[:7]] == ["+RESET", "-NOAUTH"]


def test_a_script_has_its_callers_rights_wherever_it_runs(protected):
    cluster = protected(ADMIN).start_all()
    assert cluster.root(1).call("ACL SETUSER ann on >pw ~ann:* +@all") == "+OK"
    ann, own = cluster.wire(1, "ann pw"), cluster.keys("ann")
    # Run on each leader, under locks, and as a long script.
    for keys, loops in [*(([key], 1) for key in own), (own, 1), (own, 20_000_000)]:
        script = f"for i = 1, {loops} do end return redis.call('set', ARGV[1], 1)"
        call = f'EVAL "{script}" {len(keys)} {" ".join(keys)}'
        ann.send(f"{call} {keys[0]}", 'EVAL "return 1" 1 other', f"{call} {{{keys[0]}}}")
        assert [ann.reply()[:13] for _ in range(3)] == ["+OK", "-NOPERM No pe", "-ERR ACL fail"]
    assert cluster.root(1).call("DBSIZE") == ":3"
    assert cluster.root(1).call("ACL LOG 1")[0][5] == "lua"


def test_password_guessing_is_throttled_across_connections(protected):
    cluster = protected(ADMIN).start_all()
    guessers = [cluster.wire(1) for _ in range(60)]
    began = time.monotonic()
    for guesser in guessers:
        guesser.send("AUTH ann guess")
    assert cluster.root(1).call("PING") == "+PONG"
    replies = [guesser.reply().split()[0] for guesser in guessers]
    assert set(replies) == {"-WRONGPASS", "-TRYAGAIN"}
    assert replies.count("-WRONGPASS") <= 2 * (6 + 5 * (time.monotonic() - began))


def test_no_secret_is_shown_anywhere(protected):
    lines = f"secret: {SECRET}\nhttp_token: {{ file: secret.pass }}\nlog: {{ level: trace }}\n"
    cluster = protected(ADMIN + lines).start_all()
    admin, monitor = cluster.root(1), cluster.root(1)
    assert [admin.call("CONFIG SET slowlog-log-slower-than 0"), monitor.call("MONITOR")] == ["+OK"] * 2
    secretive = [f"AUTH admin {PASSWORD}", "AUTH admin hush1", "HELLO 2 AUTH admin hush2",
                 "ACL SETUSER ann >hush3", "CONFIG SET hz 10 requirepass hush4"]
    for line in [*secretive, "MULTI", *secretive, "EXEC", "ECHO end"]:
        admin.call(line)
    cluster.wait_log(1, "failed login as admin from 127.0.0.1")
    shown = [cluster.http(1, path, basic("admin", PASSWORD)) for path in ("/status", "/metrics")]
    while "ECHO" not in shown[-1]:
        shown.append(monitor.reply())
    shown += [admin.call(line) for line in ("SLOWLOG GET 100", "CONFIG GET *", "ACL LOG", "ACL LIST")]
    shown = str([shown, cluster.admin(1).info("all"), *map(cluster.log, ALL)])
    assert "(redacted)" in shown and "secret contains a plaintext secret" in shown
    assert [secret for secret in (PASSWORD, SECRET, "hush") if secret in shown] == []
    for lines in ("requirepass: 4711", "users: ann >4711", "users: [ann >4711]", "secret: { x4711 }",
                  "users: [{ name: a, rules: on 4711 }]", "users: [{ name: a, password:4711 }]"):
        cluster.configure(lines)
        checked = cluster.tool("doctor")
        line = len(cluster.head.splitlines()) + 1
        assert checked.returncode == 2 and f"cluster.yaml:{line}:" in checked.stderr
        assert "4711" not in checked.stderr


def test_a_node_does_not_listen_beyond_loopback_with_open_ports(protected):
    cluster = protected("")
    for lines, lacks in [("", ["requirepass:", "secret:"]), (ADMIN, ["secret:"]),
                         ("tls: { dir: certs, clients: optional }", ["requirepass:"]),
                         ("tls: { dir: certs }", []), (ADMIN + "secret: { file: secret.pass }", []),
                         ("insecure: true", [])]:
        cluster.configure(f"bind: 0.0.0.0\n{lines}")
        result = cluster.tool("node" if lacks else "doctor", "--id", 1)
        assert result.returncode in ([2] if lacks else [0, 3]), result.stderr
        assert [line for line in ("requirepass:", "secret:") if line in result.stderr] == lacks
    cluster.configure("insecure: true")
    cluster.start_all().wait_log(1, "`insecure: true`")
    assert "`insecure: true`" in cluster.http(1, "/status")[1]
    rebound = {"Host": "evil.example", "User-Agent": "Mozilla/5.0", "Sec-Fetch-Site": "same-origin"}
    assert cluster.http(1, "/put?key=a&value=1", rebound)[0] == 403
    for made_up in ({"Authorization": "Bearer x"}, basic("default", "x")):
        assert cluster.http(1, "/put?key=a&value=1", {**rebound, **made_up})[0] == 403
    image = {"Host": "0.0.0.0:1", "User-Agent": "Mozilla/5.0"}
    assert cluster.http(1, "/put?key=a&value=1", image)[0] == 403
    assert cluster.http(1, "/put?key=a&value=1", {**rebound, "Host": "localhost:1"})[0] == 200


def test_config_mistake_does_not_leave_a_node_unprotected(protected):
    cluster = protected("")
    for line, expected in [("requirepass: #abc", "in quotes"),
                       ('users: [{ name: ann, rules: "nopass +acl" }]', "for the user ann"),
                       ('users: [{ name: default, rules: "nopass ~* +@all" }]', "for the user default"),
                       ('users: [{ name: default, rules: "nopass ~* +@all -@admin" }]', None)]:
        cluster.configure(f"bind: 0.0.0.0\nsecret: {{ file: secret.pass }}\n{line}")
        result = cluster.tool("doctor", "--id", 1)
        assert expected in result.stderr if expected else result.returncode in (0, 3), result.stderr
