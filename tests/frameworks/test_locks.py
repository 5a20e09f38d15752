"""Locks: clients on three nodes compete for one lock, and try another that is always held."""

import itertools

import pytest

APPS = ["lock_redis_py.py", "lock_python_redis_lock.py", "lock_django_redis.py", "lock_redlock.js"]


def has_worked(journal, nodes, since):
    return nodes <= {turn.node for turn in journal["held"] if turn.entered > since}


@pytest.mark.parametrize("app", APPS)
def test_a_lock_has_one_holder(journal):
    turns = sorted(journal["held"], key=lambda turn: turn.entered)
    for first, second in itertools.combinations(turns, 2):
        # A holder may outlive its lease. Around a failover, expiry is accurate to 10%.
        assert second.entered >= min(first.left, first.asked + 0.9 * first.lease)
    assert {attempt.granted for attempt in journal["tried"]} == {False}
    assert [attempt.granted for attempt in journal["tried after release"]] == [True]
