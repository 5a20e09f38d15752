"""A three-node cluster of Quorate processes, for the client and framework tests.

QUORATE_BINARY is the path of the binary; .ci/extended sets it.
"""

import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import pathlib
import signal
import socket
import subprocess
import tempfile
import threading
import time

import redis

NODES = 3
PARTITIONS = 60  # so that every node leads some keys
TIMEOUT = 20.0
PORTS = range(10_000, 65_000)
PORT_BLOCK = 50
LOOPBACK = "127.0.0.1"


def crc16(data):
    """Returns the CRC16/XMODEM checksum, which Redis Cluster uses for key slots."""
    crc = 0
    for byte in data:
        crc ^= byte << 8
        for _ in range(8):
            crc = (crc << 1) ^ 0x1021 if crc & 0x8000 else crc << 1
        crc &= 0xFFFF
    return crc


def leader_of(key):
    """Returns the leader of a key without a {tag}. Each node leads a range of partitions."""
    slot = crc16(key.encode()) % 16384
    return slot * PARTITIONS // 16384 // (PARTITIONS // NODES) + 1


def is_free(port):
    """Returns true if nothing listens on this loopback port."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) != 0


def ephemeral_ports():
    """Returns the first and the last port that the kernel uses for outgoing connections."""
    try:
        return map(int, pathlib.Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    except OSError:
        return 32768, 65535


def reserve_ports():
    """Yields ports that no other test process can get until this one exits.

    A process owns a block of ports while it has a UDP socket bound to the block's first port
    number. tests/cluster/ports.rs describes the protocol and must use the same blocks.
    """
    low, high = ephemeral_ports()
    for first in sorted(PORTS[::PORT_BLOCK], key=lambda first: low - PORT_BLOCK < first <= high):
        block = range(first, first + PORT_BLOCK)
        with socket.socket(type=socket.SOCK_DGRAM) as lock:
            try:
                lock.bind(("127.0.0.1", first))
            except OSError:
                continue
            if not all(map(is_free, block)):
                continue
            lock.detach()  # The descriptor stays open until the process exits.
        yield from block
    raise RuntimeError(f"no free block of {PORT_BLOCK} ports in {PORTS}: run fewer tests at once")


UNUSED_PORTS = reserve_ports()


def free_ports(count):
    """Returns reserved ports. No port is returned twice."""
    return list(itertools.islice(UNUSED_PORTS, count))


class Network(contextlib.ExitStack):
    """A network namespace for each node, and a bridge that joins them to this host. Needs root."""

    def __init__(self):
        super().__init__()
        # The reserved port makes the names unique. The addresses are in the range for benchmarks.
        (port,) = free_ports(1)
        self.bridge, self.prefix = f"quorate{port}", f"198.18.{port // PORT_BLOCK % 256}"
        self.hosts = [f"{self.prefix}.{node}" for node in range(1, NODES + 1)]

    def __enter__(self):
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self.close)
            self.ip(f"link add {self.bridge} up type bridge")
            self.callback(self.ip, f"link delete {self.bridge}")
            self.ip(f"address add {self.prefix}.254/24 dev {self.bridge}")
            for node, host in enumerate(self.hosts, 1):
                name = f"{self.bridge}-{node}"
                self.ip(f"netns add {name}")
                self.callback(self.ip, f"netns delete {name}")
                self.ip(f"link add {name} up master {self.bridge} type veth peer name eth0 netns {name}")
                self.ip(f"-netns {name} address add {host}/24 dev eth0")
                for link in ("eth0", "lo"):
                    self.ip(f"-netns {name} link set {link} up")
            on_failure.pop_all()
        return self

    @staticmethod
    def ip(arguments):
        subprocess.run(["ip", *arguments.split()], check=True)

    def enter(self, node):
        """Returns the prefix of a command that runs in a node's namespace."""
        return ["ip", "netns", "exec", f"{self.bridge}-{node}"]

    @contextlib.contextmanager
    def cutting(self, node):
        """Drops all packets to and from a node."""
        self.ip(f"link set {self.bridge}-{node} nomaster")
        yield
        self.ip(f"link set {self.bridge}-{node} master {self.bridge}")


