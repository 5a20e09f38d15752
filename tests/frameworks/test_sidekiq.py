"""Sidekiq: a producer on node 1 enqueues jobs, and single-threaded workers run them.

Sidekiq's basic fetch pops a job with BRPOP, so a lost reply loses the job on any server. The test
with kills therefore keeps every worker busy during each failover. No pop is in flight, and every
acknowledged job must run.
"""

import itertools

import pytest
from nodes import PARTITIONS
from trial import NODES, begin, need

APP = "queue_sidekiq.rb"
WORKERS = (2, 3)


@pytest.fixture(autouse=True)
def need_sidekiq():
    need(APP)


class Producer:
    """The producer, and the journal that it shares with the workers."""

    def __init__(self, trial):
        self.trial = trial
        self.journal = trial.journal(APP)
        self.numbers = itertools.count()
        self.program = trial.start(APP, "producer", 1)

    def jobs(self, event):
        return [note.job for note in self.journal[event]]

    def enqueue(self, kind, count, queue="default"):
        """Enqueues jobs, and returns their names once all are acknowledged."""
        jobs = [f"{kind}-{next(self.numbers)}" for _ in range(count)]
        for job in jobs:
            self.program.submit(queue, job)
        self.wait_for(jobs, "filed")
        return jobs

    def wait_for(self, jobs, event):
        self.trial.wait(f"{jobs} are '{event}'", lambda: set(jobs) <= set(self.jobs(event)))


def test_jobs_run_once_in_priority_order(tmp_path):
    with begin(tmp_path, kills=False) as trial:
        producer = Producer(trial)
        default = producer.enqueue("plain", 10)
        critical = producer.enqueue("plain", 10, queue="critical")
        delayed = producer.enqueue("delayed", 1)
        # One worker starts after the queues are full, so the order does not depend on timing.
        trial.start(APP, "worker", WORKERS[0])
        producer.wait_for(default + critical + delayed, "ran")

    assert producer.jobs("ran") == critical + default + delayed
    assert producer.journal["ran"][-1].time >= producer.journal["filed"][-1].due


def test_queued_jobs_survive_node_kills(tmp_path):
    with begin(tmp_path, kills=True) as trial:
        cluster = trial.cluster
        producer = Producer(trial)
        for node in WORKERS:
            trial.start(APP, "worker", node)

        def has_failed_over():
            return set(range(PARTITIONS)) <= set().union(*map(cluster.leads, cluster.processes))

        for node in NODES:
            # Each worker takes one of these jobs, which also shows that it has reconnected.
            holds = producer.enqueue("hold", len(WORKERS))
            producer.wait_for(holds, "held")
            queued = producer.enqueue("plain", 10) + producer.enqueue("plain", 10, queue="critical")
            with trial.without(node):
                trial.wait("the partitions fail over", has_failed_over)
                assert not set(queued) & set(producer.jobs("ran"))
                for job in holds:
                    (tmp_path / job).touch()
                producer.wait_for(holds + queued, "ran")

    assert sorted(producer.jobs("ran")) == sorted(producer.jobs("filed"))
