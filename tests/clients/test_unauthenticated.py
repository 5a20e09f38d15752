"""Tests what hostile clients and peers can learn, and which resources they can hold."""

import hmac
import os
import re
import shutil
import socket
import ssl
import subprocess

import pytest
from nodes import TIMEOUT, free_ports
from protected import ADMIN, PASSWORD, SECRET, TLS, Wire, basic, eventually, rest_of

MAGIC = b"\xffSECRET1"
needs_openssl = pytest.mark.skipif(not shutil.which("openssl"), reason="SKIPPED: no openssl")


def answer(stream, data):
    """Sends `data` and returns the first bytes received, or b"" if the connection closes."""
    try:
        stream.sendall(data)
        return stream.recv(65536)
    except (ConnectionError, ssl.SSLError):
        return b""


def impersonate(cluster, node):
    """Listens on a node's peer port and returns the first inbound connection."""
    with socket.create_server(("127.0.0.1", cluster.peer_ports[node - 1])) as listener:
        listener.settimeout(TIMEOUT)
        stream = cluster.closing.enter_context(listener.accept()[0])
    stream.settimeout(TIMEOUT)
    return stream


def captured_hello(cluster):
    """Captures a real handshake from node 2 while the cluster is unprotected."""
    cluster.start(2)
    hello = impersonate(cluster, 1).recv(65536)
    cluster.kill(2)
    assert b"clients" in hello
    return hello


def bad_identities(cluster):
    """Creates three invalid node certificates: wrong CA, wrong host, and expired."""
    assert cluster.tool("certs", "foreign").returncode == 0
    for name in ("elsewhere", "expired"):
        shutil.copytree(cluster.directory / "certs", cluster.directory / name)
    (cluster.directory / "other.yaml").write_text(cluster.head.replace("127.0.0.1", "127.0.0.9"))
    assert cluster.tool("certs", "elsewhere", "--config", "other.yaml").returncode == 0
    cluster.run("openssl", "req", "-new", "-key", "certs/node-2.key", "-subj", "/CN=node-2",
                "-addext", "subjectAltName=IP:127.0.0.1", "-out", "request", check=True)
    cluster.run("openssl", "x509", "-req", "-in", "request", "-copy_extensions", "copy",
                "-CA", "certs/ca.crt", "-CAkey", "certs/ca.key", "-days", 0,
                "-out", "expired/node-2.crt", check=True)
    # A node refuses to start with any of them.
    for name, why in [("foreign", "BadSignature"), ("elsewhere", "not valid for"), ("expired", "expired")]:
        cluster.configure(f"tls: {{ dir: {name}, ca: certs/ca.crt }}")
        eventually(why, lambda: why in cluster.tool("doctor", "--id", 2).stderr.partition("(")[2])
    cluster.configure(TLS)


def test_a_peer_without_the_secret_learns_nothing(protected):
    cluster = protected("")
    hello = captured_hello(cluster)
    cluster.configure(ADMIN + "secret: { file: secret.pass }")
    cluster.start(1)
    port, nonce = cluster.peer_ports[0], os.urandom(32)

    def proof(secret, theirs, node=1):
        key = hmac.digest(secret.encode(), b"clients", "sha256")
        return hmac.digest(key, bytes([0, node, 0]) + nonce + theirs, "sha256")

    member = cluster.dial(port)
    right = proof(SECRET, answer(member, MAGIC + nonce))
    assert len(answer(member, right)) == 32 and b"clients" in answer(member, hello)
    forgeries = [lambda _: right, lambda theirs: theirs, lambda theirs: proof("wrong", theirs),
                 lambda theirs: proof(SECRET, theirs, node=3), lambda _: b""]
    for forge in forgeries:
        unauthenticated = cluster.dial(port)
        assert answer(unauthenticated, forge(answer(unauthenticated, MAGIC + nonce)) + hello) == b""
    assert answer(cluster.dial(port), hello) == b""
    # An impostor listens at a node's address and reflects the proof.
    impostor = impersonate(cluster, 2)
    assert impostor.recv(100).startswith(MAGIC)
    assert answer(impostor, answer(impostor, nonce)) == b""
    counted = 'denied_total{kind="peer"} 6\n'
    eventually(counted, lambda: counted in cluster.http(1, "/metrics", basic("admin", PASSWORD))[1])
    cluster.start_all()


@needs_openssl
def test_a_peer_needs_a_valid_certificate_for_its_host(protected):
    cluster = protected("")
    hello = captured_hello(cluster)
    bad_identities(cluster)
    cluster.start(1)
    port = cluster.peer_ports[0]
    assert b"clients" not in answer(cluster.dial(port), hello)
    for identity in (None, "certs/client", "foreign/node-2", "elsewhere/node-2", "expired/node-2"):
        assert b"clients" not in answer(cluster.dial(port, cluster.context(identity)), hello), identity
    assert b"clients" in answer(cluster.dial(port, cluster.context("certs/node-2")), hello)
    # The dialling node also verifies certificates, and does not fall back to plaintext.
    for name in ("foreign", "elsewhere", "expired"):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*(cluster.directory / name / f"node-2.{end}" for end in ("crt", "key")))
        with pytest.raises(ssl.SSLError, match="ALERT"):
            context.wrap_socket(impersonate(cluster, 2), server_side=True)
    cluster.start_all()


