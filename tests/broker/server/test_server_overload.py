"""Clients that offer more than a group can commit, with whole nodes in the simulator."""

import asyncio
from unittest import mock

import pytest
from overload_world import CAPACITY, OverloadWorld, append, send, send_many, transact
from support.server_world import CLIENT_PORT, ServerCluster

from raftq.base.limits import KIB, MIB, SECOND
from raftq.base.wire import cbor, requests
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import NotLeader
from raftq.base.wire.frames import FrameKind
from raftq.client.client import AsyncClient
from raftq.errors import Busy, QueueNotFound, RaftqError

SIZE = 256 * KIB
FOLLOWERS = "the write queue of group 1 is full: it waits for the followers"


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


def check_plain_refusals(tally, *, size, names, uploads_per_stored=1.6):
    tally.check_outcomes()
    counts = tally.counts
    assert counts["not_applied"] > counts["stored"] / 4, "the group was overloaded"
    assert counts["unknown"] < counts["not_applied"] / 4, "only the first window is too large"
    assert tally.uploaded_bytes < uploads_per_stored * len(tally.stored) * size
    assert sum(names in str(error) for error in tally.errors) > len(tally.errors) / 2
    assert not any("stopped responding" in str(error) for error in tally.errors)


@pytest.mark.parametrize(
    ("call", "count", "is_forwarded"),
    [
        (send, 1, False),
        (transact, 1, True),
        soak(send, 1, True),
        soak(transact, 1, False),
        soak(send_many, 4, False),
        soak(send_many, 4, True),
        soak(append, 1, False),
        soak(append, 1, True),
    ],
)
def test_at_twice_the_capacity_the_excess_is_refused_and_not_sent(call, count, is_forwarded):
    with OverloadWorld() as world:
        world.slow_links()
        if is_forwarded:
            world.hide_leader()
        tally = world.finish(world.offer(call, size=SIZE, count=count, patience=2.5))
    check_plain_refusals(tally, size=SIZE, names="the link from" if is_forwarded else FOLLOWERS)
    assert tally.counts["stored"] * SIZE > 0.8 * CAPACITY * 8, "the capacity is still used"


@pytest.mark.soak
def test_a_flood_of_small_sends_is_refused_too():
    with OverloadWorld() as world:
        world.slow_links()
        tally = world.finish(world.offer(send, size=12 * KIB, clients=24))
    check_plain_refusals(tally, size=12 * KIB, names=FOLLOWERS)


@pytest.mark.soak
def test_the_error_names_a_slow_disk():
    with OverloadWorld() as world:
        world.slow_disks(0.4)
        work = world.offer(send, size=2 * SIZE, rate=24 * MIB, clients=16, patience=4)
        tally = world.finish(work)
    check_plain_refusals(tally, size=2 * SIZE, names="the disk of node", uploads_per_stored=2.5)


def test_clients_hold_back_while_the_buffer_memory_is_full():
    with OverloadWorld(buffer_bytes=2 * MIB) as world:
        world.slow_links()
        tally = world.finish(world.offer(send, size=SIZE, seconds=4, patience=1))
    check_plain_refusals(tally, size=SIZE, names="the buffer memory of node")


def test_submitted_messages_all_arrive_in_order_through_an_overload():
    """Refused batches give their sequence numbers back, and progress postpones their timeout."""

    async def produce():
        bodies = world.bodies(16, SIZE)
        async with world.client(timeout=3) as client, client.producer("q") as producer:
            pending = [await producer.submit(body) for body in bodies]
        offsets = [receipt.result().offset for receipt in pending]
        assert offsets == sorted(offsets)

    async def produce_all():
        await asyncio.gather(produce(), produce(), produce())

    with OverloadWorld(buffer_bytes=2 * MIB) as world:
        world.slow_links()
        tally = world.finish(produce_all())
        assert world.nodes[world.leading].context.buffers.requests.refused
    assert sorted(tally.stored) == list(range(48))


