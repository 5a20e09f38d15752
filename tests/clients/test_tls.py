"""Tests TLS on every port with common clients and tools."""

import json
import os
import shutil
import signal
import socket
import subprocess

import pytest
from nodes import TIMEOUT, free_ports
from protected import ADMIN, PASSWORD, SECRET, TLS, Wire, basic, eventually, rest_of

LOGIN = ["--user", "admin", "--password-file", "admin.pass"]


def test_slow_reader_receives_large_values_and_messages_intact(protected, protocol):
    cluster = protected("")
    cluster.configure(ADMIN + TLS)
    cluster.start_all()
    writer, reader = cluster.admin(1, protocol=protocol), cluster.admin(2, protocol=protocol)
    values = {key: os.urandom(3_000_001) for key in cluster.keys("long")}
    with reader.pubsub() as listener:
        listener.subscribe("news")
        assert listener.get_message(timeout=TIMEOUT)["type"] == "subscribe"
        pipeline = writer.pipeline(transaction=False)
        for key, value in values.items():
            pipeline.set(key, value).get(key).get(key).publish("news", value)
        assert pipeline.execute() == [one for value in values.values() for one in (True, value, value, 1)]
        assert [listener.get_message(timeout=TIMEOUT)["data"] for _ in values] == [*values.values()]
    assert reader.mget(values) == [*values.values()]


@pytest.mark.skipif(not shutil.which("redis-cli"), reason="SKIPPED: no redis-cli")
def test_redis_cli_connects(protected):
    cluster = protected(TLS).start_all()
    cli = ["redis-cli", "-p", cluster.client_ports[0], "--tls", "--cacert", cluster.ca]
    shown = ["--cert", "certs/client.crt", "--key", "certs/client.key"]
    assert cluster.run(*cli, *shown, "ping").stdout == "PONG\n"
    assert "PONG" not in cluster.run(*cli, "ping").stdout


def test_tls_on_a_dedicated_or_shared_port(protected):
    cluster = protected("")
    [own] = free_ports(1)
    cluster.head = cluster.head.replace("id: 1,", f"id: 1, tls_client: {own},")
    cluster.configure(ADMIN + "tls: { dir: certs, clients: optional }")
    first, second, _ = cluster.start_all().client_ports
    for port, tls in [(own, True), (first, False), (second, True), (second, False)]:
        assert Wire(cluster.dial(port, tls and cluster.context())).call("PING").startswith("-NOAUTH")
    assert Wire(cluster.dial(own)).call("PING") == "-ERR this port requires TLS"


def test_a_renewal_keeps_names_users_and_permissions(protected):
    cluster = protected(ADMIN + TLS)
    certs = cluster.directory / "certs"
    assert cluster.tool("certs", "certs", "--name", "db.example").returncode == 0
    (certs / "node-1.key").chmod(0o640)
    before = (certs / "client-admin.crt").read_text()
    assert cluster.tool("certs", "certs", "--days", 3).returncode == 0
    assert (certs / "client-admin.crt").read_text() != before
    assert (certs / "node-1.key").stat().st_mode & 0o777 == 0o640
    shutil.copy(certs / "client.key", certs / "ca.key")
    assert "is not the key" in cluster.tool("certs", "certs").stderr
    cluster.start_all().wait_log(1, "days: renew it")
    assert ("DNS", "db.example") in cluster.wire(1).stream.getpeercert()["subjectAltName"]


