"""RQ, with its forking worker and its scheduler."""

import faulthandler
import time
from datetime import UTC, datetime

from common import PACE, main, produce, url, work
from redis import Redis
from rq import Queue, Retry, Worker
from rq.scheduler import RQScheduler

TEARDOWN_SECONDS = 10

connection = Redis.from_url(url())
queue = Queue(connection=connection)


def file(job, due):
    if due:
        return queue.enqueue_at(datetime.fromtimestamp(due, UTC), work, job, retry=Retry(5))
    return queue.enqueue(work, job, retry=Retry(5))


def result(handle):
    while (value := handle.return_value(refresh=True)) is None:
        time.sleep(PACE)
    return value


class SupervisedWorker(Worker):
    """A worker that exits even if its node restarts during the teardown."""

    def unsubscribe(self):
        # redis-py 5.3.1 deadlocks if UNSUBSCRIBE has to reconnect: it holds the PubSub lock, which
        # is not reentrant, while its connect callback subscribes again. A closed connection has no
        # subscription left, and the pub/sub thread is a daemon.
        if self.pubsub.connection._sock is not None:
            super().unsubscribe()

    def request_stop(self, signum, frame):
        # If the worker does not stop, its log shows where the signal arrived, and where it waits.
        faulthandler.dump_traceback()
        faulthandler.dump_traceback_later(TEARDOWN_SECONDS)
        super().request_stop(signum, frame)

    def teardown(self):
        # If the teardown hangs, the test fails with the stack in the worker's log.
        faulthandler.dump_traceback_later(TEARDOWN_SECONDS)
        super().teardown()


def worker():
    SupervisedWorker([queue], connection=connection).work(with_scheduler=True, logging_level="WARNING")


def recover():
    """Runs RQ's maintenance now, because its delays cannot be set below one minute."""
    connection.delete(RQScheduler.get_locking_key(queue.name))
    queue.started_job_registry.cleanup(time.time() + 3600)
    for job_id in queue.intermediate_queue.get_job_ids():
        queue.intermediate_queue.remove(job_id)
        queue.push_job_id(job_id)


if __name__ == "__main__":
    main(producer=lambda: produce(file, result), worker=worker, recover=recover)
