"""Waiting for messages to be finished, on simulated nodes. Every bound is far below `WAIT_SECONDS`."""

import asyncio
from unittest.mock import Mock

import pytest
from support.secured_world import SecuredWorld
from support.server_world import ServerCluster

import raftq
from raftq.base.limits import LAZY_ACK_US, SECOND
from raftq.base.task_groups import cancel_all
from raftq.base.wire import cbor, requests
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import NotLeader
from raftq.base.wire.frames import FrameKind
from raftq.broker.server.handlers import awaited
from raftq.client.internal.waiting import WAIT_SECONDS, MessageWaits
from raftq.log.raft import replication
from raftq.log.raft.core import APPLY_ENTRIES


@pytest.fixture(scope="module")
def world():
    with ServerCluster(groups=2) as world:
        yield world
        assert world.failures == []


@pytest.fixture
def asked(monkeypatch):
    """The names of the operations that nodes get."""
    names, check = [], ops.check_request
    monkeypatch.setattr(ops, "check_request", lambda each: names.append(each["do"]) or check(each))
    return names


def held(world):
    return sum(node.awaited.requests for node in world.nodes.values())


async def start(client, name, count=1, **options):
    await client.create_queue(name, partitions=1)
    receipts = list(await client.send_many(name, [b"x"] * count, **options))
    waits = MessageWaits(client)
    tasks = [asyncio.create_task(waits.finished(name, each)) for each in receipts]
    await asyncio.sleep(1)
    assert not any(task.done() for task in tasks)
    return receipts, tasks


async def state_within(seconds, task):
    async with asyncio.timeout(seconds):
        return (await task).state


async def take(client, name):
    [message] = await client.receive(name, max_messages=1, wait=10)
    return message


async def ack(client, name, _receipt=None):
    await client.ack(await take(client, name))


async def reject(client, name, _receipt=None):
    await client.nack(await take(client, name), reject=True)


async def retry(client, name, _receipt):
    await client.nack(await take(client, name), delay=0.2)
    await ack(client, name)


async def replace(client, name, _receipt):
    await client.delete_queue(name, force=True)
    await client.create_queue(name)
    await client.send(name, b"another")


ENDINGS = {
    "ack": (ack, "acked"),
    "retry": (retry, "acked"),
    "death": (reject, "dead"),
    "cancel": (lambda client, name, sent: client.cancel(name, sent, ready=True), "discarded"),
    "purge": (lambda client, name, _: client.purge_queue(name), "discarded"),
    "delete": (lambda client, name, _: client.delete_queue(name, force=True), "unknown"),
    "replace": (replace, "unknown"),
}


@pytest.mark.parametrize("name", ENDINGS)
def test_every_ending_wakes_the_waiter(world, name):
    end, state = ENDINGS[name]

    async def scenario(client):
        [receipt], [task] = await start(client, name)
        assert held(world) == 1
        await end(client, name, receipt)
        assert await state_within(0.5 if state == "unknown" else 0.01, task) == state
        assert await state_within(0.1, MessageWaits(client).finished(name, receipt)) == state
        assert held(world) == 0

    world.carry_out(scenario)


def test_an_expiry_wakes_the_waiter_after_renewals(world, asked):
    async def scenario(client):
        _, [task] = await start(client, "expiry", ttl=WAIT_SECONDS + 5)
        await state_within(WAIT_SECONDS + 6, task)
        assert task.result().reason == "expired"
        assert (asked.count("await_messages"), asked.count("message_status")) == (2, 0)

    world.carry_out(scenario)


def test_a_wait_follows_its_partition(world):
    async def scenario(client):
        [receipt], [task] = await start(client, "moved")
        message = await take(client, "moved")
        await client.cluster.move_partition("moved", 0, 3 - receipt.group)
        await asyncio.sleep(3)
        assert (await client.describe_queue("moved")).partitions[0].group != receipt.group
        await client.ack(message)
        assert await state_within(0.01, task) == "acked"

    world.carry_out(scenario)


@pytest.mark.parametrize("fault", ["killed", "cut off from peers", "cut off from all"])
def test_a_wait_follows_the_leadership(fault):
    async def scenario(client):
        [receipt], [task] = await start(client, "q", ttl=3)
        [leader] = [name for name in world.names if world.group(name, receipt.group).leading]
        if fault == "killed":
            world.kill(leader)
        else:
            world.isolate(leader)
        if fault == "cut off from all":
            world.fabric.partition([leader], ["client"])
        await state_within(4, task)
        assert (task.result().reason, held(world)) == ("expired", 0)

    with ServerCluster(groups=1) as world:
        world.carry_out(scenario)


