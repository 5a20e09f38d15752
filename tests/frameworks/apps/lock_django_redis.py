"""django-redis locks."""

from common import PACE, contend
from django_site import cache

contend(
    lambda node, name, lease: cache(node).lock(name, timeout=lease, sleep=PACE),
    lambda lock: lock.acquire(blocking_timeout=1),
)
