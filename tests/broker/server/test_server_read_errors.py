"""Read errors pass without a restart or a loss, lasting ones are repaired, and hopeless ones stop the node."""

import errno
from contextlib import suppress
from dataclasses import replace

import pytest
from support.kept_files import EVENTS, TUNING, age, check_all_is_there, find, kept_paths
from support.lost_majority import Offline
from support.replacing import ask, wiped
from support.server_world import NAMES, SECOND, ServerCluster

from raftq.broker.server.replicas import opening, recover
from raftq.errors import RaftqError
from raftq.log.host.repair import rereader
from raftq.log.storage import log_writer
from raftq.log.storage.group_log import Condition
from raftq.log.storage.snapshots import SnapshotWriter
from raftq.sim.environment.disk import SimDisk, SimFile

CLUSTERS = pytest.mark.parametrize("names", [("n1",), NAMES], ids=["one", "three"])
ORDERS = [b"order %03d " % number * 200 for number in range(90)]
EXIT_SECONDS = 9
PLAIN = replace(TUNING, live_batches=10_000)


@pytest.fixture(autouse=True)
def short_wait_before_exit(monkeypatch):
    for module in rereader, opening, log_writer:
        monkeypatch.setattr(module, "UNREADABLE_EXIT_US", EXIT_SECONDS * SECOND)


@pytest.fixture
def bad_sectors(monkeypatch):
    """A list of (disk, path, position). Reads that cover one of these bytes fail."""
    bad, real = [], SimFile.read

    def read(file, position, length):
        for disk, path, at in bad:
            if (disk, path) == (file._disk, file.path) and position <= at < position + length:
                raise OSError(errno.EIO, "Input/output error")
        return real(file, position, length)

    monkeypatch.setattr(SimFile, "read", read)
    return bad


async def send_orders(client):
    await client.create_queue("orders", retain="log")
    for order in ORDERS:
        await client.send("orders", order)


async def check_orders(client):
    assert [each.body async for each in client.reader("orders", follow=False)] == ORDERS


async def settle_and_age(client):
    await client.create_queue("audited", audit_retention="1d")
    await client.send("audited", b"settled long ago")
    await client.ack(await client.receive("audited", wait=5))
    await age(client)


def try_to_read(world):
    with suppress(RaftqError):
        world.carry_out(check_orders, timeout=0.5)


def disks(world):
    return [world.machines[name].disk for name in world.names]


def logs(world):
    return [world.group(name, 1).log for name in world.nodes]


def scrub(world, *names):
    for name in names or world.nodes:
        group = world.group(name, 1)
        group.maintenance.repair.scrubber.begin(world.machines[name].clock.monotonic())
        world.machines[name].process.call(group.wake_for_maintenance)


def locate(disk, body):
    [path] = [path for path in disk.paths() if body in disk.contents(path)]
    return disk, path, disk.contents(path).index(body)


def stored(disk, part="group-1/"):
    return {path: disk.contents(path) for path in disk.paths() if part in path}


def wait_until_healthy(world, seconds=10):
    def is_healthy(node):
        group = node.host.groups.get(1)
        return group and not group.maintenance.repair.health and not group.raft.log.damaged

    world.until(lambda: all(map(is_healthy, world.nodes.values())), seconds)
    assert not world.failures


def with_orders(*names):
    world = ServerCluster(*names, groups=1, tuning=PLAIN)
    world.carry_out(send_orders)
    world.run(1)
    return world


@pytest.mark.parametrize(("names", "fault"), [(NAMES, "read"), (("n1",), "read"), (("n1",), "open"), (("n1",), "full")])
def test_an_error_on_every_node_passes(names, fault, monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.EMFILE, "Too many open files")

    with with_orders(*names) as world:
        with monkeypatch.context() as patch:
            if fault == "open":
                patch.setattr(SimDisk, "open", refuse)
                for log in logs(world):
                    for segment, _ in log._damage.segments()[:-1]:
                        log._files.close_file(segment)
            else:
                for disk in disks(world):
                    patch.setattr(disk, "unreadable", {""})
            try_to_read(world)
            scrub(world)
            world.run(4)
            assert all(log.holes for log in logs(world))
            if fault == "full":
                for disk in disks(world):
                    disk.capacity_bytes = disk.used_bytes
        wait_until_healthy(world)
        world.carry_out(check_orders)


def test_a_short_error_during_a_scrub_makes_only_a_small_hole():
    with with_orders("n1") as world:
        [disk], [log] = disks(world), logs(world)
        disk.unreadable.add("")
        scrub(world)
        world.run(0.9)
        assert 0 < log.unreadable.count < len(ORDERS) / 2


