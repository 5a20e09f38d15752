"""Runs the libraries' own tests of search, from their source distributions, against three nodes.

Each case names the tests that fail, so that a new failure cannot hide behind a share of passes.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from nodes import running

SOURCES = Path(sys.prefix).parent / "sources"

# These tests of redis-py need a feature that is left out, or a deprecated or debugging command.
LEFT_OUT = """hybrid geoshape auto_complete spell dict_operations synupdate syndump phonetic test_summarize[ explain
    TestProfile test_dialect[ dialect_config test_get[ test_client[ parsed_commands_execute with_timeout[""".split()


# These test differences that the book lists: the scorer HAMMING, Chinese, and SKIPINITIALSCAN.
DIFFERENT = ["test_scorer_with_new_default_scorer", "test_search_chinese_tokenization", "test_skip_initial_scan"]


def run(source, arguments, partitions=None, deselected=()):
    """Returns the number of passes, and the names of the failed tests."""
    with running(replicas=3, durability="sync", partitions=partitions) as cluster:
        port, directory = cluster.client_ports[0], SOURCES / source
        url = f"redis://127.0.0.1:{port}"
        environment = {**os.environ, "PYTHONPATH": f"{directory}:{Path(__file__).parent}", "QUORATE_PORT": str(port),
                       "REDIS_OM_URL": f"{url}?decode_responses=True", "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}"}
        command = [sys.executable, "-m", "pytest", "-rfE", "-p", "stubs", "-p", "no:cacheprovider", "--tb=short",
                   *arguments.format(url=url).split()]
        output = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True).stdout
    print(output[-20_000:])
    failed = [name + "[" for name in re.findall(r"^(?:FAILED|ERROR) (tests\S+)", output, re.MULTILINE)]
    failed = [name for name in failed if not any(part in name for part in deselected)]
    return int(re.findall(r"(\d+) passed", output)[-1]), sorted({re.findall(r"test_\w+", name)[1] for name in failed})


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py(protocol):
    arguments = f"tests/test_search.py --redis-url {{url}} --redis-mod-url {{url}} --protocol {protocol}"
    # Two tests need a client with the default protocol, and the option replaces that.
    excluded = LEFT_OUT + ["resp3_bytes_keys[default"] * (protocol == 3)
    assert run("redis-8.2.1", arguments, deselected=excluded) == ({2: 103, 3: 101}[protocol], DIFFERENT)


def test_redis_om():
    # These tests of its command line ignore the URL, and connect to port 6380.
    assert run("redis_om-1.2.0", "tests_sync", partitions=3, deselected=["test_cli_migrate"]) == (280, [])


def test_redisvl():
    files = "llmcache embedcache message_history semantic_router query aggregation search_index".split()
    files = " ".join(f"tests/integration/test_{name}.py" for name in files)
    # These tests compare the scores of seven documents with random keys. Each partition has its own word counts.
    scored, failed = run("redisvl-0.30.0", f"{files} -k word_weights", partitions=1)
    assert failed == []
    assert run("redisvl-0.30.0", f"{files} -k not(word_weights)", partitions=3) == (298 - scored, [])
