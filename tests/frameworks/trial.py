"""A trial runs apps against three synced nodes, optionally killing nodes along the way.

An app is a small program in apps/ that uses one framework. It records events in a journal, a file
outside the cluster. The tests wait for events and check them at the end.
"""

import collections
import contextlib
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import time
import types

import pytest
from nodes import PARTITIONS, running

APPS = pathlib.Path(__file__).parent / "apps"
# The order in which nodes are killed. All are included, so every partition loses its leader.
NODES = (2, 3, 1)
TIMEOUT = 60.0
# The programs that an app needs, by file extension. The first is the interpreter.
RUNTIMES = {
    ".py": [sys.executable], ".js": ["node", "npm"], ".rb": ["ruby", "sidekiq"], ".go": ["go"], ".php": ["php"],
}
# .ci/install unpacks Debian's Go libraries, which are sources without modules, in this directory.
TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", APPS.parents[2] / "target")).resolve()
GO = {"GO111MODULE": "off", "GOPATH": str(TARGET / "tools/go/usr/share/gocode"), "CGO_ENABLED": "0"}


def runtime(app):
    return RUNTIMES[pathlib.Path(app).suffix]


def can_run(app):
    return all(map(shutil.which, runtime(app)))


def need(app):
    if not can_run(app):
        pytest.skip(f"SKIPPED: no {' and '.join(runtime(app))}")
    if app.endswith(".go"):
        # With an empty cache, `go run` would compile the standard library while the test's timeouts run.
        subprocess.run(["go", "build", "-o", os.devnull, APPS / app], env=os.environ | GO, check=True)


class Journal:
    """The events from all processes of one app. `journal["ran"]` lists those of one kind."""

    def __init__(self, path):
        path.touch()
        self.path = path
        self.offset = 0
        self.notes = collections.defaultdict(list)

    def __getitem__(self, event):
        with self.path.open("rb") as file:
            file.seek(self.offset)
            *lines, _unfinished = file.read().split(b"\n")
        for line in lines:
            self.offset += len(line) + 1
            note = types.SimpleNamespace(**json.loads(line))
            self.notes[note.event].append(note)
        return list(self.notes[event])


class Program:
    """A process of an app, with its children."""

    def __init__(self, trial, app, role, node):
        self.name = f"{app}-{role}-{node}"
        self.role = role
        self.node = node
        self.log = trial.directory / f"{self.name}.log"
        self.command = [runtime(app)[0], *["run"] * app.endswith(".go"), APPS / app, role]
        self.environment = os.environ | GO | {
            "APP_PORTS": json.dumps(trial.cluster.client_ports),
            "APP_HOST": trial.cluster.hosts[node - 1],
            "APP_NODE": str(node),
            "APP_JOURNAL": str(trial.journal(app).path),
            "APP_KILLS": json.dumps(trial.kills),
        } | trial.environment
        self.start()

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.command, env=self.environment, cwd=self.log.parent, process_group=0,
                stdin=subprocess.PIPE, stdout=log, stderr=log, bufsize=0,
            )

    def submit(self, order, job):
        self.process.stdin.write(f"{order} {job}\n".encode())

    def has_ended(self):
        return self.process.poll() is not None

    def kill(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self.process.stdin.close()


class Trial:
    """A cluster, the programs that use it, and their supervisor."""

    def __init__(self, cluster, directory, kills):
        self.cluster = cluster
        self.directory = directory
        self.kills = kills
        self.killed = []
        self.environment = {}
        self.programs = []
        self.journals = {}

    def journal(self, app):
        if app not in self.journals:
            self.journals[app] = Journal(self.directory / f"{app}.journal")
        return self.journals[app]

    def start(self, app, role="clients", node=1):
        self.programs.append(Program(self, app, role, node))
        return self.programs[-1]

    def finish(self, program):
        """Closes a program's stdin to make it finish, and checks that it exits successfully."""
        program.process.stdin.close()
        assert program.process.wait(TIMEOUT) == 0, f"{program.name} failed"
        self.programs.remove(program)

    def stop(self, *workers):
        """Stops workers with SIGTERM, as a process supervisor would."""
        for worker in workers:
            worker.process.terminate()
        for worker in workers:
            worker.process.wait(TIMEOUT)
            worker.kill()
            self.programs.remove(worker)

    def wait(self, what, condition):
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            assert time.monotonic() < deadline, f"timed out waiting for: {what}"
            self.supervise()
            time.sleep(0.05)

    def supervise(self):
        """Restarts workers that exited because a node was killed. Any other exit is a failure."""
        for node, process in self.cluster.processes.items():
            assert process.poll() is None, f"node {node} exited unexpectedly"
        for program in filter(Program.has_ended, self.programs):
            may_exit = program.role == "worker"
            assert self.killed and may_exit, f"{program.name} exited"
            if program.node in self.cluster.processes:
                print(f"restarting {program.name} after the kills of nodes {self.killed}")
                program.kill()
                program.start()

    @contextlib.contextmanager
    def without(self, node):
        """Kills a node that leads partitions, and restarts it after they have failed over."""
        cluster = self.cluster
        self.wait(f"node {node} leads", lambda: cluster.leads(node))
        cluster.kill(node)
        self.killed.append(node)
        yield
        self.wait(
            f"the others lead in place of node {node}",
            lambda: set(range(PARTITIONS)) <= set().union(*map(cluster.leads, cluster.processes)),
        )
        cluster.start(node)
        cluster.wait_ready()


@contextlib.contextmanager
def supervised(cluster, directory, kills):
    """Yields a trial, and stops its programs afterwards. `directory` keeps its journals and logs."""
    trial = Trial(cluster, directory, kills)
    try:
        yield trial
    finally:
        for program in trial.programs:
            program.kill()
        for log in sorted(directory.glob("*.log")):
            print(f"--- {log}\n{log.read_text(errors='replace')[-3000:]}")
        for app, journal in trial.journals.items():
            errors = collections.Counter(note.text for note in journal["error"])
            print(f"--- errors of {app}: {errors.most_common(10)}")


@contextlib.contextmanager
def begin(directory, kills):
    """Yields a trial on a new cluster. Without kills, its partitions keep splitting and merging."""
    with running(replicas=3, durability="sync") as cluster, supervised(cluster, directory, kills) as trial:
        with contextlib.nullcontext() if kills else cluster.repartitioning():
            yield trial
        assert trial.killed == (list(NODES) if kills else [])


def run_together(directory, kills, apps, has_worked):
    """Runs apps that have a busy client on every node.

    `has_worked(journal, nodes, since)` returns whether an app's clients on `nodes` have made
    progress. They must do so before each kill, while the node is down, and after it restarts.
    """
    with begin(directory, kills) as trial:

        def see_work():
            nodes, since = set(trial.cluster.processes), time.time()
            for app in apps:
                trial.wait(
                    f"{app} works at nodes {nodes}",
                    lambda: has_worked(trial.journal(app), nodes, since),
                )

        programs = [trial.start(app) for app in apps]
        see_work()
        for node in NODES if kills else ():
            with trial.without(node):
                see_work()
            see_work()
        see_work()
        for program in programs:
            trial.finish(program)
    return trial