def test_entries_that_read_again_but_are_corrupted_stay_lost_and_the_node_goes_on():
    with with_orders("n1") as world:
        [disk], [log] = disks(world), logs(world)
        disk.unreadable.add("")
        scrub(world)
        world.run(0.5)
        disk.flip_bit(*locate(disk, ORDERS[3])[1:])
        disk.unreadable.clear()
        world.run(2 * EXIT_SECONDS)
        [(first, last)] = log.holes
        assert first == last
        assert not world.failures


@CLUSTERS
def test_a_lasting_error_without_a_copy_stops_the_node(names):
    with with_orders(*names) as world:
        for disk in disks(world):
            disk.unreadable.add("group-1/")
        scrub(world)
        world.run(EXIT_SECONDS - 1)
        assert not world.failures
        world.until(lambda: world.failures)
        assert "Input/output error" in str(world.failures[0])
        assert "check the disk" in str(world.failures[0])


def test_repairs_that_a_node_cannot_read_back_do_not_put_off_its_exit():
    with with_orders() as world:
        world.machines["n1"].disk.unreadable.add("group-1/")
        log = world.group("n1", 1).log
        world.machines["n1"].process.call(log.record_damage, log.last_index, log.last_index, "a read has failed")
        world.run(EXIT_SECONDS - 1)
        assert log.patches.repaired_entries
        assert not world.failures
        world.until(lambda: world.failures, EXIT_SECONDS / 2)
        assert "check the disk" in str(world.failures[0])


def test_a_node_stops_only_once_its_next_segment_has_long_failed_to_open(monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.EIO, "Input/output error")

    with with_orders("n1") as world:
        [log] = logs(world)
        log.roll_soon()
        monkeypatch.setattr(SimDisk, "open", refuse)
        world.connect("n1").ask_publish({"id": 1}, [b"waits"])
        world.run(EXIT_SECONDS - 1)
        assert (world.failures, log.shortage, log.is_full) == ([], "Input/output error", False)
        world.until(lambda: world.failures, 2)


def test_a_node_that_cannot_list_its_directory_still_reports_its_status(monkeypatch):
    def refuse(*_):
        raise OSError(errno.EIO, "Input/output error")

    with ServerCluster("n1", groups=1) as world:
        world.leader(1)
        monkeypatch.setattr(SimDisk, "names", refuse)
        [warning] = world.connect("n1").control(do="status")["warnings"]
        assert "cannot be listed" in warning


def test_nodes_wait_for_a_peer_that_is_down_and_repair_from_it(bad_sectors):
    with with_orders() as world:
        world.kill("n3")
        bad_sectors += [locate(disk, order) for disk in disks(world)[:2] for order in ORDERS[5:9]]
        scrub(world)
        world.run(2 * EXIT_SECONDS)
        assert all(log.holes for log in logs(world))
        assert not world.failures
        world.start("n3")
        wait_until_healthy(world, 3)
        world.kill("n3")
        world.carry_out(check_orders)


def test_a_whole_unreadable_segment_is_fetched_and_its_patch_is_read_again():
    with with_orders() as world:
        disk, path, _ = locate(world.machines["n1"].disk, ORDERS[40])
        log = world.group("n1", 1).log
        disk.unreadable.add(path)
        index = log.extent.index_of(1, 0, 40)
        world.machines["n1"].process.call(log.record_damage, index, index, "a read has failed")
        assert log.holes
        wait_until_healthy(world)
        for name in "n2", "n3":
            world.kill(name)
        patched = log.patches.in_use()
        disk.unreadable = {"patch-"}
        scrub(world, "n1")
        world.until(lambda: log.holes)
        disk.unreadable.clear()
        world.until(lambda: not log.holes)
        assert log.patches.in_use() == patched
        world.start("n2")
        wait_until_healthy(world)
        world.group(world.leader(1), 1).transfer("n1")
        world.leader(1, among=["n1"])
        world.carry_out(check_orders)


@CLUSTERS
def test_unreadable_kept_files_lose_no_settled_message(names):
    with ServerCluster(*names, groups=1, tuning=TUNING) as world:
        world.carry_out(settle_and_age)
        world.run(5)
        for disk, log in zip(disks(world), logs(world), strict=True):
            path, _ = find(disk, b"settled long ago")
            [piece] = [p for f in log.kept.files.files.values() for p in f.pieces if p.queue == 1]
            disk.unreadable.add(path)
            log.kept.lose(log.kept.files.verify(piece))
        world.run(6)
        assert not any(log.kept.is_complete for log in logs(world))
        for disk in disks(world):
            disk.unreadable.clear()
        wait_until_healthy(world)
        world.run(2)
        assert all(find(disk, b"settled long ago") for disk in disks(world))


