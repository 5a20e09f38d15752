"""A rolling upgrade from another build, a rollback and a second upgrade, with real processes under load.

    QUORATE_PREVIOUS_BINARY=old/quorate .ci/extended upgrade
"""

import concurrent.futures
import itertools
import os
import subprocess
import threading
import time

import pytest
import redis
from nodes import TIMEOUT, running


def write(port, is_over):
    """Changes keys of several partitions together, and returns the number of these transactions."""
    client = redis.Redis(port=port, socket_timeout=6 * TIMEOUT)
    for count in itertools.count():
        if is_over.is_set():
            return count
        transaction = client.pipeline().incr("count").rpush("list", count).hset(f"doc:{count}", "n", count)
        transaction.execute_command("JSON.SET", "json", "$", count).eval("return redis.call('incr', 'scripted')", 0)
        assert transaction.execute()[0] == count + 1
        time.sleep(0.002)


def test_nodes_upgrade_and_roll_back_without_an_error(monkeypatch):
    new, old = os.environ["QUORATE_BINARY"], os.environ["QUORATE_PREVIOUS_BINARY"]
    monkeypatch.setenv("QUORATE_BINARY", old)
    with running(replicas=3, durability="sync") as cluster, cluster.proxy() as port:
        def admin(*words):
            subprocess.run([new, "admin", "--config", cluster.file, *words], check=True, timeout=6 * TIMEOUT)

        def roll(binary):
            monkeypatch.setenv("QUORATE_BINARY", binary)
            for node in (1, 2, 3):
                admin("snapshot")
                time.sleep(1)
                cluster.processes[node].terminate()
                assert cluster.processes[node].wait(TIMEOUT) == 0
                cluster.start(node)
                cluster.wait_ready()

        client, is_over = redis.Redis(port=port, socket_timeout=6 * TIMEOUT), threading.Event()
        create = ["FT.CREATE", "docs", "PREFIX", 1, "doc:", "SCHEMA", "n", "NUMERIC"]
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write, port, is_over)
            try:
                roll(new)
                with pytest.raises(redis.ResponseError, match="finalize"):
                    cluster.connect(1).execute_command(*create)
                roll(old)
                roll(new)
                admin("upgrade", "finalize", "--yes")
                cluster.connect(1).execute_command(*create)
                roll(new)
            finally:
                is_over.set()
        count = writer.result()
        assert count > 100 and client.mget("count", "scripted") == [b"%d" % count] * 2
        assert client.lrange("list", 0, -1) == [b"%d" % number for number in range(count)]
        assert cluster.connect(2).execute_command("FT.SEARCH", "docs", "*", "LIMIT", 0, 0) == [count]
