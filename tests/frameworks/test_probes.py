"""Tests the commands that frameworks use to check a server and to discover their workers."""

import pytest
import redis
from nodes import running


@pytest.fixture(scope="module")
def cluster():
    with running(replicas=3, durability="sync") as cluster:
        yield cluster


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def client(cluster, request):
    with cluster.connect(2, protocol=request.param, decode_responses=True) as client:
        yield client


def test_version_enables_all_bullmq_and_rq_features(client):
    version = client.info("server")["redis_version"]
    assert tuple(map(int, version.split("."))) >= (7, 0, 0)


def test_node_reports_a_ready_standalone_server(client):
    wanted = {"loading": 0, "role": "master", "redis_mode": "standalone", "cluster_enabled": 0}
    info = client.info()
    assert {field: info.get(field) for field in wanted} == wanted


def test_info_has_the_fields_that_arq_logs(client):
    with client.pipeline() as pipeline:
        memory, clients, keys = pipeline.info("Memory").info("Clients").dbsize().execute()
    assert memory["used_memory_human"]
    assert clients["connected_clients"] >= 1
    assert keys == 0


def test_jobs_are_never_evicted(client):
    assert client.config_get("maxmemory-policy") == {"maxmemory-policy": "noeviction"}
    assert client.info()["maxmemory_policy"] == "noeviction"


def test_a_worker_is_listed_with_its_name_and_library(cluster, client):
    with cluster.connect(2, client_name="bull:am9icw==") as worker:
        assert worker.client_setinfo("LIB-NAME", "ioredis")
        assert worker.client_setinfo("LIB-VER", "6.2.0")
        listed = {int(row["id"]): row for row in client.client_list()}[worker.client_id()]
    assert listed["name"] == "bull:am9icw=="
    assert (listed["lib-name"], listed["lib-ver"]) == ("ioredis", "6.2.0")
    assert listed["addr"].startswith("127.0.0.1:")


def test_a_loaded_script_is_known_at_other_nodes(cluster, client):
    with cluster.connect(1) as other:
        digest = other.script_load("return 7")
    assert client.script_exists(digest, "0" * 40) == [True, False]
    assert client.evalsha(digest, 0) == 7
    with pytest.raises(redis.exceptions.NoScriptError):
        client.evalsha("0" * 40, 0)
