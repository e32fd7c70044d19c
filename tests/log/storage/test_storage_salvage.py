"""The salvage of a log uses every entry that is confirmed, and none that a later leader may have replaced."""

import tracemalloc

import pytest

from raftq.base import batch
from raftq.base.env.disk import RealDisk
from raftq.broker.server.replicas.salvaged_log import write_snapshot
from raftq.log.raft import Membership
from raftq.log.raft.entry import COMMANDS, GENESIS, Command, build, without_bodies
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage.entry_flips import correct_entry
from raftq.log.storage.patch import Patch, encode, patch_name
from raftq.log.storage.salvage import SalvagedLog
from raftq.log.storage.segment import AppendedState, Appender, encode_reset, encode_truncate, segment_name

INCARNATION = 7
MEMBERS = Membership((1, 2, 3))
START = SnapshotMeta(0, 0, GENESIS, 0, MEMBERS)


def following(previous, *terms, body=None):
    """One entry for each term. Its body names its index and term."""
    entries = []
    for term in terms:
        index = previous.index + 1
        command = Command(b"command", body or b"<entry %d, term %d>" % (index, term))
        previous = build(
            previous_chain=previous.chain, index=index, term=term, kind=COMMANDS, log_time=0, commands=[command]
        )
        entries.append(previous)
    return entries


class Directory:
    """A replica's files, written by hand."""

    def __init__(self, path):
        self.path = path / "group-1"
        self.disk = RealDisk(str(path))
        self.disk.make_directory("group-1")
        self.appender = Appender(incarnation=INCARNATION, boot=1)
        file = self.disk.open(f"group-1/{segment_name(1)}", create=True)
        self.appender.begin(file, sequence=1, segment_bytes=1 << 20)
        self.term = 0
        self.unit([encode_reset(START)], last=START, commit=START)

    def unit(self, records, *, last, commit):
        self.term = max(self.term, last.term)
        state = AppendedState(self.appender.number + 1, self.term, 0, *last[:2], last.chain)
        return self.appender.append(
            records,
            sum(map(len, records)),
            flags=0,
            records=len(records),
            synced_through=self.appender.number,
            commit_index=commit.index,
            commit_chain=commit.chain,
            state=state,
        )

    def write(self, entries, *, commit=START, truncates=False):
        records = [encode_truncate(entries[0].index)] if truncates else []
        records += [b"".join(entry.vectors) for entry in entries]
        return self.unit(records, last=entries[-1], commit=commit)

    def snapshot(self, entry, *, resets=False):
        meta = SnapshotMeta(entry.index, entry.term, entry.chain, 0, MEMBERS)
        write_snapshot(self.disk, "group-1", meta, [b"state"], incarnation=INCARNATION)
        if resets:
            self.unit([encode_reset(meta)], last=meta, commit=meta)

    def zero(self, start, stop):
        self.appender.file.write(start, (bytes(stop - start),))

    def position(self, data):
        return (self.path / segment_name(1)).read_bytes().index(data)

    def salvage(self):
        log = SalvagedLog(self.disk, "group-1")
        return log, [entry.chain for copy, entry in log.entries(0) if copy.is_intact]


@pytest.fixture
def directory(tmp_path):
    directory = Directory(tmp_path)
    yield directory
    directory.appender.file.close()


def chains(entries):
    return [entry.chain for entry in entries]


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_replaced_entry_is_not_used_when_its_replacement_is_lost(directory, has_snapshot):
    common = following(START, 1, 1)
    replaced = following(common[-1], 1, 1)
    real = following(common[-1], 2, 2, 2)
    directory.write(common)
    directory.write(replaced, commit=common[-1])
    lost = directory.write(real[:2], commit=common[-1], truncates=True)
    directory.write(real[2:], commit=real[-1])
    directory.zero(lost.position, lost.end)
    if has_snapshot:
        directory.snapshot(real[-1])
    log, used = directory.salvage()
    assert used == chains([*common, real[-1]])
    assert (log.last.index, log.known_index) == (5 if has_snapshot else 2, 5)


@pytest.mark.parametrize(("snapshot_term", "kept"), [(1, 4), (2, 2)])
def test_unmarked_entries_before_a_reset_are_used_if_the_leader_is_the_same(directory, snapshot_term, kept):
    entries = following(START, 1, 1, 1, 1, 1, snapshot_term)
    directory.write(entries[:4], commit=entries[1])
    directory.snapshot(entries[-1], resets=True)
    assert directory.salvage()[1] == chains(entries[:kept])


def test_a_log_that_disagrees_with_the_snapshot_vouches_for_nothing(directory):
    common = following(START, 1)
    directory.write([*common, *following(common[-1], 1, 1, 1)], commit=common[-1])
    directory.snapshot(following(common[-1], 2, 2)[-1])
    log, used = directory.salvage()
    assert (log.base.index, log.last.index) == (3, 3)
    assert used[0] == common[0].chain
    assert [index for index in log.confirmed if index <= 3] == [1]


