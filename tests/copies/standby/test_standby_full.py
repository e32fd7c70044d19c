"""A standby whose disk fills keeps its last complete copy, says so, and catches up once the next one fits."""

import asyncio
import math
from dataclasses import replace
from random import Random

import pytest
from support.standby_world import Sites, following, roll_back, sync

from raftq.base.limits import KIB, MIB, SECOND
from raftq.base.wire import operations as ops
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.standby.mirror_metrics import StandbyCollector
from raftq.copies.standby.partition_copier import unchecked_bytes_max
from raftq.copies.standby.standby_queues import StandbyQueues
from raftq.embedded.admin_port import NodeCollector
from raftq.errors import InvalidArgument, StorageFull
from raftq.log.host.tuning import Tuning
from raftq.log.storage.disk_space import Sizes

TUNING = Tuning(
    sizes=Sizes(
        segment_bytes_first=64 * KIB, segment_bytes_max=512 * KIB, reserve_bytes=2 * MIB, pressed_bytes=8 * MIB
    ),
    snapshot_bytes=MIB,
)
ROOM_BYTES = 12 * MIB
"""What the standby's disk takes above its reserve."""
BODY_BYTES = 64 * KIB
ROOM = ROOM_BYTES // BODY_BYTES
"""The same in messages."""


def small_standby(tuning=TUNING, **options):
    sites = Sites(tuning=tuning, **options)
    sites.east.run(3)
    for machine in sites.west.machines.values():
        disk = machine.disk
        disk.capacity_bytes = disk.used_bytes + TUNING.sizes.reserve_bytes + ROOM_BYTES
    sites.east.run(6)  # The nodes report their free space.
    return sites


class Traffic:
    """Sends and acknowledges numbered messages, and records which of them are waiting."""

    def __init__(self):
        self.random = Random(1)
        self.sent = 0
        self.waiting = {}

    async def send(self, client, queue, share):
        """Send this share of what the standby's disk takes."""
        for _ in range(round(share * ROOM)):
            self.sent += 1
            label = b"%08d" % self.sent
            await client.send(queue, label + self.random.randbytes(BODY_BYTES - len(label)))
            self.waiting.setdefault(queue, set()).add(label)

    async def consume(self, client, queue, share=None):
        left = len(self.waiting[queue]) if share is None else round(share * ROOM)
        while left:
            messages = await client.receive(queue, max_messages=min(left, 16), wait=1)
            await client.ack(messages)
            self.waiting[queue] -= {bytes(each.body[:8]) for each in messages}
            left -= len(messages)

    async def check_promoted(self, west, expected=None):
        await west.cluster.promote("*")
        for queue, labels in (expected or self.waiting).items():
            found = []
            while messages := await west.receive(queue, max_messages=16, wait=1):
                found += [bytes(each.body[:8]) for each in messages]
                await west.ack(messages)
            assert sorted(found) == sorted(labels)


async def watch(west, seconds, until=lambda rows: False):
    """Return the names of the queues that lacked a complete copy at some time. `until` ends the wait."""
    incomplete = set()
    for _ in range(seconds * 10):
        rows = await west.cluster.standbys()
        incomplete |= {row["name"] for row in rows if row["state"] != "standby"}
        if until(rows):
            break
        await asyncio.sleep(0.1)
    return incomplete


def is_current(rows):
    return rows and all(row["generation"] and row["lag_us"] < 2 * SECOND for row in rows)


async def catch_up(west, seconds=90):
    await asyncio.sleep(2)
    incomplete = await watch(west, seconds, is_current)
    assert is_current(await west.cluster.standbys()), "the standby has not caught up"
    return incomplete


async def queue_ids(west):
    """A standby that is copied again gets a new id."""
    return {row["name"]: row["queue"]["id"] for row in await west.cluster.standbys()}


def full_queues(node):
    [family] = [each for each in NodeCollector(node).collect() if each.name == "raftq_standby_is_full"]
    return {each.labels["queue"]: each.value for each in family.samples}