def test_ten_thousand_waiters_share_requests(world, asked):
    async def scenario(client):
        _, tasks = await start(client, "many", 10_000)
        assert asked.count("await_messages") == held(world) == 40
        await client.send("many", b"x")
        await ack(client, "many")
        assert await state_within(0.01, tasks[0]) == "acked"
        await client.purge_queue("many")
        await asyncio.sleep(0.1)
        assert {task.result().state for task in tasks[1:]} == {"discarded"}

    world.carry_out(scenario)


def test_waiters_join_and_leave_a_request(world):
    async def scenario(client):
        await client.create_queue("joined", partitions=1)
        waits, tasks = MessageWaits(client), []
        receipts = list(await client.send_many("joined", [b"x"] * 5))
        for receipt in [*reversed(receipts), receipts[0]]:
            tasks.append(asyncio.create_task(waits.finished("joined", receipt)))
            await asyncio.sleep(0.05)
            assert held(world) == 1
        tasks.pop().cancel()
        await ack(client, "joined")
        assert await state_within(0.01, tasks.pop()) == "acked"
        await cancel_all(tasks)
        await asyncio.sleep(0.05)
        assert (held(world), waits._pages) == (0, {})

    world.carry_out(scenario)


def test_an_ending_during_the_pause_after_a_long_comparison_is_seen(world, monkeypatch):
    monkeypatch.setattr(awaited, "_PAUSE_SECONDS_PER_STEP", 0.001)

    async def scenario(client):
        receipts, tasks = await start(client, "scattered", 400)
        await client.cancel("scattered", receipts[300:0:-2], ready=True)
        await client.cancel("scattered", receipts[-1], ready=True)
        assert any(node.awaited._pauses for node in world.nodes.values())
        assert await state_within(0.2, tasks[-1]) == "discarded"
        assert sum(task.done() for task in tasks) == 151
        await cancel_all(tasks)

    world.carry_out(scenario)


def test_waiters_share_a_poller_until_the_node_holds_requests(world, asked, monkeypatch):
    name = "full"

    async def scenario(client):
        with monkeypatch.context() as patch:
            patch.setattr(awaited, "OFFSETS_MAX", 10)
            _, tasks = await start(client, name, 100)
            assert held(world) == 0
            assert asked.count("await_messages") + asked.count("message_status") < 50
            await ack(client, name)
            assert await state_within(0.2, tasks[0]) == "acked"
        await asyncio.sleep(WAIT_SECONDS + 0.1)
        assert held(world) == 1
        await cancel_all(tasks)

    world.carry_out(scenario)


def test_closing_the_client_ends_its_waits(world):
    async def scenario(client):
        _, [task] = await start(client, "closed")
        await client.close()
        with pytest.raises(raftq.RaftqError, match="closed"):
            await state_within(0.01, task)

    world.carry_out(scenario)


def request_for(queue, **changes):
    request = ops.AWAIT_MESSAGES(
        name=queue["name"],
        subscription="default",
        partition=0,
        id=queue["id"],
        offsets=ops.pack_offsets([0, 0]),
        wait_us=60 * SECOND,
    )
    return cbor.encode(request | changes)


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_a_wait_ends_with_a_cancel_or_its_connection_and_delays_no_shutdown(world, node):
    wire = world.connect(node)
    queue = wire.create(f"ended-{node}", partitions=1)
    wire.publish(queue, [b"x"])
    with pytest.raises(raftq.InvalidArgument, match="8 bytes"):
        wire.answer(FrameKind.CONTROL, request_for(queue, offsets=bytes(9)))
    frames = []
    for _ in range(30):  # The node serves only a few at once, so the CANCEL overtakes the last.
        stream, vectors = wire.wire.request(FrameKind.CONTROL, request_for(queue))
        frames += vectors
    wire.transport.write(b"".join(frames + wire.wire.cancel(stream)))
    assert cbor.decode(wire.reply(wire.expect(stream), seconds=1)[1])["offsets"] == []
    assert held(world) == 29
    assert not world.nodes[node].listener.is_busy()
    wire.transport.abort()
    world.until(lambda: not held(world), 1)