def test_tools_authenticate(protected):
    cluster = protected(ADMIN + TLS).start_all()
    at = ["--port", cluster.client_ports[0], "--tls", "--cacert", cluster.ca]
    load = ["--json", "--requests", 64, "--clients", 2, "--pipeline", 16, "--keys", 5, "--prefill"]
    summary = json.loads(cluster.tool("bench", *at, *LOGIN, *load, "--value-size", 500_000).stdout)
    assert (summary["ops"], summary["errors"]) == (64, 0)
    for words in (["status"], ["backup", "saved"], ["restore", "saved", "--force"]):
        done = cluster.tool("admin", *LOGIN, *words)
        assert done.returncode == 0, done.stderr
    assert cluster.tool("client", *at, *LOGIN, "dbsize").stdout == "5\n"
    assert "--password-file" in cluster.tool("admin", "status").stderr
    assert "WRONGPASS" in cluster.tool("bench", *at, "--password-file", "secret.pass").stderr
    assert "UnknownIssuer" in cluster.tool("client", *at[:3], *LOGIN, "ping").stderr
    chat = [os.environ["QUORATE_BINARY"], "--role", "chat", "--config", "cluster.yaml", "--listen", "127.0.0.1:0"]
    chat += ["--cluster-user", "admin", "--cluster-password-file", "admin.pass"]
    cluster.closing.callback(cluster.closing.enter_context(subprocess.Popen(chat, cwd=cluster.directory)).kill)
    admin = cluster.admin(1)
    eventually("the chat server says that it is there", lambda: admin.keys("chat:*"))


def test_http_needs_a_token_a_user_or_a_certificate(protected):
    cluster = protected(ADMIN + TLS + "http_token: { file: secret.pass }").start_all()
    assert cluster.root(1).call("ACL SETUSER ann on >pw ~a +set") == "+OK"
    paths = ["/health", "/metrics", "/put?key=a&value=1", "/put?key=b&value=1", "/tables/0/keys/a"]
    for headers, identity, statuses in [
        ({}, None, [200, 401, 401, 401, 401]),
        ({"Authorization": f"Bearer {SECRET}x"}, None, [200, 401, 401, 401, 401]),
        ({"Authorization": f"Bearer {SECRET}"}, None, [200] * 5),
        (basic("admin", "wrong"), None, [200, 401, 401, 401, 401]),
        (basic("admin", PASSWORD), None, [200] * 5),
        (basic("ann", "pw"), None, [200, 403, 200, 403, 403]),
        ({}, "certs/client", [200, 200, 401, 401, 401]),
        ({}, "certs/client-admin", [200] * 5),
        ({"Sec-Fetch-Site": "cross-site"}, "certs/client-admin", [200, 200, 403, 403, 200]),
    ]:
        assert [cluster.http(2, path, headers, identity)[0] for path in paths] == statuses
    plain = cluster.dial(cluster.http_ports[0])
    plain.sendall(b"GET /status HTTP/1.1\r\n\r\n")
    assert rest_of(plain).endswith(b'{"error":"this port requires HTTPS"}')


def test_sighup_reloads_certificates_and_the_log_level(protected):
    cluster = protected(ADMIN + TLS + "log: { level: error }").start_all()
    standing = cluster.root(1)

    def serials():
        ports = (cluster.client_ports[0], cluster.peer_ports[0], cluster.http_ports[0])
        return {cluster.dial(port, cluster.context()).getpeercert()["serialNumber"] for port in ports}

    before = serials()
    shutil.copy(cluster.directory / "certs/node-2.key", cluster.directory / "certs/node-1.key")
    cluster.processes[1].send_signal(signal.SIGHUP)
    cluster.wait_log(1, "keeping the old ones")
    assert serials() == before and "INFO" not in cluster.log(1)
    assert cluster.tool("certs", "certs").returncode == 0
    cluster.configure(ADMIN + TLS + "log: { level: info }")
    cluster.processes[1].send_signal(signal.SIGHUP)
    cluster.wait_log(1, "reloaded certificates")
    assert not serials() & before
    cluster.restart(2)
    assert standing.call("PING") == "+PONG"


def test_supervisor_is_notified_of_start_and_stop(protected, monkeypatch):
    cluster = protected(ADMIN + TLS)
    monkeypatch.chdir(cluster.directory)
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind("notify")
        supervisor.settimeout(TIMEOUT)
        cluster.start(1)
        assert supervisor.recv(100).startswith(b"READY=1\n")
        with cluster.processes.pop(1) as node:
            limits = cluster.run("grep", "core", f"/proc/{node.pid}/limits").stdout
            node.terminate()
            assert supervisor.recv(100) == b"STOPPING=1"
    assert limits.split()[4:6] == ["0", "0"]
