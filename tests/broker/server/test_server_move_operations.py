"""Publishing, reading, administration and statistics while a partition is fenced, and afterwards."""

import asyncio
from contextlib import asynccontextmanager
from itertools import pairwise

import pytest
from support.secured_world import SecuredWorld
from support.server_moves import call, cancel, finished, groups_of, held_at_fence, move, start_move
from support.server_world import ServerCluster

from raftq import AsyncClient
from raftq.base.placement.partitioner import partition_for
from raftq.base.wire import operations as ops
from raftq.broker.server import dead_letter_forwarder
from raftq.client.internal.waking import MessageWaker
from raftq.embedded.admin_port import metrics_page
from raftq.errors import Busy, Throttled, Timeout

KEYS = [next(b"%d" % n for n in range(99) if partition_for(b"%d" % n, 2) == p) for p in range(2)]
"""A key for each of two partitions."""


def connect(world, **options):
    return AsyncClient("n1:70,n2:70,n3:70", outside=world.client_environment, **options)


@asynccontextmanager
async def fenced(client, name, *, group=None, cancelled=False):
    """Partition 0 is fenced in the block, and its move has finished after it."""
    with held_at_fence() as hold:
        number = await start_move(client, name, group=group)
        await hold.fenced()
        yield
        if cancelled:
            await cancel(client, number)
    assert (await finished(client, number))["phase"] == ("cancelled" if cancelled else "switched")


async def fill(client, name, **options):
    """In each of two partitions: a dead letter, two ready messages, a delayed one, a cursor and a hold."""
    await client.create_queue(name, partitions=2, retain="log", **options)
    await client.subscribe(name, "audit")
    await client.send_many(name, [b"dead"] * 2, keys=KEYS)
    await client.nack(await client.receive(name, max_messages=2), reject=True)
    await client.send_many(name, [b"ready"] * 4, keys=KEYS * 2)
    for partition in range(2):
        await call(client, ops.COMMIT_CURSOR(name=name, partition=partition, cursor="c", offset=1))
    await call(client, ops.SET_HOLD(name=name, hold="h", offsets=[], target="x"))
    return await client.send_many(name, [b"later"] * 2, keys=KEYS, delay=3_600)


async def state_of(client, name):
    described = await client.describe_queue(name)
    rows = [(each.next_offset, each.subscriptions) for each in described.partitions]
    return rows, await client.cursors(name)


async def letters(client, name, _):
    return [(each.partition, each.offset, each.body) for each in await client.dead_letters(name)]


async def read(client, name, _):
    return [each.body async for each in client.reader(name, start="earliest", follow=False)]


async def open_producer(client, name, _):
    async with client.producer(name, name="only") as producer:
        return (await producer.send(b"x", key=KEYS[0])).offset


async def message_states(client, name, _):
    request = ops.MESSAGE_STATES(name=name, partition=0, subscription="default", start=0)
    return [each[:4] for each in (await call(client, request))["ranges"]]


async def message_status(client, name, delayed):
    return [each.state for each in await client.message_status(name, list(delayed))]


async def unsettled(client, name, _):
    return await call(client, ops.UNSETTLED(name=name, partition=0, start=0))


OPERATIONS = {
    "cancel": lambda client, name, delayed: client.cancel(name, list(delayed)),
    "wake": lambda client, name, delayed: MessageWaker(client, name).wake(list(delayed)),
    "subscribe": lambda client, name, _: client.subscribe(name, "new", start="earliest"),
    "subscribe-at": lambda client, name, _: call(client, ops.SUBSCRIBE(name=name, subscription="new", start=2)),
    "unsubscribe": lambda client, name, _: client.unsubscribe(name, "audit", force=True),
    "purge": lambda client, name, _: client.purge_queue(name),
    "purge-dead": lambda client, name, _: client.purge_dead(name),
    "redrive": lambda client, name, _: client.redrive(name),
    "skip": lambda client, name, delayed: client.skip(name, list(delayed)),
    "redeliver": lambda client, name, _: client.redeliver(name, [(0, 0), (1, 0)]),
    "cursors": lambda client, name, _: client.cursors(name),
    "drop-cursor": lambda client, name, _: client.drop_cursor(name, "c"),
    "offsets-at": lambda client, name, _: call(client, ops.OFFSETS_AT(name=name, time=1)),
    "remove-hold": lambda client, name, _: call(client, ops.REMOVE_HOLD(name=name, hold="h")),
    "letters": letters,
    "read": read,
    "open-producer": open_producer,
    "message-states": message_states,
    "message-status": message_status,
    "holds-batch": lambda client, name, _: call(
        client, ops.HOLDS_BATCH(name=name, partition=0, base_offset=0, sent_to=1, checksum=0)
    ),
    "unsettled": unsettled,
    "find-original": lambda client, name, _: call(
        client, ops.FIND_ORIGINAL(name=name, partition=0, dedup_hash=bytes(16))
    ),
}