def test_a_node_that_is_briefly_silent_under_overload_keeps_its_connections():
    async def scenario(client):
        await client.create_queue("q")
        world.machines["n1"].disk.stall(SECOND)
        sends = asyncio.gather(*(client.send("q", bytes(SIZE)) for _ in range(8)))
        await asyncio.sleep(0.5)
        assert node.context.buffers.requests.refused
        world.machines["n1"].pause()
        await asyncio.sleep(1.5)
        world.machines["n1"].resume()
        await sends

    with ServerCluster("n1", buffer_bytes=2 * MIB) as world:
        node = world.nodes["n1"]
        world.carry_out(scenario)
        assert node.listener._registry._next - 1 == 1


def test_a_send_that_expires_while_it_awaits_admission_for_a_resend_asks_no_more():
    """Its deadline is just after a sweep of the send queue, so the next sweep comes late."""

    async def scenario(admin):
        await admin.create_queue("q")
        async with AsyncClient(f"raftq://n1:{CLIENT_PORT}", outside=world.client_environment, timeout=3.004) as client:
            await client.send("q", b"first")
            world.machines["n1"].disk.stall(10 * SECOND)
            sending = asyncio.create_task(client.send("q", bytes(SIZE)))
            await asyncio.sleep(0.1)
            others = asyncio.gather(*(admin.send("q", bytes(SIZE)) for _ in range(16)))
            await asyncio.sleep(0.1)
            with mock.patch.object(client._router.admission, "ask", wraps=client._router.admission.ask) as ask:
                world.fabric.reset_connections("client", "n1")
                with pytest.raises(RaftqError) as raised:
                    await sending
            await others
        assert raised.value.outcome == "unknown"
        assert 0 < ask.call_count < 20

    with ServerCluster("n1", buffer_bytes=2 * MIB) as world:
        world.carry_out(scenario)


# --- The leader's side, over the wire -------------------------------------------------------------


def ask_for_room(wire, queue, *, sender, size=SIZE, seconds=10):
    request = ops.WAIT_FOR_ROOM(queue=queue["id"], partition=0, sender=sender, size=size, timeout=int(seconds * SECOND))
    return wire.ask(FrameKind.CONTROL, cbor.encode(request))


def room_of(wire, heard):
    return cbor.decode(wire.reply(heard)[1])


