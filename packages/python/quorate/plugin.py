"""The pytest fixtures. pytest loads this module when the package is installed."""

import pytest

from . import start


@pytest.fixture
def quorate_server():
    """An empty Quorate server. Connect to its `url`."""
    with start(nodes=1) as server:
        yield server


@pytest.fixture
def quorate_cluster():
    """An empty Quorate cluster of three nodes. Connect to any of its `urls`."""
    with start(nodes=3) as cluster:
        yield cluster
