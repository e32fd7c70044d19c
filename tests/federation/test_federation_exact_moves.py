"""Exact moves between clusters: crashes, races, failures, and the clients that live through them."""

import asyncio
import logging
import random
from contextlib import asynccontextmanager, contextmanager, suppress
from unittest.mock import patch

import pytest
from federation_world import audit, bodies, numbered, simulate, simulated, take_all, under_load, until
from support.default_retries import PAUSE_CONFIG, RETRY_CONFIG

import raftq
from raftq.base.wire import operations as ops
from raftq.broker.partition_copy import PartitionCopy
from raftq.client.producing.producer_identity import ProducerIdentity
from raftq.client.producing.send_queue import SendQueue
from raftq.client.transport.routing import Router
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.federation.mirrors.retention_holds import list_holds
from raftq.federation.moves import move_ending
from raftq.federation.moves.exact_move import ExactMove

SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 61))]


class Killed(Exception):
    """Not a RaftqError, so the mover cleans nothing up."""


@contextmanager
def before(owner, name, action):
    """Run `action` before the first call of a coroutine function."""
    original, actions = getattr(owner, name), [action]

    async def patched(*arguments, **options):
        if actions:
            await actions.pop()()
        return await original(*arguments, **options)

    with patch.object(owner, name, patched):
        yield
    assert not actions


async def kill():
    raise Killed


async def killed_move(world, owner=ExactMove, step="_decide", **options):
    """By default the source is left fenced."""
    with before(owner, step, kill), pytest.raises(Killed):
        async with world.client(**options) as mover:
            await mover.move_queue("q", "b")


@contextmanager
def killed_after(mover, requests):
    """The mover dies when it has that many responses."""
    call, left = Router.call, [requests]

    async def counted(router, request, *arguments, **options):
        registry = mover._registry
        is_own = any(each._router is router for each in (registry.home, *registry._members.values()))
        is_own &= request["do"] != "metadata" or "queue" in request  # Probes do not count.
        if is_own and left[0] < 0:
            raise Killed
        reply = await call(router, request, *arguments, **options)
        left[0] -= is_own
        return reply

    with patch.object(Router, "call", counted), suppress(Killed):
        yield


async def writable(world):
    """The clusters that accept a message."""

    async def accepts(name):
        async with world.direct(name, timeout=0.3) as direct:
            with suppress(raftq.RaftqError):
                await direct.send("q", b"probe")
                return name
        return ""

    return "".join([await accepts(name) for name in "ab"])


async def assert_only_on(world, client, cluster):
    [queue] = [each for each in (await client.status())["queues"] if each["name"] == "q"]
    assert (queue["clusters"], queue["move"]) == ([cluster], None)
    for name in "ab":
        async with world.direct(name) as direct:
            found = [each for each in await direct.list_queues() if each.name == "q"]
            assert len(found) == (name == cluster)
            assert not any("label:raftq:move" in each.config for each in found)


async def phase(client):
    return (await client.status())["queues"][0]["move"]["phase"]


@simulated
@pytest.mark.end_to_end
async def test_messages_in_flight_are_settled_in_the_new_cluster(world, client):
    await client.create_queue("q", clusters=["a"], partitions=2, visibility_timeout=20)
    await client.send_many("q", numbered(8), keys=numbered(8))
    held = sorted(await client.receive("q", max_messages=6), key=lambda each: each.body)
    leases = await client.lease("q", max_messages=2)
    moved = await client.move_queue("q", "b")
    assert (moved, moved.is_exact) == (8, True)
    await client.ack(held[:3])
    await client.move_queue("q", "c")
    await client.move_queue("q", "a")
    await held[3].nack(reason="later")
    await client.extend(held[4:], 60)
    with pytest.raises(raftq.StaleReceipt):
        await held[0].ack()
    assert await client.ack_leases("q", [leases[0].handle]) == ["ok"]
    assert await client.set_lease_timeouts("q", [(leases[1].handle, 100)]) == ["ok"]
    [again] = await take_all(client)
    assert (again.body, again.offset, again.delivery_count) == (held[3].body, held[3].offset, 2)
    await asyncio.sleep(30)
    assert await take_all(client) == []
    await client.ack(held[4:])
    assert (await client.describe_queue("q")).depth == 1


