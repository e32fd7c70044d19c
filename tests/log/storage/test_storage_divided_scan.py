"""A scan in many tasks finds what one walk over every unit finds, and no task grows with the log."""

import pickle
import random
from collections import Counter

import pytest
from compaction_world import append, make, run_pass
from msgspec.structs import replace
from repair_world import CLASSES, batch
from storage_files import units_of
from storage_world import INCARNATION, MEMBERS, ReplicaStorage
from support.pieces import encode_piece

from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage import parallel_scan, patch, small_file
from raftq.log.storage.disk_space import Sizes
from raftq.log.storage.kept import kept_format as formats
from raftq.log.storage.offline_reader import entries_in, plan_scan, read_replica
from raftq.log.storage.replay import UnitReplay
from raftq.log.storage.walk import SegmentWalk, lay_out
from raftq.past import divided_jobs
from raftq.past.inventory import NodeFiles, scan, scan_all
from raftq.past.kept_comparison import ComparedReplica, differences
from raftq.past.location import MemoryFile
from raftq.past.replica_directory import log_parts

READ = Counter()


class CountedFile(MemoryFile):
    def read(self, position, length):
        data = super().read(position, length)
        READ["bytes"] += len(data) * (len(data) > 128)  # Not the headers of segments.
        return data


class Directory(dict):
    @classmethod
    def of(cls, world):
        return cls({p.rpartition("/")[2]: world.disk.contents(p) for p in world.disk.paths()})

    def __truediv__(self, _):
        return self

    def names(self):
        return sorted(self)

    def open(self, name):
        if name not in self:
            raise FileNotFoundError(name)
        return CountedFile(self[name], name)

    def node(self, *, running=False):
        return NodeFiles("n1", self, (0,), running, None, {})


class Executor:
    """Tasks and results are pickled. `read` has the bytes that each task read."""

    def __init__(self):
        self.read = []

    def __call__(self, tasks):
        results = []
        for task in tasks:
            READ.clear()
            results.append(copied(copied(task)()))
            self.read.append(READ["bytes"])
        return results


def copied(value):
    return pickle.loads(pickle.dumps(value))


def eventful(rng):
    """A log with overwritten entries, resets and crashes."""
    world = ReplicaStorage(rng.getrandbits(30), sizes=Sizes(2_048, 8_192, 0))
    world.create()
    writer = world.writer
    for _ in range(rng.randrange(10, 70)):
        chosen, how = rng.random(), {}
        if chosen < 0.1 and writer.last_index > writer.commit:
            writer.term += rng.randrange(2)
            how["truncate_from"] = rng.randint(writer.commit + 1, writer.last_index)
        elif chosen < 0.25 and writer.persisted == writer.seq:
            writer.commit = rng.randint(writer.commit, writer.last_index)
        elif chosen < 0.3:
            world.idle()
        elif chosen < 0.33 and not writer.base.index:
            world.power_loss()
            world.open()
            world.check()
        elif chosen > 0.99:
            meta = SnapshotMeta(writer.last_index + 5, writer.term, rng.randbytes(16), 0, MEMBERS)
            how["reset"] = install(world, meta)
        world.write(rng.choice([0, 1, 1, 3]), 40, **how)
        world.time.run(rng.choice([0, None]))
    return world


def install(world, meta):
    world.time.run()
    snapshot = world.log.begin_snapshot(meta, lambda: None)
    snapshot.write(b"state")
    snapshot.finish()
    world.time.run()
    return meta


def compacted(rng):
    world = make(40)
    if rng.randrange(2):
        world.log.compaction.release(base := rng.randrange(1, 30), world.writer.chain_at(base))
    run_pass(world, set(range(start := rng.randrange(40), start + rng.randrange(20))))
    return world


def random_directory(rng):
    world = rng.choice([eventful, eventful, compacted])(rng)
    world.power_loss()
    for _ in range(rng.randrange(3)):
        if (paths := world.segments()) and (units := units_of(world, path := rng.choice(paths))):
            rng.choice(CLASSES)(world, path, rng.choice([u for u in units if u.body_bytes] or units))
    for path in world.segments()[-2:] if rng.random() < 0.2 else ():
        world.disk.truncate(path, rng.choice([128, 300, 900]))
    directory, writer = Directory.of(world), world.writer
    for _ in range(rng.randrange(5) if writer.entries else 0):
        entries = writer.entries[rng.randrange(len(writer.entries)) :][: rng.randrange(1, 40)]
        repair = patch.Patch(writer.chain_at(entries[0].index - 1), tuple(entries))
        data = b"".join(patch.encode(repair, INCARNATION))
        directory[patch.patch_name(repair.first, repair.last)] = data[: rng.choice([-1, None, None])]
    return directory


def entries_of(directory, replica):
    return [
        (found.entry.index, found.segment, found.position, found.proved)
        for live in replica.ranges
        for found in entries_in(directory.open(live.name), live)
    ]


def walked(directory):
    """As recovery reads it, with a row for each entry."""
    plan = plan_scan(directory.names(), directory.open)
    files = {sequence: directory.open(name) for sequence, name in plan.segments.items()}
    replay = UnitReplay(plan.horizon)
    layout = lay_out(files, None, plan.horizon.packed if plan.horizon else (), names=directory.names())
    walk = SegmentWalk(layout, replay, boot=None)
    walk.run()
    for segment, header, body in walk.tail:
        replay.accept(segment.sequence, header, body)
    return walk, replay


