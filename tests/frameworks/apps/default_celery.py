"""Celery with default settings. See test_exactly_once.py."""

from celery import Celery
from common import keep_filing, main, url, work

app = Celery("jobs", broker=url())
run = app.task(name="run")(work)

if __name__ == "__main__":
    main(producer=lambda: keep_filing(run.delay), worker=lambda: app.worker_main(["worker"]))