@simulated
async def test_a_lease_of_another_queue_stays_invalid(world, client):
    await client.create_queue("first", clusters=["b"])  # There, q gets the id that other has here.
    for name in ("q", "other"):
        await client.create_queue(name, clusters=["a"])
        await client.send(name, b"x")
    await client.lease("q", visibility_timeout=0)
    [foreign] = await client.lease("other")
    await client.move_queue("q", "b")
    handle = foreign.handle.partition(".")[0]
    assert await client.ack_leases("q", [f"{handle}.b"]) == ["invalid"]
    assert bodies(await take_all(client)) == [b"x"]


@simulated
async def test_a_producer_with_a_sequence_gap_is_told_of_the_move(world, client):
    await client.create_queue("q", clusters=["a"], max_messages=1)

    async def move():
        await client.move_queue("q", "b")
        await asyncio.sleep(1)

    async with world.direct("a") as direct, direct.producer("q") as producer:
        await producer.send(b"fills the queue")
        with patch.object(SendQueue, "_take_numbers_back"), pytest.raises(raftq.QueueFull):
            await producer.send(b"leaves a gap")
        with before(ProducerIdentity, "renew", move), pytest.raises(raftq.QueueNotFound, match="has moved"):
            await producer.send(b"late")


@simulated
async def test_an_ack_that_straddles_the_fence_is_not_reported_stale(world, client):
    await client.create_queue("q", clusters=["a"], partitions=2)
    await client.send_many("q", numbered(8), keys=numbered(8))
    held, fence, acks = await client.receive("q", max_messages=8), PartitionCopy.fence, []

    async def one_by_one(copy):
        if copy._from["partition"]:
            await asyncio.sleep(0.1)
            acks.append(asyncio.create_task(client.ack(held)))
            await asyncio.sleep(0.1)
        await fence(copy)

    with patch.object(PartitionCopy, "fence", one_by_one):
        await client.move_queue("q", "b")
    await acks[0]
    assert (await client.describe_queue("q")).depth == 0


@simulated
async def test_a_consumer_keeps_a_message_alive_and_requeues_its_prefetch(world, client):
    await client.create_queue("q", clusters=["a"], visibility_timeout=3, delivery_limit=1)
    await client.send_many("q", numbered(5))
    async with client.consumer("q", prefetch=5) as consumer:
        slow = await anext(consumer)
        await client.move_queue("q", "b")
        await asyncio.sleep(10)
        rest = [await anext(consumer) for _ in range(4)]
        assert [(each.body, each.cluster) for each in rest] == [(n, "b") for n in numbered(5, 1)]
        for each in (slow, *rest):
            await each.ack()
        await consumer.flush()
        counts = await client.describe_queue("q")
        assert (counts.depth, counts.dead) == (0, 0)


@pytest.mark.parametrize("lost", ["response", "request"])
def test_a_send_that_is_lost_at_the_fence_is_stored_once(lost):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], ordering="key")
        async with world.client("far") as far:
            await far.send("q", b"0", key=b"k")
            await far.subscribe("q", "other")
            await far.receive("q", max_messages=1, subscription="other")
            world.fabric.block(*(("a", "far") if lost == "response" else ("far", "a")))
            sends = [
                asyncio.create_task(far.send("q", b"1", key=b"k")),
                asyncio.create_task(far.send_many("q", [b"2", b"3"], keys=b"k")),
            ]
            await asyncio.sleep(0.05)
            assert await client.move_queue("q", "b") == (4 if lost == "response" else 1)
            world.fabric.reset_connections("a", "far")
            world.fabric.heal()
            one, many = await asyncio.gather(*sends)
        assert [(each.cluster, each.offset) for each in (one, *many)] == [("b", n) for n in (1, 2, 3)]
        assert bodies(await take_all(client)) == numbered(4)

    simulate(scenario, members="ab")


