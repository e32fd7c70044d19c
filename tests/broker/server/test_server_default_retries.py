"""A queue that names no retries outlasts an outage, gives up no key, and can be declared by any release."""

import asyncio
import json
from itertools import pairwise

import pytest
from support.backup_world import back_up, new_repository, run
from support.books import apply_commands, audited, recorded_states
from support.default_retries import PAUSE_CONFIG, RETRY_CONFIG
from support.server_moves import call, move
from support.server_world import ServerCluster

import raftq
from raftq.base import retry_defaults
from raftq.base.backoff import Backoff
from raftq.base.wire import operations as ops
from raftq.copies.backup import repository as manifest
from raftq.copies.backup.restore import restore

HALF_AN_HOUR = 1_800
LIMIT = retry_defaults.DELIVERY_LIMIT
UNCAPPED = {"backoff_us": 500_000}


@pytest.fixture
def world():
    with ServerCluster("n1", groups=3) as world:
        yield world
        assert world.failures == []


@pytest.fixture
def held_back():
    with ServerCluster("n1", max_feature_level=9) as world:
        yield world


def run_and_audit(scenario):
    with recorded_states() as logs, ServerCluster("n1") as world:
        world.carry_out(scenario)
    assert logs
    for start, entries in logs:
        findings, _ = audited(entries, 97, start=start, apply=apply_commands)
        assert findings == []


async def fail_all(client, times):
    """Nack all that is ready so often, without waiting for the backoff."""
    for _ in range(times):
        if messages := await client.receive("q", max_messages=100, wait=0.1):
            await client.nack(messages, delay=0.001)


async def dead_bodies(client):
    return sorted(letter.body for letter in await client.dead_letters("q"))


@pytest.mark.parametrize(
    ("limit", "longest"),
    [(LIMIT, retry_defaults.MAX_BACKOFF_SECONDS), (retry_defaults.UNCAPPED_DELIVERY_LIMIT, 86_400.0)],
)
def test_the_attempts_span_half_an_hour_with_the_shortest_jitter(limit, longest):
    backoff = Backoff(first=retry_defaults.BACKOFF_SECONDS, limit=longest)
    assert sum(backoff.pause(earlier) / 2 for earlier in range(limit - 1)) >= HALF_AN_HOUR


def test_the_pause_begins_within_a_second_and_stops_growing_at_a_minute(world):
    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", b"order")
        times = []
        while len(times) < 11:
            for message in await client.receive("q", wait=20):
                times.append(asyncio.get_running_loop().time())
                await message.nack()
        return [later - earlier for earlier, later in pairwise(times)]

    pauses = world.carry_out(scenario)
    assert 0.25 <= pauses[0] < 1
    assert all(30 <= each < 60.2 for each in pauses[7:]), "the pause has not stopped at a minute"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, RETRY_CONFIG),
        ({"delivery_limit": 5}, PAUSE_CONFIG),
        ({"delivery_limit": LIMIT}, PAUSE_CONFIG | {"delivery_limit": LIMIT}),
        ({"delivery_limit": None}, {"delivery_limit": 0}),
        ({"delivery_limit": 0, "backoff": 2}, {"delivery_limit": 0, "backoff_us": 2_000_000}),
        ({"backoff": None}, {"delivery_limit": LIMIT, "implicit_limit": True}),
        ({"backoff": 2}, RETRY_CONFIG | {"backoff_us": 2_000_000}),
        ({"backoff": 90}, RETRY_CONFIG | {"backoff_us": 90_000_000, "max_backoff_us": 90_000_000}),
        ({"backoff": 2, "delivery_limit": 5}, {"backoff_us": 2_000_000}),
        (
            {"backoff": 2, "max_backoff": None},
            {"delivery_limit": LIMIT, "implicit_limit": True, "backoff_us": 2_000_000},
        ),
        ({"max_backoff": 5}, RETRY_CONFIG | {"max_backoff_us": 5_000_000}),
        ({"semantics": "sqs"}, {"semantics": "sqs", "delivery_limit": 0}),
        (
            {"semantics": "sqs", "implicit_limit": True},
            {"semantics": "sqs", "delivery_limit": LIMIT, "implicit_limit": True},
        ),
    ],
)
def test_a_new_queue_stores_what_it_does_not_name(world, options, expected):
    async def scenario(client):
        queue = await client.create_queue("q", **options)
        assert queue.config == expected
        assert (await client.create_queue("q", **options)).config == expected
        assert (await client.create_queue("copy", **queue.options)).config == expected

    world.carry_out(scenario)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, UNCAPPED | {"delivery_limit": 14}),
        ({"ordering": "key"}, UNCAPPED | {"delivery_limit": 0, "ordering": "key"}),
        ({"delivery_limit": 5}, UNCAPPED),
    ],
)
def test_level_9_stores_only_what_the_last_release_knows(held_back, options, expected):
    async def scenario(client):
        assert (await client.create_queue("q", **options)).config == expected
        with pytest.raises(raftq.UnsupportedVersion):
            await client.update_queue("q", max_backoff=10)

    held_back.carry_out(scenario)


