"""Tests `bench/run hosts` against network namespaces, each with its own sshd.

QUORATE_BINARY names the binary to copy. The namespaces have no names and no route to this
machine's network, and disappear with their last process.
"""

import csv
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace

from ..hosts import _pack, parse_nodes
from ..system import REPOSITORY, Failure, output_of, wait_until

BINARY = os.environ.get("QUORATE_BINARY")
SSHD = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")
ADDRESSES = [f"10.77.0.{number}" for number in (1, 2, 3, 4)]  # three nodes and the generator
CLUSTER = "cluster: test\nnodes:\n" + "".join(
    f"  - {{ id: {number}, host: {host}, client: 7001, peer: 7101, http: 7201 }}\n"
    for number, host in enumerate(ADDRESSES[:3], 1)
) + "requirepass: { file: secret }\nsecret: { file: secret }\ninsecure: true\ndata: /nonexistent\n"


class NodeList(unittest.TestCase):
    def test_reads_the_example_configuration(self):
        self.assertEqual(parse_nodes((REPOSITORY / "cluster.yaml").read_text()),
                         [(f"{n}", "127.0.0.1", f"700{n}") for n in (1, 2, 3)])

    def test_ignores_advertised_addresses_and_other_ports(self):
        text = """
nodes:
- advertise:
    host: public
    client: 1
  tls_client: 2
  client: 3  # host: old
  host: "::1"
  id: 7
- { id: 8, advertise: { host: public, client: 4 }, host: b, cluster_client: 5, client: 6 }
users: [{ id: 9 }]
"""
        self.assertEqual(parse_nodes(text), [("7", "::1", "3"), ("8", "b", "6")])

    def test_rejects_an_incomplete_list(self):
        for text in ("cluster: a\n", "nodes: [{ id: 1, host: a, client: 1 }, { id: 2 }]"):
            self.assertRaises(Failure, parse_nodes, text)


class Archive(unittest.TestCase):
    def test_omits_the_key_of_the_certificate_authority(self):
        with tempfile.TemporaryDirectory() as name, tempfile.TemporaryFile() as archive:
            certs, config = Path(name, "certs"), Path(name, "bench.yaml")
            certs.mkdir()
            for file in (config, certs / "ca.crt", certs / "ca.key"):
                file.touch()
            _pack(archive, SimpleNamespace(config=config, copy=["certs"]), config)
            archive.seek(0)
            self.assertEqual(tarfile.open(fileobj=archive).getnames(),
                             ["quorate", "cluster.yaml", "certs", "certs/ca.crt"])


def namespace_of(pid):
    try:
        return os.readlink(f"/proc/{pid}/ns/net")
    except OSError:  # the process has ended
        return None


