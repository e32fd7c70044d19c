"""A federated client's waiting and cancelled receives."""

import asyncio

import pytest
from federation_world import numbered, simulate

from raftq.federation import federated_receives
from raftq.federation.member_client import MemberClient


def on_poll(monkeypatch, note):
    receive = MemberClient.receive

    async def noted(member, queue, **options):
        note(queue)
        return await receive(member, queue, **options)

    monkeypatch.setattr(MemberClient, "receive", noted)


@pytest.mark.parametrize("limit", ["WAITING_CALLS_MAX", "_RENEWALS_PER_SECOND"])
def test_waiting_receives_poll_at_a_bounded_rate_and_are_all_served(limit, monkeypatch):
    monkeypatch.setattr(federated_receives, limit, 4)
    polls = []
    on_poll(monkeypatch, polls.append)

    async def scenario(_world, client):
        await client.create_queue("q", clusters=["a"])
        calls = asyncio.gather(*(client.receive("q", wait=60) for _ in range(40)))
        await asyncio.sleep(5)
        polls.clear()
        await asyncio.sleep(10)
        assert len(polls) <= 50
        assert await asyncio.wait_for(client.receive("q", wait=1), 1.2) == []
        await client.send_many("q", numbered(40))
        received = await asyncio.wait_for(calls, 1)
        assert sorted(message.body for [message] in received) == sorted(numbered(40))

    simulate(scenario, members="a")


def test_a_cancelled_receive_requeues_what_other_parts_have_delivered(monkeypatch):
    polls = asyncio.Queue()
    on_poll(monkeypatch, polls.put_nowait)

    async def scenario(_world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.send_many("q", numbered(20), keys=numbered(20))
        call = asyncio.create_task(client.receive("q", max_messages=20))
        await polls.get()
        await polls.get()
        call.cancel()
        await asyncio.sleep(1)
        again = await client.receive("q", max_messages=20)
        assert [message.failures for message in again] == [0] * 20

    simulate(scenario, members="ab")
