"""Huey, which runs a job at most once."""

from datetime import UTC, datetime

from common import main, produce, url, work
from huey import RedisHuey

huey = RedisHuey(url=url(), store_intermediate_errors=False)
parked = RedisHuey("parked", url=url())
run, run_parked = huey.task(retries=5)(work), parked.task()(work)


def file(job, due):
    if due:
        return run.schedule((job,), eta=datetime.fromtimestamp(due, UTC))
    return run_parked(job) if job.startswith("parked") else run(job)


main(
    producer=lambda: produce(file, lambda handle: handle.get(blocking=True)),
    worker=lambda: huey.create_consumer(max_delay=0.5).run(),
    parked=lambda: parked.create_consumer().run(),
)