def test_a_wait_ends_with_its_permission():
    with SecuredWorld(groups=1) as world:
        admin = world.login()
        queue = admin.create("q", partitions=1)
        admin.publish(queue, [b"x"])
        world.add_user("sender", send="q")
        wires = [world.login("sender", node) for node in world.names]
        responses = [wire.ask(FrameKind.CONTROL, request_for(queue)) for wire in wires]
        world.run(WAIT_SECONDS)
        assert held(world) == 3
        admin.control(do="revoke", user="sender", permissions="send", queues="q")
        for wire, response in zip(wires, responses, strict=True):
            assert cbor.decode(wire.reply(response, seconds=1)[1])["offsets"] == []
            with pytest.raises(raftq.AccessDenied):
                wire.answer(FrameKind.CONTROL, request_for(queue))


def test_only_an_awaited_ack_is_hurried(world):
    wire = world.connect()
    queue = wire.create("lazy", partitions=1)
    wire.publish(queue, [b"x"] * 2)
    session = wire.open_session(world.nodes["n1"].metadata.group_of(queue["id"], 0))
    wire.ask(FrameKind.CONTROL, request_for(queue, offsets=ops.pack_offsets([1])))
    for is_awaited in (False, True):
        delivered = wire.receive(session, queue, max_messages=1)
        world.run(0.3)
        began = world.loop.now
        wire.settle(session, queue, delivered, time_us=LAZY_ACK_US)
        assert (world.loop.now - began < LAZY_ACK_US) == is_awaited


def test_the_commit_that_ends_a_wait_confirms_the_leadership(world, monkeypatch):
    wire = world.connect()
    queue = wire.create("unconfirmed", partitions=1)
    wire.publish(queue, [b"x"])
    number = queue["partitions"][0]["group"]
    session = wire.open_session(number)
    delivered = wire.receive(session, queue)
    group = world.group(world.leader(number), number)
    confirm = Mock(wraps=group.read)
    monkeypatch.setattr(group, "read", confirm)
    response = wire.ask(FrameKind.CONTROL, request_for(queue))
    world.until(lambda: held(world))
    wire.settle(session, queue, delivered)
    assert cbor.decode(wire.reply(response)[1])["offsets"] == [0]
    assert confirm.call_count == 0
    # No commit follows a request for a message that is already finished.
    assert cbor.decode(wire.answer(FrameKind.CONTROL, request_for(queue))[1])["offsets"] == [0]
    assert confirm.call_count == 1


@pytest.mark.parametrize("is_finished", [False, True])
def test_a_leader_that_is_cut_off_reports_no_ending(is_finished):
    with ServerCluster(groups=1) as world:
        queue = world.connect().create("q", partitions=1)
        number = queue["partitions"][0]["group"]
        leader = world.leader(number)
        wire = world.connect(leader)
        wire.publish(queue, [b"x"])
        session = wire.open_session(number)
        delivered = wire.receive(session, queue)
        if is_finished:
            wire.settle(session, queue, delivered)
        world.isolate(leader)
        response = wire.ask(FrameKind.CONTROL, request_for(queue))
        with pytest.raises(NotLeader):
            wire.reply(response)
        assert held(world) == 0


def test_a_deposed_leader_reports_no_death_from_before_a_redrive(monkeypatch):
    """It applies its successor's first append before it notices that it no longer leads."""
    # The old leader is as patient with its followers as on a very slow network.
    monkeypatch.setattr(replication, "has_active_quorum", lambda *_: True)
    with ServerCluster(groups=1) as world:
        queue = world.connect().create("q", partitions=1)
        number = queue["partitions"][0]["group"]
        old = world.leader(number)
        others = [name for name in world.names if name != old]
        outdated = world.connect(old)
        outdated.publish(queue, [b"x"])
        world.run(3)  # Until the leader has nothing more to append.
        world.isolate(old)
        wire = world.connect(world.leader(number, among=others))
        session = wire.open_session(number)
        wire.settle(session, queue, wire.receive(session, queue), requests.NACK, reject=True)
        for _ in range(APPLY_ENTRIES):  # The redrive is then applied in a later step than the death.
            wire.publish(queue, [b"y"])
        wire.control(**ops.REDRIVE(name="q", subscription="default", dry_run=False))
        response = outdated.ask(FrameKind.CONTROL, request_for(queue))
        world.until(lambda: held(world))
        # New links begin with an append, unless a reply to a heartbeat deposes the old leader first.
        monkeypatch.setattr(world.group(old, number).outgoing, "send", Mock())
        for name in others:
            world.fabric.reset_connections(old, name)
        world.run(0.1)
        world.fabric.heal()
        with pytest.raises(NotLeader):
            outdated.reply(response)
