"""Starts and stops servers on loopback. No process outlives the Fleet that started it."""

import contextlib
import http.client
import json
import re
import shutil
import socket
import subprocess
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

from . import programs, resp
from .system import Failure, output_of, wait_until

START_TIMEOUT = 180  # seconds; enough for valgrind on a busy machine
STOP_TIMEOUT = 5  # seconds from SIGTERM to SIGKILL


@dataclass(frozen=True)
class Topology:
    """The configuration of a Quorate cluster: one process for each node.

    Redis and Valkey run as one server with the closest durability:

    none      no persistence
    sync      appendfsync always
    interval  appendfsync everysec; if replicated, a primary and one replica in memory instead,
              and the load generator sends WAIT 1 0 after each pipeline
    """

    nodes: int = 3
    replicas: int = 3
    durability: str = "sync"
    partitions: int = None  # a fixed count
    mode: str = "strong"
    workers: int = 1  # threads per node
    tls: bool = False  # adds a TLS port to each node
    connections: int = None  # raises the limit on clients per node
    round_trip_us: int = 0  # delays the traffic between Quorate's nodes
    sync_us: int = 0  # makes each sync sleep this long instead, in Quorate and in Redis
    extra: str = ""  # more lines for cluster.yaml


IN_MEMORY = Topology(nodes=1, replicas=1, durability="none")
SHARDED_IN_MEMORY = Topology(replicas=1, durability="none")
SYNCED = Topology()  # one partition, led by node 1, which the clients connect to
SPREAD = Topology(partitions=60)


