"""limits, with each of its strategies in turn. No window ends during a test."""

from common import PORTS, at_every_node, note, url
from limits import parse, storage, strategies

QUOTA = parse("10/day")
STRATEGIES = [
    strategies.FixedWindowRateLimiter,
    strategies.MovingWindowRateLimiter,
    strategies.SlidingWindowCounterRateLimiter,
]
stores = {node: storage.storage_from_string(url(node)) for node in PORTS}
users = dict.fromkeys(PORTS, 0)


def step(node, _):
    user = users[node]
    note("asked", node, user=user)
    granted = STRATEGIES[user % len(STRATEGIES)](stores[node]).hit(QUOTA, str(user))
    note("granted" if granted else "refused", node, user=user)
    if not granted:
        users[node] += 1


at_every_node(step)
