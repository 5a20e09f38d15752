"""The chat service: CPU and latency per message, and memory per connection."""

import base64
import csv
import json
import os
import subprocess
import time

from ..resp import connect
from ..servers import Topology
from ..suite import Suite, Versus, positive
from ..system import Failure

WITH_PRESENCE = Topology(extra="tables: [{ index: 2, name: presence, mode: eventual, replicas: 3, "
                               "durability: interval }]")
# Columns of the load generator's last row.
TOTALS = {"stored": "messages", "stored_p50_ms": "ms", "stored_p99_ms": "ms",
          "delivered_p50_ms": "ms", "delivered_p99_ms": "ms", "refused": "messages",
          "lost": "messages"}
UNITS = {"cluster CPU": "us/message", "chat server CPU": "us/message", **TOTALS}
PASSWORD_HASH_BYTES = 19 << 20  # Argon2's working memory, which connections reuse
USERS, CONNECTIONS_PER_USER = 40, 50

suite = Suite(clients=1000, seconds=10.0)
suite.option("--messages", type=positive(int), default=3000, help="per second, from all clients")
suite.option("--rooms", type=positive(int), default=10_000, help="idle rooms in the last run")


def _start(bench, program):
    """Starts a cluster and a chat server."""
    cluster, ports = bench.fleet.start(program, WITH_PRESENCE), bench.fleet.reserve_ports("http")
    chat = bench.fleet.spawn("chat", [program.path, "--role", "chat", "--config", cluster.config,
                                      "--listen", f"127.0.0.1:{ports['http']}",
                                      "--log-level", "warn"], ports)
    chat.wait_ready(lambda: chat.http("/health"))
    return cluster, chat


def _run_load(bench, cluster, chat, direct, arguments):
    """Runs one load. CPU time counts from its first row to its last, which excludes the logins."""
    options = bench.options
    route = ["--direct"] if direct else ["--connect", f"127.0.0.1:{chat.ports['http']}"]
    generator = bench.fleet.spawn("load", [
        bench.generator.path, "--role", "chat", "--config", cluster.config, "--bench",
        "--clients", options.clients, "--messages", options.messages,
        "--duration", f"{round(options.seconds * 1000)}ms", *route, *arguments,
    ], stdout=subprocess.PIPE)
    samples = [(row, cluster.cpu(), chat.cpu()) for row in csv.DictReader(generator.process.stdout)]
    if generator.process.wait() != 0:
        raise Failure(f"the chat load failed:\n{generator.log_tail()}")
    *seconds, (total, _, _) = samples
    stored = sum(int(row["stored"]) for row, _, _ in seconds[1:])
    if not stored:
        raise Failure("no message was stored after the first second: use --seconds 3 or more")
    cluster_cpu, chat_cpu = ((seconds[-1][n] - seconds[0][n]) / 1000 / stored for n in (1, 2))
    return {"cluster CPU": cluster_cpu, "chat server CPU": chat_cpu,
            **{name: float(total[name]) for name in TOTALS if total[name]}}


@suite.section(Versus.QUORATE)
def messages(bench):
    """Clients in rooms of ten, on one chat server and three synced nodes."""
    sides, rooms = [_start(bench, program) for program in bench.programs], bench.options.rooms
    for case, direct, arguments in [("chat", False, []), ("direct", True, []),
                                    ("chat again", False, []),
                                    (f"{rooms:,} idle rooms", False, ["--idle-rooms", rooms])]:
        runs = [[_run_load(bench, *side, direct, arguments)] for side in sides]
        bench.report.add_rounds(case, UNITS, *runs)


def _open_websocket(port, token):
    """Returns a WebSocket connection that has logged in."""
    stream, nonce = connect(port), base64.b64encode(os.urandom(16)).decode()
    stream.sendall("GET /ws HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\n"
                   f"Connection: Upgrade\r\nSec-WebSocket-Key: {nonce}\r\n"
                   "Sec-WebSocket-Version: 13\r\n\r\n".encode())
    login = json.dumps({"request_id": 1, "method": "resume", "token": token}).encode()
    stream.sendall(bytes([0x81, 0x80 | len(login), 0, 0, 0, 0]) + login)  # text, masked with zeros
    received = b""
    while b'"name":' not in received:
        if not (piece := stream.recv(4096)):
            raise Failure(f"the chat server closed a connection after {received[-200:]!r}")
        received += piece
    return stream


@suite.section(Versus.QUORATE)
def connections(bench):
    """An upper bound on the chat server's memory per idle connection."""
    def measure(program):
        _, chat = _start(bench, program)
        accounts = ({"name": f"idle {n}", "password": "idle password"} for n in range(USERS))
        tokens = [json.loads(chat.http("/api/users", account))["token"] for account in accounts]
        # A new process has hashed exactly one password, so its reusable memory is known.
        chat.stop()
        chat.start()
        chat.wait_ready(lambda: chat.http("/health"))
        before = chat.resident() - PASSWORD_HASH_BYTES
        streams = [_open_websocket(chat.ports["http"], token)
                   for token in tokens for _ in range(CONNECTIONS_PER_USER)]
        time.sleep(1)  # lets the server release the buffers of idle connections
        growth = chat.resident() - before
        for stream in streams:
            stream.close()
        return {"memory": growth / 1024 / len(streams)}

    bench.add_each(f"{USERS * CONNECTIONS_PER_USER:,} connections", {"memory": "KiB/connection"},
                   measure)
