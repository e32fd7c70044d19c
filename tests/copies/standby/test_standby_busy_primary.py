"""A promotion is refused beside a primary that is in use, and holds up neither a failover nor a planned switch."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from support.backup_world import drain
from support.standby_world import Sites, following, states, sync

from raftq.copies.standby import standby_mirror
from raftq.errors import InvalidArgument


@pytest.fixture
def sites():
    with Sites() as sites:
        yield sites


@asynccontextmanager
async def sending(client, queue, pause=0.1):
    """Yields the confirmed bodies, once the mirror has had time to see a few."""
    sent = []

    async def send():
        while True:
            body = b"%d" % len(sent)
            await client.send(queue, body)
            sent.append(body)
            await asyncio.sleep(pause)

    task = asyncio.ensure_future(send())
    try:
        await asyncio.sleep(5)
        yield sent
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.mark.parametrize("pause", [0.05, 2])
@pytest.mark.parametrize("has_rare_cuts", [False, True])
def test_a_promotion_is_refused_while_the_mirror_copies_new_sends(sites, monkeypatch, pause, has_rare_cuts):
    async def scenario(east, west):
        await east.create_queue("q")
        async with following(east, west), sending(east, "q", pause):
            for force in False, True:
                with pytest.raises(InvalidArgument, match=r"still copying new sends to q, .* --while-copying"):
                    await west.cluster.promote("*", force=force)
            assert await states(west) == {"q": "standby"}
            for _ in range(2):
                await west.cluster.promote("q", while_copying=True)
            await west.cluster.promote("q")
            assert await states(west) == {"q": "promoted"}

    if has_rare_cuts:
        monkeypatch.setattr(standby_mirror, "STATE_BYTES_PER_SECOND", 1)
    sites.run(scenario)


def test_a_promotion_is_refused_during_the_pause_of_a_slow_sender(sites):
    async def scenario(east, west):
        await east.create_queue("q")
        async with following(east, west), sending(east, "q", pause=6):
            await asyncio.sleep(12)  # In simulated time, the third send was five seconds ago.
            with pytest.raises(InvalidArgument, match="still copying new sends to q,"):
                await west.cluster.promote("q")

    sites.run(scenario)


@pytest.mark.parametrize(("ending", "seconds"), [("the primary fails", 4), ("the mirror fails", 4), ("no more", 14)])
def test_a_slow_sender_holds_up_a_promotion_only_beside_a_running_primary(sites, ending, seconds):
    async def scenario(east, west):
        await east.create_queue("q")
        async with following(east, west) as mirror:
            for _ in range(3):
                await asyncio.sleep(6)
                await east.send("q", b"m")
            await asyncio.sleep(2)
            if ending == "the primary fails":
                sites.east.kill("e1")
            if ending == "the mirror fails":
                mirror.task.cancel()
            async with asyncio.timeout(seconds):
                await west.cluster.promote("q")
        assert len(await drain(west, "q")) == 3

    sites.run(scenario)


def test_only_the_chosen_queues_and_their_dead_letter_queues_count(sites):
    async def scenario(east, west):
        await east.create_queue("dead")
        await east.create_queue("q", dead_letter_queue="dead")
        await east.create_queue("idle")
        async with following(east, west), sending(east, "dead"):
            with pytest.raises(InvalidArgument, match="new sends to dead,"):
                await west.cluster.promote("q")
            await west.cluster.promote("idle")
            assert await states(west) == {"dead": "standby", "q": "standby", "idle": "promoted"}

    sites.run(scenario)


@pytest.mark.parametrize("ending", ["the primary fails", "the producers stop", "a planned switch"])
def test_a_promotion_goes_ahead_as_soon_as_the_sends_have_ended(sites, ending):
    async def scenario(east, west):
        await east.create_queue("q", partitions=1)
        async with following(east, west) as mirror:
            async with sending(east, "q") as sent:
                if ending == "the primary fails":
                    sites.east.kill("e1")
            if ending == "a planned switch":
                mirror.task.cancel()
                await sync(east, west)
            async with asyncio.timeout(4):
                await west.cluster.promote("q")
        missing = sent[-10:] if ending == "the primary fails" else []
        assert set(await drain(west, "q")) >= set(sent) - set(missing)

    sites.run(scenario)
