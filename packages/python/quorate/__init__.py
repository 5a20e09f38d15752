"""Starts Quorate on free ports, for tests."""

import json
import os
import subprocess
from importlib import metadata

__all__ = ["Cluster", "find_binary", "start"]


def find_binary():
    """Returns the path of the binary that was installed with this package."""
    for file in metadata.files("quorate") or []:
        if file.name == "quorate" and os.path.isfile(file.locate()):
            return os.path.normpath(file.locate())
    raise FileNotFoundError("the quorate binary is missing: install the wheel again")


class Cluster:
    """Running nodes. `urls` and `ports` list all of them, and `url` and `port` are the first's."""

    def __init__(self, process, ready):
        self._process = process
        self.urls, self.ports, self.data = ready["urls"], ready["ports"], ready["data"]
        self.url, self.port = self.urls[0], self.ports[0]

    def stop(self):
        """Stops the nodes, and waits until their data is deleted."""
        # Closing the input is not enough while a forked worker shares the pipe.
        self._process.terminate()
        self._process.wait()
        self._process.stdin.close()

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.stop()


def start(nodes=1, options=()):
    """Starts nodes, and returns their Cluster once they serve.

    `options` are further arguments of `quorate local`. Raises RuntimeError if the nodes exit
    instead; they write the reason to standard error.
    """
    # The server stops when its input closes, which happens even if this process is killed. In a
    # session of its own, it survives a signal to our process group, and can delete its data.
    # QUORATE_ variables are meant for other servers: QUORATE_DATA would keep data between tests.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
    process = subprocess.Popen(
        [find_binary(), "local", "--fixture", "--nodes", str(nodes), *options],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, start_new_session=True)
    with process.stdout:
        line = process.stdout.readline()
    if not line:
        process.stdin.close()
        raise RuntimeError(f"quorate exited with status {process.wait()}")
    return Cluster(process, json.loads(line))
