"""Clusters with users, certificates or secrets, and raw clients for probing them."""

import base64
import contextlib
import http.client
import os
import socket
import ssl
import subprocess
import time

from nodes import NODES, TIMEOUT, Cluster

PASSWORD = "password-of-the-admin"
SECRET = "a-secret-that-is-long-enough"
ADMIN = 'users:\n  - { name: admin, password: { file: admin.pass }, rules: "~* &* +@all" }\n'
TLS = "tls: { dir: certs }\n"


def eventually(what, condition):
    """Polls `condition` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        with contextlib.suppress(OSError):
            if found := condition():
                return found
        assert time.monotonic() < deadline, f"timed out waiting for: {what}"
        time.sleep(0.01)


def rest_of(stream):
    """Reads until the peer closes or resets the connection, and returns the data."""
    received = b""
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        while piece := stream.recv(65536):
            received += piece
    return received


def basic(user, password):
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}


class Wire:
    """A raw connection that never logs in or reconnects automatically."""

    def __init__(self, stream):
        self.stream = stream

    def line(self):
        line = b""
        while not line.endswith(b"\n") and (byte := self.stream.recv(1)):
            line += byte
        return line.decode().strip()

    def reply(self):
        """Reads a string without its line ending, or a list. Returns "" once closed."""
        line = self.line()
        if line[:1] == "*":
            return [self.reply() for _ in range(int(line[1:]))]
        return self.line() if line[:1] == "$" and line != "$-1" else line

    def send(self, *lines):
        self.stream.sendall("".join(f"{line}\r\n" for line in lines).encode())

    def call(self, line):
        self.send(line)
        return self.reply()


class Protected(Cluster):
    """Three replicas with two worker threads each. `lines` is appended to the configuration."""

    def __init__(self, directory, lines):
        super().__init__(directory, 3, "sync")
        self.closing = contextlib.ExitStack()
        self.head = self.file.read_text() + "threads: 2\nreplication: { segment: 4MiB }\n"
        (directory / "admin.pass").write_text(PASSWORD + "\n")
        (directory / "secret.pass").write_text(SECRET)
        self.ca = str(directory / "certs/ca.crt")
        assert self.tool("certs", "certs", "--client", "admin").returncode == 0
        self.configure(lines)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.closing.close()
        for node in list(self.processes):
            print(f"--- node {node}\n{self.log(node)[-3000:]}")
            self.closing.callback(self.kill, node)
        self.closing.close()

    def configure(self, lines):
        if ("users:" in lines or "acl_file:" in lines) and not any(word in lines for word in ("secret:", "tls:", "bind:")):
            # If clients must authenticate, peers must too.
            lines += "\nsecret: { file: secret.pass }\n"
        self.file.write_text(self.head + lines)
        self.has_tls = "tls:" in lines

    def run(self, *command, **options):
        return subprocess.run([*map(str, command)], cwd=self.directory, capture_output=True, text=True,
                              timeout=3 * TIMEOUT, **{"input": "", **options})

    def tool(self, role, *words):
        cluster = ["--config", "cluster.yaml", "--yes"] if role == "admin" else []
        return self.run(os.environ["QUORATE_BINARY"], "--role", role, *cluster, *words)

    def start_all(self):
        for node in range(1, NODES + 1):
            if node not in self.processes:
                self.start(node)
        for node in self.processes:
            eventually(f"node {node} serves", lambda: '"ready"' in self.http(node, "/health")[1])
        return self

    def restart(self, *nodes):
        for node in nodes:
            eventually(f"node {node} has stored its declarations", lambda: self.has_joined(node))
        for node in nodes:
            self.kill(node)
        self.start_all()

    def has_joined(self, node):
        """Returns whether a restart of the node would apply edits of its declared users."""
        data = self.directory / f"data/node-{node}"
        return (data / "users").exists() and not (data / "joining").exists()

    def log(self, node):
        return (self.directory / f"node-{node}.log").read_text(errors="replace")

    def wait_log(self, node, words):
        eventually(f"node {node} logs {words!r}", lambda: words in self.log(node))

    def context(self, identity=None):
        context = ssl.create_default_context(cafile=self.ca)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        if identity:
            context.load_cert_chain(*(self.directory / f"{identity}.{end}" for end in ("crt", "key")))
        return context

    def dial(self, port, context=None):
        stream = eventually("a listener", lambda: socket.create_connection(("127.0.0.1", port), TIMEOUT))
        if context:
            stream = context.wrap_socket(stream, server_hostname="127.0.0.1")
        return self.closing.enter_context(stream)

    def wire(self, node, login=None):
        wire = Wire(self.dial(self.client_ports[node - 1], self.has_tls and self.context()))
        assert not login or wire.call(f"AUTH {login}") == "+OK"
        return wire

    def root(self, node):
        return self.wire(node, f"admin {PASSWORD}")

    def admin(self, node, **options):
        """Returns a redis-py client that logs in as the administrator."""
        tls = {"ssl": True, "ssl_ca_certs": self.ca} if self.has_tls else {}
        client = self.connect(node, username="admin", password=PASSWORD, **tls, **options)
        return self.closing.enter_context(client)

    def http(self, node, path, headers=None, identity=None):
        connection = http.client.HTTPConnection("127.0.0.1", timeout=TIMEOUT)
        connection.sock = self.dial(self.http_ports[node - 1], self.has_tls and self.context(identity))
        with contextlib.closing(connection):
            connection.request("GET", path, headers=headers or {})
            response = connection.getresponse()
            return response.status, response.read().decode()
