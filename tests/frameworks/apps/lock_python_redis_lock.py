"""python-redis-lock, whose clients wait with BLPOP for a signal that a script pushes."""

import logging

from common import PORTS, contend, url
from redis import Redis
from redis_lock import Lock

# The library logs a warning for every failed acquisition.
logging.disable(logging.WARNING)
clients = {node: Redis.from_url(url(node)) for node in PORTS}
contend(
    lambda node, name, lease: Lock(clients[node], name, expire=lease),
    lambda lock: lock.acquire(timeout=1),
)