class Cluster:
    """Three nodes, addressed by id."""

    def __init__(self, directory, replicas, durability, sentinel=False, cluster_mode=False, extra="",
                 partitions=PARTITIONS, network=None):
        self.network = network
        self.hosts = network.hosts if network else [LOOPBACK] * NODES
        ports = free_ports(3 * NODES)
        client, peer, web = ports[:NODES], ports[NODES : 2 * NODES], ports[2 * NODES :]
        self.sentinel_ports = free_ports(NODES * sentinel)
        self.cluster_ports = free_ports(NODES * cluster_mode)
        lines = ["cluster: clients", "nodes:"]
        for n in range(NODES):
            more = f", sentinel: {self.sentinel_ports[n]}" if sentinel else ""
            more += f", cluster_client: {self.cluster_ports[n]}" if cluster_mode else ""
            lines.append(
                f"  - {{ id: {n + 1}, host: {self.hosts[n]}, "
                f"client: {client[n]}, peer: {peer[n]}, http: {web[n]}{more} }}"
            )
        kept = f"replicas: {replicas}, durability: {durability}"
        lines.append(f"defaults: {{ mode: strong, {kept} }}")
        lines.append(f'data: "{directory / "data"}"')
        if network:
            lines.append("insecure: true")
        if partitions:
            lines.append(f"partitions: {partitions}")
        self.directory = directory
        self.file = directory / "cluster.yaml"
        self.file.write_text("\n".join(lines) + "\n" + extra)
        self.client_ports = client
        self.peer_ports = peer
        self.http_ports = web
        self.processes = {}
        self.proxy_pid = None

    def start(self, node):
        """Starts or restarts a node, without waiting for it to be ready."""
        binary = os.environ.get("QUORATE_BINARY")
        assert binary, "QUORATE_BINARY must name the binary to test"
        args = [os.path.abspath(binary), "--role", "node", "--id", str(node)]
        args[:0] = self.network.enter(node) if self.network else []
        with (self.directory / f"node-{node}.log").open("ab") as log:
            self.processes[node] = subprocess.Popen(args, stdout=log, stderr=log, cwd=self.directory)

    def kill(self, node):
        """Kills a node with SIGKILL."""
        process = self.processes.pop(node)
        process.kill()
        assert process.wait() == -signal.SIGKILL, f"node {node} exited unexpectedly"

    def wait_ready(self):
        """Waits until every running node can serve all keys."""
        for node, process in self.processes.items():
            wait_ready(process, self.http_ports[node - 1], self.hosts[node - 1])

    def leads(self, node):
        """Returns the partitions that a node reports leading."""
        return self.status(node)["nodes"][node - 1]["partitions_led"]

    def status(self, node):
        connection = http.client.HTTPConnection(self.hosts[node - 1], self.http_ports[node - 1], TIMEOUT)
        with contextlib.closing(connection):
            connection.request("GET", "/status")
            return json.load(connection.getresponse())

    @contextlib.contextmanager
    def repartitioning(self):
        """Keeps splitting and merging the partitions, by changing their count."""
        is_over, file = threading.Event(), self.directory / "next.yaml"
        admin = [os.environ["QUORATE_BINARY"], "--role", "admin", "--config", file]

        def change(count):
            file.write_text(self.file.read_text().replace(f"partitions: {PARTITIONS}", f"partitions: {count}"))
            for command in (["apply"], ["moves", "wait"]):
                subprocess.run([*admin, *command], check=True, timeout=6 * TIMEOUT)

        def run():
            while not is_over.is_set():
                for count in (3, 2, 1):
                    change(count)

        change(1)
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            changes = pool.submit(run)
            try:
                yield
            finally:
                is_over.set()
            changes.result()

    @contextlib.contextmanager
    def proxy(self):
        """Yields the port of a proxy that is given only node 1."""
        (port,), log = free_ports(1), self.directory / "node-proxy.log"
        url = f"redis://{self.hosts[0]}:{self.client_ports[0]}"
        command = [os.environ["QUORATE_BINARY"], "proxy", "--url", url, "--listen", f"{LOOPBACK}:{port}"]
        with log.open("ab") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
            self.proxy_pid = process.pid
            try:
                while is_free(port):
                    assert process.poll() is None, "the proxy exited"
                    time.sleep(0.01)
                yield port
            finally:
                process.terminate()
        assert process.returncode == 0

    def connect(self, node, **options):
        """Returns a redis-py client that does not hide errors by retrying."""
        return redis.Redis(
            host=self.hosts[node - 1], port=self.client_ports[node - 1], socket_timeout=TIMEOUT, **options
        )

    @staticmethod
    def keys(prefix, each=1):
        """Returns `each` keys per node, alternating between the nodes."""
        found = {node: [] for node in range(1, NODES + 1)}
        for n in itertools.count():
            key = f"{prefix}:{n}"
            keys = found[leader_of(key)]
            if len(keys) < each:
                keys.append(key)
            if all(len(keys) == each for keys in found.values()):
                return [keys[n] for n in range(each) for keys in found.values()]


def ready(port, host):
    try:
        connection = http.client.HTTPConnection(host, port, timeout=TIMEOUT)
        connection.request("GET", "/health")
        response = connection.getresponse()
        return response.status == 200 and b"degraded" not in response.read()
    except OSError:
        return False
    finally:
        connection.close()


def wait_ready(process, port, host=LOOPBACK):
    deadline = time.monotonic() + TIMEOUT
    while not ready(port, host):
        assert process.poll() is None, f"a node exited: exit code {process.returncode}"
        assert time.monotonic() < deadline, f"no node is ready at HTTP port {port}"
        time.sleep(0.01)


@contextlib.contextmanager
def running(replicas, durability, sentinel=False, cluster_mode=False, extra="", partitions=PARTITIONS,
            network=None):
    """Yields a ready cluster, and checks that its nodes exit cleanly afterwards.

    With `partitions=None` the cluster has the default layout, which starts with one partition.
    """
    with tempfile.TemporaryDirectory() as name:
        cluster = Cluster(pathlib.Path(name), replicas, durability, sentinel, cluster_mode, extra, partitions,
                          network)
        try:
            for node in range(1, NODES + 1):
                cluster.start(node)
            cluster.wait_ready()
            yield cluster
        finally:
            processes = cluster.processes.values()
            for process in processes:
                process.terminate()
            try:
                codes = [process.wait(timeout=TIMEOUT) for process in processes]
            finally:
                for process in processes:
                    process.kill()
                for log in sorted(cluster.directory.glob("node-*.log")):
                    print(f"--- {log.name}\n{log.read_text(errors='replace')[-4000:]}")
        assert not any(codes), f"exit codes after SIGTERM: {codes}"