@dataclass
class Node:
    """One child process, with its ports by purpose: client, peer, http, tls_client."""

    command: list
    log: Path
    ports: dict = field(default_factory=dict)
    process: subprocess.Popen = None

    @property
    def port(self):
        return self.ports["client"]

    def start(self, **pipes):
        with open(self.log, "ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **pipes}
            self.process = subprocess.Popen([str(word) for word in self.command], text=True,
                                            cwd=self.log.parent, **streams)

    def stop(self, kill=False):
        if not kill:
            self.process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(STOP_TIMEOUT)
        self.process.kill()
        self.process.wait()

    def restart(self):
        """Starts a stopped server and returns the seconds until it serves a key."""
        start = time.monotonic()
        self.start()
        self.wait_ready()
        return time.monotonic() - start

    def wait_ready(self, probe=None):
        """Polls until `probe` returns without an error. The default probe reads a key."""
        error = None

        def is_ready():
            nonlocal error
            if self.process.poll() is not None:
                raise Failure(f"exit status {self.process.returncode}")
            try:
                probe() if probe else resp.call(self.port, "EXISTS", resp.key(0))
            except (OSError, Failure) as latest:
                error = latest
                return False
            return True

        try:
            wait_until("it is ready", is_ready, START_TIMEOUT)
        except Failure as failure:
            raise Failure(f"{self.log.stem} did not start: {failure} (last probe: {error})\n"
                          f"{self.log_tail()}") from None

    def log_tail(self):
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-10:])

    def http(self, path, body=None):
        """Sends a GET, or a POST of `body` as JSON, and returns the body of the response."""
        connection = http.client.HTTPConnection("127.0.0.1", self.ports["http"], timeout=60)
        with contextlib.closing(connection):
            connection.request("POST" if body else "GET", path, body and json.dumps(body),
                               {"content-type": "application/json"})
            response = connection.getresponse()
            if response.status >= 300:
                raise Failure(f"{path} returned HTTP status {response.status}")
            return response.read()

    def status(self):
        return json.loads(self.http("/status"))

    def cpu(self):
        """Returns the process's CPU time in nanoseconds, including threads that have exited."""
        # The clock ID that clock_getcpuclockid(3) returns on Linux; Python does not wrap that call.
        return time.clock_gettime_ns(~self.process.pid << 3 | 2)

    def thread_cpu(self):
        """Returns the CPU time of each running thread in nanoseconds, by thread ID."""
        times = {}
        for thread in Path(f"/proc/{self.process.pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has exited
                times[thread.name] = int((thread / "schedstat").read_text().split()[0])
        return times

    def proc_field(self, file, name):
        """Returns the number after `name:` in a file of /proc/PID."""
        text = Path(f"/proc/{self.process.pid}/{file}").read_text()
        return int(re.search(rf"^{name}:\s*(\d+)", text, re.MULTILINE)[1])

    def resident(self):
        """Returns the resident set size in bytes."""
        return self.proc_field("status", "VmRSS") * 1024


@dataclass
class Server:
    """The processes that serve one set of keys. Clients connect to the first node by default."""

    program: object
    directory: Path
    nodes: list = field(default_factory=list)
    wait: int = 0  # replicas that a client must WAIT for

    @property
    def port(self):
        return self.nodes[0].port

    @property
    def config(self):
        return self.directory / "cluster.yaml"

    def node_port(self, index):
        """Returns the client port of a node. Redis has only one port that accepts writes."""
        return self.nodes[index % len(self.nodes)].port if self.program.is_quorate else self.port

    def cpu(self):
        """Returns the CPU time of all nodes in nanoseconds, or None if they work in child processes."""
        return None if self.program.name == "postgres" else sum(node.cpu() for node in self.nodes)

    def resident(self):
        return sum(node.resident() for node in self.nodes)

    def data_files(self):
        """Returns the size in bytes of each data file, by path."""
        sizes = {}
        for file in (self.directory / "data").rglob("*"):
            with contextlib.suppress(FileNotFoundError):  # compaction deleted it
                if file.is_file():
                    sizes[file] = file.stat().st_size
        return sizes

    def admin(self, *arguments):
        """Runs Quorate's `admin` tool, and returns its output."""
        return output_of([self.program.path, "--role", "admin", "--yes", "--config", self.config, *arguments])

    def ask_sentinel(self):
        """Returns the index of the node to which Quorate's last Sentinel sends clients."""
        sentinel = self.nodes[-1].ports["sentinel"]
        _, port = resp.call(sentinel, "SENTINEL", "get-master-addr-by-name", "mymaster")
        return [node.port for node in self.nodes].index(int(port))

    def leader_counts(self, partitions):
        """Returns how many of the default table's `partitions` each node leads."""
        return [sum(partition < partitions for partition in node["partitions_led"])
                for node in self.nodes[0].status()["nodes"]]


class Fleet:
    """The owner of a temporary directory, reserved ports and child processes."""

    def __init__(self, quorate, parent_directory=None):
        self.quorate = quorate  # creates the TLS certificates
        self.directory = Path(tempfile.mkdtemp(prefix="quorate-bench-", dir=parent_directory))
        self.nodes = []
        self.reservations = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop_all()
        shutil.rmtree(self.directory, ignore_errors=True)

    def stop_all(self):
        """Kills all processes and deletes their data."""
        while self.nodes:
            if self.nodes[-1].process:
                self.nodes[-1].stop(kill=True)
            self.nodes.pop()
        while self.reservations:
            self.reservations.pop().close()
        for directory in self.directory.glob("server-*"):
            shutil.rmtree(directory, ignore_errors=True)

    def reserve_ports(self, *purposes):
        """Returns a free port for each purpose.

        Each port stays bound with SO_REUSEADDR but does not listen. Linux then lets a server bind
        the port explicitly, and assigns it to no other socket, even while the server restarts.
        """
        ports = {}
        for purpose in purposes:
            reservation = socket.socket()
            self.reservations.append(reservation)
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reservation.bind(("127.0.0.1", 0))
            ports[purpose] = reservation.getsockname()[1]
        return ports

    def new_server(self, program):
        """Returns a server that has an empty data directory and no nodes."""
        directory = Path(tempfile.mkdtemp(prefix="server-", dir=self.directory))
        (directory / "data").mkdir()
        return Server(program, directory)

    def spawn(self, name, command, ports=None, **pipes):
        """Starts a process without waiting for it to be ready."""
        node = Node(command, self.directory / f"{name}-{len(self.nodes) + 1}.log", ports or {})
        self.nodes.append(node)
        node.start(**pipes)
        return node

    def start(self, program, topology, wrapper=()):
        """Starts a server and waits until it is ready. `wrapper` precedes its command."""
        server = self.new_server(program)
        if topology.sync_us:
            library = programs.native("slow_sync", self.directory, "-shared", "-fPIC")
            wrapper = ["env", f"LD_PRELOAD={library}", f"SYNC_US={topology.sync_us}", *wrapper]
        if program.is_quorate:
            self._start_quorate(server, topology, wrapper)
        else:
            self._start_redis(server, topology, wrapper)
        return server

    def start_etcd(self, program):
        """Starts three members of etcd. The server's first node is the leader."""
        server = self.new_server(program)
        ports = [self.reserve_ports("client", "peer") for _ in range(3)]
        urls = [{name: f"http://127.0.0.1:{port}" for name, port in one.items()} for one in ports]
        members = ",".join(f"m{n}={url['peer']}" for n, url in enumerate(urls))
        for n, url in enumerate(urls):
            server.nodes.append(self.spawn("etcd", [
                program.path, "--name", f"m{n}", "--data-dir", server.directory / f"data/{n}",
                "--listen-client-urls", url["client"], "--advertise-client-urls", url["client"],
                "--listen-peer-urls", url["peer"], "--initial-advertise-peer-urls", url["peer"],
                "--initial-cluster", members, "--log-level", "error",
                # etcd keeps every revision, and rejects writes at its default quota of 2 GiB.
                "--quota-backend-bytes", 8 << 30],
                {**ports[n], "http": ports[n]["client"]}))

        def put_leader_first():
            leads = [b"\netcd_server_is_leader 1" in node.http("/metrics") for node in server.nodes]
            if not any(leads):
                raise Failure("etcd has no leader")
            server.nodes.insert(0, server.nodes.pop(leads.index(True)))

        server.nodes[0].wait_ready(put_leader_first)
        return server

    def start_floor(self):
        """Starts the three processes of native/floor.c. The server's first node is the leader."""
        path = programs.native("floor", self.directory)
        server = self.new_server(programs.Program(path, "floor", "(native/floor.c)"))
        ports = [self.reserve_ports("client") for _ in range(3)]
        for n, own in enumerate(ports):
            followers = [one["client"] for one in ports[1:] if n == 0]
            command = [path, server.directory / f"data/{n}", own["client"], *followers]
            server.nodes.append(self.spawn("floor", command, own))
        server.nodes[0].wait_ready()
        return server

    def start_sentinels(self, server, down_after_ms):
        """Adds a synced replica to a Redis server, and three Sentinels that can promote it."""
        program, directory = server.program, server.directory
        resp.call(server.port, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
        replica = self.start(program, SYNCED).nodes[0]
        resp.call(replica.port, "REPLICAOF", "127.0.0.1", server.port)
        server.nodes.append(replica)
        wait_until("the replica is in sync", lambda: b"master_link_status:up"
                   in resp.call(replica.port, "INFO", "replication"))
        sentinels = []
        for number in range(3):
            ports, config = self.reserve_ports("client"), directory / f"sentinel-{number}.conf"
            config.write_text(f"bind 127.0.0.1\nport {ports['client']}\n"
                              f"sentinel monitor bench 127.0.0.1 {server.port} 2\n"
                              f"sentinel down-after-milliseconds bench {down_after_ms}\n"
                              # After a split vote, Sentinel waits twice this time.
                              f"sentinel failover-timeout bench {2 * down_after_ms}\n")
            sentinels.append(self.spawn("sentinel", [program.path, config, "--sentinel"], ports))

        def knows_all(sentinel):
            if b"slaves=1,sentinels=3" not in resp.call(sentinel.port, "INFO", "sentinel"):
                raise Failure("it has not found the replica and the other Sentinels")

        for sentinel in sentinels:
            sentinel.wait_ready(lambda: knows_all(sentinel))

    def _start_quorate(self, server, topology, wrapper):
        purposes = ["client", "peer", "http", "sentinel", "cluster_client"] + ["tls_client"] * topology.tls
        ports = [self.reserve_ports(*purposes) for _ in range(topology.nodes)]
        self._write_config(server, topology, ports)
        for number, node_ports in enumerate(ports, 1):
            if topology.round_trip_us:
                relay = programs.native("delay", self.directory)
                self.spawn("delay", [relay, topology.round_trip_us // 2, node_ports["peer"]])
            command = [*wrapper, server.program.path, "--role", "node", "--id", number,
                       "--config", server.config, "--threads", topology.workers]
            server.nodes.append(self.spawn("quorate", command, node_ports))
        for node in server.nodes:
            node.wait_ready()
        if topology.mode == "strong" and topology.replicas > 1:
            # Leadership moves to the preferred nodes shortly after the first elections.
            def is_balanced():
                partitions = topology.partitions or 1
                counts = server.leader_counts(partitions)
                share = partitions // topology.nodes
                return sum(counts) == partitions and min(counts) >= share and counts[0]

            wait_until("each node leads its share of the partitions", is_balanced, START_TIMEOUT)

    def _write_config(self, server, topology, ports):
        """Writes cluster.yaml, and the certificates if the topology uses TLS."""
        host = "127.0.0.2" if topology.round_trip_us else "127.0.0.1"  # where the relays listen
        nodes = [{"id": n, "host": host, **one} for n, one in enumerate(ports, 1)]
        defaults = {name: getattr(topology, name) for name in ("mode", "replicas", "durability")}
        settings = {"cluster": "bench", "nodes": nodes, "data": str(server.directory / "data"),
                    "defaults": defaults}
        if topology.partitions:
            settings["partitions"] = topology.partitions
        if topology.round_trip_us:
            settings["bind"] = "127.0.0.1"
        if topology.connections:
            settings["limits"] = {"connections": topology.connections}
        if topology.tls:
            settings["tls"] = {"dir": str(self.directory / "certs"), "client_certificates": False}
        lines = [f"{name}: {json.dumps(value)}\n" for name, value in settings.items()]
        server.config.write_text("".join(lines) + topology.extra + "\n")
        if topology.tls and not (self.directory / "certs").exists():
            output_of([self.quorate.path, "--role", "certs", self.directory / "certs",
                       "--config", server.config], 60)

    def _start_redis(self, server, topology, wrapper):
        def start_node(ports, *arguments):
            command = [*wrapper, server.program.path, "--bind", "127.0.0.1", "--port", ports["client"],
                       "--dir", server.directory / "data", "--save", "", *arguments]
            server.nodes.append(self.spawn(server.program.name, command, ports))
            server.nodes[-1].wait_ready()

        ports, arguments = self.reserve_ports("client", "tls_client"), []
        has_replica = topology.durability == "interval" and topology.replicas > 1
        if topology.durability != "none" and not has_replica:
            fsync = "always" if topology.durability == "sync" else "everysec"
            arguments += ["--appendonly", "yes", "--appendfsync", fsync]
        if topology.connections:
            arguments += ["--maxclients", topology.connections]
        if topology.tls:
            # `--role certs` reads the host names from a cluster.yaml.
            self._write_config(server, topology, [self.reserve_ports("client", "peer", "http")])
            arguments += ["--tls-port", ports["tls_client"], "--tls-auth-clients", "no",
                          "--tls-cert-file", self.directory / "certs/node-1.crt",
                          "--tls-key-file", self.directory / "certs/node-1.key"]
        start_node(ports, *arguments)
        if has_replica:
            start_node(self.reserve_ports("client"), "--replicaof", "127.0.0.1", server.port)
            wait_until("the replica is in sync", lambda: b"master_link_status:up"
                       in resp.call(server.nodes[1].port, "INFO", "replication"))
            server.wait = 1