def test_a_damaged_unit_keeps_its_other_entries(directory):
    entries = following(START, *[1] * 9)
    directory.write(entries)
    directory.snapshot(entries[-1])
    directory.unit([], last=entries[-1], commit=entries[-1])
    for entry, size in (entries[2], 30), (entries[5], entries[5].size):
        position = directory.position(entry.vectors[0])
        directory.zero(position, position + size)
    # Without its predecessor's chain hash, nothing can verify the entry after a gap.
    log, used = directory.salvage()
    assert used == chains([*entries[:2], *entries[4:5], *entries[7:]])
    assert list(log.confirmed) == [1, 2, 4, 5, 7, 8, 9]


def test_an_older_snapshot_does_not_limit_what_later_entries_of_its_term_confirm(directory):
    entries = following(START, 1, 1, 1, 1, 1, 1, 2)
    directory.write(entries)
    directory.snapshot(entries[0])
    directory.snapshot(entries[-1])
    position = directory.position(entries[3].vectors[0])
    directory.zero(position, position + 30)
    assert directory.salvage()[1] == chains([*entries[:3], *entries[5:]])


def test_a_damaged_body_at_the_end_of_a_term_costs_no_earlier_entry(directory):
    """A patch has no commit marks."""
    entries = following(START, 1, 2, 2, 2, 3)
    directory.snapshot(entries[-1], resets=True)
    data = b"".join(encode(Patch(GENESIS, tuple(entries)), INCARNATION))
    (directory.path / patch_name(1, 5)).write_bytes(data.replace(b"<entry 4", b"=entry 4"))
    assert directory.salvage()[1] == chains([*entries[:3], entries[4]])


def test_an_entry_inside_a_message_is_not_taken_for_a_lost_one(directory):
    first = following(START, 1)
    foreign = following(START, 1, 1, 1, body=b"another cluster's")
    carrier = following(first[-1], 1, body=b"".join(b"".join(each.vectors) for each in foreign))
    last = following(carrier[-1], 1)
    for entries in first, carrier, last:
        directory.write(entries, commit=entries[-1] if entries is not carrier else first[-1])
    directory.snapshot(last[-1])
    position = directory.position(carrier[0].vectors[0])
    directory.zero(position, position + 60)
    assert directory.salvage()[1] == chains([*first, *last])


def test_a_patch_is_used_although_the_entry_after_it_is_lost(directory):
    entries = following(START, *[1] * 6)
    directory.snapshot(entries[-1], resets=True)
    patch = Patch(entries[0].chain, tuple(entries[1:4]))
    (directory.path / patch_name(2, 4)).write_bytes(b"".join(encode(patch, INCARNATION)))
    assert directory.salvage()[1] == chains(entries[1:4])


def publish(body):
    return Command(batch.encode_stamp(1, 0, 0, 1), batch.encode([body], queue=1, partition=0))


def entry_of(commands):
    return build(previous_chain=GENESIS, index=1, term=1, kind=COMMANDS, log_time=0, commands=commands)


@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_flipped_bit_is_corrected_in_any_part_of_an_entry(is_compacted):
    entry = entry_of([publish(b"one"), Command(b"ack", b"a body that is no batch")])
    if is_compacted:
        entry = without_bodies(entry, lambda header: header != b"ack")
    intact = b"".join(entry.vectors)
    table_end = 72
    for position in (*range(table_end), *range(table_end, len(intact), 7)):
        data = bytearray(intact)
        data[position] ^= 0x80 >> (position + 1) % 4
        assert correct_entry(data, 0, GENESIS, in_bodies=True), position
        assert data == intact


@pytest.mark.parametrize("part", ["stamp", "body"])
def test_a_flipped_bit_is_corrected_in_a_full_entry(part):
    """Trying each bit against the whole entry would not get that far."""
    last = publish(bytes(255 * 1024) + b"the end")
    entry = entry_of([*[publish(bytes(2_000))] * 400, last])
    intact = b"".join(entry.vectors)
    data = bytearray(intact)
    data[intact.rindex(last.header if part == "stamp" else b"the end") + 5] ^= 4
    assert correct_entry(data, 0, GENESIS, in_bodies=True)
    assert data == intact


def test_two_flipped_bits_are_left_as_they_are():
    data = bytearray(b"".join(entry_of([publish(b"body"), Command(b"ack")]).vectors))
    for part in b"body", b"ack":
        data[data.index(part)] ^= 1
    damaged = bytes(data)
    assert not correct_entry(data, 0, GENESIS, in_bodies=True)
    assert data == damaged


def test_an_entry_takes_little_memory(directory):
    entries = following(START, *[1] * 2_000)
    for entry in entries:
        directory.write([entry], commit=entry)
    tracemalloc.start()
    try:
        log = SalvagedLog(directory.disk, "group-1")
        held_bytes, _peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert log.last.index == len(entries)
    assert held_bytes < 300 * len(entries)