@pytest.mark.parametrize(("seconds", "cancelled"), [(0.3, True), (4, False)])
def test_operations_wait_for_a_fenced_partition(seconds, cancelled):
    """Each has a queue of its own, and all move together."""

    async def scenario(client):
        async def prepare(name, run):
            expected = await run(client, f"{name}-twin", await fill(client, f"{name}-twin"))
            return await fill(client, name, colocate_with="anchor"), expected

        await client.create_queue("anchor", partitions=2)
        prepared = await asyncio.gather(*(prepare(*each) for each in OPERATIONS.items()))
        async with fenced(client, "anchor", cancelled=cancelled):
            tasks = [
                asyncio.create_task(run(client, name, delayed))
                for (name, run), (delayed, _) in zip(OPERATIONS.items(), prepared, strict=True)
            ]
            await asyncio.sleep(seconds)
            assert [name for name, task in zip(OPERATIONS, tasks, strict=True) if task.done()] == []
        for name, task, (_, expected) in zip(OPERATIONS, tasks, prepared, strict=True):
            assert await task == expected, name
            assert await state_of(client, name) == await state_of(client, f"{name}-twin"), name

    with ServerCluster() as world:
        world.carry_out(scenario)


def test_a_new_partition_gets_the_subscriptions_of_one_that_is_fenced(world):
    async def scenario(client):
        await client.create_queue("growing")
        await client.subscribe("growing", "audit")
        async with fenced(client, "growing"):
            task = asyncio.create_task(client.update_queue("growing", partitions=2))
            await asyncio.sleep(1)
        await task
        described = await client.describe_queue("growing")
        assert [set(each.subscriptions) for each in described.partitions] == [{"default", "audit"}] * 2

    world.carry_out(scenario)


def test_a_queue_is_updated_and_deleted_while_a_partition_is_fenced(world):
    async def scenario(client):
        await fill(client, "changed")
        async with fenced(client, "changed"):
            task = asyncio.create_task(client.update_queue("changed", delivery_limit=1))
            await asyncio.sleep(0.3)
        await task
        await client.nack(await client.receive("changed", max_messages=4))
        assert (await client.describe_queue("changed")).dead == 6
        with held_at_fence() as hold:
            number = await start_move(client, "changed")
            await hold.fenced()
            task = asyncio.create_task(client.delete_queue("changed", force=True))
            await asyncio.sleep(0.3)
        await task
        await finished(client, number)
        assert "changed" not in [each.name for each in await client.list_queues()]

    world.carry_out(scenario)


async def depth_metric(world, name):
    pages = [(await metrics_page(node)()).body.decode() for node in world.nodes.values()]
    prefix = f'raftq_queue_depth{{queue="{name}",subscription="default"}}'
    lines = [line for page in pages for line in page.splitlines() if line.startswith(prefix)]
    return sum(float(line.split()[-1]) for line in lines)


def test_status_is_reported_while_a_partition_stays_fenced(world):
    async def report(client):
        (stats,) = await client.queue_stats("stuck")
        rows = stats.subscriptions["default"]
        described = await client.describe_queue("stuck")
        return (
            (stats.unavailable_partitions, stats.backlog_bytes, stats.published, rows.depth),
            described.subscriptions,
            await depth_metric(world, "stuck"),
        )

    async def scenario(client):
        await fill(client, "stuck")
        before = await report(client)
        assert before[-1] == 6
        async with fenced(client, "stuck"), connect(world, timeout=3) as impatient:
            await asyncio.sleep(2)
            assert await report(client) == before
            first, *_ = await client.why("stuck")
            assert (first.code, first.facts) == ("partition_moving", {"partitions": [0]})
            with pytest.raises(Busy, match="partition 0 of queue 'stuck' is moving") as refused:
                await impatient.send("stuck", b"x", key=KEYS[0])
            assert refused.value.outcome == "not_applied"
        assert await report(client) == before
        assert "partition_moving" not in [each.code for each in await client.why("stuck")]

    world.carry_out(scenario)