def with_unreadable_kept_files(world):
    """Make a follower unable to read any kept file, even a new one, and return its disk."""
    world.carry_out(age)
    world.run(5)
    name = next(name for name in NAMES if name != world.leader(1))
    disk = world.machines[name].disk
    disk.unreadable.add(".kept")
    scrub(world, name)
    return disk


def test_a_node_that_reads_no_repaired_kept_file_back_stops():
    with ServerCluster(groups=1, tuning=TUNING) as world:
        with_unreadable_kept_files(world)
        world.until(lambda: world.failures, 2 * EXIT_SECONDS)
        assert "check the disk" in str(world.failures[0])


def test_repairs_that_cannot_be_read_back_do_not_pile_up():
    with ServerCluster(groups=1, tuning=TUNING) as world:
        disk = with_unreadable_kept_files(world)
        before = len(kept_paths(disk))
        world.run(EXIT_SECONDS - 2)
        assert len(kept_paths(disk)) <= before + 1
        disk.unreadable.clear()
        wait_until_healthy(world)
        world.carry_out(check_all_is_there)


def test_a_single_server_outlives_a_bad_sector_that_has_only_settled_messages(monkeypatch):
    monkeypatch.setattr("raftq.log.host.repair.kept._SOLE_REREAD_US", 3_000_000)
    real = SimFile.read

    def read(file, position, length):
        if file._inode is inode and position <= at < position + length:
            raise OSError(errno.EIO, "Input/output error")
        return real(file, position, length)

    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(settle_and_age)
        world.run(5)
        [disk], [log] = disks(world), logs(world)
        path, at = find(disk, b"settled long ago")
        inode = disk._inode(path)
        monkeypatch.setattr(SimFile, "read", read)
        scrub(world)
        world.run(2)
        assert not log.kept.is_complete
        world.run(15)
        assert not world.failures
        assert path not in disk.paths()
        world.carry_out(check_all_is_there)


def test_unreadable_entries_are_not_compacted_away_on_all_nodes():
    with ServerCluster(groups=1, tuning=TUNING) as world:
        world.leader(1)
        keepers = [world.group(name, 1).maintenance.retention._keeper for name in NAMES]
        for keeper in keepers:
            keeper._next_step = 1 << 60
        world.carry_out(age)
        world.run(2)
        for disk, keeper in zip(disks(world), keepers, strict=True):
            assert not any(EVENTS[0] in disk.contents(path) for path in kept_paths(disk))
            disk.unreadable.add(locate(disk, EVENTS[0])[1])
            keeper._next_step = 0
        world.run(7)
        assert all(log.holes for log in logs(world))
        for disk in disks(world):
            disk.unreadable.clear()
        wait_until_healthy(world)
        world.run(3)
        assert all(find(disk, EVENTS[0]) for disk in disks(world))
        world.carry_out(check_all_is_there)


def test_a_follower_keeps_unreadable_entries_that_its_peers_have_truncated():
    with ServerCluster(groups=1, tuning=TUNING) as world:
        name = next(name for name in NAMES if name != world.leader(1))
        group, disk = world.group(name, 1), world.machines[name].disk
        keeper = group.maintenance.retention._keeper
        keeper._next_step = 1 << 60
        world.carry_out(age)
        world.run(3)
        path = locate(disk, EVENTS[0])[1]
        disk.unreadable.add(path)
        keeper._next_step = 0
        world.run(7)
        assert group.log.holes
        assert path in disk.paths()
        disk.unreadable.clear()
        wait_until_healthy(world)
        world.run(3)
        assert find(disk, EVENTS[0])


def test_an_error_just_after_a_repair_of_the_last_entry_passes(monkeypatch):
    with with_orders() as world:
        group, disk = world.group("n1", 1), world.machines["n1"].disk
        repair, last = group.maintenance.repair, group.log.last_index
        repaired = repair.repaired

        def fail_again(**options):
            monkeypatch.setattr(repair, "repaired", repaired)
            disk.unreadable.add("group-1/")
            repaired(**options)

        monkeypatch.setattr(repair, "repaired", fail_again)
        log_time = group.raft.log.last_log_time
        disk.flip_bit(*locate(disk, ORDERS[-1])[1:])
        world.machines["n1"].process.call(group.log.record_damage, last, last, "a flipped bit")
        world.until(lambda: disk.unreadable)
        world.run(1)
        assert not world.failures
        assert group.log.patches.repaired_entries < 5 * last
        disk.unreadable.clear()
        wait_until_healthy(world)
        assert group.raft.log.last_log_time >= log_time


