"""The Celery client of `bench/run scripts` and `leader`: celery_client.py worker|producer PORT

The producer reads a duration in seconds from standard input and sends tasks for that long. When
all results have arrived, it prints their number.
"""

import collections
import gc
import sys
import time

from celery import Celery

IN_FLIGHT = 50
role, port = sys.argv[1:]
url = f"redis://127.0.0.1:{port}/0"
app = Celery("jobs", broker=url, backend=url)


@app.task
def nothing():
    pass


def produce(seconds):
    end, done = time.monotonic() + seconds, 0
    results = collections.deque(nothing.delay() for _ in range(IN_FLIGHT))
    while results:
        results.popleft().get(timeout=60)
        done += 1
        if time.monotonic() < end:
            results.append(nothing.delay())
    return done


if role == "worker":
    app.worker_main(["worker", "--pool=solo", "--prefetch-multiplier=0", "--without-mingle"])
else:
    # Collecting a result sends UNSUBSCRIBE, which deadlocks redis-py 5.3 inside another UNSUBSCRIBE.
    gc.disable()
    for line in sys.stdin:
        print(produce(float(line)), flush=True)