def test_direct_clients_are_told_where_the_queue_went():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        moved = pytest.raises(raftq.QueueNotFound, match="moved to cluster 'b' at raftq://b:7400")
        async with world.direct("a") as a, world.direct("a") as idle:
            sent = [b"idle"]
            await idle.send("q", b"idle")

            async def write():
                while True:
                    await a.send("q", body := b"%d" % len(sent))
                    sent.append(body)
                    await asyncio.sleep(0.05)

            writing = asyncio.create_task(write())
            await client.move_queue("q", "b")
            for call in (writing, idle.send("q", b"x"), a.receive("q"), a.describe_queue("q")):
                with moved:
                    await call
            assert sorted(bodies(await take_all(client))) == sorted(sent)
            await a.create_queue("q")
            await a.delete_queue("q")
            with pytest.raises(raftq.QueueNotFound, match="does not exist"):
                await a.describe_queue("q")

    simulate(scenario, members="ab")


@simulated
async def test_sends_to_a_moved_queue_do_not_go_to_the_clients_dead_letter_queue(world, client):
    await client.create_queue("q", clusters=["a"])
    async with world.direct("a", dead_letter_queue="stray") as a:
        await a.create_queue("stray")
        await a.send("q", b"0")
        await client.move_queue("q", "b")
        for call in (a.send("q", b"1"), a.send_many("q", [b"2"])):
            with pytest.raises(raftq.QueueNotFound, match="moved to cluster 'b'"):
                await call
        assert await take_all(a, "stray") == []


@simulated
async def test_a_deleted_copy_is_reported_with_its_cluster(world, client):
    await client.create_queue("q", clusters=["a"])
    await client.send("q", b"0")
    async with world.direct("b") as b:
        with (
            before(PartitionCopy, "fence", lambda: b.delete_queue("q", force=True)),
            pytest.raises(raftq.Busy, match="on cluster 'b' was deleted"),
        ):
            await client.move_queue("q", "b")
    assert bodies(await take_all(client)) == [b"0"]


@simulated
async def test_the_old_part_refuses_everything_until_it_is_deleted(world, client):
    await client.create_queue("q", clusters=["a"], protected=True)
    async with world.direct("a") as a, a.consumer("q") as waiting:
        await killed_move(world, move_ending, "_complete_config")
        for call in (
            a.send("q", b"x"),
            a.receive("q", wait=1),
            anext(waiting),
            a.update_queue("q", partitions=2),
            a.subscribe("q", "late"),
        ):
            with pytest.raises(raftq.QueueNotFound, match="moved to cluster 'b'"):
                await call
    with pytest.raises(raftq.Busy, match="--to b"):
        await client.cancel_move("q")
    await client.move_queue("q", "b", source="a")
    await assert_only_on(world, client, "b")
    assert (await client.get_queue("q")).config == RETRY_CONFIG | {"protected": True}


@simulated
async def test_changes_during_the_copy_arrive(world, client):
    await client.create_queue("dead", clusters=["a"])
    await client.create_queue("q", clusters=["a"], max_messages=50, labels={"old": "1"})
    await client.send_many("q", numbered(3))
    async with world.direct("a") as a, world.direct("a", timeout=1) as impatient:

        async def change():
            await a.update_queue("q", max_messages=None, dead_letter_queue="dead", labels={"a": "b", "old": None})
            await a.subscribe("q", "late")
            with pytest.raises(raftq.Busy, match="being moved"):
                await impatient.update_queue("q", partitions=2)

        async def change_while_fenced():
            with suppress(raftq.RaftqError):
                await impatient.update_queue("q", delivery_limit=1)

        with before(PartitionCopy, "fence", change), before(ExactMove, "_decide", change_while_fenced):
            await client.move_queue("q", "b")
    config = PAUSE_CONFIG | {"dead_letter_queue": "dead", "delivery_limit": 1, "label:a": "b"}
    assert (await client.get_queue("q")).config == config
    assert bodies(await take_all(client, subscription="late")) == numbered(3)
    await client.nack(await client.receive("q"))
    assert [each.cluster for each in await client.receive("dead", wait=5)] == ["b"]