def gauges(mirror):
    families = StandbyCollector(mirror.progress).collect()
    return {each.name: each.value for family in families for each in family.samples}


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.simulation)])
def test_a_standby_keeps_its_checkpoint_while_a_backlog_outgrows_it_and_drains(nodes):
    async def scenario(east, west):
        traffic = Traffic()
        await east.create_queue("a", partitions=2)
        await east.create_queue("b")
        async with following(east, west) as mirror:
            for _ in range(7):
                await traffic.send(east, "a", 0.1)
                await traffic.send(east, "b", 0.1)
                await asyncio.sleep(1)
            ids = await queue_ids(west)
            assert not await watch(west, 25)
            assert not is_current(await west.cluster.standbys())
            assert gauges(mirror)["raftq_mirror_standby_is_full"] == 1
            assert "the standby is full" in mirror.progress.error
            assert [row["is_full"] for row in await west.cluster.standbys()] == [True, True]

            await traffic.send(east, "a", 0.01)  # These fit only in the reserve.
            await traffic.consume(east, "a", 0.7)
            await traffic.consume(east, "b")
            assert not await catch_up(west)
            await traffic.send(east, "b", 0.5)
            assert not await catch_up(west)
            assert await queue_ids(west) == ids
            assert gauges(mirror)["raftq_mirror_standby_is_full"] == 0
            assert not any(row["is_full"] for row in await west.cluster.standbys())
        await traffic.check_promoted(west)

    with small_standby(nodes=nodes) as sites:
        sites.run(scenario)


def test_finished_messages_that_the_primary_retains_take_no_room():
    async def scenario(east, west):
        traffic = Traffic()
        await east.create_queue("a")
        await traffic.send(east, "a", 0.3)
        await sync(east, west)
        ids = await queue_ids(west)
        await traffic.send(east, "a", 1.2)
        await traffic.consume(east, "a")
        await traffic.send(east, "a", 0.5)
        assert (await sync(east, west)).copied_bytes < 0.6 * ROOM_BYTES
        assert await queue_ids(west) == ids
        await traffic.check_promoted(west)

    with small_standby() as sites:
        sites.run(scenario)


