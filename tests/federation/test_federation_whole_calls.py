"""Calls that span clusters or partitions: their arguments, their outcome, and which of two mirrors goes on."""

import asyncio
from unittest.mock import patch

import pytest
from federation_world import numbered, simulate

import raftq
from raftq.federation.mirrors.queue_mirror import Mirror


async def clearing(call, *arguments):
    """Run a call, and empty its arguments as soon as it has suspended."""
    task = asyncio.create_task(call)
    await asyncio.sleep(0)
    for each in arguments:
        each.clear()
    return await task


def test_administration_takes_its_arguments_at_the_call():
    async def scenario(world, client):
        async def stored_labels():
            return (await client.get_queue("q")).options.get("labels")

        clusters, labels = ["a", "b"], {"team": "one"}
        creating = client.create_queue("q", clusters=clusters, labels=labels)
        assert (await clearing(creating, clusters, labels)).clusters == ("a", "b")
        assert await stored_labels() == {"team": "one"}
        labels["team"] = "two"
        await clearing(client.update_queue("q", labels=labels), labels)
        assert await stored_labels() == {"team": "two"}
        labels["team"] = "three"
        assert not await clearing(client.update_labels("q", {"x": "y"}, expected=labels), labels)
        labels["team"] = "four"
        await clearing(client.update_labels("q", labels), labels)
        assert await stored_labels() == {"team": "four"}
        receipts = list(await client.send_many("q", numbered(4), delay=60))
        assert await clearing(client.cancel("q", receipts), receipts) == 4

    simulate(scenario, members="ab")


def test_a_change_is_not_applied_only_if_no_part_of_it_is():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.send_many("q", numbered(2))
        messages = await client.receive("q", max_messages=2)
        await client.send_many("q", numbered(2))
        handles = [each.handle for each in await client.lease("q", max_messages=2)]
        calls = [
            ("extend", lambda: client.extend(messages, 5)),
            ("ack_leases", lambda: client.ack_leases("q", handles)),
            ("update_queue", lambda: client.update_queue("q", delivery_limit=3)),
            ("update_queue", lambda: client.pause_queue("q")),
            ("purge_queue", lambda: client.purge_queue("q")),
            ("unsubscribe", lambda: client.unsubscribe("q", "other", force=True)),
        ]
        a, b = map(client._registry.member, "ab")
        others = [(raftq.Busy(), "not_applied"), (raftq.Timeout(outcome="unknown"), "unknown"), (None, "unknown")]
        for method, call in calls:
            for other, outcome in others:
                with (
                    patch.object(a, method, side_effect=raftq.Busy()),
                    patch.object(b, method, side_effect=other, return_value=["ok"]),
                    pytest.raises(raftq.RaftqError) as raised,
                ):
                    await call()
                error = raised.value
                if method in {"extend", "ack_leases"}:  # The outcome is that of the listed items.
                    expected = (outcome, 2) if other else ("not_applied", 1)
                    assert (error.outcome, len(error.failed)) == expected, method
                else:
                    assert error.outcome == outcome, method

    simulate(scenario, members="ab")


@pytest.mark.parametrize("slow_partition", [0, 2])
def test_of_two_mirrors_that_start_together_exactly_one_goes_on(slow_partition):
    async def scenario(world, client):
        async with world.direct("a") as source, world.direct("b") as slow, world.direct("b") as fast:
            await source.create_queue("q", partitions=4)
            writer = slow.writer

            async def open_slowly(queue, partition, *args, **options):
                if partition == slow_partition:
                    await asyncio.sleep(1)
                return await writer(queue, partition, *args, **options)

            slow.writer = open_slowly
            mirrors = []
            for target in slow, fast:
                mirrors.append(asyncio.create_task(Mirror(source, target, "q").run()))
                await asyncio.sleep(0.7)
            await source.send_many("q", numbered(40), keys=numbered(40))
            await asyncio.sleep(1)
            errors = [type(each.exception()) for each in mirrors if each.done()]
            for each in mirrors:
                each.cancel()
            assert errors == [raftq.ProducerFenced]
            assert (await fast.describe_queue("q")).ready == 40

    simulate(scenario, members="ab")