@pytest.mark.parametrize("sequel", ["repeat", "cancel"])
@pytest.mark.parametrize(
    "steps", [range(15, 48, 4), pytest.param(range(50), marks=pytest.mark.soak)], ids=["some", "all"]
)
def test_a_mover_can_be_killed_after_any_request(sequel, steps):
    async def scenario(world, client):
        for requests in steps:
            await client.create_queue("q", clusters=["a"])
            await client.send_many("q", numbered(3))
            async with world.client() as mover:
                with killed_after(mover, requests):
                    await mover.move_queue("q", "b")
            sides = await writable(world)
            if sequel == "cancel":
                with suppress(raftq.Busy):
                    await client.cancel_move("q")
            queue = await client.get_queue("q")
            if sequel == "repeat" or queue.state == "moving":
                await client.move_queue("q", "b")
                queue = await client.get_queue("q")
            await assert_only_on(world, client, *queue.clusters)
            assert bodies(await take_all(client)) == numbered(3) + [b"probe"] * len(sides), requests
            assert len(sides) <= 1
            await client.delete_queue("q")

    simulate(scenario, members="ab")


@pytest.mark.parametrize("seed", SEEDS)
def test_movers_cancellers_and_power_losses_race_under_load(seed):
    async def scenario(world, client):
        choose = random.Random(seed)

        async def act(action, to):
            await asyncio.sleep(choose.random() * choose.choice((0.005, 0.1)))
            async with world.client() as other:
                with suppress(raftq.Busy, raftq.InvalidArgument, raftq.ConnectionFailed):
                    if action == "move":
                        await other.move_queue("q", to)
                    elif action == "cancel":
                        await other.cancel_move("q")
                    else:
                        world.power_loss(lost := choose.choice("ab"))
                        world.start(lost)

        await client.create_queue("q", clusters=["a"], partitions=2, ordering="key")
        async with under_load(client, client, keyed=True) as load:
            for _ in range(4):
                to = "a" if (await client.get_queue("q")).clusters == ("b",) else "b"
                others = choose.choices(("move", "cancel", "power loss"), (3, 3, seed % 2), k=2)
                await asyncio.gather(*(act(each, to) for each in ("move", *others)))
                await client.move_queue("q", to)
                await load.more(8)
        if not seed % 2:  # After a power loss, deliveries whose responses were lost come again.
            load.assert_key_order()
        async with world.direct(to) as direct:
            stored = sum(each.stop for each in await direct.bounds(await direct.queue_info("q")))
        assert stored == len(load.sent)
        await assert_only_on(world, client, to)

    simulate(scenario, seed=seed, members="ab")


@pytest.mark.parametrize("failure", ["full", "lost", "interrupt"])
def test_a_failed_move_cancels_itself(failure):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        await client.send("q", b"0")
        disk = world.machines["b"].disk

        async def fail():
            await client.send("q", b"1")
            if failure == "full":
                await client.send_many("q", [bytes(100_000)] * 20)
                disk.capacity_bytes = disk.used_bytes

        async def fail_while_fenced():
            if failure == "lost":
                world.power_loss("b")
            elif failure == "interrupt":
                moving.cancel()

        moving = asyncio.create_task(client.move_queue("q", "b"))
        with before(PartitionCopy, "fence", fail), before(PartitionCopy, "finish", fail_while_fenced):
            expected = {"full": raftq.StorageFull, "lost": raftq.ConnectionFailed}
            with pytest.raises(expected.get(failure, asyncio.CancelledError)):
                await moving
        assert (await client.get_queue("q")).state == "active"
        assert (await client.send("q", b"2")).cluster == "a"
        disk.capacity_bytes = 1 << 50
        if failure == "lost":
            world.start("b")
        await asyncio.sleep(5)
        await client.move_queue("q", "b")
        assert [each for each in bodies(await take_all(client)) if len(each) == 1] == numbered(3)

    simulate(scenario, members="ab")


