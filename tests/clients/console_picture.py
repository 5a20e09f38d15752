"""Takes the README's picture of the console: three nodes under load, one of which is killed.

    tests/install.sh clients
    QUORATE_BINARY=target/release/quorate target/clients/venv/bin/python tests/clients/console_picture.py

Further arguments go to the benchmark, such as --rate=1000. Needs Chromium, its driver and pngquant.
The picture uses the Inter font if it is installed.
"""

import contextlib
import os
import pathlib
import subprocess
import sys
import tempfile
import time

from browser import Browser
from nodes import Cluster

PICTURE = pathlib.Path(__file__).resolve().parents[2] / "docs/pictures/console.png"
SECONDS_BEFORE_FAILURE = 45
SECONDS_AFTER_FAILURE = 20


def main():
    with contextlib.ExitStack() as stack:
        directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = Cluster(directory, replicas=3, durability="sync")
        cluster.file.write_text(cluster.file.read_text().replace("cluster: clients", "cluster: demo"))
        for node in (1, 2, 3):
            cluster.start(node)
            stack.enter_context(cluster.processes[node])
            stack.callback(cluster.processes[node].kill)
        cluster.wait_ready()

        page = stack.enter_context(Browser())
        page.emulate((1200, 800), scale=1.5)
        page.driver.get(f"http://127.0.0.1:{cluster.http_ports[0]}/")
        page.find(".choices button").click()

        # The clients use the two nodes that survive.
        targets = [f"--target=127.0.0.1:{port}" for port in cluster.client_ports[:2]]
        options = ["--clients=16", "--keys=50000", "--mix=get:75,set:20,multiput:5", "--duration=5m"]
        bench = [os.environ["QUORATE_BINARY"], "--role", "bench", *targets, *options, *sys.argv[1:]]
        stack.callback(stack.enter_context(subprocess.Popen(bench)).kill)

        time.sleep(SECONDS_BEFORE_FAILURE)
        cluster.kill(3)
        time.sleep(SECONDS_AFTER_FAILURE)
        page.expect("#health", "node 3 is down")
        picture = page.screenshot()
    quantise = ["pngquant", "--nofs", "--strip", "128", "-"]
    PICTURE.write_bytes(subprocess.run(quantise, input=picture, stdout=subprocess.PIPE, check=True).stdout)


if __name__ == "__main__":
    main()
