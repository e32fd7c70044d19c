"""A recovery keeps the newest snapshot, the unbroken log after it, and every intact body."""

import random
from dataclasses import replace
from functools import cache

import pytest
from stored_levels import logs_held_at
from support.kept_files import EVENTS, TUNING, age, check_all_is_there, find
from support.lost_majority import Offline
from support.replacing import ask, restore
from support.stopped_cluster import StoppedCluster, find_body, force, lose_durable_end, stored_entries

from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.broker.server.replicas import recover, replica_manifest
from raftq.broker.server.replicas.inspection import SurvivorReport, share_of, survivor
from raftq.errors import Corrupted, InvalidArgument, RaftqError
from raftq.log.host import identity as identities
from raftq.log.host.tuning import Tuning
from raftq.log.storage import entry_flips
from raftq.log.storage.disk_space import Sizes
from raftq.log.storage.kept.kept_format import TABLE_ROW_BYTES, file_name, read_rows
from raftq.log.storage.segment import spare_name
from raftq.sim.environment.sim_disk import SimulatedCrash

BACKLOG = Tuning(snapshot_entries=40, sizes=Sizes(segment_bytes_first=16 * 1024, segment_bytes_max=16 * 1024))
ORDERS = [b"order %02d" % number + bytes(500) for number in range(100)]


async def send_orders(client):
    await client.create_queue("orders")
    for body in ORDERS:
        await client.send("orders", body)


@cache
def backlog(size=1, **config):
    """The newest snapshot is at entry 80, so about 25 orders follow it."""
    return StoppedCluster(("n1", "n2", "n3")[:size], send_orders, tuning=BACKLOG, **config)


@cache
def aged():
    return StoppedCluster(("n1",), age, tuning=TUNING)


def destroy(disk, number):
    """Overwrite a part of an order's body."""
    path, position = find_body(disk, ORDERS[number])
    disk.zero(path, position, position + 8)


def expect_orders(world, expected):
    async def check(client):
        await client.send("orders", b"new")
        received = await client.receive("orders", max_messages=200, wait=5)
        assert [each.body for each in received] == [*expected, b"new"]

    world.carry_out(check)
    assert not world.failures


def without(*numbers):
    return [body for number, body in enumerate(ORDERS) if number not in numbers]


def offsets(ranges):
    return [(each.start, each.stop) for each in ranges]


def test_gaps_before_the_snapshot_cost_their_own_messages_and_new_replicas_get_the_rest():
    with backlog(3).copy() as world:
        world.wipe("n2")
        world.wipe("n3")
        disk = world.machines["n1"].disk
        for number in 5, 30, 31:
            destroy(disk, number)
        with pytest.raises(InvalidArgument, match=r"3 of its messages.*--accept-loss"):
            force(world, "n1", [0, 1])
        _, report = force(world, "n1", [0, 1], accepts_loss=True)
        assert offsets(report.losses.ranges) == [(5, 6), (30, 32)]
        listed = "lost messages of queue 'orders' (id 1), partition 0: offsets 5, 30 to 31 (3 in all)"
        assert listed in report.problems
        assert [each.problems for each in Offline(world, "n1").holdings()] == [(), ()]
        world.start()
        for name in "n2", "n3":
            ask(world, name)
        world.until(lambda: 1 in world.nodes["n1"].host.groups)
        world.until(lambda: len(world.group("n1", 1).raft.membership.voters) == 3, 30)
        world.run(3)
        world.until(lambda: world.digests_agree(1))
        world.kill("n1")
        expect_orders(world, without(5, 30, 31))


def test_the_message_after_a_lost_entry_is_kept():
    """Nothing has the chain hash from which its entry follows, and its unit's header is lost too."""
    with backlog().copy() as world:
        disk = world.machines["n1"].disk
        path, start = find_body(disk, ORDERS[4])
        stop = disk.contents(path).index(b"rqwu", find_body(disk, ORDERS[5])[1]) + 100
        disk.zero(path, start, stop)
        _, report = force(world, "n1", accepts_loss=True)
        assert offsets(report.losses.ranges) == [(4, 6)]
        world.start()
        expect_orders(world, without(4, 5))