@needs_openssl
def test_client_cannot_downgrade_tls(protected):
    cluster = protected("")
    bad_identities(cluster)
    port = cluster.start_all().client_ports[0]
    for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
        context = cluster.context("certs/client")
        context.minimum_version = context.maximum_version = version
        assert Wire(cluster.dial(port, context)).call("PING") == "+PONG"
    for identity in (None, "foreign/client", "expired/node-2"):
        assert answer(cluster.dial(port, cluster.context(identity)), b"PING\r\n") == b"", identity
    assert Wire(cluster.dial(port)).call("PING") == "-ERR this port requires TLS"
    openssl = ["openssl", "s_client", "-connect", f"127.0.0.1:{port}"]
    openssl += ["-cert", "certs/client.crt", "-key", "certs/client.key"]
    assert "alert" in cluster.run(*openssl, "-tls1_1", "-cipher", "ALL:@SECLEVEL=0").stderr
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    with subprocess.Popen([*openssl, "-tls1_2"], cwd=cluster.directory, bufsize=0, **pipes) as client:
        client.stdin.write(b"R\n")
        assert client.wait(TIMEOUT) != 0 and b"no renegotiation" in client.stderr.read()


def test_recorded_connection_cannot_be_replayed(protected):
    cluster = protected(ADMIN + TLS).start_all()
    stream, recorded = cluster.dial(cluster.client_ports[0]), b""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = cluster.context().wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
    while not tls.version():
        try:
            tls.do_handshake()
        except ssl.SSLWantReadError:
            recorded += (data := outgoing.read())
            incoming.write(answer(stream, data))
    tls.write(f"AUTH admin {PASSWORD}\r\nINCR a\r\nQUIT\r\n".encode())
    data = outgoing.read()
    for target, played in [(stream, data), (cluster.dial(cluster.client_ports[0]), recorded + data)]:
        target.sendall(played)
        rest_of(target)
    assert cluster.root(1).call("GET a") == "1"


def test_stalled_handshakes_are_evicted(protected):
    cluster = protected(ADMIN + TLS + "limits: { connections: 60, login: 1h }").start_all()
    standing = cluster.root(1)
    for port in (cluster.client_ports[0], cluster.peer_ports[0], cluster.http_ports[0]):
        hanging = []
        for _ in range(270):
            hanging.append(cluster.dial(port))
            hanging[-1].sendall(b"\x16\x03\x01\x02\x00\x01")
        assert rest_of(hanging[0]) == b""
    assert [standing.call("PING"), cluster.root(1).call("PING")] == ["+PONG"] * 2
    metrics = cluster.http(1, "/metrics", basic("admin", PASSWORD))[1]
    assert int(re.search(r'kind="peer"} (\d+)', metrics)[1]) > 200
    cluster.restart(2)


def test_unauthenticated_connections_time_out(protected):
    cluster = protected(ADMIN + TLS + "limits: { login: 2s }").start_all()
    member = cluster.root(1)
    silent = [cluster.wire(1).stream, *map(cluster.dial, (cluster.client_ports[0], cluster.peer_ports[0]))]
    assert [rest_of(stream) for stream in silent] == [b""] * 3
    assert member.call("PING") == "+PONG"


def test_unauthenticated_connections_have_small_buffers(protected):
    cluster = protected(ADMIN + "limits: { login: 1h }").start_all()
    for head in ("*11", "*2\r\n$4\r\nAUTH\r\n$20000"):
        assert cluster.wire(1).call(head).startswith("-ERR Protocol error")
    for line in ("GET a", ""):
        deaf = cluster.wire(1)
        with pytest.raises(ConnectionError):
            for _ in range(2000):
                deaf.send(*[line] * 10_000)
    deaf = cluster.dial(cluster.http_ports[0])
    deaf.sendall(b"GET /status HTTP/1.1\r\nHost: a\r\n\r\n" * 20)
    assert rest_of(deaf).count(b"HTTP/1.1 401") == 8
    eager = cluster.wire(1)
    eager.send(f"AUTH admin {PASSWORD}", "*3", "$3", "SET", "$1", "a", "$100000", "x" * 100_000)
    assert [eager.reply(), eager.reply()] == ["+OK"] * 2


def test_relay_with_a_certificate_cannot_forward_the_secret_proof(protected):
    cluster = protected(TLS + "secret: { file: secret.pass }")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*(cluster.directory / f"certs/node-3.{end}" for end in ("crt", "key")))
    cluster.start(1)
    cluster.dial(cluster.peer_ports[0]).close()
    # Node 2 listens on a different port than node 1 expects.
    [moved] = free_ports(1)
    cluster.file.write_text(cluster.file.read_text().replace(str(cluster.peer_ports[1]), str(moved)))
    cluster.start(2)
    cluster.dial(moved).close()
    with context.wrap_socket(impersonate(cluster, 2), server_side=True) as first:
        second = cluster.dial(moved, cluster.context("certs/node-3"))
        proof = answer(first, answer(second, first.recv(100)))
        assert len(proof) == 32 and answer(second, proof) == b""