@simulated
async def test_closing_waits_for_an_interrupted_move_to_cancel_itself(world, client):
    await client.create_queue("q", clusters=["a"])
    fenced = asyncio.Event()

    async def hang():
        fenced.set()
        await asyncio.Event().wait()

    with before(ExactMove, "_decide", hang):
        async with world.client() as mover:
            moving = asyncio.create_task(mover.move_queue("q", "b"))
            await fenced.wait()
            moving.cancel()
    await assert_only_on(world, client, "a")


@pytest.mark.parametrize(
    "options",
    [
        {"ordering": "timestamp", "reorder_window": 1},
        {"min_partitions": 1, "max_partitions": 3},
        {"dedicated": True, "partitions": 2, "labels": {f"{n:02}": "x" for n in range(64)}},
    ],
    ids=["timestamp", "elastic", "dedicated"],
)
def test_a_queue_is_described_while_it_moves_and_keeps_its_options(options):
    async def scenario(world, client):
        config = (await client.create_queue("q", clusters=["b"], **options)).config
        await client.send_many("q", numbered(3))

        async def describe():
            await asyncio.sleep(2)
            described = await client.describe_queue("q")
            assert (described.depth, described.config) == (3, config)
            async with world.direct("a") as a:
                with pytest.raises(raftq.QueueNotFound, match="arriving"):
                    await a.describe_queue("q")

        with before(PartitionCopy, "fence", describe):
            await client.move_queue("q", "a")
        assert (await client.get_queue("q")).config == config
        assert sorted(bodies(await take_all(client))) == numbered(3)

    simulate(scenario, members="ab")


@simulated
async def test_a_cancellation_stays_visible_until_the_source_is_back(world, client):
    await client.create_queue("q", clusters=["a"])
    await killed_move(world)
    assert await phase(client) == "fenced"
    # The node holds the send for a second before it refuses.
    async with world.direct("a", timeout=3) as a:
        with pytest.raises(raftq.Busy, match="paused while it moves to cluster 'b'"):
            await a.send("q", b"x")
    world.power_loss("a")
    async with world.client(timeout=2) as operator:
        with pytest.raises(raftq.ConnectionFailed):
            await operator.cancel_move("q")
    assert await phase(client) == "cancelling"
    world.start("a")
    await client.cancel_move("q")
    assert await writable(world) == "a"
    await assert_only_on(world, client, "a")


@pytest.mark.parametrize(("owner", "step"), [(ExactMove, "_decide"), (move_ending, "finish")])
def test_a_running_client_finishes_a_stalled_move(owner, step):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        await client.send("q", b"0")
        await killed_move(world, owner, step)
        await asyncio.sleep(1)
        assert (await client.send("q", b"1")).cluster == "b"
        await asyncio.sleep(1)
        await assert_only_on(world, client, "b")

    simulate(scenario, members="ab")


@pytest.mark.parametrize("side", "ab")
def test_the_source_stays_if_a_cluster_has_cancelled_its_side(side):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        await client.send("q", b"0")

        async def cancel():
            async with world.direct(side) as direct:
                [row] = (await direct.call(ops.PARTITION_MOVES()))["moves"]
                await direct.call(ops.END_MOVE(move=row["move"], switch=False))

        with before(ExactMove, "_decide", cancel), pytest.raises(raftq.Busy, match="cancelled"):
            await client.move_queue("q", "b")
        await assert_only_on(world, client, "a")
        assert bodies(await take_all(client)) == [b"0"]

    simulate(scenario, members="ab")


@pytest.mark.parametrize("lost", "ab")
@pytest.mark.parametrize(("owner", "step"), [(ExactMove, "_decide"), (move_ending, "finish")])
def test_removing_a_lost_cluster_keeps_the_other_side(owner, step, lost):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        await client.send("q", b"0")
        await killed_move(world, owner, step)
        world.power_loss(lost)
        await client.remove_cluster(lost, force=True)
        queue = await client.get_queue("q")
        assert (queue.state, queue.config, queue.clusters) == ("active", RETRY_CONFIG, ("ab".strip(lost),))
        assert bodies(await take_all(client)) == [b"0"]

    simulate(scenario, members="ab")