def test_finished_messages_between_needed_ones_are_left_out_also_after_a_restart():
    async def scenario(east, west):
        traffic = Traffic()
        await east.create_queue("a", visibility_timeout=3_600)
        await traffic.send(east, "a", 1.5)
        for _ in range(len(traffic.waiting["a"]) // 4):
            messages = [(await east.receive("a", max_messages=1))[0] for _ in range(4)]
            finished = messages if messages[0].offset > ROOM else messages[1:]
            await east.ack(finished)
            traffic.waiting["a"] -= {bytes(each.body[:8]) for each in finished}
        assert (await sync(east, west)).copied_bytes < 0.35 * ROOM_BYTES
        await traffic.send(east, "a", 0.01)
        assert (await sync(east, west)).copied_bytes < 0.02 * ROOM_BYTES
        await traffic.check_promoted(west)

    with small_standby() as sites:
        sites.run(scenario)


@pytest.mark.parametrize("gets_space", [False, True])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_full_standby_keeps_its_last_copy_although_the_next_would_fit_alone(is_deleted, gets_space):
    async def scenario(east, west):
        traffic = Traffic()
        await east.create_queue("a", partitions=2)
        await east.create_queue("b")
        await traffic.send(east, "a", 0.7)
        await sync(east, west)
        expected = {"a": set(traffic.waiting["a"]), "b": set()}
        await traffic.consume(east, "a")
        await traffic.send(east, "b", 0.7)
        if is_deleted:
            await east.delete_queue("a")
            del traffic.waiting["a"]
        async with following(east, west):
            assert not await watch(west, 30)
            assert full_queues(sites.west.nodes["w1"]) == {"a": not is_deleted, "b": True}
            if gets_space:
                sites.west.machines["w1"].disk.capacity_bytes += ROOM_BYTES
                assert not await catch_up(west)
                expected = traffic.waiting
            await traffic.check_promoted(west, expected)

    with small_standby() as sites:
        sites.run(scenario)


def test_a_backlog_that_turns_over_steadily_costs_no_checkpoint():
    async def scenario(east, west):
        traffic = Traffic()
        await east.create_queue("a")
        await traffic.send(east, "a", 0.55)  # Partly used segments take much of so small a disk.
        async with following(east, west):
            await catch_up(west)
            ids = await queue_ids(west)
            for _ in range(12):
                await traffic.consume(east, "a", 0.05)
                await traffic.send(east, "a", 0.05)
                await asyncio.sleep(4)
            await catch_up(west)
            assert await queue_ids(west) == ids
        await traffic.check_promoted(west)

    with small_standby() as sites:
        sites.run(scenario)


def test_a_standby_measures_its_batches_in_the_log_and_in_kept_files():
    async def scenario(east, west):
        traffic = Traffic()
        await east.create_queue("a")
        groups = sites.west.nodes["w1"].host.groups.values()

        def kept_bytes():
            return sum(each.log.kept.stored_bytes for each in groups)

        async with following(east, west) as mirror:
            while kept_bytes() <= 0.2 * ROOM_BYTES:
                assert traffic.sent < 2 * ROOM, "the standby moves no batches to kept files"
                await traffic.send(east, "a", 0.05)
                await asyncio.sleep(1)
            await traffic.send(east, "a", 0.02)
            await mirror.caught_up()
        assert kept_bytes() < traffic.sent * BODY_BYTES, "the newest batches are still in the log"
        [row] = await west.cluster.standbys()

        async def measure(*ranges):
            request = ops.MEASURE_STANDBY(
                group=row["queue"]["partitions"][0]["group"], queue=row["queue"]["id"], partition=0, ranges=list(ranges)
            )
            return (await ClusterRequests(west).call(request))["stored_bytes"] // BODY_BYTES

        assert await measure([0, 1 << 40]) == traffic.sent
        assert await measure([1, 3], [5, 6], [traffic.sent - 2, traffic.sent]) == 5
        for malformed in [3], [3, 1], [-1, 2]:
            with pytest.raises(InvalidArgument):
                await measure(malformed)

    with Sites(tuning=replace(TUNING, live_batches=8, log_entries=20, snapshot_entries=10)) as sites:
        sites.run(scenario)


def test_a_full_standby_is_not_given_up_for_a_primary_that_has_lost_its_messages():
    traffic = Traffic()

    async def before(east, _west):
        await east.create_queue("a", audit_retention=0)

    async def lost(east, west):
        await traffic.send(east, "a", 0.75)
        await sync(east, west)

    async def after(east, west):
        others = Traffic()
        others.sent = traffic.sent
        await others.send(east, "a", 0.8)
        await others.consume(east, "a")
        await others.send(east, "a", 0.75)
        await east.create_queue("b")
        async with following(east, west) as mirror:
            await asyncio.sleep(40)
            assert "a" in mirror.progress.problems
        await traffic.check_promoted(west)

    with small_standby() as sites:
        roll_back(sites, before, lost)
        sites.run(after)


def test_a_checkpoint_stays_if_the_next_one_would_not_fit_alone():
    async def scenario(east, west):
        traffic = Traffic()
        await east.create_queue("a")
        await east.create_queue("b")
        await traffic.send(east, "a", 0.3)
        await traffic.send(east, "b", 0.4)
        await sync(east, west)
        checkpoint = {name: set(labels) for name, labels in traffic.waiting.items()}
        await traffic.consume(east, "a")
        await traffic.send(east, "b", 0.8)
        async with following(east, west):
            assert not await watch(west, 30)
        with pytest.raises(StorageFull, match="the standby is full"):
            async with sites.client(sites.east, timeout=2) as impatient:
                await sync(impatient, west)
        await traffic.check_promoted(west, checkpoint)

    with small_standby() as sites:
        sites.run(scenario)


def test_compressed_messages_count_with_their_stored_size():
    async def send(client, share=0.75):
        random = Random(1)
        for _ in range(round(share * ROOM)):
            await client.send("a", random.randbytes(BODY_BYTES) + bytes(3 * BODY_BYTES))

    async def scenario(east, west):
        await east.create_queue("a", compression="zstd")
        await send(east)
        assert (await sync(east, west)).copied_bytes < ROOM_BYTES
        await east.purge_queue("a")
        await send(east, 0.05)
        await sync(east, west)

    with small_standby() as sites:
        sites.run(scenario)


def test_a_first_copy_that_did_not_fit_completes_once_it_does():
    async def scenario(east, west):
        traffic = Traffic()
        await east.create_queue("a")
        await traffic.send(east, "a", 1.5)
        async with following(east, west) as mirror:
            await asyncio.sleep(30)
            assert gauges(mirror)["raftq_mirror_lag_seconds"] == math.inf
            assert mirror.progress.copied_bytes < 1.1 * ROOM_BYTES, "it was copied again in vain"
            await traffic.consume(east, "a", 0.8)
        await sync(east, west)
        await traffic.check_promoted(west)

    with small_standby() as sites:
        sites.run(scenario)


def test_a_promotion_misses_a_queue_whose_mirror_died_while_restarting_its_first_copy(monkeypatch):
    delete = StandbyQueues._delete

    async def delete_and_die(queues, row):
        await delete(queues, row)
        raise ConnectionAbortedError

    async def scenario(east, west):
        traffic = Traffic()
        await east.create_queue("b")
        await sync(east, west)
        await east.create_queue("a")
        await traffic.send(east, "a", 1.5)
        async with following(east, west):
            await watch(west, 30, lambda rows: any(row["is_full"] for row in rows))
        await traffic.consume(east, "a", 0.8)
        with pytest.raises(ConnectionAbortedError):
            await sync(east, west)
        with pytest.raises(InvalidArgument, match="no copy of a"):
            await west.cluster.promote("*")

    monkeypatch.setattr(StandbyQueues, "_delete", delete_and_die)
    with small_standby() as sites:
        sites.run(scenario)


@pytest.mark.simulation
def test_three_nodes_catch_up_across_restarts_of_the_mirror_and_changes_of_leaders():
    traffic = Traffic()

    async def fill(east, west):
        await east.create_queue("a", partitions=3)
        await traffic.send(east, "a", 0.3)
        await sync(east, west)
        await traffic.send(east, "a", 0.9)
        await traffic.consume(east, "a")
        await traffic.send(east, "a", 0.3)

    async def finish(_east, west):
        await catch_up(west)
        sites.machine.kill()
        await traffic.check_promoted(west)

    with small_standby(nodes=3) as sites:
        sites.run(fill)
        for site, seconds in (sites.west, 5), (sites.east, 5), (sites.west, 21):
            sites.start_mirror()
            sites.east.run(seconds)
            name = site.leader(1)
            site.kill(name)
            sites.east.run(2)
            site.start(name)
            sites.machine.kill()
        sites.start_mirror()
        sites.run(finish)


def test_a_follower_with_a_smaller_disk_is_not_overrun():
    async def scenario(east, west):
        await east.create_queue("a", partitions=3)
        await Traffic().send(east, "a", 1.5)
        async with following(east, west) as mirror:
            await asyncio.sleep(15)
            assert mirror.progress.is_full

    with small_standby(nodes=3, groups=(1, 1)) as sites:
        leader = sites.west.leader(1)
        sites.west.machines[leader].disk.capacity_bytes += 10 * ROOM_BYTES
        sites.run(scenario)
        for machine in sites.west.machines.values():
            assert machine.disk.free_bytes() > TUNING.sizes.reserve_bytes // 2


@pytest.mark.parametrize(
    ("room_mib", "update_mib", "is_short"),
    [(160, 10, False), (160, 11, True), (10_240, 3_000, False), (10_240, 5_000, True)],
)
def test_a_standby_with_ample_room_gets_the_finished_messages_too(room_mib, update_mib, is_short):
    assert (update_mib * MIB > unchecked_bytes_max(room_mib * MIB)) == is_short