def test_a_lost_message_can_be_sent_again_with_its_dedup_id():
    async def send(client):
        await client.create_queue("orders", dedup_window="1h")
        for number, body in enumerate(ORDERS):
            await client.send("orders", body, dedup_id=str(number))

    async def send_again(client):
        receipts = [await client.send("orders", ORDERS[number], dedup_id=str(number)) for number in (4, 5)]
        assert [each.duplicate for each in receipts] == [True, False]

    with StoppedCluster(("n1",), send, tuning=BACKLOG).copy() as world:
        destroy(world.machines["n1"].disk, 5)
        _, report = force(world, "n1", accepts_loss=True)
        assert not any("dedup" in each for each in report.problems)
        world.start()
        world.carry_out(send_again)


def test_a_gap_after_the_snapshot_ends_the_log():
    with backlog().copy() as world:
        destroy(world.machines["n1"].disk, 90)
        with pytest.raises(InvalidArgument, match="10 of its messages and 10 of its log entries"):
            force(world, "n1")
        _, report = force(world, "n1", accepts_loss=True)
        assert (report.losses.ranges, offsets(report.losses.dropped)) == ((), [(90, 100)])
        world.start()
        expect_orders(world, ORDERS[:90])


LARGE = [b"large %d" % number + b"." * 400_000 for number in range(2)]


@cache
def with_large_messages():
    async def send(client):
        await client.create_queue("orders")
        await client.subscribe("orders", "filtered", filter={"kind": "another"})
        for number, body in enumerate(LARGE):
            await client.send("orders", ORDERS[number])
            await client.send("orders", body, key=b"its key", headers={"kind": "its header"})
        await client.ack(await client.receive("orders", max_messages=1, wait=5))
        await client.send("orders", ORDERS[2])

    return StoppedCluster(("n1",), send, tuning=Tuning())


def test_flipped_bits_in_large_bodies_after_the_snapshot_cost_only_their_messages():
    with with_large_messages().copy() as world:
        disk = world.machines["n1"].disk
        for body in LARGE:
            disk.flip_bit(*find_body(disk, body))
        with pytest.raises(InvalidArgument, match="--accept-loss"):
            force(world, "n1")
        _, report = force(world, "n1", accepts_loss=True)
        assert offsets(report.losses.ranges) == [(1, 2), (3, 4)]
        assert not report.losses.dropped_entries
        assert [each.problems for each in Offline(world, "n1").holdings()] == [(), ()]
        world.start()
        expect_orders(world, ORDERS[1:3])


BESIDE_THE_BODY = pytest.mark.parametrize("distance", [-8, len(LARGE[0]) + len(b"its key")], ids=["columns", "headers"])


@BESIDE_THE_BODY
def test_a_flipped_bit_beside_a_large_body_is_corrected(distance):
    with with_large_messages().copy() as world:
        disk = world.machines["n1"].disk
        path, position = find_body(disk, LARGE[0])
        disk.flip_bit(path, position + distance)
        force(world, "n1")
        world.start()
        expect_orders(world, [LARGE[0], ORDERS[1], LARGE[1], ORDERS[2]])


@BESIDE_THE_BODY
def test_more_damage_beside_a_large_body_is_a_gap(distance):
    with with_large_messages().copy() as world:
        disk = world.machines["n1"].disk
        path, position = find_body(disk, LARGE[0])
        disk.zero(path, position + distance, position + distance + 8)
        _, report = force(world, "n1", accepts_loss=True)
        assert offsets(report.losses.dropped) == [(1, 5)]


SMALL = [b"small %05d" % number + b"." * 30 for number in range(5_000)]


@cache
def with_a_full_batch():
    """Its columns are too large for trying each bit."""

    async def send(client):
        await client.create_queue("orders")
        await client.send_many("orders", SMALL, keys=[body[:11].upper() for body in SMALL])
        await client.send("orders", ORDERS[0])

    return StoppedCluster(("n1",), send, tuning=Tuning())


def test_a_flipped_bit_among_many_small_bodies_costs_no_later_entry(monkeypatch):
    monkeypatch.setattr(entry_flips, "SEARCHED_PAYLOAD_BYTES", 1_000)
    with with_a_full_batch().copy() as world:
        disk = world.machines["n1"].disk
        disk.flip_bit(*find_body(disk, SMALL[3]))
        _, report = force(world, "n1", accepts_loss=True)
        assert not report.losses.dropped_entries
        assert offsets(report.losses.ranges) == [(0, len(SMALL))]
        world.start()
        expect_orders(world, ORDERS[:1])


