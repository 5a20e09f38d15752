"""Job queues: a producer on node 1 enqueues jobs, and workers on nodes 2 and 3 run them.

A job's name begins with its kind:

  plain    runs at once
  flaky    fails at its first attempt, and is retried by the framework
  delayed  must not run before its time
  joined   runs after three parts, with their results (a chord, a flow)
  parked   waits in a second queue, which has no worker until the kills are over
"""

import collections
import dataclasses
import itertools
import time

import pytest
from trial import NODES, begin, need

PRODUCER = 1
WORKERS = (2, 3)


@dataclasses.dataclass
class Framework:
    """A framework's features, and the anomalies that one kill may cause per worker."""

    app: str
    joins: bool = False
    # Jobs that run again because the worker could not acknowledge them.
    repeats: int = 1
    # Jobs lost while the worker pops them with BRPOP or requeues them. They are in no key at that
    # point, so a lost reply loses them on any server. Parked jobs show that the cluster itself
    # loses none.
    drops: int = 0
    # Whether jobs stranded on a worker are requeued only minutes later, or after the worker exits.
    strands: bool = False


FRAMEWORKS = [
    # A worker is two processes, and holds delayed jobs besides the one that it runs.
    Framework("queue_celery.py", joins=True, repeats=3, drops=2, strands=True),
    Framework("queue_rq.py", strands=True),
    Framework("queue_dramatiq.py", repeats=3, strands=True),
    # A worker has a thread for jobs and one for the schedule.
    Framework("queue_huey.py", repeats=0, drops=2),
    Framework("queue_arq.py"),
    Framework("queue_bullmq.js", joins=True),
    Framework("queue_bull.js"),
]


class Queue:
    """The producer and the workers of one framework."""

    def __init__(self, trial, framework):
        self.trial = trial
        self.framework = framework
        self.journal = trial.journal(framework.app)
        self.numbers = itertools.count()
        self.kinds = ["plain", "flaky", "delayed"] + ["joined"] * framework.joins
        self.producer = trial.start(framework.app, "producer", PRODUCER)
        self.start_workers()

    def start_workers(self):
        self.workers = [self.trial.start(self.framework.app, "worker", node) for node in WORKERS]

    def jobs(self, event):
        return {note.job for note in self.journal[event]}

    def file(self, kinds):
        jobs = [f"{kind}-{next(self.numbers)}" for kind in kinds]
        for job in jobs:
            self.producer.submit("file", job)
        return set(jobs)

    def wait_for(self, jobs, event, spare=0):
        try:
            self.trial.wait(f"jobs are '{event}'", lambda: len(jobs - self.jobs(event)) <= spare)
        finally:
            if missing := jobs - self.jobs(event):
                print(f"not '{event}': {sorted(missing)}")

    def see_work(self, nodes):
        """Enqueues jobs until one has run and the worker on each of `nodes` has made progress."""
        since = last = time.time()
        jobs = self.file(["plain"])

        def have_worked():
            nonlocal last
            runs = [run for run in self.journal["ran"] if run.time > since]
            ran = {run.job for run in runs}
            if jobs & ran and set(nodes) <= {run.node for run in runs}:
                return True
            # Add jobs only when the workers are idle, or the backlog would keep growing on a slow
            # machine.
            idle = time.time() - max([last, *(run.time for run in runs)])
            if idle > (0.2 if jobs <= ran else 1):
                jobs.update(self.file(["plain"] * len(nodes)))
                last = time.time()
            return False

        self.trial.wait(f"the workers at nodes {nodes} run jobs", have_worked)

    def round_without_faults(self, each):
        """Runs jobs of every kind and checks their results, without tolerating any anomaly."""
        jobs = self.file(self.kinds * each)
        self.wait_for(jobs, "ran")
        for job in jobs:
            self.producer.submit("result", job)
        self.wait_for(jobs, "result")
        return jobs

    def kill_during_work(self, node):
        kinds = ["plain", *self.kinds] + ["parked"] * bool(self.framework.drops)
        jobs = self.file(kinds * 2)
        self.trial.wait("the work has begun", lambda: jobs & self.jobs("ran"))
        jobs |= self.file(kinds)
        with self.trial.without(node):
            pending = jobs - self.jobs("ran")
            assert pending - of_kind("parked", jobs), "the kill came after the work"
            if node != PRODUCER:
                self.see_work(set(WORKERS) - {node})
        self.see_work(WORKERS)

    def recover(self):
        app = self.framework.app
        if self.framework.drops:
            self.trial.start(app, "parked", WORKERS[0])
        if self.framework.strands:
            self.trial.stop(*self.workers)
            self.trial.finish(self.trial.start(app, "recover"))
            self.start_workers()


def of_kind(kind, jobs):
    return {job for job in jobs if job.startswith(kind)}


@pytest.mark.parametrize("framework", FRAMEWORKS, ids=lambda framework: framework.app)
def test_acknowledged_jobs_run(framework, kills, tmp_path):
    need(framework.app)
    with begin(tmp_path, kills) as trial:
        queue = Queue(trial, framework)
        queue.see_work(WORKERS)
        if kills:
            for node in NODES:
                queue.kill_during_work(node)
            queue.recover()
        calm = queue.round_without_faults(1 if kills else 5)
        faults = len(trial.killed) * len(WORKERS)
        filed = queue.jobs("filed")
        parked = of_kind("parked", filed)
        assert bool(parked) == bool(kills and framework.drops)
        queue.wait_for(parked, "ran")
        abandoned = queue.jobs("abandoned")
        assert len(abandoned) <= faults
        queue.wait_for(filed - abandoned, "ran", spare=faults * framework.drops)

    journal = queue.journal
    assert kills or not journal["error"]
    runs = collections.Counter(run.job for run in journal["ran"])
    repeats = runs - collections.Counter(set(runs))
    print(f"{len(filed)} jobs acknowledged, repeated: {dict(repeats)}")
    assert not set(repeats) & calm
    assert repeats.total() <= faults * framework.repeats
    results = {note.job: note.value for note in journal["result"]}
    assert results == {job: job.upper() for job in calm}
    assert of_kind("flaky", runs) <= queue.jobs("failed")
    due = {note.job: note.due for note in journal["filed"] if note.due}
    assert not [run for run in journal["ran"] if run.time < due.get(run.job, 0)]
