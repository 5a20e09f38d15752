"""The RQ client of `bench/run leader`: rq_client.py worker|producer PORT

The producer reads a duration in seconds from standard input and enqueues jobs for that long. When
all jobs have reported back, it prints their number.
"""

import sys
import time

from redis import Redis
from rq import Queue, SimpleWorker

IN_FLIGHT = 50
role, port = sys.argv[1:]
connection = Redis(port=int(port))
queue = Queue(connection=connection)


def report():
    connection.lpush("done", 1)


def produce(seconds):
    end, added, done = time.monotonic() + seconds, 0, 0
    while True:
        while added - done < IN_FLIGHT and time.monotonic() < end:
            queue.enqueue("__main__.report", result_ttl=0)
            added += 1
        if done == added:
            return done
        if not connection.brpop("done", 60):
            sys.exit("no job has run for 60 s")
        done += 1


if role == "worker":
    # The default worker forks for each job, which would take far longer than any server.
    SimpleWorker([queue], connection=connection).work(logging_level="WARNING")
else:
    for line in sys.stdin:
        print(produce(float(line)), flush=True)
