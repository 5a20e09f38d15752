"""Runs redis-py's own tests of JSON and Bloom filters, from its source distribution, against three nodes."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from nodes import running

SOURCE = Path(sys.prefix).parent / "redis-py-source"
# The other sketches share a file with Bloom filters, and two tests of Bloom filters also use Cuckoo filters.
BLOOM = "test_bf_ and not reserve and not false_flags"


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("file, selection, passes", [("test_json.py", "", 58), ("test_bloom.py", BLOOM, 5)])
def test_redis_py_passes_its_own_tests(file, selection, passes, protocol):
    with running(replicas=3, durability="sync") as cluster:
        url = f"redis://127.0.0.1:{cluster.client_ports[0]}"
        command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"tests/{file}", "-k", selection,
                   "--redis-url", url, "--redis-mod-url", url, "--protocol", str(protocol)]
        environment = {**os.environ, "PYTHONPATH": f"{SOURCE}:{SOURCE / 'packages'}"}
        result = subprocess.run(command, cwd=SOURCE, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    # redis-py skips a test silently if the server does not name the module.
    assert int(re.search(r"(\d+) passed", result.stdout)[1]) == passes, result.stdout
