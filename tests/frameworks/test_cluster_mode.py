"""Tests cluster-mode clients against the cluster ports: redis-py, ioredis, node-redis, redis-cli."""

import contextlib
import json
import select
import shutil
import socket
import subprocess
import time

import pytest
import redis
from nodes import NODES, PARTITIONS, leader_of, running
from redis.cluster import LoadBalancingStrategy, RedisCluster
from redis.crc import key_slot
from trial import APPS, TIMEOUT, need

KEYS = sorted(f"key:{n}" for n in range(150))
ALL = {"target_nodes": RedisCluster.PRIMARIES}
ERRORS = (redis.RedisError, redis.exceptions.RedisClusterException)


class RedisPy:
    def __init__(self, port):
        self.client = client = RedisCluster("127.0.0.1", port, decode_responses=True)
        self.set, self.get, self.close = client.set, client.get, client.close
        self.flushall, self.randomkey = client.flushall, client.randomkey

    def dbsize(self):
        return self.client.dbsize(**ALL)

    def keys(self):
        return self.client.keys(**ALL)

    def scan(self):
        return list(self.client.scan_iter())

    def echo(self, channel, text):
        with self.client.pubsub() as subscriber:
            subscriber.subscribe(channel)
            assert subscriber.get_message(timeout=TIMEOUT)["type"] == "subscribe"
            self.client.publish(channel, text)
            return subscriber.get_message(timeout=TIMEOUT)["data"]


class NodeJs:
    """Has the methods of RedisPy, and runs them in apps/cluster_mode.js."""

    def __init__(self, library, port):
        need("cluster_mode.js")
        command = ["node", APPS / "cluster_mode.js", library, str(port)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def __getattr__(self, operation):
        def call(*args):
            self.process.stdin.write(json.dumps([operation, *args]).encode() + b"\n")
            self.process.stdin.flush()
            assert select.select([self.process.stdout], [], [], TIMEOUT)[0], f"{operation} hangs"
            answer = json.loads(self.process.stdout.readline())
            if "error" in answer:
                raise redis.RedisError(answer["error"])
            return answer.get("result")

        return call

    def close(self):
        self.process.kill()
        self.process.communicate()


def eventually(condition):
    """Waits until `condition` returns true without a client error."""
    deadline, last = time.monotonic() + TIMEOUT, None
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (*ERRORS, ConnectionRefusedError) as error:
            last = error
        time.sleep(0.05)
    raise AssertionError(f"the condition stayed false; the last error was {last!r}")


def direct(cluster, node):
    """Returns a client of one cluster port that follows no redirects."""
    return redis.Redis(port=cluster.cluster_ports[node - 1], decode_responses=True)


def calls(cluster, command):
    """Returns how often each running node has executed a command."""
    stats = [cluster.connect(node).info("commandstats") for node in sorted(cluster.processes)]
    return [one.get(f"cmdstat_{command}", {}).get("calls", 0) for one in stats]


def is_balanced(cluster):
    each = PARTITIONS // NODES
    wanted = {node: list(range((node - 1) * each, node * each)) for node in cluster.processes}
    return all(cluster.leads(node) == wanted[node] for node in wanted)


@pytest.fixture(scope="module")
def shared():
    with running(replicas=3, durability="interval", cluster_mode=True) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared):
    """Yields the cluster with KEYS in it, and each partition on its preferred leader."""
    eventually(lambda: is_balanced(shared))
    eventually(shared.connect(1).flushall)
    shared.connect(1).mset(dict.fromkeys(KEYS, "0"))
    return shared


def test_clients_see_each_key_once_and_follow_a_killed_and_a_returning_node(cluster):
    def reaches_leaders(client):
        before = calls(cluster, "get")
        assert [client.get(key) for key in KEYS] == ["1"] * len(KEYS)
        served = [after - count for after, count in zip(calls(cluster, "get"), before)]
        led = [cluster.leads(node) for node in sorted(cluster.processes)]
        partitions = [key_slot(key.encode()) * PARTITIONS // 16384 for key in KEYS]
        return served == [sum(one in own for one in partitions) for own in led]

    def check(client):
        eventually(lambda: all(client.set(key, "1") for key in KEYS))
        eventually(lambda: reaches_leaders(client) and client.dbsize() == len(KEYS))
        assert sorted(client.keys()) == sorted(client.scan()) == KEYS
        assert client.randomkey() in KEYS
        assert client.echo("news", "hello") == "hello"

    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(contextlib.closing(RedisPy(cluster.cluster_ports[0])))]
        for library in ["ioredis", "node-redis"]:
            client = NodeJs(library, cluster.cluster_ports[1])
            clients.append(stack.enter_context(contextlib.closing(client)))
        for client in clients:
            check(client)
        cluster.kill(3)
        try:
            for client in clients:
                check(client)
        finally:
            cluster.start(3)
        cluster.wait_ready()
        eventually(lambda: is_balanced(cluster))
        for client in clients:
            check(client)
        for client in clients:
            assert client.set("key:0", "1")
            # A connection that has just been redirected rejects FLUSHALL once.
            eventually(client.flushall)
            assert client.dbsize() == 0


