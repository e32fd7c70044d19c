"""Plays the leader that matches stored messages against a subscription's filter."""

import json

from queue_filtered import partition_of
from queue_world import QUEUE, CheckedQueue

from raftq.base.batch import PUBLISH, Batch, read_stamp
from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.queue.commands.activate import encode_activate_level
from raftq.broker.queue.commands.matches import MatchStored, encode_match_stored
from raftq.broker.queue.structures.ranges import union
from raftq.past.accounting.filters import wants


def log_world(**options):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(FEATURE_LEVEL))
    world.configure(**{"retain": "log"} | options)
    return world


def stored_headers(world):
    batches = [(header, body) for _, header, body in world.log if body and header[0] == PUBLISH]
    return {
        offset: headers
        for header, body in batches
        for offset, headers in enumerate(Batch(body).headers(), read_stamp(header).base_offset)
    }


def next_matches(world, name, messages=1_000):
    """The command that a leader would propose for the next `messages`; None if there is nothing to match."""
    matching = partition_of(world).subscriptions[name].matching
    if matching is None or not matching.needs_leader:
        return None
    headers = stored_headers(world)
    offsets = range(matching.cursor, min(matching.cursor + messages, matching.stop))
    wanted = union((each, each + 1) for each in offsets if wants(json.loads(matching.filter), headers[each]))
    return MatchStored(QUEUE, 0, name, matching.filter, offsets.start, offsets.stop, tuple(wanted))


def match(world, name, messages=1_000):
    if command := next_matches(world, name, messages):
        assert world.apply(encode_match_stored(command)) is None


def catch_up(world, name):
    """Match and tick until the subscription has its backlog."""
    for _ in range(1_000):
        if not partition_of(world).subscriptions[name].is_joining:
            return
        match(world, name)
        world.tick(0.000_01)
    raise AssertionError(f"{name} never gets its backlog")
