"""Rate limiters: clients on three nodes exhaust the quota of one user after another."""

import collections

import pytest

APPS = ["limiter_limits.py", "limiter_flexible.js"]
LIMIT = 10


def has_worked(journal, nodes, since):
    granted = {hit.node for hit in journal["granted"] if hit.time > since}
    refused = {hit.node for hit in journal["refused"] if hit.time > since}
    return nodes <= granted & refused


@pytest.mark.parametrize("app", APPS)
def test_a_quota_is_granted_and_never_exceeded(journal):
    asked, granted, refused = (
        collections.Counter(hit.user for hit in journal[event])
        for event in ("asked", "granted", "refused")
    )
    assert max(granted.values()) == LIMIT
    for user in refused:
        # A hit that ended in an error may have been counted, but only once.
        assert asked[user] - refused[user] >= LIMIT, f"user {user} was refused too early"