def test_a_new_core_knows_the_chain_of_an_unreadable_commit():
    with with_orders() as world:
        name = world.leader(1)
        group, machine = world.group(name, 1), world.machines[name]
        for other in set(NAMES) - {name}:
            world.kill(other)
        world.connect(name).ask_publish({"id": 1}, [b"never committed"])
        world.until(lambda: not group.leading and group.raft.is_settled)
        old = group.raft
        assert old.commit_index < old.last_index
        machine.disk.unreadable.add("group-1/")
        machine.process.call(group._replace_core, lambda _: 0)
        assert group.raft.commit_chain == old.commit_chain


@pytest.mark.parametrize("body", [b"settled long ago", EVENTS[3]], ids=["settled", "needed"])
def test_a_recovery_leaves_a_bad_sector_of_a_kept_file_behind(monkeypatch, body):
    real = SimFile.read

    def read(file, position, length):
        if file._inode is inode and position <= at < position + length:
            raise OSError(errno.EIO, "Input/output error")
        return real(file, position, length)

    def recover_group(environment):
        identity, reports = recover.examine(environment)
        recover.decide(environment, identity, reports, [1])
        recover.finish(environment)

    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(settle_and_age)
        world.run(5)
        world.kill("n1")
        [disk] = disks(world)
        path, at = find(disk, body)
        inode = disk._inode(path)
        monkeypatch.setattr(SimFile, "read", read)
        Offline(world, "n1").run(recover_group)
        world.start()
        world.leader(1)
        scrub(world)
        world.run(2)
        wait_until_healthy(world)
        assert world.group("n1", 1).leading


# --- At the start -------------------------------------------------------------------------------


@pytest.mark.parametrize("part", ["", "segment-", "snapshot-", "horizon", ".kept"])
def test_an_error_at_the_start_changes_nothing(part):
    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(age)
        world.run(5)
        world.kill("n1")
        [disk] = disks(world)
        before = stored(disk)
        disk.unreadable = {path for path in before if part in path}
        world.start()
        world.run(7 if part in {"", "segment-"} else 3)
        assert 1 not in world.nodes["n1"].host.groups
        if part != ".kept":  # Those are opened after the log, which has a new segment by then.
            assert stored(disk) == before
        disk.unreadable.clear()
        world.carry_out(check_all_is_there)
        assert not world.group("n1", 1).log.damage


@CLUSTERS
@pytest.mark.soak_cases("three")
def test_an_unreadable_end_of_the_log_is_no_torn_tail(names, bad_sectors):
    with with_orders(*names) as world:
        for name in names:
            world.nodes.pop(name)
            world.machines[name].power_loss()
        bad_sectors += [locate(disk, ORDERS[-1]) for disk in disks(world)]
        world.start()
        world.run(7)
        assert not any(1 in node.host.groups for node in world.nodes.values())
        bad_sectors.clear()
        wait_until_healthy(world)
        world.carry_out(check_orders)


def test_a_lasting_error_at_the_start_stops_a_single_node(bad_sectors):
    with with_orders("n1") as world:
        world.kill("n1")
        bad_sectors.append(locate(world.machines["n1"].disk, ORDERS[-1]))
        world.start()
        world.until(lambda: world.failures, 2 * EXIT_SECONDS)
        assert "group-1/segment-" in str(world.failures[0])


@pytest.mark.parametrize(("order", "is_replaced"), [(ORDERS[-20], False), (ORDERS[-1], True)], ids=["middle", "end"])
def test_a_lasting_error_at_the_start_is_repaired_from_the_peers(bad_sectors, order, is_replaced):
    with with_orders() as world:
        replica = world.group("n1", 1).replica
        world.kill("n1")
        disk = world.machines["n1"].disk
        bad_sectors.append(locate(disk, order))
        world.start("n1")
        wait_until_healthy(world, 3 * EXIT_SECONDS)
        assert (world.group("n1", 1).replica != replica) == is_replaced
        assert any("forgot" in path for path in disk.paths()) == is_replaced
        world.until(lambda: world.digests_agree(1))


@pytest.mark.parametrize("name", ["n1", "n3"], ids=["coordinator", "member"])
def test_an_error_while_a_cluster_forms_passes(name, caplog):
    with ServerCluster(groups=1, start=False) as world:
        disk = world.machines[name].disk
        disk.unreadable.add("group-0/")
        world.start()
        world.run(3)
        assert not world.failures
        assert len(caplog.records) < 100
        disk.unreadable.clear()
        wait_until_healthy(world)


