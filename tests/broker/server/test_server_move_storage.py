"""What a partition's move does to the logs of its groups: copies, times, repair and disk space."""

import asyncio
import random
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest
from support.backup_world import back_up, new_repository
from support.server_moves import call, cancel, finished, groups_of, held_at_fence, move, start_move
from support.server_world import ServerCluster, read_bodies

from raftq.base import batch
from raftq.base.limits import KIB, MAX_MESSAGE_BYTES, MIB
from raftq.base.wire import cbor
from raftq.base.wire import operations as ops
from raftq.base.wire.frames import FrameKind
from raftq.broker.partition_copy import PartitionCopy
from raftq.broker.queue.moving import pieces
from raftq.broker.server.handlers.read import offset_at
from raftq.errors import Busy, Corrupted
from raftq.log.host.tuning import Tuning
from raftq.log.storage.group_log import Condition, Sizes

SMALL = Tuning(snapshot_entries=50, retention_us=500_000, expire_us=500_000, sizes=Sizes(16 * KIB, 64 * KIB, 0, 0))
IDLE = replace(SMALL, snapshot_entries=5_000, retention_us=300_000_000)
"""No snapshot or compaction happens unless a move causes it."""
COUNT = 80


def body(number, size=4 * KIB):
    return random.Random(number).randbytes(size)


class Site:
    """A queue with one partition in a cluster of two groups."""

    def __init__(self, world, **config):
        self.world = world
        self.queue = world.connect().create("q", **config)
        (self.home,) = self.run(groups_of, "q")
        self.other = 3 - self.home
        self.key = (self.queue["id"], 0)
        self.sent = []

    def run(self, function, *args, **options):
        async def scenario(client):
            results.append(await function(client, *args, **options))

        results = []
        self.world.carry_out(scenario)
        return results[0]

    def send(self, count, size=4 * KIB):
        async def each_alone(client):
            for _ in range(count):
                self.sent.append(body(len(self.sent), size))
                await client.send("q", self.sent[-1])

        self.run(each_alone)

    def move(self, group):
        self.run(move, "q", group=group)

    @contextmanager
    def move_paused_before(self, step):
        """Start a move, which waits before that method of its copy until the block ends."""
        method, has_arrived, is_paused = getattr(PartitionCopy, step), False, True

        async def later(copy):
            nonlocal has_arrived
            has_arrived = True
            while is_paused:  # noqa: ASYNC110 - an event would not cross simulated processes.
                await asyncio.sleep(0.05)
            await method(copy)

        with patch.object(PartitionCopy, step, later):
            number = self.run(start_move, "q", group=self.other)
            self.world.until(lambda: has_arrived)
            yield number
            is_paused = False

    def cancel_at_fence(self, group):
        async def scenario(client):
            with held_at_fence() as hold:
                number = await start_move(client, "q", group=group)
                await hold.fenced()
                await cancel(client, number)

        self.run(scenario)

    def consume(self, keep=()):
        """Acknowledge all messages but `keep`, which are requeued. Returns all bodies."""

        async def scenario(client):
            messages = []
            while found := await client.receive("q", max_messages=1_000):
                messages += found
            await client.ack([each for each in messages if each.offset not in keep])
            await client.nack([each for each in messages if each.offset in keep], delay=0)
            return [each.body for each in sorted(messages, key=lambda each: each.offset)]

        return self.run(scenario)

    def replicas(self, group):
        return [self.world.group(name, group) for name in self.world.nodes]

    def leader(self, group):
        return self.world.group(self.world.leader(group), group)

    def grow_log(self, group, entries=110):
        """Enough entries for two snapshots, and time to compact."""
        wire = self.world.connect(self.world.leader(group))
        for _ in range(entries):
            wire.open_session(group)
        self.world.run(2)

    def log_bytes(self, group):
        """The largest replica's segments and patches."""
        disks = [self.world.machines[name].disk for name in self.world.names]
        prefixes = (f"group-{group}/segment-", f"group-{group}/patch-")
        return max(
            sum(len(disk.contents(path)) for path in disk.paths() if path.startswith(prefixes)) for disk in disks
        )

    def until_freed(self, group):
        for _ in range(60):
            if self.log_bytes(group) <= 128 * KIB:
                return
            self.world.run(1)
        pytest.fail(f"group {group} still has {self.log_bytes(group)} bytes")

    def restart(self):
        for name in self.world.names:
            self.world.kill(name)
        self.world.start()

    def check_replicas(self, group, offsets):
        """Every replica has these messages."""

        def is_complete():
            replicas = self.replicas(group)
            is_sound = all(each.log.condition is Condition.OK for each in replicas)
            is_whole = all(each.log.compaction.base.index <= each.machine.released[0] for each in replicas)
            return is_sound and is_whole and self.world.digests_agree(group)

        self.world.leader(group)
        self.world.run(0.2)
        self.world.until(is_complete, 60)
        for replica in self.replicas(group):
            for offset in offsets:
                (found,) = replica.log.batches(*self.key, offset, offset + 1, 1)
                bodies = batch.Batch(found.data).bodies()
                assert bodies[offset - found.base_offset] == self.sent[offset]

    def corrupt(self, name, group, offset):
        disk, data = self.world.machines[name].disk, self.sent[offset]
        paths = [path for path in disk.paths() if path.startswith(f"group-{group}/segment-")]
        path = max(path for path in paths if data in disk.contents(path))
        disk.flip_bit(path, disk.contents(path).rindex(data))