class OverSsh(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        if not BINARY:
            raise unittest.SkipTest("QUORATE_BINARY is not set")
        if subprocess.run(["unshare", "--net", "--mount", "true"], capture_output=True).returncode:
            raise unittest.SkipTest("creating network namespaces needs root with CAP_SYS_ADMIN")
        if not SSHD:
            raise Failure("sshd is not installed: run .ci/install")
        cls.directory = directory = Path(tempfile.mkdtemp(prefix="quorate-hosts-"))
        cls.addClassCleanup(shutil.rmtree, directory)
        (directory / "remote").mkdir()
        (directory / "secret").write_text("a secret that only this test uses")
        (directory / "cluster.yaml").write_text(CLUSTER)
        output_of(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "key"])
        (directory / "known_hosts").write_text(f"* {(directory / 'key.pub').read_text()}")
        (directory / "ssh_config").write_text(
            f"IdentityFile {directory}/key\nUserKnownHostsFile {directory}/known_hosts\n")
        (directory / "sshd_config").write_text(
            f"HostKey {directory}/key\nAuthorizedKeysFile {directory}/key.pub\n"
            "PidFile none\nStrictModes no\nUsePAM yes\n")

        cls.hub = cls.start_in_new_namespace("ip link add hub type bridge && ip link set hub up && "
                                             "ip address add 10.77.0.254/24 dev hub", "sleep 3600")
        cls.servers = [cls.start_host(number, address) for number, address in enumerate(ADDRESSES)]

    @classmethod
    def start_in_new_namespace(cls, preparation, command):
        script = f"ip link set lo up && {preparation} && echo ready && exec {command}"
        process = subprocess.Popen(["unshare", "--net", "--mount", "sh", "-c", script],
                                   stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        cls.addClassCleanup(process.wait)
        cls.addClassCleanup(process.kill)
        with process.stdout:
            assert process.stdout.readline() == b"ready\n", f"failed: {script}"
        return process

    @classmethod
    def start_host(cls, number, address):
        sshd = cls.start_in_new_namespace(
            f"ip link add eth0 type veth peer name host{number} netns {cls.hub.pid} && "
            f"ip address add {address}/24 dev eth0 && ip link set eth0 up && "
            "mount -t tmpfs -o mode=755 none /run && mkdir /run/sshd",
            f"{SSHD} -D -f {cls.directory}/sshd_config -E {cls.directory}/sshd.log")
        output_of(cls.inside(cls.hub, "ip", "link", "set", f"host{number}", "master", "hub", "up"))
        wait_until("sshd listens", lambda: output_of(cls.inside(sshd, "ss", "-Htln")))
        return sshd

    @staticmethod
    def inside(process, *command):
        return ["nsenter", f"--net=/proc/{process.pid}/ns/net", *map(str, command)]

    def setUp(self):
        self.output = Path(tempfile.mkdtemp(dir=self.directory))

    def command(self, *options):
        return self.inside(
            self.hub, sys.executable, REPOSITORY / "bench/run", "hosts",
            self.directory / "cluster.yaml", "--binary", BINARY, "--output", self.output,
            "--ssh-config", self.directory / "ssh_config", "--load-host", ADDRESSES[3],
            "--remote-directory", self.directory / "remote", "--copy", "secret",
            "--login=--password-file secret", "--keys", 200, "--clients", 6, "--rounds", 1, *options)

    def remote_processes(self):
        """Returns the processes on the hosts, other than the listening sshd processes."""
        servers = {server.pid for server in self.servers}
        namespaces = set(map(namespace_of, servers))
        pids = {int(path.name) for path in Path("/proc").glob("[0-9]*")}
        return {pid for pid in pids - servers if namespace_of(pid) in namespaces}

    def wait_until_clean(self, *survivors):
        wait_until("only foreign processes remain", lambda: self.remote_processes() == set(survivors))
        self.assertEqual(list((self.directory / "remote").iterdir()), [])

    def rows(self, name):
        return list(csv.DictReader((self.output / name).read_text().splitlines()))

    def test_measures_through_failures_and_cleans_up(self):
        output_of(self.command("--seconds", 0.5, "--rates", 50, "--failover-rate", 50,
                               "--failover-seconds", 12), 600)
        self.wait_until_clean()
        runs = {row["case"]: row for row in self.rows("runs.csv")}
        self.assertEqual(list(runs), ["ycsb-a", "ycsb-b", "ycsb-c", "ycsb-d", "ycsb-f", "bank", "50",
                                      "killed", "silent"])
        self.assertEqual(runs["bank"]["invariant_holds"], "True")
        for case, run in runs.items():
            self.assertGreater(int(run["ok"]), 0, case)
            self.assertEqual(run["misses"], "0", case)
        for fault in ("killed", "silent"):
            counts = (int(runs[fault][name]) for name in ("ok", "errors", "unknown", "unsent"))
            self.assertEqual(sum(counts), 50 * 12, fault)
            late = [row for row in self.rows("seconds.csv")
                    if row["case"] == fault and int(row["time"]) > 8]
            self.assertTrue(any(int(row["ok"]) for row in late), f"no recovery: {late}")
            self.assertGreaterEqual(int(runs[fault]["disconnects"]), 2, "node 1 had two clients")
        self.assertGreaterEqual(int(runs["silent"]["max_us"]), 1_000_000, "a request timed out")
        self.assertIn("<svg", (self.output / "failover.svg").read_text())

    def test_cleans_up_after_it_is_killed(self):
        with subprocess.Popen(self.command("--seconds", 600), stdout=subprocess.DEVNULL) as driver:
            try:
                wait_until("the load starts", (self.output / "logs/generator.log").exists, 300)
                self.assertTrue(self.remote_processes())
            finally:
                driver.kill()
        self.wait_until_clean()

    def test_leaves_a_server_that_uses_its_port_alone(self):
        command = self.inside(self.servers[1], Path(BINARY).resolve(), "--role", "node", "--id", 2,
                              "--data", self.output / "data")
        with subprocess.Popen(command, cwd=self.directory, stderr=subprocess.DEVNULL) as foreign:
            try:
                listeners = self.inside(self.servers[1], "ss", "-Htln")
                wait_until("it listens", lambda: ":7001" in output_of(listeners))
                with self.assertRaisesRegex(Failure, "already in use"):
                    output_of(self.command(), 300)
                self.wait_until_clean(foreign.pid)
                self.assertEqual(list(self.output.glob("logs/*-node-*")), [], "no node started")
            finally:
                foreign.kill()
