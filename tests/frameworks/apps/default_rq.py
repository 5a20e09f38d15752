"""RQ with default settings. See test_exactly_once.py."""

from common import keep_filing, main, url, work
from redis import Redis
from rq import Queue, Worker

connection = Redis.from_url(url())
queue = Queue(connection=connection)

main(
    producer=lambda: keep_filing(lambda job: queue.enqueue(work, job)),
    worker=lambda: Worker([queue], connection=connection).work(),
)