@simulated
async def test_a_cancellation_that_only_the_registry_has_stored_is_completed(world, client):
    await client.create_queue("q", clusters=["a"])
    await killed_move(world)
    await client._registry.update(await client._registry.fetch("q"), move=None)
    assert await writable(world) == ""
    await client.cancel_move("q")
    assert await writable(world) == "a"
    await client.move_queue("q", "b")
    assert bodies(await take_all(client)) == [b"probe"]


@asynccontextmanager
async def secured(world):
    """Yields the logins of an administrator, and of a user who manages the queue."""
    admin, user = ({"user": name, "password": f"{name}-password"} for name in ("admin", "shop"))
    for name in ("home", "a", "b"):
        async with world.direct(name) as direct:
            await direct.create_user(*admin.values())
        async with world.direct(name, **admin) as direct:
            await direct.create_user(*user.values())
            await direct.grant("shop", ["send", "receive", "manage"], queues="q")
    yield admin, user


def test_a_move_needs_the_admin_permission(caplog):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["b"])
        await client.send("q", b"0")
        async with secured(world) as (admin, user), world.client(**user) as shop:
            before = await shop.get_queue("q")
            with pytest.raises(raftq.AccessDenied, match="needs the admin permission on cluster"):
                await shop.move_queue("q", "a")
            assert await shop.get_queue("q") == before
            async with world.client(**admin) as operator:
                await operator.move_queue("q", "a")
            [held] = await shop.receive("q")
            await killed_move(world, **admin)
            with pytest.raises(raftq.AccessDenied, match="needs the admin permission"):
                await shop.move_queue("q", "b")
            await shop.get_queue("q")
            async with shop.consumer("q"):
                await until(lambda: "may be paused by an interrupted move" in caplog.text)
            async with world.client(**admin) as operator:
                assert (await operator.move_queue("q", "b")).is_exact
            await held.ack()

    with caplog.at_level(logging.WARNING, "raftq.federation"):
        simulate(scenario, members="ab")


@simulated
async def test_a_mirror_continues_from_the_new_cluster(world, client):
    await client.create_queue("q", clusters=["a"])
    async with world.direct("a") as a, world.direct("b") as b, world.direct("c") as c:
        await client.send_many("q", numbered(2))
        await Mirror(a, c, "q").run(once=True)
        await client.send_many("q", numbered(5, 2))
        await take_all(client)
        await client.move_queue("q", "b")
        assert [each.messages for each in await list_holds(b, "q")] == [3]
        with pytest.raises(raftq.QueueNotFound, match="moved to cluster 'b'"):
            await Mirror(a, c, "q").run(once=True)
        await Mirror(b, c, "q").run(once=True)
        assert [each.messages for each in await list_holds(b, "q")] == [0]
        assert await audit(b, c) == {"matched": 5}
        assert bodies(await take_all(c)) == numbered(5)


@simulated
async def test_a_drain_moves_a_queue_and_closes_its_dead_letter_queue(world, client):
    await client.create_queue("dead", clusters=["a"])
    await client.create_queue("q", clusters=["a"], dead_letter_queue="dead")
    await client.send_many("q", numbered(3))
    first, second = await client.receive("q", max_messages=2)
    await first.nack(reject=True)
    await client.remove_cluster("c")
    with pytest.raises(raftq.QueueNotEmpty, match=r"closed its parts of dead to sends.*redriven or purged"):
        await client.drain_cluster("a")
    assert bodies(await take_all(client, "dead")) == [b"0"]
    await client.remove_cluster("a")
    await second.nack(reject=True)
    assert bodies(await take_all(client)) == [b"2"]
    assert bodies(await take_all(client, "dead")) == [b"1"]
