"""RQ, configured with the Sentinel addresses."""

from common import SENTINELS, main, repeat_jobs
from queue_rq import SupervisedWorker
from redis import ConnectionError, Sentinel, TimeoutError
from redis.backoff import ConstantBackoff
from redis.retry import Retry
from rq import Queue

sentinel = Sentinel(SENTINELS, sentinel_kwargs={"socket_timeout": 0.25}, socket_timeout=2)
connection = sentinel.master_for(
    "mymaster", retry=Retry(ConstantBackoff(0.1), 300), retry_on_error=[ConnectionError, TimeoutError]
)
queue = Queue(connection=connection)


class FailoverWorker(SupervisedWorker):
    # By default RQ blocks for 405 s, and raises the socket timeout to 415 s.
    dequeue_timeout = 1
    connection_timeout = 2


def producer():
    # New jobs go first, so that a backlog on a slow machine does not delay them.
    repeat_jobs(
        lambda: queue.enqueue("os.getpid", at_front=True), lambda job: job.return_value(refresh=True)
    )


def worker():
    FailoverWorker([queue], connection=connection).work(logging_level="WARNING")


main(producer=producer, worker=worker)
