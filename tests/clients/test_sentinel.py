"""Tests the Sentinel port. tests/frameworks/test_failover.py tests failover with real clients."""

import contextlib
import signal
import socket

import redis
from nodes import TIMEOUT, free_ports, running
from protected import PASSWORD, TLS, Wire, eventually, rest_of

NODES = (1, 2, 3)
MASTER = "SENTINEL get-master-addr-by-name mymaster"


def test_sentinels_send_clients_to_available_nodes():
    with running(3, "sync", sentinel=True) as cluster, contextlib.ExitStack() as closing:

        def dial(port, source="127.0.0.1"):
            stream = socket.create_connection(("127.0.0.1", port), TIMEOUT, (source, 0))
            return Wire(closing.enter_context(stream))

        def master(wire):
            address = wire.call(MASTER)
            return cluster.client_ports.index(int(address[1])) + 1 if address else None

        def address(node):
            return f"127.0.0.1 {cluster.client_ports[node - 1]}"

        def subscriber(node, source):
            wire = dial(cluster.sentinel_ports[node - 1], source)
            assert wire.call("PSUBSCRIBE +*") == ["psubscribe", "+*", ":1"]
            return wire

        for port in cluster.sentinel_ports:
            wire = dial(port)
            eventually("all nodes report", lambda: "3 of 3" in wire.call("SENTINEL ckquorum mymaster"))

        # All Sentinels give a host the same node, and different hosts get different nodes.
        sources, others = {}, []
        for source in (f"127.0.0.{host}" for host in range(1, 13)):
            [node] = {master(dial(port, source)) for port in cluster.sentinel_ports}
            sources.setdefault(node, source)
            others += [source] * (node != 1)
        assert set(sources) == set(NODES)

        # redis-py closes its idle connections if an answer differs from the previous one.
        addresses = [("127.0.0.1", port) for port in cluster.sentinel_ports]
        sentinel = redis.Sentinel(addresses, min_other_sentinels=2)
        with sentinel.master_for("mymaster") as client:
            assert client.role()[0] == b"master"
            first = client.client_id()
            for _ in NODES:
                sentinel.sentinels.append(sentinel.sentinels.pop(0))
                client.connection_pool.get_master_address()
                assert client.client_id() == first
        assert sentinel.discover_slaves("mymaster") == []
        with redis.Redis(*addresses[0], protocol=3) as client:
            assert client.execute_command("SENTINEL", "MASTER", "mymaster")[b"flags"] == b"master"
        hello = dial(cluster.sentinel_ports[0]).call("HELLO 2")
        assert hello[hello.index("mode") + 1] == "sentinel"

        # Node 1 redirects its own clients, through all Sentinels, before it stops.
        moved = [subscriber(node, sources[1]) for node in NODES]
        bystanders = [subscriber(3, source) for source in others]
        assert dial(cluster.client_ports[1]).call("PUBLISH +switch-master forged") == ":0"
        asker = dial(cluster.sentinel_ports[1], sources[1])
        cluster.processes[1].terminate()
        for wire in moved:
            assert wire.reply()[2:] == ["+sdown", f"master mymaster {address(1)}"]
            assert wire.reply()[2:] == ["+switch-master", f"mymaster {address(1)} {address(master(asker))}"]
        # Hosts whose last choice is node 1 are not switched.
        unmoved = [wire for wire in bystanders if wire.reply()[3].startswith("sentinel")]
        assert unmoved[0].call("PING") == ["pong", ""]
        assert cluster.processes.pop(1).wait(TIMEOUT) == 0
        assert subscriber(2, sources[1]).reply()[2] == "+sdown"

        # Without a quorum, node 2 offers no master and disconnects its clients.
        client = dial(cluster.client_ports[1])
        assert client.call("SET a 1") == "+OK"
        cluster.processes[3].send_signal(signal.SIGSTOP)
        try:
            assert rest_of(client.stream) == b""
            asker = dial(cluster.sentinel_ports[1], sources[2])
            assert "s_down,master" in asker.call("SENTINEL masters")[0]
            assert master(asker) is None
        finally:
            cluster.processes[3].send_signal(signal.SIGCONT)
        eventually("node 2 is offered again", lambda: master(dial(cluster.sentinel_ports[1], sources[2])) == 2)
        cluster.start(1)
        asker = dial(cluster.sentinel_ports[1], sources[1])
        eventually("node 1 is offered again", lambda: master(asker) == 1)


