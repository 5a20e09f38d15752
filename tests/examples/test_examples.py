"""Runs the examples of the README and the manual. QUORATE_BINARY names the binary.

Each page runs in one shell, in a temporary directory that imitates a built repository. Only the
port numbers differ from the text. Every command must succeed and print the documented output.
"""

import contextlib
import os
import random
import re
import signal
import socket
import tempfile
import unittest
from pathlib import Path

from transcript import Example, Shell, extract

REPOSITORY = Path(__file__).resolve().parents[2]
# The first three digits of a documented port, as in 7001, 7103 or 720$1.
PORT_PREFIX = re.compile(r"\b7([0-4])0(?=[1-4]\b|\$)")
# The ports of real Redis servers, each with the last digit of its replacement.
REDIS_PORTS = {"6379": 4, "6380": 5}
REDIS_PORT = re.compile(rf"\b({'|'.join(REDIS_PORTS)})\b")


def free_port_prefix():
    """Returns P such that the ports P1 to P5 are free, and likewise for P + 1 to P + 4.

    The ports are below the ephemeral range, so no outgoing connection takes the port of a stopped
    node.
    """
    for prefix in random.sample(range(2400, 2496), 96):
        with contextlib.suppress(OSError):
            for port in ((prefix + kind) * 10 + node for kind in range(5) for node in range(1, 6)):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            return prefix
    raise OSError("no free ports between 24000 and 24999")


def run_page(name, root):
    """Runs all examples of a page in the empty directory `root`."""
    prefix = free_port_prefix()

    def with_free_ports(file):
        text = (REPOSITORY / file).read_text(encoding="utf-8")
        text = REDIS_PORT.sub(lambda port: f"{prefix}{REDIS_PORTS[port[1]]}", text)
        return PORT_PREFIX.sub(lambda port: str(prefix + int(port[1])), text)

    (root / "cluster.yaml").write_text(with_free_ports("cluster.yaml"), encoding="utf-8")
    (root / "target/release").mkdir(parents=True)
    binary = Path(os.environ["QUORATE_BINARY"]).resolve(strict=True)
    (root / "target/release/quorate").symlink_to(binary)
    # A minimal environment excludes the user's proxies, passwords and .curlrc.
    environment = {"PATH": os.environ["PATH"], "HOME": str(root), "TMPDIR": str(root)}
    # The tools cannot find the replaced ports by themselves.
    environment["QUORATE_URL"] = f"redis://127.0.0.1:{prefix}1"
    with contextlib.closing(Shell(root, environment)) as shell:
        for example in extract(with_free_ports(name)):
            status, output = shell.run(example.command)
            if status == 0 and example.matches(output):
                continue
            logs = "".join(f"\n{log.name}:\n{log.read_text(errors='replace')[-2000:]}"
                           for log in sorted(root.glob("*/*.log")))
            raise AssertionError("\n".join([
                f"{name}:{example.line}: $ {example.command}",
                "timed out" if status is None else f"exit status {status}",
                "expected:", *example.expected, "actual:", output, logs]))


class PageTest(unittest.TestCase):
    def setUp(self):
        self.assertIn("QUORATE_BINARY", os.environ.keys(), "run .ci/run examples")
        # Unwind on SIGTERM as on Ctrl-C, so that no node outlives the test.
        signal.signal(signal.SIGTERM, signal.default_int_handler)

    def check(self, name):
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as root:
            run_page(name, Path(root))

    def test_readme(self):
        self.check("README.md")

    def test_tutorial(self):
        self.check("docs/start/tutorial.md")

    def test_standalone(self):
        self.check("docs/start/standalone.md")

    def test_recovery(self):
        self.check("docs/operating/recovery.md")

    def test_audit(self):
        self.check("docs/operating/audit.md")

    def test_standby(self):
        self.check("docs/operating/standby.md")

    def test_caching(self):
        self.check("docs/using/caching.md")

    def test_conditional_writes(self):
        self.check("docs/using/conditional-writes.md")

    def test_json(self):
        self.check("docs/using/json.md")

    def test_queues(self):
        self.check("docs/using/queues.md")

    def test_proxy(self):
        self.check("docs/using/proxy.md")

    def test_failover(self):
        self.check("docs/using/failover.md")

    def test_cluster_mode(self):
        self.check("docs/using/cluster-mode.md")

    def test_settings(self):
        self.check("docs/operating/settings.md")

    def test_redis_tools(self):
        self.check("docs/operating/redis-tools.md")

    def test_migration(self):
        self.check("docs/migrating/overview.md")


class TranscriptTest(unittest.TestCase):
    def test_page_without_examples_is_rejected(self):
        self.assertRaises(ValueError, extract, "```sh\n$ true\n```\n")

    def test_commands_are_separated_from_their_output(self):
        self.assertEqual(extract("text\n```console\n$ a \\\n  b\nout\n$ c\n```\n"),
                         [Example(3, "a \\\n  b", ["out"]), Example(6, "c")])

    def test_only_wildcards_match_other_text(self):
        example = Example(1, "", ["a ... c", "...", "end"])
        self.assertTrue(example.matches("a b c\nend"))
        self.assertTrue(example.matches("a b c\n1\n2\nend\n"))
        self.assertFalse(example.matches("a b\nb c\nend"))
        self.assertFalse(example.matches("a b c\nend\nmore"))
        self.assertFalse(Example(1, "").matches("unexpected"))