@pytest.mark.parametrize(
    ("near", "distance"),
    [(SMALL[0], -len(SMALL) * 16 + 41), (SMALL[0], -len(SMALL) * 12 + 40), (SMALL[0], -1_000), (b"SMALL 04000", 0)],
    ids=["body_length", "key_length", "key_hash", "key"],
)
def test_a_flipped_bit_beside_many_small_bodies_is_corrected(near, distance):
    with with_a_full_batch().copy() as world:
        disk = world.machines["n1"].disk
        path, position = find_body(disk, near)
        disk.flip_bit(path, position + distance)
        _, report = force(world, "n1")
        assert report.published == len(SMALL) + 1


@pytest.mark.parametrize("is_filtered", [False, True])
def test_damaged_compressed_headers_are_a_gap_only_if_a_filter_reads_them(is_filtered, monkeypatch):
    monkeypatch.setattr(entry_flips, "SEARCHED_PAYLOAD_BYTES", 1_000)
    noise = random.Random(1).randbytes(3_000)

    async def send(client):
        await client.create_queue("orders", compression="zstd")
        if is_filtered:
            await client.subscribe("orders", "filtered", filter={"kind": "another"})
        await client.send("orders", noise + bytes(3_000), headers={"kind": "its header"})
        await client.send("orders", ORDERS[0])

    with StoppedCluster(("n1",), send, tuning=Tuning()).copy() as world:
        disk = world.machines["n1"].disk
        disk.flip_bit(*find_body(disk, noise[100:120]))
        _, report = force(world, "n1", accepts_loss=True)
        assert bool(report.losses.dropped_entries) == is_filtered
        world.start()
        expect_orders(world, [] if is_filtered else ORDERS[:1])


def test_a_gap_in_finished_messages_needs_no_consent():
    async def finish_some(client):
        await client.ack(await client.receive("orders", max_messages=10, wait=5))

    with backlog().copy() as world:
        world.start()
        world.carry_out(finish_some)
        world.kill("n1")
        destroy(world.machines["n1"].disk, 5)
        force(world, "n1")
        world.start()
        expect_orders(world, ORDERS[10:])


@pytest.mark.parametrize("starts", [0, 2])
def test_a_start_does_not_make_the_loss_of_the_newest_segments_worse(starts):
    with backlog().copy() as world:
        disk = world.machines["n1"].disk
        first_lost, _ = find_body(disk, ORDERS[70])
        kept = [body for body in ORDERS if find_body(disk, body)[0] < first_lost]
        for path in disk.paths():
            if path.startswith("group-1/segment-") and path >= first_lost.removesuffix(".log"):
                disk.lose_file(path)
        for _ in range(starts):
            world.start()
            world.run(70)
            world.kill("n1")
        _, report = force(world, "n1", accepts_loss=True)
        assert report.losses.ranges[0].start == len(kept)
        world.start()
        expect_orders(world, kept)


@pytest.mark.parametrize("starts", [False, True])
def test_a_spare_does_not_hide_the_loss_of_the_newest_segment(starts):
    """The segment before it has the snapshot's entry, so only its index file shows the loss."""
    with backlog().copy() as world:
        disk = world.machines["n1"].disk
        newest, _ = find_body(disk, ORDERS[-1])
        kept = [body for body in ORDERS if find_body(disk, body)[0] < newest]
        disk.lose_file(newest)
        restore(disk, {f"group-1/{spare_name(99)}": bytes(4096)})
        assert len(kept) > 80
        if starts:
            world.start()
            world.run(3)
            assert not world.group("n1", 1).raft.may_vote
            world.kill("n1")
        _, report = force(world, "n1")
        assert report.condition == "amnesiac"
        world.start()
        expect_orders(world, kept)


def test_a_recovered_replica_survives_the_loss_of_either_snapshot():
    for choose in min, max:
        with backlog().copy() as world:
            disk = world.machines["n1"].disk
            destroy(disk, 5)
            force(world, "n1", accepts_loss=True)
            disk.flip_bit(choose(path for path in disk.paths() if "group-1/snapshot-" in path), 99)
            world.start()
            expect_orders(world, without(5))