@pytest.fixture
def site_with():
    def make(tuning=SMALL, **config):
        worlds.append(ServerCluster(groups=2, tuning=tuning))
        return Site(worlds[0], **config)

    worlds = []
    yield make
    with worlds[0] as world:
        assert world.failures == []


def test_a_partition_returns_to_a_log_that_still_has_its_batches(site_with):
    site = site_with(replace(SMALL, expire_us=1 << 40, retention_us=1 << 40))
    site.send(10)
    site.cancel_at_fence(site.other)
    site.send(2)
    site.move(site.other)
    site.send(2)
    site.move(site.home)
    site.send(2)
    site.check_replicas(site.home, range(16))
    site.restart()
    site.check_replicas(site.home, range(16))
    assert site.consume() == site.sent


def test_gaps_move_and_the_target_releases_what_is_consumed(site_with):
    site = site_with(audit_retention=0)
    site.send(COUNT)
    live = [3, 40, 41, 70]
    site.consume(keep=live)
    site.grow_log(site.home)
    site.move(site.other)
    assert len(site.leader(site.other).log.batches(*site.key, 0, COUNT, MIB)) < COUNT / 2
    site.send(COUNT)
    site.grow_log(site.other)
    site.restart()
    site.check_replicas(site.other, live)
    assert site.consume() == [site.sent[offset] for offset in live] + site.sent[COUNT:]
    site.grow_log(site.other)
    for replica in site.replicas(site.other):
        assert replica.machine.readable_from(*site.key) == 2 * COUNT
    assert site.log_bytes(site.other) < COUNT * 4 * KIB * 0.75


def test_the_target_releases_although_it_holds_batches_that_the_source_had_released(site_with):
    site = site_with(audit_retention=0)
    site.send(COUNT)
    with site.move_paused_before("fence") as number:
        site.consume(keep=[COUNT - 1])
        site.grow_log(site.home)
    assert site.run(finished, number)["phase"] == "switched"
    leader = site.leader(site.other)
    assert leader.log.offsets(*site.key)[0] < leader.machine.readable_from(*site.key)
    site.grow_log(site.other)
    assert site.leader(site.other).machine.released[0] > 0
    assert site.consume() == site.sent[-1:]


def test_an_idle_source_frees_the_space_of_a_partition_that_has_left(site_with):
    site = site_with(IDLE, audit_retention=0)
    site.send(20, 32 * KIB)
    site.move(site.other)
    site.until_freed(site.home)
    site.world.run(40)
    last = site.leader(site.home).log.last_index
    site.world.run(11)
    assert site.leader(site.home).log.last_index == last
    assert site.consume() == site.sent


def test_the_source_keeps_its_history_for_the_audit_retention(site_with):
    site = site_with(audit_retention=10)
    site.send(20, 32 * KIB)
    site.move(site.other)
    site.grow_log(site.home)
    assert [each.log.extent.gone_through for each in site.replicas(site.home)] == [0, 0, 0]
    site.world.until(lambda: not any(each.log.offsets(*site.key) for each in site.replicas(site.home)), 60)


def test_an_idle_target_frees_the_space_of_a_cancelled_import_and_keeps_its_own(site_with):
    site = site_with(IDLE)
    wire = site.world.connect()
    wire.create("stays")

    async def add_neighbour(client):
        if await groups_of(client, "stays") != [site.other]:
            await move(client, "stays", group=site.other)
        await client.send("stays", b"pinned")

    site.run(add_neighbour)
    site.send(20, 32 * KIB)
    site.cancel_at_fence(site.other)
    assert site.log_bytes(site.other) > 640 * KIB
    site.until_freed(site.other)
    (kept,) = site.run(lambda client: client.receive("stays"))
    assert kept.body == b"pinned"
    site.move(site.other)
    assert site.consume() == site.sent


