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


class BoundedWorker(Worker):
    def teardown(self):
        """A worker that quits with its node has been seen to hang here. This says where, and ends it."""
        faulthandler.dump_traceback_later(TEARDOWN_SECONDS, exit=True)
        super().teardown()


def worker():
    BoundedWorker([queue], connection=connection).work(with_scheduler=True, logging_level="WARNING")


def recover():
    """Does now what RQ's maintenance does after waits that cannot be set below a minute."""
    connection.delete(RQScheduler.get_locking_key(queue.name))
    queue.started_job_registry.cleanup(time.time() + 3600)
    for job_id in queue.intermediate_queue.get_job_ids():
        queue.intermediate_queue.remove(job_id)
        queue.push_job_id(job_id)


if __name__ == "__main__":
    main(producer=lambda: produce(file, result), worker=worker, recover=recover)
