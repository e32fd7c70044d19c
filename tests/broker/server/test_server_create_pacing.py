"""Creating queues leaves room for the queues that are in use."""

import asyncio

import pytest
from support.secured_world import SecuredWorld
from support.server_world import NAMES, ServerCluster

from raftq.base.limits import SECOND
from raftq.base.wire import cbor
from raftq.base.wire.frames import FrameKind
from raftq.broker.server.admin.create_pacing import BURST, SPACING_US, WAIT_US_MAX, CreatePacer
from raftq.broker.server.controller.members import MembershipController
from raftq.broker.server.controller.reconcile import Reconciler
from raftq.errors import Busy


def test_turns_are_spaced_after_a_burst_and_no_wait_is_long():
    pacer = CreatePacer(lambda _: True)
    for now in (0, 2 * SECOND):
        waits = [pacer.reserve(1, now) for _ in range(1_000)]
        assert waits[: BURST + 2] == [0] * BURST + [SPACING_US, 2 * SPACING_US]
        assert max(waits) == WAIT_US_MAX
        assert pacer.reserve(2, now) == 0, "another user does not wait"


@pytest.mark.parametrize("users", [1, 8])
def test_users_share_the_rate_equally(users):
    pacer, asks_at, created = CreatePacer(lambda _: True), [0] * users, [0] * users
    while (now := min(asks_at)) < 20 * SECOND:
        user = asks_at.index(now)
        asks_at[user] += pacer.reserve(user, now) + 4_000 * users
        created[user] += now >= 10 * SECOND
    assert created == pytest.approx([10 * SECOND / SPACING_US / users] * users, abs=1)


@pytest.fixture
def waits(monkeypatch):
    monkeypatch.setattr("raftq.broker.server.admin.create_pacing.BURST", 1)
    found, reserve = [], CreatePacer.reserve
    monkeypatch.setattr(CreatePacer, "reserve", lambda *args: found.append(reserve(*args)) or found[-1])
    return found


async def create_many(client, prefix):
    """In pairs, so that the second of each would have to wait. Each queue gets a message."""
    for number in range(8):
        names = [f"{prefix}-{number}-{each}" for each in "ab"]
        await asyncio.gather(*(client.create_queue(name, partitions=1) for name in names))
        await asyncio.gather(*(client.send(name, b"x") for name in names))
        await asyncio.sleep(0.05)


async def keep_sending(client, pause):
    while True:
        await client.send("busy", b"x")
        await asyncio.sleep(pause)


@pytest.mark.parametrize(("pause", "is_steady"), [(0.03, True), (0.3, False)])
def test_only_new_queues_wait_and_only_beside_steady_traffic(waits, pause, is_steady):
    async def scenario(client):
        await client.create_queue("busy", partitions=1)
        sender = asyncio.create_task(keep_sending(client, pause))
        await create_many(client, "during")
        assert any(waits) == is_steady
        waits.clear()
        await client.create_queue("busy", partitions=1)
        assert not waits
        sender.cancel()
        await create_many(client, "after")
        assert waits[-2:] == [0, 0]

    with ServerCluster() as world:
        world.carry_out(scenario)


def test_neither_first_messages_nor_the_audit_trail_slow_creates(waits):
    with SecuredWorld("n1") as world:
        world.call(lambda client: create_many(client, "new"))
    assert set(waits) == {0}


def test_a_user_who_is_deleted_while_waiting_gets_no_queue(monkeypatch):
    with SecuredWorld("n1") as world:
        world.add_user("bob", manage="*")
        monkeypatch.setattr(CreatePacer, "reserve", lambda *_: WAIT_US_MAX)
        request = {"do": "create_queue", "name": "late", "config": {}}
        world.login("bob").ask(FrameKind.CONTROL, cbor.encode(request))
        world.run(0.1)
        world.call(lambda admin: admin.delete_user("bob"))
        world.run(1)
        assert world.call(lambda admin: admin.list_queues()) == []


def test_a_create_survives_a_new_leader_while_it_waits(monkeypatch):
    async def scenario(client):
        creating = asyncio.create_task(client.create_queue("late", partitions=1))
        await asyncio.sleep(0.1)
        leader.transfer(other)
        await creating
        assert not leader.leading
        assert [queue.name for queue in await client.list_queues()] == ["late"]

    monkeypatch.setattr(CreatePacer, "reserve", lambda *_: WAIT_US_MAX)
    with ServerCluster() as world:
        leader, other = world.group(world.leader(0), 0), min({*NAMES} - {world.leader(0)})
        world.carry_out(scenario)


def test_members_are_not_reconciled_for_each_new_queue(monkeypatch):
    async def scenario(client):
        clock = asyncio.get_running_loop().time
        begin = clock()
        for number in range(20):
            await client.create_queue(f"queue-{number}", partitions=1)
        await asyncio.sleep(0.1)
        assert 1 <= len(passes) <= (clock() - begin) / 0.1 + 1 < 10

    passes, follow = [], MembershipController.follow
    with ServerCluster("n1") as world:
        world.run(2)
        monkeypatch.setattr(MembershipController, "follow", lambda *args: passes.append(1) or follow(*args))
        world.carry_out(scenario)


def test_failing_partition_work_does_not_postpone_the_full_pass(monkeypatch):
    async def scenario(client):
        creating = []
        for number in range(20):
            creating.append(asyncio.create_task(client.create_queue(f"q{number}", partitions=1)))
            await asyncio.sleep(0.05)
        monkeypatch.undo()
        await asyncio.gather(*creating)

    passes, follow = [], MembershipController.follow
    with ServerCluster("n1") as world:
        world.run(2)
        monkeypatch.setattr(Reconciler, "_propose", lambda *args: args[-1](Busy("refused")))
        monkeypatch.setattr(MembershipController, "follow", lambda *args: passes.append(1) or follow(*args))
        world.carry_out(scenario)
    assert len(passes) >= 5
