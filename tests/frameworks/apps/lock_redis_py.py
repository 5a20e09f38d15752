"""redis-py's Lock."""

from common import PACE, PORTS, contend, url
from redis import Redis

clients = {node: Redis.from_url(url(node)) for node in PORTS}
contend(
    lambda node, name, lease: clients[node].lock(name, timeout=lease, sleep=PACE),
    lambda lock: lock.acquire(blocking_timeout=1),
)
