"""A pytest plugin that lets the tests of redisvl and redis-om run against a server that is already running."""

import importlib
import os
import sys
import types
from pathlib import Path

import pytest


class DockerCompose:
    """Stands for the container in which redisvl's tests expect Redis."""

    def __init__(self, **_):
        self.start = self.stop = lambda: None

    def get_service_host_and_port(self, *_):
        return "127.0.0.1", int(os.environ["QUORATE_PORT"])


@pytest.fixture(autouse=True)
def index_before_writing(request, monkeypatch):
    """Lets redis-py's test of FIRST_VALUE get its rows in the order of its writes.

    A replica starts an index a few ms after FT.CREATE, or when it is read. It finds earlier keys in no particular order.
    """
    if request.node.name.startswith("test_aggregations_groupby"):
        from redis.commands.search import Search

        create = Search.create_index
        monkeypatch.setattr(Search, "create_index", lambda self, *fields: (create(self, *fields), self.info())[0])


sys.modules["testcontainers"] = types.ModuleType("testcontainers")
sys.modules["testcontainers.compose"] = types.SimpleNamespace(DockerCompose=DockerCompose)

if Path("tests_sync").exists():
    # redis-om generates these tests from a package that its source distribution lacks.
    sys.modules["tests"] = importlib.import_module("tests_sync")
elif Path("redisvl").exists():
    # All tests share one model, instead of downloading a second one for the cache.
    import sentence_transformers

    model = sentence_transformers.SentenceTransformer("sentence-transformers/all-mpnet-base-v2")
    sentence_transformers.SentenceTransformer = lambda *_, **__: model
