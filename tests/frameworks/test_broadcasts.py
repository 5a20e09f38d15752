"""Broadcasts: each node has one client that sends numbered messages and one that listens."""

import collections
import itertools

import pytest
from trial import NODES

CHANNELS = "broadcast_channels_redis.py"
APPS = [CHANNELS, "broadcast_ioredis.js", "broadcast_node_redis.js", "broadcast_socket_io.js"]


def has_worked(journal, nodes, since):
    fresh = {(note.node, note.number) for note in journal["sent"] if note.time > since}
    received = collections.Counter(
        (note.sender, note.node) for note in journal["received"] if (note.sender, note.number) in fresh
    )
    return all(received[pair] >= 2 for pair in itertools.product(nodes, nodes))


@pytest.mark.parametrize("app", APPS)
def test_messages_are_received_once_and_in_order(app, journal, together):
    for pair in itertools.product(NODES, NODES):
        sent = [note.number for note in journal["sent"] if note.node == pair[0]]
        received = [note.number for note in journal["received"] if (note.sender, note.node) == pair]
        # Published messages are not stored, so killing the node at either end leaves one gap.
        gaps_max, repeats_max = len(set(pair) & set(together.killed)), 0
        if app == CHANNELS:
            # These messages are stored in keys. Any kill may affect the message that is being
            # popped.
            gaps_max = repeats_max = len(together.killed)

        distinct = list(dict.fromkeys(received))
        assert distinct == sorted(distinct), pair
        assert len(received) - len(distinct) <= repeats_max, pair
        due = [number for number in sent if number <= distinct[-1]]
        runs = itertools.groupby(due, set(received).__contains__)
        gaps = [list(numbers) for was_received, numbers in runs if not was_received]
        assert len(gaps) <= gaps_max, pair
        if app == CHANNELS:
            assert sum(map(len, gaps)) <= gaps_max, pair
