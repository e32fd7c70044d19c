"""The checker of copies rejects a queue that breaks one of its rules."""

import pytest
from support.backup_world import run
from support.promotion_world import send
from support.server_world import ServerCluster

from raftq.sim.checks.copied_queue import CopyCheck, CopyExpectations, Record
from raftq.sim.checks.replicated_log import ViolationError

SETTLED, READY = Record(0, 0, b"k", b"settled"), Record(0, 1, b"k", b"ready")
LOG = {"retain": "log"}
DEFAULTS = {"backoff_us": 500_000, "delivery_limit": 70, "implicit_limit": True, "max_backoff_us": 60_000_000}


@pytest.mark.parametrize(
    ("options", "expected", "problem"),
    [
        ({}, CopyExpectations(owed={READY}, settled={SETTLED}, least_ends={0: 2}, configs=[DEFAULTS]), None),
        ({}, CopyExpectations(configs=[{"fair": True}]), "has the options"),
        ({}, CopyExpectations(least_ends={0: 3}), "ends at offset 2"),
        ({}, CopyExpectations(least_ends={0: 0}, most_ends={0: 1}), "ends at offset 2"),
        ({}, CopyExpectations(least_ends={1: 1}), "partition 1 .* ends at offset 0"),
        ({}, CopyExpectations(owed={SETTLED}), "a subscription lacks .*settled"),
        ({}, CopyExpectations(settled={READY}), "which it had settled"),
        ({}, CopyExpectations(not_due={READY}), "before it was due"),
        ({}, CopyExpectations(dead={SETTLED}), "dead letters lacks"),
        (LOG, CopyExpectations(trimmed={0: 1}), None),
        (LOG, CopyExpectations(trimmed={0: 0}), "was trimmed only to 0"),
    ],
)
def test_a_broken_rule_is_a_violation(options, expected, problem):
    async def check(client):
        await client.create_queue("q", **options)
        committed = await send(client, "q", SETTLED[2:], READY[2:])
        await client.ack(await client.receive("q", wait=5))
        if options:
            await client.trim("q", before=1)
        copy = CopyCheck(client, "q", committed, expected=expected)
        if problem is None:
            await copy.check(consumes=True)
            assert copy.delivered == [READY]
        else:
            with pytest.raises(ViolationError, match=problem):
                await copy.check(consumes=True)

    with ServerCluster("n1") as world:
        run(world, check)


@pytest.mark.parametrize(
    ("options", "key", "is_stalled"),
    [({}, b"k", True), ({"ordering": "key"}, b"other", True), ({"ordering": "key"}, b"k", False)],
)
def test_a_delayed_message_excuses_only_those_that_must_wait_for_it(monkeypatch, options, key, is_stalled):
    async def receive_nothing(*_args, **_options):
        return []

    async def check(client):
        await client.create_queue("q", partitions=1, **options)
        await client.send("q", b"delayed", key=b"k", delay=3_600)
        await client.send("q", b"ready", key=key)
        committed = [Record(0, 0, b"k", b"delayed"), Record(0, 1, key, b"ready")]
        copy = CopyCheck(client, "q", committed, expected=CopyExpectations(owed=set(committed)))
        if is_stalled:
            monkeypatch.setattr(type(client), "receive", receive_nothing)
            with pytest.raises(ViolationError, match="a subscription does not deliver"):
                await copy.check(consumes=True)
        else:
            await copy.check(consumes=True)
            assert (copy.delivered, (await client.describe_queue("q")).ready) == ([], 1)

    with ServerCluster("n1") as world:
        run(world, check)


@pytest.mark.parametrize("limit", ["max_in_flight", "max_in_flight_per_key", "delivery_rate", "delivery_rate_per_key"])
def test_a_copy_must_enforce_its_delivery_limits(monkeypatch, limit):
    async def check(client):
        for name in "sound", "lax":
            await client.create_queue(name, partitions=1, **{limit: 1})
            committed = await send(client, name, SETTLED[2:], READY[2:])
        expected = CopyExpectations(knows_all_keys=True)
        sound = CopyCheck(client, "sound", committed, expected=expected)
        await sound.check()
        assert (sound.has_reached_limit, sound.delivered) == (True, committed)
        subscribe = type(client).subscribe

        async def lose_limit(self, queue, *args, **options):
            await self.update_queue(queue, **{limit: None})
            return await subscribe(self, queue, *args, **options)

        monkeypatch.setattr(type(client), "subscribe", lose_limit)
        with pytest.raises(ViolationError, match=r"delivered 2 messages .* limits allow 1"):
            await CopyCheck(client, "lax", committed, expected=expected).check()

    with ServerCluster("n1") as world:
        run(world, check)


@pytest.mark.parametrize(
    ("expected", "problem"),
    [
        (CopyExpectations(removed={SETTLED}), None),
        (CopyExpectations(removed_from_end={SETTLED: 2}), None),
        (CopyExpectations(keep_last=1), None),
        (CopyExpectations(trimmed={0: 0}), "was trimmed only to 0|a reader lacks"),
        (CopyExpectations(trimmed={0: 0}, keep_last=2), "was trimmed only to 0|a reader lacks"),
        (CopyExpectations(trimmed={0: 0}, removed_from_end={SETTLED: 3}), "trimmed only to 0|reader lacks"),
        (CopyExpectations(removed={SETTLED, READY}), "a removed message has returned"),
    ],
)
def test_a_copy_lacks_just_what_may_have_been_removed(expected, problem):
    async def check(client):
        await client.create_queue("q", index_keys=True, **LOG)
        committed = await send(client, "q", SETTLED[2:], READY[2:])
        await client.delete_key("q", b"k", before=1)
        copy = CopyCheck(client, "q", committed, expected=expected)
        if problem is None:
            await copy.check()
            assert copy.delivered == [READY]
        else:
            with pytest.raises(ViolationError, match=problem):
                await copy.check()

    with ServerCluster("n1") as world:
        run(world, check)