@pytest.mark.parametrize("seed", range(50))
def test_a_divided_scan_equals_a_whole_one(seed, monkeypatch):
    rng = random.Random(seed)
    directory = random_directory(rng)
    with monkeypatch.context() as unit_by_unit:
        unit_by_unit.setattr(parallel_scan, "_appended", lambda *_: None)
        whole = read_replica(directory.names(), directory.open)
    monkeypatch.setattr(divided_jobs, "TASK_BYTES", rng.choice([1, 10_000]))
    monkeypatch.setattr(parallel_scan, "RUN_UNITS", rng.choice([2, 5, 1000]))
    assert scan_all([(directory.node(), 0)], Executor())[0].replica == whole

    walk, replay = walked(directory)
    index = replay.contents.entries
    assert (whole.base, whole.last_index) == (replay.contents.base, index.last_index)
    assert whole.tail_cut == walk.tail_cut
    reported = [each for each in whole.problems + whole.repaired if not each.startswith("patch")]
    assert reported == [*walk.amnesia, *walk.problems, *replay.problems]
    assert [each[:3] for each in entries_of(directory, whole) if each[1] < patch.PATCH] == [
        (at, *place[:2]) for at in range(index.last_index + 1) if (place := index.location(at))
    ]


def steady(entries):
    world = ReplicaStorage(1, sizes=Sizes(4_096, 4_096, 0))
    world.create()
    append(world, entries)
    return Directory.of(world)


def test_the_largest_task_of_a_scan_does_not_grow_with_the_log(monkeypatch):
    monkeypatch.setattr(divided_jobs, "TASK_BYTES", 10_000)
    for entries in 40, 400:
        [found] = scan_all([(steady(entries).node(), 0)], executor := Executor())
        assert (found.replica.last_index, found.replica.problems) == (entries, ())
        assert max(executor.read) <= 10_000 < sum(executor.read)


def test_a_summary_has_no_row_for_each_entry():
    world = ReplicaStorage()
    world.create()
    append(world, 200)
    directory = Directory.of(world)
    scans = plan_scan(directory.names(), directory.open).files.values()
    assert sum(len(each.run(directory.open).runs) for each in scans) <= 3


def test_a_small_replica_takes_one_task():
    scan_all([(steady(40).node(), 0)], executor := Executor())
    assert len(executor.read) == 1


@pytest.mark.parametrize("change", ["compaction", "new segments"])
def test_a_node_that_works_between_the_tasks_shows_no_damage(change, monkeypatch):
    monkeypatch.setattr(divided_jobs, "TASK_BYTES", 1)
    world = make()
    directory = Directory.of(world)
    run_pass(world, set()) if change == "compaction" else append(world, 20)

    def run(tasks):
        results = divided_jobs.run_here(tasks)
        directory.clear()
        directory.update(Directory.of(world))
        return results

    [found] = scan_all([(directory.node(running=True), 0)], run)
    assert found.replica.problems == found.replica.repaired == ()
    assert len(entries_of(directory, found.replica)) == found.replica.last_index >= 60


def with_kept(batches, *, per_piece):
    """A replica whose log begins after these batches."""
    world, pieces, data = ReplicaStorage(1, sizes=Sizes(2_048, 2_048, 0)), [], b""
    world.create()
    meta = SnapshotMeta(batches[-1].index, 1, bytes(16), 0, MEMBERS)
    world.write_and_sync(0, reset=install(world, meta))
    for at in range(0, len(batches), per_piece):
        part = batches[at : at + per_piece]
        piece, more = encode_piece(
            formats.PlacementKey(queue=5, partition=3, arrival=0), part, file=1, position=len(data)
        )
        pieces, data = [*pieces, piece], data + more
    checksum, rows = formats.encode_rows(pieces)
    manifest = small_file.encode(
        formats.encode_manifest(formats.KeptManifest(complete_through=0, checksums={1: checksum}))
    )
    return Directory(Directory.of(world) | {formats.file_name(1): data + rows, "kept": manifest})


@pytest.mark.parametrize("entries", [60, 600])
@pytest.mark.parametrize("has_log", [False, True])
def test_kept_batches_are_compared_once_each_in_tasks_of_bounded_size(entries, has_log, monkeypatch):
    rng, log = random.Random(entries), steady(entries + 1)
    parts = log_parts(log, scan(log.node(), 0).replica, entries)
    batches = [each for part in parts for _, each in part.batches()]
    wrong = rng.sample(range(entries), entries // 2)
    altered = [replace(b, data=batch(-1)) if b.base_offset in wrong else b for b in batches]
    nodes = {
        "a": log if has_log else with_kept(batches, per_piece=7),
        "b": with_kept(altered, per_piece=4),
        "sparse": with_kept(batches[:: entries // 5], per_piece=5),
    }
    found = {name: scan(each.node(), 1) for name, each in nodes.items()}
    group = {name: ComparedReplica(each.directory, each.replica, each.kept) for name, each in found.items()}
    [[whole]] = differences([group])
    assert (whole.queue, whole.partition, whole.offset) == (5, 3, min(wrong))
    assert whole.detail.startswith(f"{len(wrong)} kept batches differ")

    monkeypatch.setattr(divided_jobs, "TASK_ROWS", 15)
    assert differences([group], executor := Executor()) == [[whole]]
    assert scan_all([(nodes["b"].node(), 1)], executor) == [found["b"]]
    assert max(executor.read) < 20_000 < sum(executor.read)