def test_a_cancelled_import_from_another_cluster_leaves_no_message(site_with):
    site = site_with(IDLE, retain_seconds=3_600)
    foreign = [
        pieces.CopiedBatch(offset, 1, batch.encode([body(offset, 32 * KIB)], queue=99, partition=0))
        for offset in range(20)
    ]

    async def import_and_cancel(client):
        begun = await call(client, ops.BEGIN_IMPORT(name="q", id=site.key[0], note="elsewhere"))
        number = begun["move"]["move"]
        where = {"group": site.home, "move": number, "queue": site.key[0], "partition": 0}
        for data in b"", pieces.encode(foreign):
            fields = {"data": data, "position": 0, "size": len(data), "shift": 0}
            await call(client, ops.IMPORT_BATCHES(**fields, **where))
        await cancel(client, number)

    site.run(import_and_cancel)
    site.send(3, 100)
    site.check_replicas(site.home, range(3))
    site.until_freed(site.home)
    assert read_bodies(site.world.connect().read(site.queue)) == site.sent


def test_pieces_in_flight_together_are_taken_once_and_in_order(site_with):
    site = site_with(IDLE)
    wire = site.world.connect(site.world.leader(site.home))
    number = wire.control(do="begin_import", name="q", id=site.key[0], note="")["move"]["move"]
    where = {"group": site.home, "move": number, "queue": site.key[0], "partition": 0}
    request = partial(ops.IMPORT_BATCHES, position=0, shift=0, **where)
    wire.control(**request(data=b"", size=0))

    def send(offset, after):
        copied = pieces.CopiedBatch(offset, 1, batch.encode([b"m"], queue=99, partition=0))
        data = pieces.encode([copied], after)
        return wire.ask(FrameKind.CONTROL, cbor.encode(request(data=data, size=len(data))))

    first, repeated, early, second = send(0, 0), send(0, 0), send(9, 6), send(5, 1)
    for refused in repeated, early:
        with pytest.raises(Busy, match="do not continue"):
            wire.reply(refused)
    for taken in first, second, send(9, 6):
        wire.reply(taken)
    stored = site.leader(site.home).log.batches(*site.key, 0, 99, MIB)
    assert [each.base_offset for each in stored] == [0, 5, 9]


def test_reads_lookups_and_expiry_use_the_times_of_the_original_publishes(site_with):
    site = site_with(retain_seconds=20, audit_retention=0)
    site.send(5, 100)
    site.world.run(8)
    site.send(5, 100)
    wire = site.world.connect()
    times = [each.log_time for each in wire.read(site.queue).batches]
    site.world.run(4)
    site.move(site.other)
    site.send(1, 100)
    assert [each.log_time for each in wire.read(site.queue).batches][:10] == times
    for offset, time in enumerate(times):
        assert offset_at(site.leader(site.other), *site.key, time) == (offset, True)
    site.world.run(10)
    assert wire.read(site.queue).first_offset == 5
    assert offset_at(site.leader(site.other), *site.key, times[2]) == (5, False)
    site.world.run(8)
    assert wire.read(site.queue).first_offset == 10


def test_a_follower_that_missed_the_import_gets_a_snapshot_and_the_batches(site_with):
    site = site_with(audit_retention=0)
    site.send(COUNT)
    site.cancel_at_fence(site.other)
    site.world.kill("n3")
    site.move(site.other)
    site.send(COUNT)
    live = [3, 40, 41, COUNT + 5]
    site.consume(keep=live)
    site.grow_log(site.other, 160)
    site.world.start("n3")
    site.check_replicas(site.other, live)
    assert site.world.group("n3", site.other).log._contents.resets
    site.restart()
    site.check_replicas(site.other, live)
    assert site.consume() == [site.sent[offset] for offset in live]


def test_corrupted_imported_entries_are_repaired(site_with):
    site = site_with(IDLE)
    site.send(10)
    site.move(site.other)
    site.move(site.home)
    site.check_replicas(site.home, range(10))
    name = site.world.leader(site.home)
    log = site.world.group(name, site.home).log
    times = [each.log_time for each in log.batches(*site.key, 0, 10, MIB)]
    site.corrupt(name, site.home, 4)
    list(log.scrub())
    assert log.holes
    site.check_replicas(site.home, range(10))
    site.restart()
    site.check_replicas(site.home, range(10))
    for replica in site.replicas(site.home):
        assert [each.log_time for each in replica.log.batches(*site.key, 0, 10, MIB)] == times


