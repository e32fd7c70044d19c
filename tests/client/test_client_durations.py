"""Concurrent sends share a batch although their delays and times to live differ."""

import asyncio

import pytest
from support.secured_world import SecuredWorld

from raftq.client.producing.outgoing import OutgoingBatch
from raftq.errors import InvalidArgument


def expected_state(options, seconds):
    if seconds > options.get("ttl", 100):
        return "gone"
    return "delayed" if seconds < options.get("delay", 0) else "ready"


@pytest.mark.parametrize(
    "sends",
    [
        [{"delay": 2}, {"delay": 1}, {"delay": 3}, {"delay": 2}],
        [{"ttl": 2}, {"ttl": 3}, {}, {"ttl": 1}, {"ttl": 2}],
        [{}, {"ttl": 1}, {}, {"ttl": 2, "key": b"k", "timestamp": 5}, {}],
        [{"delay": 1, "ttl": 2}, {"delay": 1, "ttl": 3}, {"delay": 1}],
        [{"delay": 2, "ttl": 3, "priority": 1}, {"delay": 1, "ttl": 2, "priority": 2}],
    ],
    ids=["delay", "ttl", "plain-first", "same-delay", "all"],
)
def test_each_message_of_one_batch_is_due_and_expires_at_its_own_time(sends, monkeypatch):
    batch_sizes = []
    resolve = OutgoingBatch.resolve

    def counted(batch, *arguments):
        batch_sizes.append(len(batch.bodies))
        resolve(batch, *arguments)

    async def scenario(client):
        await client.create_queue("q", partitions=1, priorities=3)
        await client.send("q", b"opens the producer")
        monkeypatch.setattr(OutgoingBatch, "resolve", counted)
        clock = asyncio.get_running_loop().time
        began = clock()
        receipts = await asyncio.gather(*(client.send("q", b"x", **each) for each in sends))
        assert batch_sizes == [len(sends)]
        for seconds in (0.9, 1.3, 1.9, 2.3, 2.9, 3.3):
            await asyncio.sleep(began + seconds - clock())
            states = [each.state for each in await client.message_status("q", receipts)]
            states = [state if state in {"ready", "delayed"} else "gone" for state in states]
            assert states == [expected_state(each, seconds) for each in sends], seconds

    with SecuredWorld(secured=False, groups=1) as world:
        world.carry_out(scenario)


def test_a_refused_delay_does_not_fail_the_sends_beside_it():
    async def scenario(client):
        await client.create_queue("q", partitions=1, ordering="timestamp", reorder_window=1)
        await client.send("q", b"opens the producer")
        sends = [client.send("q", b"x", delay=delay) for delay in (0, 1, 2, 0, None)]
        results = await asyncio.gather(*sends, return_exceptions=True)
        refused = [isinstance(result, InvalidArgument) for result in results]
        assert refused == [False, True, True, False, False]

    with SecuredWorld(secured=False, groups=1) as world:
        world.carry_out(scenario)
