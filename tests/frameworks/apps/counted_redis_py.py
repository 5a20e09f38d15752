"""redis-py 8 with default settings. See test_exactly_once.py."""

import itertools
import pathlib
import sys
import threading
import time

from common import HOST, NODE, PORTS, SENTINELS, note, noting_errors

# The frameworks need an older version, which knows no maintenance notifications.
sys.path.insert(0, str(pathlib.Path(sys.prefix).parent / "redis-py-8"))
import redis

client = redis.Sentinel(SENTINELS).master_for("mymaster") if SENTINELS else redis.Redis(HOST, PORTS[NODE])
numbers = itertools.count(1)


def push():
    client.lpush("redis-py:list", next(numbers))
    time.sleep(0.002)


def pop():
    popped = client.brpop("redis-py:list", 1)
    return popped and int(popped[1])


def count(name, step):
    last, last_at = 0, time.time()
    while True:
        with noting_errors():
            if not (number := step()):
                continue
            if number != last + 1:
                note("miscounted", name=name, last=last, number=number)
            if number % 20 == 0 or time.time() - last_at > 0.03:
                note("worked", name=name, began=last_at)
            last, last_at = number, time.time()
        time.sleep(0.001)


for loop in [("push", push), ("pop", pop), ("incr", lambda: client.incr("redis-py:count"))]:
    threading.Thread(target=count, args=loop).start()