def test_a_damaged_batch_in_the_source_is_repaired_before_it_is_copied(site_with):
    site = site_with(IDLE)
    site.send(10)
    site.check_replicas(site.home, range(10))
    site.corrupt(site.world.leader(site.home), site.home, 4)
    site.move(site.other)
    site.check_replicas(site.other, range(10))


def corrupt_everywhere(site, offset):
    site.check_replicas(site.home, [offset])
    for name in site.world.names:
        site.corrupt(name, site.home, offset)


def check_source_is_unharmed(site):
    assert site.run(groups_of, "q") == [site.home]
    assert [(each.raft.term, each.log.holes) for each in site.replicas(site.home)] == [(1, [])] * 3
    site.send(1)


def check_cancelled_for_corruption(site, number):
    site.world.run(5)
    (ended,) = site.run(call, ops.PARTITION_MOVES())["moves"]
    assert (ended["move"], ended["phase"], ended["finished"]) == (number, "cancelled", True)
    assert "no reachable replica has a good copy" in ended["note"]


@pytest.mark.parametrize("step", ["begin", "fence"])
def test_a_batch_that_is_corrupted_on_all_replicas_cancels_the_move(site_with, step):
    site = site_with(IDLE, retain_seconds=3_600)
    site.send(4)
    with site.move_paused_before(step) as number:
        site.send(1)
        site.consume()
        corrupt_everywhere(site, 4)
    check_cancelled_for_corruption(site, number)
    check_source_is_unharmed(site)
    assert site.consume() == site.sent[5:]


def test_a_move_is_cancelled_while_the_only_good_copy_is_down(site_with):
    site = site_with(IDLE)
    site.send(10)
    site.check_replicas(site.home, range(10))
    leader = site.world.leader(site.home)
    second, good = (name for name in site.world.names if name != leader)
    with site.move_paused_before("begin") as number:
        site.corrupt(leader, site.home, 4)
        site.corrupt(second, site.home, 4)
        site.world.kill(good)
    check_cancelled_for_corruption(site, number)
    site.send(1)
    site.world.start(good)
    site.check_replicas(site.home, [10])
    site.move(site.other)
    site.check_replicas(site.other, range(11))


def test_a_batch_that_is_corrupted_on_all_replicas_fails_a_backup(site_with):
    site = site_with(IDLE)
    site.send(10)
    corrupt_everywhere(site, 4)
    with pytest.raises(Corrupted, match="no reachable replica has a good copy"):
        back_up(site.world, new_repository())
    check_source_is_unharmed(site)


def test_compressed_and_very_many_tiny_batches_move(site_with):
    site = site_with(IDLE, retain_seconds=3_600)
    wire = site.world.connect(site.world.leader(site.home))
    for start in range(0, 4_500, 500):
        sent = [wire.ask_publish(site.queue, [b"%d" % at]) for at in range(start, start + 500)]
        wire.reply(sent[-1])
    wire.publish(site.queue, [b"compressible" * 100] * 50, compression="zstd")
    before = wire.read(site.queue).batches
    assert len(before) > 4_096
    assert batch.read_header(before[-1].data).codec
    site.move(site.other)
    assert wire.read(site.queue).batches == before


def test_a_batch_of_the_maximum_size_moves(site_with):
    site = site_with(IDLE, max_message_bytes=MAX_MESSAGE_BYTES)
    site.send(1)
    site.send(1, MAX_MESSAGE_BYTES)
    site.send(1)
    site.move(site.other)
    site.check_replicas(site.other, range(3))


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_full_target_cancels_the_move_and_frees_its_part_of_the_copy(site_with, role):
    """The leader knows its own free space exactly, and that of its followers with a delay."""
    site = site_with(replace(IDLE, sizes=Sizes(16 * KIB, 64 * KIB, MIB, 8 * MIB)))
    site.send(28, 256 * KIB)
    leader = site.world.leader(site.other)
    name = leader if role == "leader" else min(set(site.world.names) - {leader})
    disk = site.world.machines[name].disk
    with site.move_paused_before("begin") as number:
        disk.capacity_bytes = disk.used_bytes + (10 * MIB if role == "leader" else 8 * MIB)
        site.world.run(3)
    ended = site.run(finished, number)
    assert ended["phase"] == "cancelled"
    assert f"disk of node {name!r}" in ended["note"]
    site.send(1)
    site.until_freed(site.other)
    assert site.consume() == site.sent