def test_a_directory_below_the_live_levels_is_raised():
    with logs_held_at(3, groups={0, 1}):
        stopped = backlog.__wrapped__()
    with stopped.copy() as world:
        disk = world.machines["n1"].disk
        identities.save(disk, replace(identities.stored(disk, boot=0), level=4))
        destroy(disk, 5)
        _, report = force(world, "n1", accepts_loss=True)
        assert f"raises the feature level to {LOWEST_LIVE_LEVEL}" in report.problems[-1]
        assert identities.stored(disk, boot=0).level == LOWEST_LIVE_LEVEL
        world.start()
        expect_orders(world, without(5))


def test_a_replica_without_any_snapshot_restarts_empty_and_never_serves_an_old_body():
    async def check(client):
        await client.send("events", b"new")
        assert [each.body async for each in client.reader("events", follow=False)] == [b"new"]

    with aged().copy() as world:
        disk = world.machines["n1"].disk
        for path in disk.paths():
            if path.startswith("group-1/snapshot-"):
                disk.lose_file(path)
        _, report = force(world, "n1", accepts_loss=True)
        assert (0, len(EVENTS)) in offsets(report.losses.dropped)
        world.start()
        world.run(5)
        world.carry_out(check)


def test_an_unlisted_kept_file_supplies_what_a_listed_one_has_lost():
    with aged().copy() as world:
        disk = world.machines["n1"].disk
        path, _ = find(disk, EVENTS[3])
        disk.rename(path, f"group-1/{file_name(999)}")
        force(world, "n1")
        assert not replica_manifest.moved_aside(disk), "the log is sound, so it needs no copy"
        world.start()
        world.carry_out(check_all_is_there)


def test_a_kept_file_that_has_lost_its_end_keeps_the_batches_before_it():
    with aged().copy() as world:
        disk = world.machines["n1"].disk
        path, _ = find(disk, EVENTS[20])
        disk.truncate(path, len(disk.contents(path)) - 40)
        force(world, "n1")
        world.start()
        world.carry_out(check_all_is_there)


def test_a_kept_piece_without_gaps_does_not_need_its_table():
    async def check(client):
        read = [each.body async for each in client.reader("events", start=first, follow=False)]
        assert read == EVENTS[first:]

    with aged().copy() as world:
        disk = world.machines["n1"].disk
        path, position = find(disk, EVENTS[20])
        pieces = read_rows(disk.open(path), 0).pieces
        piece = max((each for each in pieces if each.position < position), key=lambda p: p.position)
        # The table and the first batch.
        disk.zero(path, piece.position, piece.position + piece.batches * TABLE_ROW_BYTES + 20)
        _, report = force(world, "n1", accepts_loss=True)
        first = piece.start + 1
        assert offsets(report.losses.ranges) == [(piece.start, first)]
        assert piece.batches > 2
        world.start()
        world.carry_out(check)


def test_a_recovery_that_does_not_fit_changes_nothing():
    with backlog().copy() as world:
        offline = Offline(world, "n1")
        destroy(offline.disk, 5)
        before, needed = offline.keep(), offline.holdings()[1].needed_bytes
        offline.disk.capacity_bytes = offline.disk.used_bytes + needed - 1
        with pytest.raises(OSError, match="MiB of free disk space"):
            force(world, "n1", accepts_loss=True)
        assert offline.keep() == before
        offline.disk.capacity_bytes += 1
        force(world, "n1", accepts_loss=True)


def test_an_interrupted_copy_does_not_count_against_its_own_repetition():
    with backlog().copy() as world:
        offline = Offline(world, "n1")
        disk = offline.disk
        destroy(disk, 5)
        offline.decide([1], accepts_loss=True)
        disk.capacity_bytes = disk.used_bytes + offline.holdings()[1].needed_bytes
        restore(disk, {"group-1.copy/segment-00000001.log": bytes(50_000)})
        offline.run(recover.accept_losses)
        offline.finish()
        assert recover.PATH not in disk.names("")


def test_damage_after_the_decision_needs_consent_too():
    with backlog().copy() as world:
        offline = Offline(world, "n1")
        offline.decide([1])
        destroy(offline.disk, 5)
        with pytest.raises(Corrupted, match="--accept-loss"):
            offline.finish()
        [report] = offline.run(recover.accept_losses)
        assert offsets(report.losses.ranges) == [(5, 6)]
        offline.finish()
        world.start()
        expect_orders(world, without(5))


