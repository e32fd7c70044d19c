"""Plays the leader that matches stored messages against a subscription's filter."""

import json
from itertools import groupby

from queue_filtered import partition_of, send
from queue_world import QUEUE, SECOND, CheckedQueue, Client, offsets
from support.books import apply_commands, audited

from raftq.base.batch import PUBLISH, Batch, read_stamp
from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.subscription_commands import MatchStored, encode_match_stored
from raftq.broker.queue.structures.ranges import union
from raftq.past.accounting.queue_rules import wants
from raftq.past.accounting.stretches import History

KINDS = (
    {},
    {"retain": "until_settled"},
    {"ordering": "key"},
    {"ordering": "key", "priorities": 3},
    {"ordering": "key", "fair": True},
    {"fair": True},
    {"priorities": 3},
    {"ordering": "timestamp", "reorder_window": 2},
    {"max_messages": 10_000},
)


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
    span = range(matching.cursor, min(matching.cursor + messages, matching.stop))
    wanted = union((each, each + 1) for each in span if wants(json.loads(matching.filter), headers[each]))
    return MatchStored(QUEUE, 0, name, matching.filter, span.start, span.stop, tuple(wanted))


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


def drain(world, name):
    client = Client(world)
    got = []
    while deliveries := client.receive(7, subscription=name):
        for delivery in deliveries:
            got += offsets(*delivery.ranges)
            client.ack(delivery)
    return got


def audit(world, every):
    entries = [list(entry) for _, entry in groupby(world.log, lambda command: command[0].index)]
    findings, stretches = audited(entries, every, apply=apply_commands)
    return findings, History(stretches).balances({})


def send_some(world, draw):
    types = draw.choices("abc", k=draw.choice([1, 3, 9]))
    columns = {"keys": draw.choices([b"k", b"l", b"m"], k=len(types))}
    if world.config.priorities > 1:
        columns["priorities"] = draw.choices(range(3), k=len(types))
    if world.config.ordering != "timestamp" and draw.random() < 0.3:
        columns["due"] = draw.choices([0, world.now + 5 * SECOND], k=len(types))
    if draw.random() < 0.2:
        columns["dedup_hashes"] = [b"%16d" % draw.randrange(12) for _ in types]
    send(world, types, **columns)
