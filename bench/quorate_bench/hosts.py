"""Starts the nodes of a cluster.yaml on their hosts over ssh, loads them, and collects the results.

The measurements and the files are those of `bench/run performance`, for Quorate alone. Each host
gets a new temporary directory with the binary, the configuration and the data. The directories and
processes are removed when this program ends, even if it is killed. docs/performance/hosts.md has
the requirements.
"""

import argparse
import contextlib
import re
import shlex
import signal
import subprocess
import tarfile
import tempfile
from pathlib import Path

from . import results, workloads
from .servers import START_TIMEOUT, Node
from .suite import positive
from .system import REPOSITORY, Failure, describe_machine, output_of, wait_until
from .workloads import Measurements, Subject

STOP_TIMEOUT = 30  # seconds for a remote command to end after its input is closed

# Every remote process depends on the input of its ssh session. That input ends when this program
# closes it or dies. `timeout` covers a network failure that the host does not notice.

# Creates a directory, prints its path, and removes it at the end of the input. The pause lets the
# nodes die first.
HOLD_DIRECTORY = """
directory=$(mktemp -d "$(cd "$1" && pwd || echo "$1")/quorate-bench.XXXXXX") || exit
trap 'sleep 1; rm -rf "$directory"' EXIT
trap exit HUP INT PIPE TERM
echo "$directory"
timeout "$2" cat >/dev/null
"""

# Becomes the given command. A watcher sends it each signal that the input names, and kills it at
# the end of the input. The process ID is also the watcher's session ID, so it cannot be reused.
SUPERVISE = """
cd "$1" || exit
limit=$2
shift 2
exec 3<&0
{
    timeout "$limit" sh -c 'while read -r name; do kill -s "$name" "$0"; done' $$
    kill -s KILL $$
} <&3 >/dev/null 2>&1 &
exec "$@" </dev/null 3<&-
"""