@pytest.mark.parametrize("number", [30, 99])
def test_a_read_error_never_costs_more_than_was_listed(number):
    with backlog().copy() as world:
        offline = Offline(world, "n1")
        destroy(offline.disk, 5)
        path, _ = find_body(offline.disk, ORDERS[number])
        offline.decide([1], accepts_loss=True)
        offline.disk.unreadable.add(path)
        assert any("cannot be read" in each for each in offline.holdings()[1].problems)
        with pytest.raises(Corrupted, match="would lose more"):
            offline.finish()
        offline.disk.unreadable.clear()
        world.start()
        expect_orders(world, without(5))


def test_an_unreadable_tail_needs_consent():
    with backlog().copy() as world:
        disk = world.machines["n1"].disk
        disk.unreadable.add(find_body(disk, ORDERS[-1])[0])
        with pytest.raises(InvalidArgument, match="--accept-loss"):
            force(world, "n1")


def test_a_power_cut_anywhere_in_a_copy_gives_the_same_log():
    def log_of(disk):
        return [entry.chain for _, _, entry in stored_entries(disk)], disk.names("group-1")

    def finish_or_crash(environment):
        try:
            recover.finish(environment)
        except SimulatedCrash:
            environment.disk.power_loss()

    with backlog().copy() as world:
        offline = Offline(world, "n1")
        disk = offline.disk
        destroy(disk, 5)
        offline.decide([1], accepts_loss=True)
        decided, began = offline.keep(), disk.operations
        offline.finish()
        total, expected = disk.operations - began, log_of(disk)
        for cut in [*range(1, total, 7), *range(total - 12, total)]:
            world.wipe("n1")
            restore(disk, decided)
            disk.crash_at = disk.operations + cut
            offline.run(finish_or_crash)
            offline.finish()
            assert log_of(disk) == expected
        world.start()
        expect_orders(world, without(5))


def test_a_single_server_says_how_to_recover():
    with backlog().copy() as world:
        destroy(world.machines["n1"].disk, 95)
        world.start()
        world.run(3)
        assert "raftq cluster recover" in world.group("n1", 1).maintenance.repair.health


def test_a_tail_that_a_power_cut_takes_after_the_decision_does_not_stop_the_node():
    with backlog().copy() as world:
        offline = Offline(world, "n1")
        lose_durable_end(offline.disk)
        offline.decide([1])
        path, position = find_body(offline.disk, ORDERS[-1])
        offline.disk.zero(path, position, len(offline.disk.contents(path)))
        world.start()
        expect_orders(world, ORDERS[:-1])


def test_a_copy_of_a_compacted_log_has_two_snapshots():
    with aged().copy() as world:
        disk = world.machines["n1"].disk
        path, position, _ = list(stored_entries(disk))[-2]
        disk.flip_bit(path, position + 41)
        force(world, "n1")
        disk.flip_bit(min(path for path in disk.paths() if "group-1/snapshot-" in path), 99)
        world.start()
        world.carry_out(check_all_is_there)


def test_a_copy_of_the_metadata_log_has_two_snapshots():
    async def create_queues(client):
        for number in range(45):
            await client.create_queue(f"queue-{number}")

    async def check(client):
        await client.create_queue("new")
        assert len(await client.list_queues()) == 46

    with StoppedCluster(("n1",), create_queues, tuning=BACKLOG).copy() as world:
        disk = world.machines["n1"].disk
        path, position, _ = list(stored_entries(disk, "group-0"))[10]
        disk.zero(path, position + 40, position + 56)
        force(world, "n1", [0, 1])
        disk.flip_bit(min(path for path in disk.paths() if "group-0/snapshot-" in path), 99)
        world.start()
        world.carry_out(check)


def test_the_messages_of_a_queue_that_the_metadata_forgets_are_listed():
    with backlog().copy() as world:
        disk = world.machines["n1"].disk
        for path, position, entry in list(stored_entries(disk, "group-0")):
            if b"orders" in bytes(entry.vectors[0]):
                disk.zero(path, position + 40, position + 56)
        _, report = force(world, "n1", [0, 1], accepts_loss=True)
        assert "lost with their queue" in report.problems[-1]
        assert "queue 1, partition 0: offsets 0 to 99 (100 in all)" in report.problems[-1]


