"""Celery, configured with the Sentinel addresses for its broker and its result backend."""

import contextlib
import gc
import os

from celery import Celery, bootsteps, exceptions
from common import SENTINELS, main, repeat_jobs

url = ";".join(f"sentinel://{host}:{port}" for host, port in SENTINELS)
options = {
    "master_name": "mymaster",
    "socket_timeout": 0.8,
    "sentinel_kwargs": {"socket_timeout": 0.1},
}
app = Celery("jobs", broker=url, backend=url)
app.conf.update(
    broker_transport_options=options,
    result_backend_transport_options=options,
    redis_socket_timeout=0.8,
    result_backend_always_retry=True,
)


class PingBroker(bootsteps.StartStopStep):
    """Detects a silent node. An idle worker waits for its socket without a timeout."""

    requires = ["celery.worker.consumer.connection:Connection"]

    def start(self, consumer):
        # A pooled connection could be replaced after another command's timeout, and hide the failure.
        with consumer.connection.default_channel.conn_or_acquire() as pooled:
            dedicated = pooled.client()
        consumer.timer.call_repeatedly(0.25, dedicated.ping)


app.steps["consumer"].add(PingBroker)


@app.task(name="run")
def run():
    return "done"


def is_done(result):
    # `get` waits on a subscription, which never notices a silent node.
    if os.environ["APP_FAULT"] == "STOP":
        return result.ready() and result.get()
    with contextlib.suppress(exceptions.TimeoutError):
        return result.get(timeout=0.1, interval=0.05)


def producer():
    gc.disable()  # See queue_celery.py.
    repeat_jobs(run.delay, is_done)


def worker():
    options = ["--without-mingle", "--without-gossip", "--without-heartbeat"]
    app.worker_main(["worker", "--concurrency", "1", *options])


if __name__ == "__main__":
    main(producer=producer, worker=worker)
