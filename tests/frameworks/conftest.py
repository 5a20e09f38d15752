"""Every framework is tried twice: quietly, and while leaders are killed."""

import pytest
from trial import can_run, need, run_together


@pytest.fixture(scope="module", params=[False, True], ids=["quiet", "kills"])
def kills(request):
    return request.param


@pytest.fixture(scope="module")
def together(request, kills, tmp_path_factory):
    """The finished trial of a module's selected apps. They share it, because kills take time."""
    tests = [test for test in request.session.items if test.module is request.module]
    apps = sorted(filter(can_run, {test.callspec.params["app"] for test in tests}))
    folder = tmp_path_factory.mktemp(request.module.__name__)
    return run_together(folder, kills, apps, request.module.has_worked)


@pytest.fixture
def journal(app, together):
    """What one app has noted in that trial."""
    need(app)
    journal = together.journal(app)
    # Each app has clients at every node, so the kills cannot have passed it by.
    assert bool(journal["error"]) == together.kills, journal["error"][:5]
    return journal
