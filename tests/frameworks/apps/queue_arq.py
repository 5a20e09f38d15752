"""arq, whose workers claim jobs with WATCH and MULTI."""

import asyncio
from datetime import UTC, datetime

from arq import Retry, Worker, create_pool
from arq.connections import RedisSettings
from common import LEASE, PACE, main, produce, url, work

settings = RedisSettings.from_dsn(url())


async def run(_context, job):
    try:
        return work(job)
    except RuntimeError as error:
        raise Retry from error


def producer():
    wait = asyncio.Runner().run
    pool = wait(create_pool(settings))

    def file(job, due):
        moment = due and datetime.fromtimestamp(due, UTC)
        # arq returns None if a failover, a split or a merge has invalidated its WATCH.
        for _ in range(3):
            if handle := wait(pool.enqueue_job("run", job, _defer_until=moment)):
                return handle
        raise AssertionError("the job was not enqueued")

    produce(file, lambda handle: wait(handle.result(poll_delay=PACE)))


def worker():
    asyncio.set_event_loop(asyncio.new_event_loop())
    # A dead worker's claim expires ten seconds after the job's timeout.
    Worker([run], redis_settings=settings, max_jobs=1, poll_delay=PACE, job_timeout=LEASE).run()


main(producer=producer, worker=worker)
