"""A filtered subscription that starts before "latest" gets exactly the stored messages that match."""

from random import Random

import pytest
from queue_filtered import filter_command, partition_of, send, standings, subscribe, topic
from queue_stored_matches import (
    KINDS,
    audit,
    catch_up,
    drain,
    log_world,
    match,
    next_matches,
    send_some,
    stored_headers,
)
from queue_subscription_twins import seeds
from queue_world import QUEUE, SECOND, Client, copy_of

from raftq.broker.queue import commands
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import MatchCount
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.commands.offset_commands import encode_cancel
from raftq.broker.queue.commands.subscription_commands import MatchStored, encode_match_stored
from raftq.broker.queue.moving.state_stream import level_for
from raftq.broker.queue.producing import filtering
from raftq.broker.queue.state import operation_progress
from raftq.errors import Busy, InvalidArgument, QueueFull, UnsupportedVersion

A = {"type": "a"}


@pytest.mark.parametrize(("start", "expected"), [("earliest", [0, 2, 3, 6]), (3, [3, 6]), (6, [6])])
def test_it_gets_the_stored_matches_and_then_the_new_ones(start, expected):
    world = log_world()
    send(world, "abaabb")
    drain(world, "default")
    subscribe(world, "s", A, start=start)
    send(world, "ab")
    catch_up(world, "s")
    assert drain(world, "s") == expected
    assert standings(world, "s")[7] == ("discarded", "filtered")
    assert level_for(partition_of(world)) == 7


def test_it_needs_level_10():
    world = topic({"other": A})
    assert isinstance(subscribe(world, "s", A, start="earliest"), UnsupportedVersion)


def test_it_delivers_nothing_and_takes_no_tick_while_it_waits_for_the_leader():
    world = log_world()
    send(world, "abab")
    assert isinstance(subscribe(world, "s", A, start="earliest"), Busy)
    send(world, "a")
    match(world, "s", 2)
    world.tick(1)
    assert world.machine.next_deadline() is None
    assert not Client(world).receive(subscription="s")
    assert level_for(partition_of(world)) == 10
    catch_up(world, "s")
    assert drain(world, "s") == [0, 2, 4]


def test_a_repeated_or_outdated_command_changes_nothing():
    world = log_world()
    send(world, "abab")
    subscribe(world, "s", A, start="earliest")
    first = encode_match_stored(next_matches(world, "s", 2))
    world.apply(first)
    world.apply(first)
    world.operate(commands.encode_unsubscribe, subscription="s")
    subscribe(world, "s", {"type": "b"}, start="earliest")
    world.apply(first)
    catch_up(world, "s")
    assert drain(world, "s") == [1, 3]


def test_a_change_of_filter_meanwhile_applies_to_new_messages():
    world = log_world()
    send(world, "ab")
    subscribe(world, "s", A, start="earliest")
    world.apply(filter_command(world, "s", {"type": "b"}))
    send(world, "ab")
    catch_up(world, "s")
    assert drain(world, "s") == [0, 3]


def test_what_ends_after_it_was_matched_is_not_delivered_and_what_is_scheduled_waits():
    world = log_world(on_expiry="discard", dedup_window=60)
    send(world, "aa", dedup_hashes=[b"d" * 16] * 2)
    send(world, "a", ttl_us=SECOND)
    send(world, "aab", delay_us=60 * SECOND)
    subscribe(world, "s", A, start="earliest")
    command = encode_match_stored(next_matches(world, "s"))
    world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[3]))
    world.tick(2)
    world.apply(command)
    catch_up(world, "s")
    assert drain(world, "s") == [0]
    world.tick(60)
    assert drain(world, "s") == [4]


def test_only_the_counted_matches_must_fit_the_limit_and_their_room_stays_free():
    world = log_world(max_messages=10)
    for _ in range(4):
        send(world, "abbbbbbbbb")
        drain(world, "default")
    assert isinstance(subscribe(world, "s", A, start="earliest"), QueueFull)
    assert isinstance(subscribe(world, "s", A, start="earliest", matches=MatchCount(40, 4, 40)), Busy)
    assert isinstance(send(world, "b" * 7), Busy)
    assert send(world, "b" * 6).base_offset == 40
    catch_up(world, "s")
    assert world.partition().messages == 10


