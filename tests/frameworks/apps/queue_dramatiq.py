"""Dramatiq. Its broker is one script, which declares none of the keys that it uses."""

import math
import os
import sys
import time

import dramatiq
from common import main, note, produce, url, work
from dramatiq.brokers.redis import MAINTENANCE_SCALE, RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend


class NotingBroker(RedisBroker):
    """Records a retry that fails to enqueue. Dramatiq only logs it and deletes the job."""

    def enqueue(self, message, *, delay=None):
        try:
            return super().enqueue(message, delay=delay)
        except Exception:
            if delay is not None and message.options.get("retries"):
                note("abandoned", job=message.args[0])
            raise


broker = NotingBroker(url=url())
broker.add_middleware(Results(backend=RedisBackend(url=url())))
dramatiq.set_broker(broker)
run = dramatiq.actor(work, store_results=True, min_backoff=50, max_backoff=100)


def file(job, due):
    return run.send_with_options(args=(job,), delay=due and math.ceil((due - time.time()) * 1000) + 1)


def result(message):
    return message.get_result(block=True, timeout=60_000)


def worker():
    os.environ["dramatiq_restart_delay"] = "200"
    os.environ["dramatiq_worker_timeout"] = "200"
    command = [sys.executable, "-m", "dramatiq", "queue_dramatiq", "--processes=1", "--threads=1"]
    os.execv(sys.executable, [*command, "--path", os.path.dirname(__file__)])


def recover():
    """Forces the recovery that one command in 1,000 runs for workers silent for a minute."""
    eager = RedisBroker(url=url(), heartbeat_timeout=1, maintenance_chance=MAINTENANCE_SCALE)
    for queue in ("default", "default.DQ"):
        eager.do_qsize(queue)


if __name__ == "__main__":
    main(producer=lambda: produce(file, result), worker=worker, recover=recover)