@pytest.mark.parametrize(
    "options", [{}, {"ordering": "key"}, {"semantics": "sqs"}, {"delivery_limit": 3}, {"backoff": 2}]
)
def test_a_program_starts_on_its_queue_whoever_has_created_it(held_back, options):
    async def declare_as_last_release(client, name):
        return (await call(client, ops.CREATE_QUEUE(name=name, config=options)))["queue"]["config"]

    async def declare_all(client):
        for name, config in stored.items():
            assert await declare_as_last_release(client, name) == config
            for exist_ok in False, True:
                assert (await client.create_queue(name, exist_ok=exist_ok, **options)).config == config
            with pytest.raises(raftq.QueueExists, match="differs in delivery_limit"):
                await client.create_queue(name, **options | {"delivery_limit": 9})

    async def at_level_9(client):
        stored["old"] = await declare_as_last_release(client, "old")
        stored["nine"] = (await client.create_queue("nine", **options)).config
        await declare_all(client)

    async def at_level_10(client):
        await client.cluster.raise_level()
        stored["ten"] = (await client.create_queue("ten", **options)).config
        await declare_all(client)
        for name, config in stored.items():
            assert (
                await client.create_queue(f"{name}-copy", **(await client.get_queue(name)).options)
            ).config == config

    stored = {}
    held_back.carry_out(at_level_9)
    assert stored["old"].get("delivery_limit") == options.get("delivery_limit")
    held_back.config = {}
    held_back.kill("n1")
    held_back.start("n1")
    held_back.carry_out(at_level_10)


def test_a_new_backoff_stops_growing_unless_the_limit_is_named(world):
    async def scenario(client):
        await client.create_queue("q")
        assert (await client.update_queue("q", backoff=2)).options["max_backoff"] == 60
        assert (await client.update_queue("q", backoff=90)).options["max_backoff"] == 90
        assert "max_backoff" not in (await client.update_queue("q", backoff=2, delivery_limit=9)).options

    world.carry_out(scenario)


def test_a_tuned_queue_still_differs_from_one_with_the_defaults(world):
    async def scenario(client):
        await client.create_queue("q", delivery_limit=3, backoff=2)
        with pytest.raises(raftq.QueueExists, match="backoff"):
            await client.create_queue("q", delivery_limit=3)
        with pytest.raises(raftq.QueueExists, match="delivery_limit"):
            await client.create_queue("q", backoff=2)

    world.carry_out(scenario)


