"""Celery for scripts.py: jobs_celery.py worker|producer PORT

The producer reads a number of seconds, sends tasks for so long, and prints how many there were
when it has all their results.
"""

import collections
import gc
import sys
import time

from celery import Celery

UNDER_WAY = 50
role, port = sys.argv[1:]
url = f"redis://127.0.0.1:{port}/0"
app = Celery("jobs", broker=url, backend=url)


@app.task
def nothing():
    pass


def produce(seconds):
    end, done = time.monotonic() + seconds, 0
    results = collections.deque(nothing.delay() for _ in range(UNDER_WAY))
    while results:
        results.popleft().get(timeout=60)
        done += 1
        if time.monotonic() < end:
            results.append(nothing.delay())
    return done


if role == "worker":
    app.worker_main(["worker", "--pool=solo", "--prefetch-multiplier=0", "--without-mingle"])
else:
    # A result unsubscribes when it is collected. Inside another UNSUBSCRIBE that deadlocks redis-py 5.3.
    gc.disable()
    for line in sys.stdin:
        print(produce(float(line)), flush=True)
