"""A client without Sentinel support or a timeout, behind HAProxy."""

import os

from common import HOST, repeat
from redis import Redis

client = Redis(HOST, int(os.environ["APP_PROXY"]))
repeat(lambda: client.incr("haproxy"))