@pytest.mark.parametrize("overflow", ["drop_oldest", "dead_letter"])
@pytest.mark.parametrize("limit", ["max_messages", "max_bytes"])
def test_a_send_evicts_nothing_that_a_joining_subscription_would_take_back(overflow, limit):
    probe = log_world(max_bytes=1_000_000)
    send(probe, "a" * 10)
    full = {"max_messages": 10, "max_bytes": probe.partition().message_bytes}
    world = log_world(overflow=overflow, **{limit: full[limit]})
    send(world, "a" * 10)
    assert isinstance(subscribe(world, "s", A, start="earliest"), Busy)
    early = send(world, "bbb")
    catch_up(world, "s")
    assert partition_of(world).has_room(0, 0)
    assert isinstance(early, Busy)
    assert send(world, "bbb").base_offset == 10
    assert drain(world, "s") == list(range(3, 10))


@pytest.mark.parametrize("wanted", [((3, 3),), ((3, 5), (5, 6)), ((1, 4),), ((8, 10),)])
def test_malformed_ranges_are_refused(wanted):
    with pytest.raises(InvalidArgument, match="must ascend"):
        decode(encode_match_stored(MatchStored(QUEUE, 0, "s", '{"h":[1]}', 2, 9, wanted)))


@pytest.mark.parametrize("seed", seeds(len(KINDS), soak=200))
def test_it_gets_the_matches_of_an_unfiltered_twin_through_sends_and_restarts(seed, monkeypatch):
    monkeypatch.setattr(operation_progress, "STEP_SPANS", 4)
    monkeypatch.setattr(filtering, "KEPT_RANGES", (1, 4_096)[seed % 2])
    draw = Random(seed)
    world = log_world(dedup_window=60, **KINDS[seed % len(KINDS)])
    client = Client(world)
    for _ in range(12):
        send_some(world, draw)
        for delivery in client.receive(draw.randrange(1, 4)):
            client.ack(delivery)
    world.subscribe("twin")
    catch_up(world, "twin")
    subscribe(world, "s", {"type": ["a", "b"]}, start="earliest")
    while partition_of(world).subscriptions["s"].is_joining:
        match(world, "s", draw.randrange(1, 9))
        world.tick(0.001)
        if draw.random() < 0.3:
            send_some(world, draw)
        world.machine = copy_of(world.machine)
        world.admission = world.machine.admission()
    headers = stored_headers(world)
    for seconds in 0, 9, 9:
        world.tick(seconds)
        ours = drain(world, "s")
        theirs = [offset for offset in drain(world, "twin") if headers[offset]["type"] != "c"]
        if world.config.ordering == "key":  # A scheduled message that it does not want blocks only the twin.
            assert not set(theirs) - {*ours, *acked(world, "s")}
        else:
            assert sorted(ours) == sorted(theirs)
    assert world.stats(subscription="s").settled == len([n for n in acked(world, "twin") if headers[n]["type"] != "c"])
    findings, balances = audit(world, every=10**9)
    assert findings == []
    assert audit(world, every=7) == ([], balances)


def acked(world, name):
    return [offset for offset, (state, _) in standings(world, name).items() if state in {"settled", "released"}]


@pytest.mark.parametrize(
    ("wanted", "says"),
    [(((0, 3),), "but do not match the filter"), (((0, 1),), "but match the filter")],
    ids=["one too many", "one too few"],
)
def test_the_audit_finds_a_wrong_match_in_any_interval(wanted, says):
    world = log_world()
    send(world, "abab")
    subscribe(world, "s", A, start="earliest")
    world.apply(encode_match_stored(next_matches(world, "s")._replace(wanted=wanted)))
    catch_up(world, "s")
    for every in 1, 100:
        [finding], _ = audit(world, every)
        assert says in finding
