"""Every framework is tested twice: without faults, and while leaders are killed."""

import pytest
from trial import can_run, need, run_together
from xdist.scheduler import LoadScopeScheduling


class ClusterScheduling(LoadScopeScheduling):
    """Sends tests that share a cluster to the same pytest-xdist worker.

    The `xdist_group` mark would do this, but pytest-xdist 3.8 ignores it under pytest 9.2.
    """

    def _split_scope(self, nodeid):
        module = nodeid.partition("::")[0]
        if module.endswith(("test_exactly_once.py", "test_failover.py", "test_queues.py")):
            return nodeid  # Each of these tests has its own cluster.
        return f"{module}-kills" if "[kills" in nodeid else module


def pytest_xdist_make_scheduler(config, log):
    return ClusterScheduling(config, log)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    """Puts the slowest tests first, so that parallel workers finish at about the same time."""
    items.sort(key=lambda item: ("[kills" not in item.name, item.path.name != "test_queues.py"))


@pytest.fixture(scope="module", params=[False, True], ids=["quiet", "kills"])
def kills(request):
    return request.param


@pytest.fixture(scope="module")
def together(request, kills, tmp_path_factory):
    """Runs one trial for all selected apps of a module, because kills are slow."""
    tests = [test for test in request.session.items if test.module is request.module]
    apps = sorted(filter(can_run, {test.callspec.params["app"] for test in tests}))
    directory = tmp_path_factory.mktemp(request.module.__name__)
    return run_together(directory, kills, apps, request.module.has_worked)


@pytest.fixture
def journal(app, together):
    """Returns one app's journal from the shared trial."""
    need(app)
    journal = together.journal(app)
    # Each app has clients on every node, so kills must have caused errors.
    assert bool(journal["error"]) == together.kills, journal["error"][:5]
    return journal