def add_subcommand(subparsers):
    parser = subparsers.add_parser("hosts", help=__doc__.splitlines()[0], description=__doc__,
                                   formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("config", type=Path, metavar="CLUSTER.YAML", help="the cluster; its `data` is ignored")
    add("--load-host", metavar="HOST", help="the generator's host (default: that of the last node)")
    add("--binary", metavar="PATH", help="the Quorate binary to copy, instead of running cargo")
    add("--ssh-config", type=Path, metavar="FILE", help="replaces ~/.ssh/config")
    add("--remote-directory", default="/var/tmp", metavar="DIR",
        help="the parent of each host's temporary directory (default: /var/tmp)")
    add("--copy", action="append", default=[], metavar="PATH",
        help="also copy this file or directory, relative to CLUSTER.YAML; may be repeated")
    add("--login", type=shlex.split, default=[], metavar="OPTIONS",
        help="the generator's access options, such as --login='--user me --password-file me.pass'")
    add("--threads", type=positive(int), default=1, metavar="N", help="of the generator (default: 1)")
    add("--output", type=Path, default=REPOSITORY / "bench/results/hosts", metavar="DIR",
        help="default: bench/results/hosts")
    workloads.add_options(add, seconds=10)
    parser.set_defaults(run=run)


def parse_nodes(text):
    """Returns the id, host and client port of each node in a cluster.yaml that Quorate accepts.

    Python has no YAML parser. Every node has each of these fields once, so it is enough to find
    them in order, after removing the `advertise` maps, which repeat two of the names.
    """
    text = re.sub(r"(^|\s)#.*|[\"']", "", text, flags=re.MULTILINE)
    block = re.search(r"^nodes *:(.*?)(?=^\w|\Z)", text, re.MULTILINE | re.DOTALL)
    nodes = block[1].replace("- ", "  ") if block else ""
    nodes = re.sub(r"advertise *:\s*\{.*?\}", "", nodes, flags=re.DOTALL)
    nodes = re.sub(r"^( *)advertise *:\s*\n(\1 .*\n?)*", "", nodes, flags=re.MULTILINE)
    fields = [re.findall(rf"\b{name} *: +([^\s,}}]+)", nodes) for name in ("id", "host", "client")]
    if not fields[0] or len(set(map(len, fields))) != 1:
        raise Failure("cannot read the list of nodes: write each as in the project's cluster.yaml")
    return list(zip(*fields))


class Hosts:
    """The owner of the remote directories and processes."""

    def __init__(self, options):
        self.options = options
        self.logs = options.output.resolve() / "logs"
        self.directories = {}  # by host
        self.holders = []
        self.processes = []

    def __enter__(self):
        self.logs.mkdir(parents=True, exist_ok=True)
        return self

    def __exit__(self, *_):
        self.stop_all()
        self._close(self.holders)

    def stop_all(self):
        """Kills the remote processes, and waits until they have ended."""
        self._close(self.processes)

    def _close(self, sessions):
        for session in sessions:
            with contextlib.suppress(BrokenPipeError):
                session.process.stdin.close()
        while sessions:
            try:
                sessions[-1].process.wait(STOP_TIMEOUT)
            except subprocess.TimeoutExpired:
                sessions[-1].stop(kill=True)
                print(f"warning: {sessions[-1].log.stem} does not respond; it will end by itself "
                      f"within {self.options.limit} s")
            sessions.pop()

    def _ssh(self, host, script, *arguments):
        config = ["-F", self.options.ssh_config.resolve()] if self.options.ssh_config else []
        remote = shlex.join(["exec", "sh", "-c", script, "sh", *map(str, arguments)])
        return ["ssh", *config, "-T", "-oBatchMode=yes", "-oConnectTimeout=20",
                "-oServerAliveInterval=10", "--", host, remote]

    def _open(self, sessions, name, command, **pipes):
        session = Node(command, self.logs / f"{name}.log")
        session.log.write_text("")
        # In its own session, ssh does not get the terminal's Ctrl-C, and can confirm the clean-up.
        session.start(stdin=subprocess.PIPE, start_new_session=True, **pipes)
        sessions.append(session)
        return session

    def install(self, host, archive):
        """Creates the host's directory, and unpacks the tar file `archive` in it."""
        command = self._ssh(host, HOLD_DIRECTORY, self.options.remote_directory, self.options.limit)
        holder = self._open(self.holders, f"host-{host}", command, stdout=subprocess.PIPE)
        # The login scripts may print lines of their own.
        paths = (line.strip() for line in holder.process.stdout if "/quorate-bench." in line)
        self.directories[host] = next(paths, None)
        if not self.directories[host]:
            raise Failure(f"cannot create a directory on {host}:\n{holder.log_tail()}")
        archive.seek(0)
        done = subprocess.run(self._ssh(host, 'tar -xof - -C "$1"', self.directories[host]),
                              stdin=archive, capture_output=True, text=True)
        if done.returncode != 0:
            raise Failure(f"cannot copy the files to {host}: {done.stderr.strip()}")

    def run(self, host, script):
        """Runs a short script in the host's directory, and returns its output."""
        return output_of(self._ssh(host, f'cd "$1" && {script}', self.directories[host]), 120)

    def spawn(self, host, name, arguments, **pipes):
        """Starts the binary in the host's directory. Its log is written on this machine."""
        command = self._ssh(host, SUPERVISE, self.directories[host], self.options.limit,
                            "./quorate", *arguments)
        return self._open(self.processes, name, command, **pipes)


def _start_cluster(hosts, nodes, phase, load_host):
    """Starts the nodes with empty data directories, and returns them as a Subject."""
    options = hosts.options
    hosts.stop_all()
    arguments = {number: ["--role", "node", "--config", "cluster.yaml", "--id", number,
                          "--data", "bench-data", "--log-level", "info"] for number, _, _ in nodes}
    # Check all nodes first. If a port is in use, another cluster may be running on these hosts, and
    # a new node must not join it.
    for number, host, _ in nodes:
        # The status 3 means warnings, such as a slow disk, which the benchmark is there to measure.
        check = f"./quorate doctor --config cluster.yaml --id {number} --data bench-data"
        hosts.run(host, f"rm -rf bench-data && {{ {check} >/dev/null || [ $? = 3 ]; }}")
    started = [hosts.spawn(host, f"{phase}-node-{number}", arguments[number])
               for number, host, _ in nodes]

    def all_are_ready():
        for node in started:
            if node.process.poll() is not None:
                raise Failure(f"{node.log.stem} did not start:\n{node.log_tail()}")
        return all(b" has started after " in node.log.read_bytes() for node in started)

    wait_until(f"all nodes are ready; see {hosts.logs}", all_are_ready, START_TIMEOUT)
    targets = [f"--target={f'[{host}]' if ':' in host else host}:{port}" for _, host, port in nodes]
    bench = ["--role", "bench", f"--threads={options.threads}", *targets, *options.login]

    def spawn(more):
        return hosts.spawn(load_host, "generator", [*bench, *more], stdout=subprocess.PIPE)

    def signal_node(number):
        print(signal.Signals(number).name.removeprefix("SIG"), file=started[0].process.stdin,
              flush=True)

    return Subject("Quorate", spawn, signal_node, options.threads)


def _without_authority_key(member):
    """Omits the key with which `quorate --role certs` signs. No host needs it."""
    return None if Path(member.name).name == "ca.key" else member


def _pack(archive, options, binary):
    with tarfile.open(fileobj=archive, mode="w", dereference=True) as files:
        files.add(binary, "quorate")
        files.add(options.config, "cluster.yaml")
        for path in map(Path, options.copy):
            if path.is_absolute() or ".." in path.parts:
                raise Failure(f"--copy {path} must be a relative path below {options.config.parent}")
            files.add(options.config.parent / path, path, filter=_without_authority_key)
    archive.flush()


def run(options, build):
    measurements = Measurements(options)
    nodes = parse_nodes(options.config.read_text())
    if measurements.faults and len(nodes) < 3:
        raise Failure("section failover needs three nodes: add --only throughput,latency")
    load_host = options.load_host or nodes[-1][1]
    quorate = build()
    with tempfile.TemporaryFile(buffering=0) as archive, Hosts(options) as hosts:
        _pack(archive, options, quorate.path)
        machines = []
        for host in dict.fromkeys([*(host for _, host, _ in nodes), load_host]):
            print(f"copying the files to {host}", flush=True)
            hosts.install(host, archive)
            machines.append(f"{host}: {describe_machine(lambda text: hosts.run(host, text), '.')}.")
        if measurements.has_steady_sections:
            measurements.steady([_start_cluster(hosts, nodes, "steady", load_host)])
        for fault, number in measurements.faults:
            cluster = _start_cluster(hosts, nodes, f"{fault}-{number}", load_host)
            measurements.failover(cluster, fault, number)
    places = ", ".join(host for _, host, _ in nodes)
    measurements.save(options.output, {"Quorate": f"{quorate.version}; nodes on {places}"},
                      f"as in {options.config.name}",
                      " ".join([f"The load generator runs on {load_host}.", *machines]))
    results.write(options.output)
    return 0
