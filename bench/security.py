#!/usr/bin/env python3
"""What rules of users and TLS cost one node in memory: ratios from interleaved runs.

How ratios are made and what they are worth is told in bench/README.md.

Sections (--only):
  rules       GET and SET of a user with twenty rules / of the default user, P=16
  tls         GET and SET by TLS / without, and / redis-server by TLS, P=16
  handshakes  connections that shake hands in full, ask PING and leave / redis-server
"""

import argparse
import socket
import ssl
import sys
import time
from functools import partial
from pathlib import Path

from durable import DurableFleet, Report, asked, fill, in_turn, measured, run_sections
from peers import Failure, Server, called, names, wait_ready
from scripts import compare
from values import encoded

MIXES = ("get", "set")
# The pattern that allows the generator's keys is the last that is tried.
RULES = """~cart:* ~user:*:name %R~stock:* %W~audit:* ~job:[0-9]* ~lock:* ~keep:* ~key:*
&news.* &alerts +@read +@write +@connection +@transaction -@dangerous -keys -sort +info
+client|id -object|freq""".split()

GOALS = {}
for _mix in MIXES:
    GOALS["twenty rules", _mix, "server CPU"] = ("most", 1.03)
    GOALS["tls / plain", _mix, "throughput"] = ("least", 0.6)
    GOALS["tls / redis", _mix, "throughput"] = ("least", 1.0)


def with_tls(fleet):
    """Starts ours and Redis with one certificate. Each speaks TLS at the port after its own."""
    ours, redis = (Server(name, fleet.free_base() + 1) for name in ("quorate", "redis"))
    port, config, certs = ours.port, fleet.folder / "cluster.yaml", fleet.folder / "certs"
    ports = f"client: {port}, tls_client: {port + 1}, peer: {port + 100}, http: {port + 200}"
    config.write_text(f"""cluster: bench
nodes: [{{ id: 1, host: 127.0.0.1, {ports} }}]
defaults: {{ mode: strong, replicas: 1, durability: none }}
tls: {{ dir: {certs}, client_certificates: false }}
""")
    quorate = [fleet.options.quorate, "--config", str(config), "--role"]
    called([*quorate, "certs", str(certs)], 10)
    theirs = f"""redis-server --bind 127.0.0.1 --port {redis.port} --tls-port {redis.port + 1}
        --tls-cert-file certs/node-1.crt --tls-key-file certs/node-1.key --tls-auth-clients no"""
    for server, command in [(ours, [*quorate, "node", "--id", "1", "--arbiters", "1"]),
                            (redis, [*theirs.split(), "--save", ""])]:
        wait_ready(server, server.port, fleet.start(server, command, server.name))
        fill(fleet.options, server)
    return ours, redis, str(certs / "ca.crt")


def load(options, server, port, mix, login, seed):
    words = [options.quorate, "--role", "bench", "--json", "--port", str(port), "--mix", mix]
    words += ["--pipeline", "16", "--keys", str(options.keys), "--seed", str(seed), *login]
    return measured(options, server, [*words, "--duration", f"{int(options.seconds * 1000)}ms"])


def rules(options, report):
    report.title(f"a user with {len(RULES)} rules / the default user, P=16")
    with DurableFleet(options) as fleet:
        server, password = fleet.quorate(), fleet.folder / "password"
        password.write_text("bench")
        reply = asked(server.port, encoded("ACL", "SETUSER", "ruled", "on", ">bench", *RULES))
        if reply != b"+OK\r\n":
            raise Failure(f"ACL SETUSER was answered with {reply}")
        fill(options, server)
        for mix in MIXES:
            logins = ["--user", "ruled", "--password-file", str(password)], []
            sides = [partial(load, options, server, server.port, mix, login) for login in logins]
            report.runs("twenty rules", mix, *in_turn(options, *sides))


def tls(options, report):
    report.title("by TLS / without, and / redis-server by TLS, P=16")
    with DurableFleet(options) as fleet:
        ours, redis, authority = with_tls(fleet)
        login = ["--tls", "--cacert", authority]
        for mix in MIXES:
            sides = [partial(load, options, one, one.port + 1, mix, login) for one in (ours, redis)]
            plain = partial(load, options, ours, ours.port, mix, [])
            encrypted, theirs, unencrypted = in_turn(options, *sides, plain)
            report.runs("tls / plain", mix, encrypted, unencrypted)
            report.runs("tls / redis", mix, encrypted, theirs)


def shake_hands(options, port, context):
    count, end = 0, time.monotonic() + options.seconds
    while time.monotonic() < end:
        plain = socket.create_connection(("127.0.0.1", port), 5)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with context.wrap_socket(plain, server_hostname="127.0.0.1") as client:
            client.sendall(b"PING\r\n")
            if client.recv(64) != b"+PONG\r\n":
                raise Failure(f"port {port} does not answer PING")
        count += 1
    return count


def handshakes(options, report):
    report.title("full handshakes of one client / redis-server")
    with DurableFleet(options) as fleet:
        *servers, authority = with_tls(fleet)
        context = ssl.create_default_context(cafile=authority)
        sides = [(one, partial(shake_hands, options, one.port + 1, context)) for one in servers]
        compare(options, report, "handshakes", "c=1", *sides)


SECTIONS = {"rules": rules, "tls": tls, "handshakes": handshakes}


def arguments():
    parser = argparse.ArgumentParser(prog="bench/security.sh", description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", type=names(SECTIONS), metavar="SECTION,..", help="default all")
    add("--rounds", type=int, default=7, help="rounds after the warm-up (7)")
    add("--seconds", type=float, default=0.6, help="of each run (0.6)")
    add("--keys", type=int, default=100_000, help="(100000)")
    add("--quorate", default="target/release/quorate", help="the binary")
    add("--base", type=int, default=28000, help="ports are looked for from here (28000)")
    add("--limit", type=int, default=600, help="seconds after which it gives up (600)")
    add("--csv", type=Path, default=Path("bench/results/security.csv"), help="where ratios are kept")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("there must be a round, and it must take time")
    options.generator = options.quorate = str(Path(options.quorate).resolve())
    return options


if __name__ == "__main__":
    sys.exit(run_sections(arguments(), Report(GOALS), SECTIONS))