def test_node_without_a_majority_sends_clients_to_the_other_replicas(cluster):
    key = next(key for key in KEYS if leader_of(key) == 1)

    def fails(words, text):
        with socket.create_connection(("127.0.0.1", cluster.cluster_ports[0])) as connection:
            connection.sendall(f"{words}\r\n".encode())
            return text in connection.recv(1000).decode()

    for node in (2, 3):
        cluster.kill(node)
    try:
        eventually(lambda: fails("CLUSTER SLOTS", "-CLUSTERDOWN this node is cut off"))
        assert fails(f"GET {key}", "-MOVED")
        # A node that starts alone has not lost the others: it has never met them.
        cluster.kill(1)
        cluster.start(1)
        eventually(lambda: fails("CLUSTER SLOTS", "-CLUSTERDOWN this node is cut off"))
    finally:
        for node in (2, 3):
            cluster.start(node)
    cluster.wait_ready()
    eventually(lambda: direct(cluster, 1).get(key) == "0")


def test_scan_misses_no_key_while_leaders_move(cluster):
    def move(partition, node):
        for one in range(1, NODES + 1):
            cluster.connect(one).execute_command("CLUSTER", "TRANSFER", partition, node)
        return partition in cluster.leads(node)

    def scan(node, meanwhile=lambda: None):
        keys = direct(cluster, node).scan_iter(count=5)
        first = next(keys)
        meanwhile()
        return [first, *keys]

    def moves(partitions, node):
        return lambda: [eventually(lambda: move(one, node)) for one in partitions]

    of_node_3 = range(PARTITIONS * 2 // 3, PARTITIONS)
    try:
        # Node 1 is finished when it takes over a partition of node 3.
        assert sorted(scan(1) + scan(2, moves(of_node_3[-1:], 1)) + scan(3)) == KEYS
        # Node 3 stops being a master, so a client would skip it.
        assert set(scan(1) + scan(2, moves(of_node_3[:-1], 2))) == set(KEYS)
    finally:
        moves(of_node_3, 3)()


def test_only_single_slot_commands_outside_transactions_are_redirected(cluster):
    client, (own, second, third) = direct(cluster, 1), cluster.keys("moved")
    target = f"{client.cluster('keyslot', second)} 127.0.0.1:{cluster.cluster_ports[1]}"

    def is_redirected(*words):
        # An earlier redirect on the same connection would change the reply.
        try:
            direct(cluster, 1).execute_command(*words)
        except redis.ResponseError as error:
            assert str(error).endswith(target)
            return True
        return False

    eventually(lambda: is_redirected("GET", second))
    assert is_redirected("EVAL", "return 1", 1, second)
    assert not is_redirected("GET", own) and not is_redirected("MGET", second, third)
    assert client.pipeline().set(second, "1").get(second).execute() == [True, "1"]
    assert client.readonly() and client.client_info()["flags"] == "r"
    with pytest.raises(redis.ResponseError, match=target):
        client.get(second)
    assert client.readwrite()
    assert (client.info()["redis_mode"], client.info()["cluster_enabled"]) == ("cluster", 1)

    plain = cluster.connect(1)
    assert plain.set(second, "3")
    assert plain.dbsize() == len(KEYS) + 1
    options = {"load_balancing_strategy": LoadBalancingStrategy.ROUND_ROBIN}
    with RedisCluster("127.0.0.1", cluster.cluster_ports[0], **options) as reader:
        assert reader.get(second) == b"3"


def test_commands_sent_to_every_master_take_effect_once(cluster):
    client = RedisCluster("127.0.0.1", cluster.cluster_ports[0], decode_responses=True)
    code = "#!lua name=one\nredis.register_function('seven', function() return 7 end)"
    assert set(client.function_load(code).values()) == {"one"}
    with pytest.raises(redis.ResponseError, match="already exists"):
        client.function_load(code.replace("7", "8"))
    assert client.fcall("seven", 1, "key:0") == 7
    assert client.function_delete("one")

    cluster.connect(1).config_set("notify-keyspace-events", "E$")
    subscribers = {node: direct(cluster, node).pubsub() for node in range(1, NODES + 1)}
    for subscriber in subscribers.values():
        subscriber.subscribe("__keyevent@0__:set", "__keys")
        assert all(subscriber.get_message(timeout=TIMEOUT) for _ in range(2))
    assert client.pubsub_numsub("__keys", **ALL) == [("__keys", NODES)]
    # This channel only resembles those of keyspace notifications.
    assert direct(cluster, 1).publish("__keys", "rotated") == NODES
    for subscriber in subscribers.values():
        assert subscriber.get_message(timeout=TIMEOUT)["data"] == "rotated"
    for key in KEYS:
        client.set(key, "1")
    for node, subscriber in subscribers.items():
        own = [key for key in KEYS if leader_of(key) == node]
        assert [subscriber.get_message(timeout=TIMEOUT)["data"] for _ in own] == own
        subscriber.close()


@pytest.mark.skipif(not shutil.which("redis-cli"), reason="SKIPPED: no redis-cli")
def test_redis_cli_follows_redirects_and_checks_the_cluster(cluster):
    def run(*words):
        return subprocess.check_output(["redis-cli", *words], text=True, timeout=TIMEOUT)

    port = str(cluster.cluster_ports[0])
    assert [run("-c", "-p", port, "get", key) for key in KEYS[:9]] == ["0\n"] * 9
    report = run("--cluster", "check", f"127.0.0.1:{port}")
    assert f"{len(KEYS)} keys in {NODES} masters" in report and "All 16384 slots covered" in report
