"""Fixtures: one in-memory cluster shared by all tests in this directory, and its clients."""

import contextlib

import pytest
from nodes import running
from protected import Protected


@pytest.fixture(scope="session")
def cluster():
    with running(replicas=1, durability="none") as cluster:
        yield cluster


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def protocol(request):
    return request.param


@pytest.fixture(params=[1, 2, 3], ids=["node1", "node2", "node3"])
def node(request):
    return request.param


@pytest.fixture
def client(cluster, node, protocol):
    """Empties the tables and yields a client of one node that decodes replies."""
    client = cluster.connect(node, protocol=protocol, decode_responses=True)
    client.flushall()
    yield client
    client.close()


@pytest.fixture
def protected(tmp_path):
    """Yields a factory for a private, unstarted cluster with extra configuration lines."""
    with contextlib.ExitStack() as clusters:
        yield lambda lines: clusters.enter_context(Protected(tmp_path, lines))
