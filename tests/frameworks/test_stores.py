"""Caches and sessions: writes on one node are read on another, immediately and at the end."""

import pytest

APPS = ["store_django_redis.py", "store_connect_redis.js"]


def has_worked(journal, nodes, since):
    written = [note.node for note in journal["written"] if note.time > since]
    return all(written.count(node) >= 3 for node in nodes)


@pytest.mark.parametrize("app", APPS)
def test_acknowledged_writes_are_readable(journal, together):
    written = {note.key: note.value for note in journal["written"]}
    assert None in written.values(), "some are deleted"
    assert journal["read"]
    for note in journal["read"]:
        assert note.value == written[note.key]
    assert {note.key: note.value for note in journal["read at the end"]} == written
    # After any script error, even UNKNOWN, django-redis repeats the increment with GET and SET.
    # Each kill may trigger that in the clients of the other two nodes.
    miscounts = [note.by for note in journal["counted"] if note.by != 1]
    assert set(miscounts) <= {2}
    assert len(miscounts) <= 2 * len(together.killed)
