"""After a seek, a filtered subscription has what its present filter matches from the target on."""

from random import Random

import pytest
from queue_filtered import filter_command, partition_of, send, standings, subscribe
from queue_seeks import seek_command
from queue_stored_matches import (
    KINDS,
    audit,
    catch_up,
    drain,
    log_world,
    match,
    next_matches,
    send_some,
)
from queue_subscription_twins import seeds
from queue_world import QUEUE, Client, copy_of

from raftq.broker.queue.commands.retention_commands import encode_age_out
from raftq.broker.queue.commands.subscription_commands import encode_match_stored
from raftq.broker.queue.producing import filtering
from raftq.broker.queue.state import operation_progress
from raftq.log.machine import RetentionBound


def filtered_log(**options):
    world = log_world(**options)
    subscribe(world, "s", {"type": "a"})
    return world


def seek(world, target):
    world.apply(seek_command(partition_of(world), "s", target))
    catch_up(world, "s")


def change_filter(world, *types):
    world.apply(filter_command(world, "s", {"type": list(types)}))


def test_it_repeats_the_matches_also_from_before_its_start():
    world = log_world()
    send(world, "ab")
    subscribe(world, "s", {"type": "a"})
    send(world, "abab")
    assert drain(world, "s") == [2, 4]
    seek(world, 3)
    assert drain(world, "s") == [4]
    seek(world, 0)
    assert drain(world, "s") == [0, 2, 4]
    assert audit(world, every=3)[0] == []


def test_the_present_filter_decides_but_a_dead_letter_that_it_refuses_stays():
    world = filtered_log()
    client = Client(world)
    send(world, "aaabb")
    client.ack(client.take(1, subscription="s"))
    client.nack(client.take(1, subscription="s"), reject=True)
    change_filter(world, "b")
    seek(world, 0)
    assert drain(world, "s") == [3, 4]
    assert [standings(world, "s")[n] for n in range(3)] == [
        ("settled", ""),
        ("dead", "rejected"),
        ("discarded", "filtered"),
    ]
    assert audit(world, every=3)[0] == []


@pytest.mark.parametrize("is_early", [False, True], ids=["after the sweep", "before the sweep"])
@pytest.mark.parametrize("ending", ["ack", "nack"])
def test_a_message_in_flight_comes_again_only_if_the_present_filter_matches(ending, is_early):
    world = filtered_log(ordering="key")
    change_filter(world, "a", "b")
    client = Client(world)
    send(world, "abab", keys=[b"k"] * 4)
    held = client.take(2, subscription="s")
    change_filter(world, "b")
    world.apply(seek_command(partition_of(world), "s", 0))
    if not is_early:
        catch_up(world, "s")
        world.machine = copy_of(world.machine)
        assert not client.receive(subscription="s")
    getattr(client, ending)(held)
    catch_up(world, "s")
    assert drain(world, "s") == [1, 3]
    assert audit(world, every=2)[0] == []


def test_unfinished_messages_beyond_the_retention_stay():
    world = filtered_log()
    send(world, "abab")
    world.apply(encode_age_out([RetentionBound(QUEUE, 0, 2)]))
    seek(world, 0)
    assert drain(world, "s") == [0, 2]


@pytest.mark.parametrize(
    ("wanted", "says"), [(((0, 3),), "do not match the filter"), (((0, 1),), "the seek did not repeat them")]
)
def test_the_audit_finds_a_wrong_match(wanted, says):
    world = filtered_log()
    send(world, "abab")
    drain(world, "s")
    world.apply(seek_command(partition_of(world), "s", 0))
    world.apply(encode_match_stored(next_matches(world, "s")._replace(wanted=wanted)))
    catch_up(world, "s")
    for every in 1, 100:
        [finding], _ = audit(world, every)
        assert says in finding


@pytest.mark.parametrize("seed", seeds(len(KINDS), soak=300))
def test_it_gets_what_a_new_subscription_with_its_filter_gets(seed, monkeypatch):
    monkeypatch.setattr(operation_progress, "STEP_SPANS", 4)
    monkeypatch.setattr(filtering, "KEPT_RANGES", (1, 4_096)[seed % 2])
    draw = Random(seed)
    world = filtered_log(dedup_window=60, visibility_timeout=5, **KINDS[seed % len(KINDS)] | {"retain": "log"})
    client = Client(world)
    for turn in range(14):
        send_some(world, draw)
        if turn % 5 == 4:
            types = draw.choice(["a", "b", "ab", "bc"])
            change_filter(world, *types, f"turn {turn}")
        for delivery in client.receive(draw.randrange(1, 5), subscription="s"):
            if draw.random() < 0.8:
                draw.choice([client.ack, client.ack, client.nack])(delivery)
    target = draw.randrange(world.partition().next_offset)
    subscribe(world, "twin", {"type": list(types)}, start=target)
    catch_up(world, "twin")
    world.apply(seek_command(partition_of(world), "s", target))
    while partition_of(world).subscriptions["s"].is_joining:
        match(world, "s", draw.randrange(1, 9))
        world.tick(0.001)
        if draw.random() < 0.3:
            send_some(world, draw)
        world.machine = copy_of(world.machine)
        world.admission = world.machine.admission()
    world.tick(9)
    world.tick(9)
    assert sorted(drain(world, "s")) == sorted(drain(world, "twin"))
    assert world.stats(subscription="s").settled >= 0
    findings, balances = audit(world, every=10**9)
    assert findings == []
    assert audit(world, every=7) == ([], balances)
