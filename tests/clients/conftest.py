"""One cluster in memory for all tests of this folder, and clients of it."""

import pytest
from nodes import running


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
    """A client of one node that decodes its replies, with empty tables."""
    client = cluster.connect(node, protocol=protocol, decode_responses=True)
    client.flushall()
    yield client
    client.close()