def test_no_report_misses_a_moving_partition_or_counts_it_twice(world):
    async def round_trip(client):
        for _ in range(4):  # It meets the other partition on the way.
            await move(client, "counted")

    async def poll(client, moving):
        while not moving.done():
            (stats,) = await client.queue_stats("counted")
            assert (stats.depth, stats.unavailable_partitions) == (8, 0)
            assert (await client.describe_queue("counted")).depth == 6

    async def scenario(client):
        await fill(client, "counted")
        moving = asyncio.create_task(round_trip(client))
        await asyncio.gather(moving, poll(client, moving), poll(client, moving))

    world.carry_out(scenario)


def test_a_node_with_outdated_metadata_gives_no_wrong_answer(monkeypatch):
    """The node is cut off from the metadata leader only, so it still reaches a group's leader."""
    monkeypatch.setattr("raftq.log.host.transport.tunnels.Tunnels._is_allowed", lambda *_: False)

    async def prepare(client):
        await fill(client, "stale")
        await asyncio.sleep(5)
        groups[:] = await groups_of(client, "stale")

    async def move_away(client):
        await move(client, "stale", group=target)

    async def ask(client):
        for _ in range(3):
            (stats,) = await client.queue_stats("stale")
            assert (stats.depth, stats.unavailable_partitions) == (8, 0)
            assert (await client.describe_queue("stale")).depth == 6
            assert len((await client.cursors("stale"))["c"]) == 2
        assert await client.purge_queue("stale") == 6

    groups = []
    with ServerCluster() as world:
        world.carry_out(prepare)
        ahead, source = world.leader(0), groups[0]
        target = source % 3 + 1
        behind, third = (name for name in world.names if name != ahead)
        for number in 1, 2, 3:
            if (leader := world.leader(number)) != third:
                world.group(leader, number).transfer(third)
                world.leader(number, among=[third])
        world.fabric.partition([ahead], [behind])
        world.carry_out(move_away)
        assert world.nodes[behind].metadata.queue("stale").groups[0] == source
        wire = world.connect(behind)
        for operation in "queue_stats", "describe_queue", "cursors":
            with pytest.raises(Busy):
                wire.try_control(do=operation, name="stale")
        world.carry_out(ask)


def test_a_fenced_partition_counts_against_the_storage_quota():
    async def scenario(admin):
        await admin.set_quota("bob", stored_bytes=10_000)
        async with world.client("bob", timeout=1) as bob:
            for name in "bob-full", "bob-other":
                await bob.create_queue(name)
            await bob.send("bob-full", bytes(20_000))

            async def is_refused():
                await asyncio.sleep(1.5)
                with pytest.raises(Throttled):
                    await bob.send("bob-other", b"x")

            async with fenced(admin, "bob-full"):
                await is_refused()
            await is_refused()
            await bob.purge_queue("bob-full")
            await asyncio.sleep(1.5)
            await bob.send("bob-other", b"x")

    with SecuredWorld() as world:
        world.add_user("bob", send="bob-*", manage="bob-*")
        world.call(scenario)


@pytest.mark.parametrize("size", [10, 20_000], ids=["coalesced", "ordinary"])
def test_pipelined_batches_keep_their_order_and_resume_when_the_move_ends(world, size):
    name, receipts, times = f"pipelined-{size}", [], []

    async def produce(producer, stop):
        while not stop.is_set():
            receipts.append(await producer.submit(bytes(size)))
            receipts[-1].when_done(lambda *_: times.append(world.loop.now))
            await asyncio.sleep(0.004)

    async def scenario(client):
        await client.create_queue(name)
        stop = asyncio.Event()
        async with connect(world) as other, other.producer(name, name="p", linger=0) as producer:
            task = asyncio.create_task(produce(producer, stop))
            async with fenced(client, name):
                await asyncio.sleep(0.17)
            await move(client, name)
            await asyncio.sleep(0.5)
            stop.set()
            await task
            (group,) = await groups_of(client, name)
            assert producer._send_queues[0]._connection is other._router.open_to(group)
        assert [each.result().offset for each in receipts] == list(range(len(receipts)))
        assert (await client.describe_queue(name)).ready == len(receipts)
        assert max(b - a for a, b in pairwise(times)) < 250_000

    world.carry_out(scenario)


