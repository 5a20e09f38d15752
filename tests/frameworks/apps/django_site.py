"""Django with one django-redis cache per node."""

from common import PORTS, url
from django.conf import settings
from django.core.cache import caches

OPTIONS = {"BACKEND": "django_redis.cache.RedisCache", "TIMEOUT": 3600}
settings.configure(CACHES={str(node): {**OPTIONS, "LOCATION": url(node)} for node in PORTS})


def cache(node):
    return caches[str(node)]
