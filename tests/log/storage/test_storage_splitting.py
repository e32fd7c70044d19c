"""Kept files hold only the live messages of mostly dead batches."""

import random
from itertools import pairwise
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from storage_world import SeededEntropy, VirtualTime

from raftq.base.batch import HEADER_BYTES, Batch, codecs, encode
from raftq.base.batch.format import CHECKED_BYTES, checksum
from raftq.broker.queue.structures.ranges import union
from raftq.log.machine import PartitionRetention
from raftq.log.storage.disk_space import Sizes
from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.kept import merging
from raftq.log.storage.kept.kept_format import MANIFEST, PlacementKey
from raftq.log.storage.kept.kept_store import KeptStore
from raftq.log.storage.kept.splitting import BatchSplitter, LiveOffsets, PartlyLiveBatch
from raftq.log.storage.listings import FileListings
from raftq.sim.environment.sim_disk import SimDisk, SimulatedCrash

KEY = PlacementKey(queue=7, partition=2, arrival=0)
COUNT = 20


def body(offset, size=1_000):
    return b"<%d>" % offset + random.Random(offset).randbytes(size // 2).hex().encode()


def batch_at(base, count=COUNT, *, body=body, **options):
    bodies = [body(offset) for offset in range(base, base + count)]
    data = encode(bodies, queue=KEY.queue, partition=KEY.partition, **options)
    return StoredBatch(base, count, index=100 + base, log_time=5_000 + base, data=data)


def singles(whole, *offsets):
    reader = Batch(whole.data)
    return [whole.single(offset, reader.single(offset - whole.base_offset)) for offset in offsets]


def with_invalid_payload(whole):
    head = whole.data[:CHECKED_BYTES]
    payload = whole.data[HEADER_BYTES:-100] + b"\xff" * 100
    return replace(whole, data=head + checksum(head, payload).to_bytes(8, "little") + payload)


class Replica:
    """A store of kept files on a simulated disk. It is also the state machine that the store asks."""

    passing = None

    def __init__(self, live=(), **options):
        self.live = set(live)
        self.needed = set()
        self.kept = PartitionRetention(KEY.queue, KEY.partition, 0, 0, None, None, **options)
        self.time = VirtualTime()
        self.disk = SimDisk(self.time.call_later, SeededEntropy(1))
        self.disk.make_directory("group")
        self.disk.sync_directory("")
        self.open()

    def open(self):
        self.store = KeptStore(
            self.disk,
            "group",
            contents=SimpleNamespace(base=SimpleNamespace(index=0), resets=0),
            damage=SimpleNamespace(note=lambda _: None),
            marks=SimpleNamespace(shortage=None, commit_index=0, synced_commit_index=0),
            listings=FileListings(self.disk, "group"),
            sizes=Sizes(),
        )
        self.store.machine = self

    def kept_of(self, queue, partition):
        return self.kept

    def first_needed(self, queue, partition, start, stop):
        return min(self.needed.intersection(range(start, stop)), default=None)

    def find_live(self, key, start, stop):
        return list(union((offset, offset + 1) for offset in self.live if start <= offset < stop))

    def run(self, steps):
        while True:
            try:
                if not next(steps):
                    self.time.run()
            except StopIteration as end:
                return end.value

    def write(self, add):
        with self.store.writing() as writer:
            self.run(add(BatchSplitter(self.store, writer)))
            self.run(self.store.commit(writer))

    def copy(self, *batches):
        live = LiveOffsets(self.find_live(KEY, 0, 1 << 32))
        self.write(lambda splitter: splitter.add_copied(KEY, list(batches), live))

    def fetch(self, *batches):
        self.write(lambda splitter: splitter.add_fetched(KEY, batches, self.find_live))

    def merge(self):
        """Carry out a plan, and return it."""
        merges = self.run(merging.plan(self.store, self.find_live))
        for numbers in merges:
            self.run(merging.merge(self.store, numbers, self.find_live))
        return merges

    def erase(self):
        return self.run(merging.erase(self.store, self.find_live))

    def complete(self):
        declare_complete = self.store.begin_check()
        self.run(self.store.reread_damage())
        declare_complete()

    def read(self, start=0):
        files = self.store.files
        return [each for part in files.slices(KEY, start, 1 << 32) for each in files.read(part)]

    @property
    def stored_messages(self):
        return sum(piece.messages for piece in self.store.files.pieces(KEY, 0, 1 << 32))

    def has_bytes(self, marker):
        return any(marker in self.disk.contents(path) for path in self.disk.paths())


@pytest.mark.parametrize("seed", range(5))
def test_partly_live_batches_are_those_of_a_model(seed):
    draw = random.Random(seed)
    for _ in range(100):
        bases = sorted(draw.sample(range(2, 60, 5), 6))
        counts = [draw.randint(1, 5) for _ in bases]
        edges = sorted(draw.sample(range(65), 10))
        ranges = [pair for pair in pairwise(edges) if draw.random() < 0.6]
        offsets = {offset for pair in ranges for offset in range(*pair)}
        expected = []
        for row, (base, count) in enumerate(zip(bases, counts, strict=True)):
            shared = offsets.intersection(range(base, base + count))
            within = LiveOffsets(ranges).within(base, base + count)
            assert {offset for pair in within for offset in range(*pair)} == shared
            if 0 < len(shared) < count:
                expected.append(PartlyLiveBatch(row, len(shared), is_first_live=base in offsets))
        assert LiveOffsets(ranges).partly_live(bases, counts) == expected


@pytest.mark.parametrize("compression", ["none", "lz4", "zstd"])
@pytest.mark.parametrize("when", ["copy", "merge"])
def test_a_mostly_dead_batch_is_split(compression, when):
    first, second = (batch_at(base, compression=compression) for base in (0, COUNT))
    replica = Replica([7, 8, 39] if when == "copy" else range(2 * COUNT))
    replica.copy(first, second)
    if when == "merge":
        assert replica.read() == [first, second]
        assert not replica.merge()
        replica.live = {7, 8, 39}
        assert replica.merge()
    assert replica.read() == singles(first, 7, 8) + singles(second, 39)
    assert not replica.has_bytes(b"<9>")
    assert not replica.merge()


@pytest.mark.parametrize("live", [[0, 5], range(5, 15)], ids=str)
def test_a_batch_stays_whole_and_is_not_rewritten(live):
    replica = Replica(live)
    replica.copy(batch_at(0))
    assert replica.read() == [batch_at(0)]
    replica.open()
    assert not replica.merge()


def test_an_opted_in_partition_keeps_a_first_message_as_a_single():
    replica = Replica([0, 5], splits_first=True)
    replica.copy(batch_at(0))
    assert replica.read() == singles(batch_at(0), 0, 5)


@pytest.mark.parametrize("keeps_last", [False, True])
def test_a_log_with_keep_last_is_rewritten_at_a_fifth(keeps_last):
    replica = Replica(range(20), keeps_last=keeps_last)
    replica.copy(*[batch_at(offset, 1) for offset in range(20)])
    replica.live -= {1, 5, 9}
    assert not replica.merge()
    replica.live -= {12, 13}
    assert bool(replica.merge()) == keeps_last


def hard_batches(kind, monkeypatch):
    """Batches that look worth splitting, but are not split."""
    bases = range(0, 8 * COUNT, COUNT)
    if kind == "well compressed":
        shared = body(0, 8_000)
        return [batch_at(base, body=lambda _: shared, compression="zstd") for base in bases]
    batches = [batch_at(base, compression="zstd") for base in bases]
    if kind == "invalid":
        return list(map(with_invalid_payload, batches))
    monkeypatch.setitem(codecs._LIBRARIES, codecs.ZSTD, "not_installed")
    return batches


@pytest.mark.parametrize("kind", ["well compressed", "invalid", "no codec"])
def test_a_rewrite_that_frees_nothing_is_not_repeated(kind, monkeypatch):
    batches = hard_batches(kind, monkeypatch)
    replica = Replica(range(5, 8 * COUNT, COUNT))
    replica.copy(*batches)
    assert not replica.merge()
    replica.open()
    assert replica.merge()
    assert replica.read() == batches
    assert not replica.merge()
    replica.live = {5, 25, 45}
    assert replica.merge()
    assert replica.read() == batches[:3]


def test_a_step_encodes_few_singles(monkeypatch):
    encoded = []
    single = Batch.single
    monkeypatch.setattr(Batch, "single", lambda *given: encoded.append(1) or single(*given))
    replica = Replica(range(5_000), splits_first=True)
    replica.copy(batch_at(0, 5_000, body=lambda _: b"x"))
    replica.live.remove(1)
    for size in merging.erase(replica.store, replica.find_live):
        assert len(encoded) <= 64
        encoded.clear()
        if not size:
            replica.time.run()
    assert replica.stored_messages == 4_999


@pytest.mark.parametrize("add", [Replica.copy, Replica.fetch])
def test_a_batch_is_not_stored_beside_its_singles(add):
    whole = batch_at(0)
    replica = Replica([7])
    replica.copy(whole)
    add(replica, whole)
    assert len(replica.store.files.files) == 1
    replica.live = set(range(COUNT))  # The audit retention was raised.
    add(replica, whole)
    assert replica.read() == singles(whole, *range(1, COUNT))
    assert replica.stored_messages == COUNT - 1


def test_a_second_copy_does_not_split_a_batch_that_is_stored_whole():
    replica = Replica(range(COUNT))
    replica.copy(batch_at(0))
    replica.live = {7}
    replica.copy(batch_at(0))
    assert replica.stored_messages == 2 * COUNT


def test_a_fetched_batch_is_stored_whole_even_if_it_seems_dead():
    replica = Replica([7])
    replica.fetch(batch_at(0), batch_at(COUNT))
    assert replica.read() == [batch_at(0), batch_at(COUNT)]


def test_a_needed_first_message_brings_its_batch_back():
    whole = batch_at(0)
    replica = Replica([7])
    replica.copy(whole)
    replica.live = replica.needed = {0, 7}
    replica.fetch(whole)
    assert replica.read() == [whole]
    assert replica.merge()
    assert replica.read() == [whole]
    assert replica.stored_messages == COUNT


@pytest.mark.parametrize("offsets", [(0, 7), (7, 19), (0,)], ids=str)
@pytest.mark.parametrize("is_whole_first", [False, True])
def test_reads_prefer_a_batch_to_its_singles(offsets, is_whole_first):
    whole, later = batch_at(0), batch_at(COUNT, 1)
    files = [[*singles(whole, *offsets), later], [whole]]
    replica = Replica([*offsets, COUNT], splits_first=True)
    for batches in reversed(files) if is_whole_first else files:
        replica.write(lambda splitter, batches=batches: splitter._writer.add(KEY, batches))
    for start in range(COUNT):
        assert replica.read(start) == [whole, later]
    replica.merge()
    assert replica.read() == [*singles(whole, *offsets), later]
    assert replica.stored_messages == len(offsets) + 1


@pytest.mark.parametrize("loses_manifest", [False, True])
def test_a_crash_at_any_write_of_a_split_leaves_each_message_once(loses_manifest):
    whole = batch_at(0)
    for operations in range(1, 100):
        replica = Replica(range(COUNT))
        replica.copy(whole)
        replica.live = {7, 9}
        replica.disk.crash_at = replica.disk.operations + operations
        try:
            replica.merge()
        except SimulatedCrash:
            replica.time.forget()
            replica.disk.power_loss()
        else:
            break
        for path in replica.disk.paths():
            if path.endswith(".tmp") or (loses_manifest and path.endswith(f"/{MANIFEST}")):
                replica.disk.lose_file(path)
        replica.open()
        assert replica.read() in ([whole], singles(whole, 7, 9))
        replica.complete()
        replica.merge()
        assert replica.read() == singles(whole, 7, 9)
        assert replica.stored_messages == 2
    assert 5 < operations < 99


def test_erasure_drops_every_dead_message_and_then_writes_nothing():
    whole = batch_at(0)
    replica = Replica(range(2 * COUNT + 1), splits_first=True)
    replica.copy(whole, batch_at(COUNT))
    replica.copy(batch_at(2 * COUNT, 1))
    replica.live -= {3, 2 * COUNT}
    assert replica.has_bytes(b"<3>")
    assert replica.erase() == ""
    assert not replica.has_bytes(b"<3>")
    assert not replica.has_bytes(b"<40>")
    assert replica.read() == [*singles(whole, 0, 1, 2, *range(4, COUNT)), batch_at(COUNT)]
    operations = replica.disk.operations
    assert replica.erase() == ""
    assert replica.disk.operations == operations


@pytest.mark.parametrize("kind", ["invalid", "no codec"])
def test_erasure_reports_a_batch_that_it_cannot_unpack(kind, monkeypatch):
    stuck, *_ = hard_batches(kind, monkeypatch)
    replica = Replica(range(2 * COUNT), splits_first=True)
    replica.copy(stuck, batch_at(COUNT))
    replica.live -= {3, 23}
    assert "cannot be unpacked" in replica.erase()
    assert not replica.has_bytes(b"<23>")
    operations = replica.disk.operations
    assert "cannot be unpacked" in replica.erase()
    assert replica.disk.operations == operations
    replica.live -= set(range(COUNT))
    assert replica.erase() == ""


def test_erasure_waits_for_the_opt_in():
    replica = Replica([0, 5])
    replica.copy(batch_at(0))
    assert "until its group has erasure" in replica.erase()
    assert replica.read() == [batch_at(0)]
    replica.kept = replica.kept._replace(splits_first=True)
    assert replica.erase() == ""
    assert replica.read() == singles(batch_at(0), 0, 5)


def test_erasure_waits_for_a_repair_and_deletes_the_files_that_it_protected():
    replica = Replica(range(COUNT), splits_first=True)
    replica.copy(batch_at(0))
    with_dead = replica.disk.contents("group/000000000001.kept")
    replica.live.remove(3)
    assert replica.erase() == ""
    unlisted = replica.disk.open("group/000000000001.kept", create=True)
    unlisted.write(0, [with_dead])
    unlisted.close()
    assert "has not been deleted" in replica.erase()
    replica.open()
    declare_complete = replica.store.begin_check()
    assert "repaired" in replica.erase()
    declare_complete()
    assert replica.erase() == ""
    assert not replica.has_bytes(b"<3>")