def test_a_gap_in_the_metadata_log_is_listed():
    with backlog().copy() as world:
        disk = world.machines["n1"].disk
        path, position, _ = list(stored_entries(disk, "group-0"))[-1]
        disk.zero(path, position + 40, position + 56)
        with pytest.raises(InvalidArgument, match="group 0 has lost 1 of its log entries"):
            force(world, "n1", [0, 1])
        report, _ = force(world, "n1", [0, 1], accepts_loss=True)
        assert "go back to their earlier state" in report.problems[-1]
        world.start()
        expect_orders(world, ORDERS)


@pytest.mark.parametrize(
    ("lost", "other_index", "other_published", "best"),
    [
        (1, 900, 900, "current"),
        (100, 990, 0, "current"),  # The other lacks ten large batches.
        (5_000, 999, 9_990, "other"),  # The current one has a snapshot, but not its messages.
        (1, 1_000, 10_000, "other"),
    ],
)
def test_the_survivor_that_loses_least_is_chosen(lost, other_index, other_published, best):
    current = SurvivorReport("current", "1", {0: (1, 1), 1: (2, 1_000)}, {1: lost}, {1: 10_000})
    other = SurvivorReport("other", "1", {1: (2, other_index)}, {}, {1: other_published})
    assert share_of(current, [current, other]).sources[1] == best


def test_a_deposed_leader_gets_no_credit_for_messages_that_it_never_committed():
    with backlog(3).copy() as world:
        world.start()
        deposed = world.leader(1)
        connection = world.connect(deposed)
        others = [name for name in world.names if name != deposed]
        for name in others:
            world.kill(name)
        connection.ask_publish({"id": 1}, [b"never acknowledged"] * 50)
        world.run(0.2)
        world.kill(deposed)
        world.start(*others)
        current = world.leader(1)
        world.carry_out(lambda client: client.send_many("orders", [b"acknowledged"] * 40))
        world.kill(current)
        for number in range(5):
            destroy(world.machines[current].disk, number)
        reports = [survivor(name, 1, Offline(world, name).holdings()) for name in (deposed, current)]
        assert [(each.published[1], each.lost[1]) for each in reports] == [(150, 0), (140, 5)]
        assert share_of(reports[0], reports).sources[1] == current


def test_the_messages_of_a_queue_that_went_with_the_end_of_the_metadata_log_need_consent():
    with backlog().copy() as world:
        disk = world.machines["n1"].disk
        path, _, _ = next(row for row in stored_entries(disk, "group-0") if b"orders" in bytes(row[2].vectors[0]))
        for each in disk.paths():
            if each.startswith("group-0/segment-") and each >= path.removesuffix(".log"):
                disk.lose_file(each)
        metadata, report = Offline(world, "n1").holdings()
        assert (metadata.condition, len(metadata.losses.dropped_entries)) == ("amnesiac", 0)
        assert report.problems == (
            "lost with their queue if group 0 is recovered here: queue 1, partition 0: offsets 0 to 99 (100 in all)",
        )
        with pytest.raises(InvalidArgument, match=r"group 1 has messages of a queue.*--accept-loss"):
            force(world, "n1", [0, 1])
        force(world, "n1", [0, 1], accepts_loss=True)
        world.start()
        world.run(5)
        world.kill("n1")
        assert [each.forgotten for each in Offline(world, "n1").holdings()] == [(), ()]


def test_a_new_queue_does_not_inherit_the_messages_of_one_that_the_metadata_have_forgotten():
    async def create_and_receive(client):
        await client.create_queue("other")
        return [each.body for each in await client.receive("other", wait=1)]

    with backlog().copy() as world:
        disk = world.machines["n1"].disk
        entries = stored_entries(disk, "group-0")
        path, position, _ = next(row for row in entries if b"orders" in bytes(row[2].vectors[0]))
        disk.truncate(path, position)
        lose_durable_end(disk, "group-0")
        world.start()
        world.run(2)
        with pytest.raises(RaftqError, match="group 1 has a queue that the metadata do not know"):
            world.carry_out(create_and_receive)
        world.kill("n1")
        force(world, "n1", [0, 1], accepts_loss=True)
        world.start()
        assert world.carry_out(create_and_receive) == []
