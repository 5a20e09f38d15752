"""The django-redis cache, configured with the Sentinel addresses."""

from common import SENTINELS, repeat
from django.conf import settings
from django.core.cache import cache

CACHE = {
    "BACKEND": "django_redis.cache.RedisCache",
    "LOCATION": "redis://mymaster/0",
    "OPTIONS": {
        "CLIENT_CLASS": "django_redis.client.SentinelClient",
        "CONNECTION_FACTORY": "django_redis.pool.SentinelConnectionFactory",
        "SENTINELS": SENTINELS,
        "SENTINEL_KWARGS": {"socket_timeout": 0.25},
        "SOCKET_TIMEOUT": 2,
    },
}
settings.configure(CACHES={"default": CACHE})


def step():
    cache.set("page", "text")
    assert cache.get("page") == "text"


repeat(step)
