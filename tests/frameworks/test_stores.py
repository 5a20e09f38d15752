"""Caches and sessions: what is written at one node is read at another, at once and at the end."""

import pytest

APPS = ["store_django_redis.py", "store_connect_redis.js"]


def has_worked(journal, nodes, since):
    written = [note.node for note in journal["written"] if note.time > since]
    return all(written.count(node) >= 3 for node in nodes)


@pytest.mark.parametrize("app", APPS)
def test_what_was_acknowledged_is_read(journal, together):
    written = {note.key: note.value for note in journal["written"]}
    assert None in written.values(), "some are deleted"
    assert journal["read"]
    for note in journal["read"]:
        assert note.value == written[note.key]
    assert {note.key: note.value for note in journal["read at the end"]} == written
    # After any error of its script, even UNKNOWN, django-redis counts again with GET and SET.
    # Each kill may do that to the clients of the two other nodes.
    miscounts = [note.by for note in journal["counted"] if note.by != 1]
    assert set(miscounts) <= {2}
    assert len(miscounts) <= 2 * len(together.killed)