@pytest.fixture
def stalled():
    """A single node whose disk stalls for 3 s, with a full commit window."""
    with ServerCluster("n1") as world:
        wire = world.connect()
        queue = wire.create("q")
        wire.publish(queue, [b"first"])
        world.machines["n1"].disk.stall(3 * SECOND)
        for _ in range(4):
            wire.ask_publish(queue, [bytes(MIB // 2)] * 2)
        world.run(0.1)
        yield world, wire, queue


def test_a_small_send_passes_large_ones_but_not_those_of_its_own_producer(stalled):
    _, wire, queue = stalled
    large = wire.ask_publish(queue, [bytes(SIZE)], producer=1, sequence=0)
    behind = wire.ask_publish(queue, [b"behind"], producer=1, sequence=1)
    other = wire.ask_publish(queue, [b"other"], producer=2, sequence=0)
    published = [requests.decode_published(wire.reply(each)[1]) for each in (other, large, behind)]
    assert [each.base_offset for each in published] == [9, 10, 11]


def test_a_producers_waiting_batches_are_refused_together(stalled):
    _, wire, queue = stalled
    first = wire.ask_publish(queue, [bytes(SIZE)], producer=1, sequence=0, timeout_ms=500)
    second = wire.ask_publish(queue, [bytes(SIZE)], producer=1, sequence=1, timeout_ms=9_000)
    for heard in first, second:
        with pytest.raises(Busy, match="it waits for the disk of node n1") as caught:
            wire.reply(heard, seconds=1)
        assert caught.value.outcome == "not_applied"


def test_a_call_for_room_waits_until_its_timeout_or_its_turn(stalled):
    _, wire, queue = stalled
    brief = ask_for_room(wire, queue, sender=1, seconds=1)
    patient = ask_for_room(wire, queue, sender=2)
    assert not room_of(wire, brief)["granted"]
    assert not patient
    room = room_of(wire, patient)
    assert room["granted"]
    assert "the disk of node n1" in room["full"]


def test_a_promise_that_is_not_used_lapses():
    with ServerCluster("n1") as world:
        wire = world.connect()
        queue = wire.create("q")
        assert room_of(wire, ask_for_room(wire, queue, sender=1, size=4 * MIB))["full"] is None
        second = ask_for_room(wire, queue, sender=2)
        world.run(0.9)
        assert not second
        assert room_of(wire, second)["granted"]
        with pytest.raises(QueueNotFound):
            wire.reply(ask_for_room(wire, {"id": 999}, sender=1))


def test_waiters_are_redirected_when_the_leadership_ends():
    with OverloadWorld() as world:
        wire = world.connect(world.leading)
        queue = wire.control(do="metadata", queue="q")["queues"][0]
        world.isolate(world.leading)
        for _ in range(4):
            wire.ask_publish(queue, [bytes(MIB // 2)] * 2)
        waiting = [wire.ask_publish(queue, [bytes(SIZE)]), ask_for_room(wire, queue, sender=1)]
        for heard in waiting:
            with pytest.raises(NotLeader):
                wire.reply(heard)


# --- What is no overload --------------------------------------------------------------------------


def test_sends_that_have_waited_through_one_stall_are_not_given_up():
    """The time of the stalled commits does not predict that of the next ones."""

    async def keep_sending():
        url = f"raftq://n1:{CLIENT_PORT}"
        client = AsyncClient(url, outside=world.client_environment, timeout=10)
        async with client, asyncio.TaskGroup() as sends:
            for _ in range(14):
                sends.create_task(client.send("q", bytes(SIZE)))
                await asyncio.sleep(0.4)

    async def stall():
        disk.sync_delay = 5 * SECOND
        await asyncio.sleep(1)
        disk.sync_delay = SECOND // 10

    async def scenario(client):
        await client.create_queue("q")
        await client.send("q", b"first")
        await asyncio.gather(stall(), *(keep_sending() for _ in range(8)))

    with ServerCluster("n1") as world:
        disk = world.machines["n1"].disk
        world.carry_out(scenario)


@pytest.mark.parametrize("size", [5 * MIB, 12 * MIB])
def test_a_very_large_message_is_not_starved_by_small_sends(size):
    """With a steady flow of them, a few small proposals wait for an entry at almost every moment."""
    with ServerCluster("n1") as world:
        wire, bulk = world.connect(), world.connect()
        queue = wire.create("q", max_message_bytes=16 * MIB)
        wire.publish(queue, [b"first"])
        world.machines["n1"].disk.sync_delay = SECOND // 100
        large = None
        for step in range(500):
            wire.ask_publish(queue, [b"small"])
            if step == 100:
                large = bulk.ask_publish(queue, [bytes(size)], producer=1, sequence=0)
            world.run(0.0002)
        assert large
        bulk.reply(large)


def test_a_promise_to_a_large_write_holds_no_small_send_back():
    with ServerCluster("n1") as world:
        wire = world.connect()
        queue = wire.create("q")
        assert room_of(wire, ask_for_room(wire, queue, sender=1, size=16 * MIB))["granted"]
        wire.reply(wire.ask_publish(queue, [b"small"]), seconds=0.2)


def test_a_small_promise_does_not_hold_up_the_largest_write():
    def is_granted(sender, size):
        asked = ask_for_room(wire, queue, sender=sender, size=size, seconds=0.2)
        return room_of(wire, asked)["granted"]

    with ServerCluster("n1", buffer_bytes=2 * MIB) as world:
        wire = world.connect()
        queue = wire.create("q")
        assert is_granted(0, 1)
        assert is_granted(1, 600 * KIB)
        assert not is_granted(2, 600 * KIB), "the memory takes only one of them"