def test_limits_and_the_clients_that_leave_a_cut_off_node(protected):
    cluster = protected("")
    ports, cluster_ports = free_ports(3), free_ports(3)
    for node, port, cluster_port in zip(NODES, ports, cluster_ports):
        fields = f"sentinel: {port}, cluster_client: {cluster_port}"
        cluster.head = cluster.head.replace(f"id: {node},", f"id: {node}, {fields},")
    cluster.configure(
        "limits: { connections: 20 }\ntables:\n"
        "  - { index: 1, name: single, replicas: 1, durability: none }\n"
        "  - { index: 2, name: carts, mode: eventual, replicas: 3, durability: none }\n"
    )
    cluster.start_all()
    for request in (b"*2\r\n$4\r\nPING\r\n$100000\r\n", b"*3\r\n$40000\r\n" + b"a" * 40000 + b"\r\n$40000\r\n"):
        wire = Wire(cluster.dial(ports[0]))
        wire.stream.sendall(request)
        assert wire.line().startswith("-ERR Protocol error")

    # A full node is not offered until it has room again.
    asker = Wire(cluster.dial(ports[0]))
    eventually("all nodes report", lambda: "3 of 3" in asker.call("SENTINEL ckquorum mymaster"))
    first = asker.call(MASTER)
    crowd = [cluster.dial(int(first[1])) for _ in range(20)]
    eventually("another node is offered", lambda: asker.call(MASTER) != first)
    for stream in crowd:
        stream.close()
    eventually("the node is offered again", lambda: asker.call(MASTER) == first)

    unreplicated, subscriber, eventual = (cluster.wire(1) for _ in range(3))
    for wire, table in [(unreplicated, 1), (subscriber, 2), (eventual, 2)]:
        assert wire.call(f"SELECT {table}") == "+OK"
    assert subscriber.call("SUBSCRIBE news") == ["subscribe", "news", ":1"]
    direct = Wire(cluster.dial(cluster_ports[0]))
    assert direct.call("PING") == "+PONG"
    cluster.kill(2)
    cluster.kill(3)
    assert rest_of(unreplicated.stream) == rest_of(subscriber.stream) == b""
    assert eventual.call("PING") == direct.call("PING") == "+PONG"


def test_logins_tls_and_advertised_addresses(protected):
    cluster = protected("")
    ports = free_ports(3)
    for node, port in zip(NODES, ports):
        fields = f"sentinel: {port}, advertise: {{ host: localhost, sentinel: {node} }}"
        cluster.head = cluster.head.replace(f"id: {node},", f"id: {node}, {fields},")
    user = '{ name: app, password: { file: admin.pass }, rules: "~* +@read +@write +@connection" }'
    cluster.configure(f"users: [ {user} ]\nsentinel_master: shop\n{TLS}")
    cluster.start_all()
    assert Wire(cluster.dial(ports[0])).call("PING") == "-ERR this port requires TLS"
    wire = Wire(cluster.dial(ports[0], cluster.context()))
    for request in ("SENTINEL masters", "INFO", "SUBSCRIBE +sdown", "HELLO 3"):
        assert wire.call(request).startswith("-NOAUTH")
    assert wire.call("AUTH app wrong").startswith("-WRONGPASS")
    assert wire.call(f"AUTH app {PASSWORD}") == "+OK"
    assert [fields[1] for fields in wire.call("SENTINEL sentinels shop")] == ["localhost:2", "localhost:3"]

    login = {"username": "app", "password": PASSWORD, "ssl": True, "ssl_ca_certs": cluster.ca}
    sentinel = redis.Sentinel([("127.0.0.1", port) for port in ports], sentinel_kwargs=login, **login)
    assert sentinel.discover_master("shop")[0] == "localhost"
    with sentinel.master_for("shop") as client:
        assert client.set("a", 1)


def test_replies_match_the_transport_if_nodes_have_a_tls_port(protected):
    cluster = protected("")
    ports, tls_ports = free_ports(3), free_ports(3)
    for node, port, tls_port in zip(NODES, ports, tls_ports):
        fields = f"sentinel: {port}, tls_client: {tls_port}"
        cluster.head = cluster.head.replace(f"id: {node},", f"id: {node}, {fields},")
    cluster.configure("tls: { dir: certs, client_certificates: false }")
    cluster.start_all()
    for context, expected in [(None, cluster.client_ports), (cluster.context(), tls_ports)]:
        assert int(Wire(cluster.dial(ports[0], context)).call(MASTER)[1]) in expected