def test_an_error_while_a_replacement_is_adopted_passes():
    with ServerCluster(groups=1) as world:
        wait_until_healthy(world)
        wiped(world, "n3")
        disk = world.machines["n3"].disk
        disk.unreadable.add("group-0/")
        ask(world, "n3")
        world.run(3)
        assert not world.failures
        disk.unreadable.clear()
        wait_until_healthy(world)


# --- Snapshots ----------------------------------------------------------------------------------


def snapshots(disk):
    return [path for path in disk.paths() if "group-1/snapshot-" in path and path[-1].isdigit()]


def flip_snapshots(disk, count):
    for path in snapshots(disk)[-count:]:
        disk.flip_bit(path, len(disk.contents(path)) - 30)


@pytest.mark.soak_cases("newest")
@pytest.mark.parametrize("fault", ["newest", "all", "read error"])
def test_a_rejected_snapshot_is_replaced_in_an_idle_group(fault, caplog):
    with ServerCluster(groups=1, tuning=TUNING) as world:
        world.leader(1)
        world.kill("n3")
        world.carry_out(age)
        world.run(3)
        for name in "n1", "n2":  # Or the leader would send the entries from its memory.
            world.kill(name)
        world.start("n1", "n2")
        world.run(2)
        leader = world.leader(1)
        disk, log = world.machines[leader].disk, world.group(leader, 1).log
        if fault == "read error":
            disk.unreadable.add("group-1/snapshot-")
        else:
            flip_snapshots(disk, 1 if fault == "newest" else 100)
        world.start("n3")
        world.run(2)
        disk.unreadable.clear()
        wait_until_healthy(world)
        world.until(lambda: world.digests_agree(1))
        assert not log.lost_snapshot
        assert caplog.text.count("snapshot not received") <= 2
        assert ("snapshot is damaged" in caplog.text) == (fault != "read error")


def test_a_leader_that_can_read_no_snapshot_lets_another_send_one():
    with ServerCluster(groups=1, tuning=TUNING) as world:
        world.leader(1)
        world.kill("n3")
        world.carry_out(age)
        world.run(3)
        for name in "n1", "n2":  # Or the leader would send the entries from its memory.
            world.kill(name)
        world.start("n1", "n2")
        world.run(2)
        world.machines[world.leader(1)].disk.unreadable.add("group-1/snapshot-")
        world.start("n3")
        world.until(lambda: world.digests_agree(1), 20)


def test_an_error_while_a_received_snapshot_is_loaded_passes(monkeypatch):
    verify = SnapshotWriter.verify

    def fail_after_verifying(writer):
        yield from verify(writer)
        monkeypatch.setattr(SnapshotWriter, "verify", verify)
        disk.unreadable.add("group-1/snapshot-")

    monkeypatch.setattr("raftq.log.raft.log.CACHED_LOG_BYTES", 20_000)
    monkeypatch.setattr(SnapshotWriter, "verify", fail_after_verifying)
    with ServerCluster(groups=1, tuning=TUNING) as world:
        world.leader(1)
        world.kill("n3")
        disk = world.machines["n3"].disk
        world.carry_out(age)
        world.run(3)
        world.start("n3")
        world.until(lambda: disk.unreadable)
        world.run(1)
        assert not world.failures
        disk.unreadable.clear()
        world.until(lambda: world.digests_agree(1))


def test_a_snapshot_that_a_repair_rejects_is_replaced_on_a_follower(caplog):
    with ServerCluster(groups=1, tuning=TUNING) as world:
        world.carry_out(age)
        world.run(5)
        for name in "n1", "n3":
            world.kill(name)
        for name in "n1", "n2":
            flip_snapshots(world.machines[name].disk, 100)
        world.start("n1")
        world.until(lambda: 1 in world.nodes["n1"].host.groups)
        assert world.group("n1", 1).log.needs_snapshot
        wait_until_healthy(world)
        assert all(log.condition is Condition.OK for log in logs(world))
        assert "snapshot is damaged" in caplog.text
        world.carry_out(check_all_is_there)


@pytest.mark.parametrize("finder", ["scrub", "start"])
def test_a_corrupted_older_snapshot_is_replaced_before_the_newest_is_corrupted_too(finder):
    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(age)
        world.run(5)
        [disk], [log] = disks(world), logs(world)
        assert log.snapshot.index < log.last_index
        for path in snapshots(disk)[:-1]:
            disk.flip_bit(path, 99)
        if finder == "scrub":
            scrub(world)
        else:
            world.kill("n1")
            world.start()
        world.run(5)
        world.kill("n1")
        flip_snapshots(disk, 1)
        world.start()
        world.carry_out(check_all_is_there)
