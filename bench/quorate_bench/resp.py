"""A minimal blocking client for the Redis protocol (RESP2)."""

import binascii
import socket

from .system import Failure

SLOTS = 16384


def encode(*arguments):
    """Encodes one command. Arguments may be bytes, strings or numbers."""
    parts = [one if isinstance(one, bytes) else str(one).encode() for one in arguments]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%b\r\n" % (len(one), one) for one in parts)


def key(number):
    """Returns the 16-byte key that the load generator uses for `number`."""
    return b"key:%012d" % number


def slot(name):
    """Returns the Redis Cluster slot of a key that has no hash tag."""
    return binascii.crc_hqx(name, 0) % SLOTS


def connect(port, host="127.0.0.1", timeout=120):
    """Opens a TCP connection with Nagle's algorithm disabled."""
    stream = socket.create_connection((host, port), timeout)
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return stream


def call(port, *arguments):
    """Sends one command on a new connection and returns the reply."""
    with Client(port) as client:
        return client.call(*arguments)


class Client:
    """One connection. An error reply raises Failure."""

    def __init__(self, port, host="127.0.0.1"):
        self.stream = connect(port, host)
        self.replies = self.stream.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.replies.close()
        self.stream.close()

    def call(self, *arguments):
        self.stream.sendall(encode(*arguments))
        return self.read()

    def pipeline(self, commands):
        """Sends all commands in one write and returns their replies."""
        self.stream.sendall(b"".join(encode(*command) for command in commands))
        return [self.read() for _ in commands]

    def read(self):
        line = self.replies.readline().rstrip(b"\r\n")
        kind, rest = line[:1], line[1:]
        if kind == b"*":
            return [self.read() for _ in range(int(rest))]
        if kind == b"$":
            return None if rest == b"-1" else self.replies.read(int(rest) + 2)[:-2]
        if kind == b":":
            return int(rest)
        if kind == b"+":
            return rest
        raise Failure(f"the server replied {line!r}" if line else "the server disconnected")

    def exchange(self, batches):
        """Sends each batch of `pipelined` in one write, then waits for its expected replies."""
        for requests, expected in batches:
            self.stream.sendall(requests)
            replies = b""
            while replies != expected:
                piece = self.replies.read1(len(expected) - len(replies))
                replies += piece
                if not piece or not expected.startswith(replies):
                    raise Failure(f"expected {expected[:40]!r}, received {replies[:200]!r}")


def pipelined(exchanges, depth):
    """Joins a list of encoded (request, reply) pairs into batches of at most `depth` pairs."""
    return [tuple(b"".join(side) for side in zip(*exchanges[first:first + depth]))
            for first in range(0, len(exchanges), depth)]
