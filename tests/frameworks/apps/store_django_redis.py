"""The django-redis cache: objects, counters (a Lua script) and deletion."""

from common import at_every_node, note
from django_site import cache

keys = []


def step(node, number):
    key, value = f"page:{node}:{number}", {"visits": number}
    if number % 3 == 0:
        cache(node).set_many({key: value, f"{key}:copy": value})
    elif number % 3 == 1:
        cache(node).add(key, number)
        value = cache(node).incr(key)
        note("counted", node, by=value - number)
    else:
        cache(node).set(key, value)
        cache(node).delete(key)
        value = None
    keys.append(key)
    note("written", node, key=key, value=value)
    note("read", key=key, value=cache(node % 3 + 1).get(key))


at_every_node(step)
values = cache(1).get_many(keys)
for key in keys:
    note("read at the end", key=key, value=values.get(key))
assert all(0 < cache(2).ttl(key) <= 3600 for key in values)
assert cache(2).delete_pattern("page:*") >= len(values)
assert not cache(3).get_many(keys)