@pytest.mark.parametrize(
    ("created", "updates", "dead"),
    [
        ({}, [], [b"0", b"3"]),
        ({}, [{"backoff": 1}, {"labels": {"a": "b"}}], [b"0", b"3"]),
        ({}, [{"dead_letter_queue": "letters"}, {"dead_letter_queue": None}], [b"0", b"3"]),
        ({"delivery_limit": 3}, [{"implicit_limit": True}], [b"0", b"3"]),
        ({"delivery_limit": LIMIT}, [], [b"0", b"1", b"2", b"3"]),
        ({}, [{"delivery_limit": LIMIT}], [b"0", b"1", b"2", b"3"]),
        ({}, [{"delivery_limit": 5}], [b"0", b"1", b"2", b"3"]),
        ({}, [{"delivery_limit": None}], []),
    ],
)
def test_only_a_named_limit_gives_up_an_ordered_key(created, updates, dead):
    async def scenario(client):
        await client.create_queue("letters")
        await client.create_queue("q", ordering="key", **created)
        for changes in updates:
            await client.update_queue("q", **changes)
        await client.send_many("q", [b"0", b"1", b"2", b"3"], keys=[None, b"a", b"b", None])
        await fail_all(client, LIMIT + 2)
        assert await dead_bodies(client) == dead

    run_and_audit(scenario)


@pytest.mark.parametrize(
    ("created", "changes", "deliveries"),
    [
        ({}, {}, LIMIT + 2),
        ({}, {"semantics": "sqs"}, LIMIT + 2),
        ({"semantics": "sqs"}, {}, LIMIT + 2),
        ({"delivery_limit": 5}, {}, 5),
        ({}, {"dead_letter_queue": "letters"}, LIMIT),
    ],
)
def test_an_sqs_consumer_meets_no_pause_and_no_limit_that_nobody_has_set(created, changes, deliveries):
    async def scenario(client):
        await client.create_queue("letters")
        await client.create_queue("q", **created)
        await client.update_queue("q", **changes)
        await client.send("q", b"job")
        count = 0
        while count < LIMIT + 2 and (leases := await client.lease("q")):
            count += 1
            await client.set_lease_timeouts("q", [(leases[0].handle, 0)])
        assert count == deliveries

    run_and_audit(scenario)


@pytest.mark.parametrize("is_named_later", [False, True])
def test_a_dead_letter_queue_asks_for_the_limit(world, is_named_later):
    async def scenario(client):
        await client.create_queue("letters")
        await client.create_queue("q", ordering="key", dead_letter_queue=None if is_named_later else "letters")
        await client.update_queue("q", dead_letter_queue="letters")
        await client.send("q", b"keyed", key=b"a")
        await fail_all(client, LIMIT)
        assert [each.body for each in await client.receive("letters", wait=5)] == [b"keyed"]

    world.carry_out(scenario)


def test_a_key_outside_order_by_key_keeps_the_limit(world):
    async def scenario(client):
        await client.create_queue("q", fair=True)
        await client.send("q", b"keyed", key=b"a")
        await fail_all(client, LIMIT)
        assert await dead_bodies(client) == [b"keyed"]

    world.carry_out(scenario)


def test_a_moved_partition_keeps_its_key_waiting_and_why_says_so(world):
    async def scenario(client):
        await client.create_queue("q", ordering="key")
        await client.send("q", b"keyed", key=b"a")
        await move(client, "q")
        await fail_all(client, LIMIT + 2)
        assert await dead_bodies(client) == []
        await client.nack(await client.receive("q", wait=1))
        await asyncio.sleep(10)  # The rates fall to 0.
        assert any("retried until it succeeds" in each.text for each in await client.why("q"))

    world.carry_out(scenario)


@pytest.mark.parametrize(("level", "expected"), [(10, RETRY_CONFIG), (9, UNCAPPED | {"delivery_limit": LIMIT})])
def test_a_restore_keeps_what_its_level_can_store(world, level, expected):
    async def create(client):
        await client.create_queue("new")
        await client.create_queue("old", delivery_limit=5, backoff=None)

    async def restored(client):
        await restore(client, repository, repository.manifest())
        return [(await client.get_queue(name)).config for name in ("new", "old")]

    repository = new_repository()
    run(world, create)
    back_up(world, repository)
    written = json.loads(manifest.encode(repository.manifest()).partition(b"\n")[2])
    assert written["queues"][0]["config"] == UNCAPPED | {"delivery_limit": LIMIT}, "the last release reads only this"
    with ServerCluster("n1", seed=9, max_feature_level=level) as other:
        assert run(other, restored) == [expected, {}]
