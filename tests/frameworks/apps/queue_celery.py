"""Celery, with the cluster as its broker and result backend."""

import gc
import os
from datetime import UTC, datetime

from celery import Celery, chord
from common import main, produce, url, work

app = Celery("jobs", broker=url(), backend=url())
app.conf.update(task_acks_late=True, worker_prefetch_multiplier=1)


@app.task(autoretry_for=[RuntimeError], default_retry_delay=0)
def run(job):
    return work(job)


@app.task
def square(number):
    return number * number


@app.task
def join(squares, job):
    assert squares == [1, 4, 9]
    return work(job)


def file(job, due):
    if job.startswith("joined"):
        return chord([square.s(number) for number in (1, 2, 3)])(join.s(job))
    queue = "parked" if job.startswith("parked") else None
    return run.apply_async([job], eta=due and datetime.fromtimestamp(due, UTC), queue=queue)


def producer():
    # Garbage-collecting a result sends UNSUBSCRIBE, which deadlocks redis-py 5.3 inside another
    # UNSUBSCRIBE.
    gc.disable()
    produce(file, lambda handle: handle.get())


def worker(queue="celery"):
    options = ["--queues", queue, "--hostname", str(os.getpid()), "--concurrency", "1"]
    app.worker_main(["worker", "--without-mingle", *options])


def recover():
    """Restores unacknowledged tasks without waiting for the one-hour visibility timeout."""
    options = {"visibility_timeout": 0}
    with app.connection_for_write(transport_options=options) as connection:
        channel = connection.default_channel
        channel.client.delete(channel.unacked_mutex_key)
        channel.qos.restore_visible(num=1000)


if __name__ == "__main__":
    main(
        producer=producer,
        worker=worker,
        parked=lambda: worker("parked"),
        recover=recover,
    )