def test_a_waiting_reader_continues_in_the_new_group(world):
    async def scenario(client):
        await client.create_queue("followed", retain="log")
        reader = client.reader("followed", start="earliest")
        for number in range(3):
            waiting = asyncio.create_task(anext(reader))
            await asyncio.sleep(0.1)
            await move(client, "followed")
            await client.send("followed", b"%d" % number)
            async with asyncio.timeout(0.1):
                assert (await waiting).body == b"%d" % number

    world.carry_out(scenario)


@pytest.mark.soak_cases("source-_publish", "target-_begin", "target-_resolve")
@pytest.mark.parametrize("step", ["_begin", "_publish", "_resolve"])
@pytest.mark.parametrize("moved", ["source", "target"])
def test_dead_letters_arrive_once_when_a_queue_moves_during_a_shipment(world, monkeypatch, moved, step):
    names = {each: f"{each}-of-{moved}{step}" for each in ("source", "target")}
    original, paused = getattr(dead_letter_forwarder._SubscriptionForwarder, step), []
    resumed = []

    async def pausing(self, *arguments):
        if not paused:
            paused.append(True)
            while not resumed:  # noqa: ASYNC110 - an event would not cross simulated processes.
                await asyncio.sleep(0.01)
        return await original(self, *arguments)

    async def reject(client, body):
        await client.send(names["source"], body)
        async with connect(world) as other:
            await other.nack(await other.receive(names["source"], wait=5), reject=True)

    async def scenario(client):
        await client.create_queue(names["target"])
        await client.create_queue(names["source"], dead_letter_queue=names["target"])
        (home,) = await groups_of(client, names[moved])
        await reject(client, b"1")
        await asyncio.sleep(0.2)
        assert paused
        async with fenced(client, names[moved]):
            resumed.append(True)
            await asyncio.sleep(1.5)
        await reject(client, b"2")
        await move(client, names[moved], group=home)
        await reject(client, b"3")
        await asyncio.sleep(3)
        found = await client.receive(names["target"], max_messages=10)
        assert [each.body for each in found] == [b"1", b"2", b"3"]
        assert (await client.describe_queue(names["source"])).dead == 0

    monkeypatch.setattr(dead_letter_forwarder._SubscriptionForwarder, step, pausing)
    world.carry_out(scenario)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_move_that_is_no_longer_listed_succeeds_only_if_it_has_switched(monkeypatch, is_cancelled):
    """Method: one finished move is kept, and the caller's polls are held until later moves have replaced it."""
    monkeypatch.setattr("raftq.broker.metadata.partition_moves.FINISHED_KEPT", 1)

    async def scenario(client):
        await client.create_queue("slow")
        await client.create_queue("other")
        target = (await groups_of(client, "slow"))[0] % 3 + 1
        admin, is_replaced = client.cluster, asyncio.Event()
        list_moves = type(admin).partition_moves

        async def list_late(self):
            await is_replaced.wait()
            return await list_moves(self)

        monkeypatch.setattr(type(admin), "partition_moves", list_late)
        with held_at_fence() as hold:
            waiting = asyncio.ensure_future(admin.move_partition("slow", 0, target))
            await hold.fenced()
            (slow,) = await list_moves(admin)
            if is_cancelled:
                await cancel(client, slow["move"])
        await finished(client, slow["move"])
        for _ in range(2):
            await move(client, "other")
        assert slow["move"] not in [each["move"] for each in await list_moves(admin)]
        is_replaced.set()
        if is_cancelled:
            with pytest.raises(Timeout, match="no longer listed"):
                await waiting
        else:
            ended = await waiting
            assert (ended["move"], ended["phase"], ended["finished"]) == (slow["move"], "switched", True)

    with ServerCluster() as world:
        world.carry_out(scenario)
