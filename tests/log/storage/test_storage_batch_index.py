"""The batch and entry indexes agree with a plain list, however they came to what they hold."""

import random
from collections import Counter
from typing import NamedTuple

import pytest
from storage_world import Writer, publish
from support.allocations import traced

from raftq.base.batch import encode, encode_stamp
from raftq.log.raft import Command
from raftq.log.raft.entry import without_bodies
from raftq.log.storage import batch_index
from raftq.log.storage.batch_index import BatchIndex, stamped
from raftq.log.storage.entry_index import PATCH
from raftq.log.storage.patch import PATCH_HEADER_BYTES, Patch
from raftq.log.storage.replay import NO_BASE, LogContents

KEY = (5, 3)


def is_empty(batches):
    """`ever_held` outlives the batches on purpose, until compaction deletes their files."""
    return not any(getattr(batches, name) for name in BatchIndex.__slots__ if name != "ever_held")


class Row(NamedTuple):
    partition: int
    base: int
    count: int
    location: tuple
    index: int


class Model:
    """Changes a `LogContents`, and records where each entry and batch is."""

    def __init__(self, seed=0):
        self.chance, self.contents, self.writer = random.Random(seed), LogContents(), Writer()
        self.entries, self.commands, self.locations, self.rows = {}, {}, {}, {}
        self.offsets = Counter()
        self.segment, self.position, self.file = 1, 100, PATCH

    def command(self, partition, arrival):
        count, base = self.chance.randint(1, 3), self.offsets[partition]
        self.offsets[partition] += count
        body = encode([self.chance.randbytes(20)] * count, queue=5, partition=partition)
        return Command(encode_stamp(5, partition, base, count, arrival), body)

    def store(self, entry, file, position):
        data = b"".join(map(bytes, entry.vectors))
        self.locations[entry.index] = (file, position, entry.size)
        rows = self.rows[entry.index] = []
        for command in self.commands[entry.index]:
            _, partition, start, stop = stamped(command.header)
            if command.body in data:
                location = (file, position + data.index(command.body), len(command.body))
                rows.append(Row(partition, start, stop - start, location, entry.index))

    def append(self, partitions, *, arrival=0, lost=False):
        contents = self.contents
        index = contents.entries.last_index + 1
        commands = self.commands[index] = [self.command(each, arrival) for each in partitions]
        entry = self.entries[index] = self.writer.entry(commands, index, bytes(16))
        if lost:
            contents.entries.skip_to(index, self.segment, self.position)
        else:
            contents.entries.append(1, self.segment, self.position, entry.size)
            contents.batches.add_entry(entry.vectors[0], self.segment, self.position)
            self.store(entry, self.segment, self.position)
        self.position += entry.size

    def patch(self, first, last, dead=0):
        entries = [
            without_bodies(self.entries[index], lambda _: self.chance.random() < dead)
            for index in range(first, last + 1)
        ]
        self.file, position = self.file + 1, PATCH_HEADER_BYTES
        self.contents.patch(self.file, Patch(bytes(16), tuple(entries)))
        for entry in entries:
            self.store(entry, self.file, position)
            position += entry.size

    def lose(self, first, last):
        self.contents.lose(first, last)
        for index in range(first, last + 1):
            if self.locations.pop(index, (0,))[0] >= PATCH:
                del self.rows[index]

    def release(self, through):
        self.contents.drop_through(NO_BASE._replace(index=through))
        self.keep(lambda index: index > through)

    def truncate(self, start):
        self.contents.truncate(start)
        self.keep(lambda index: index < start)

    def keep(self, wanted):
        self.rows = {index: rows for index, rows in self.rows.items() if wanted(index)}
        self.locations = {index: at for index, at in self.locations.items() if wanted(index)}

    def step(self):
        chance, entries = self.chance, self.contents.entries
        what, low, high = chance.random(), entries.first_index, entries.last_index
        if what < 0.6 or low > high:
            partitions = [0] * 7 if what < 0.1 else chance.choices((0, 1), k=chance.randint(1, 3))
            self.append(partitions, lost=chance.random() < 0.15)
            return
        first = chance.randint(low, high)
        last = min(high, first + chance.randrange(6))
        if what < 0.65:
            self.segment, self.position = self.segment + 1, 100
        elif what < 0.83:
            self.patch(first, last, chance.choice((0, 0.5, 1)))
        elif what < 0.88:
            self.lose(first, last)
        elif what < 0.93:
            self.truncate(max(first, high - 3))
        else:
            self.release(min(first, low + chance.randrange(4)))

    def check_files(self, rows):
        batches, entries = self.contents.batches, self.contents.entries
        for index in self.entries:
            assert entries.location(index) == self.locations.get(index)
            is_stored = entries.first_index <= index <= entries.last_index
            assert entries.is_lost(index) == (is_stored and index not in self.locations)
        files = {each: batches.runs_of(each) for each in range(self.segment + 1)}
        assert [row[:4] for row in rows] == sorted(
            (run.partition, base, count, (file, position, length))
            for file, runs in (files | batches.runs_in_patches()).items()
            for run in runs
            for base, count, position, length in zip(*run[2:6], strict=True)
        )

    def check_lookups(self, key, rows):
        batches, entries, below = (self.contents.batches, self.contents.entries, self.chance.randrange)
        start, size = below(self.offsets[key[1]] + 2), below(3_000)
        stop, index = start + below(40), below(entries.last_index + 1)

        def total(some):
            return sum(row.location[2] for row in some)

        assert batches.stored_bytes(*key) == total(rows)
        ends = [row.base + row.count for row in rows]
        assert batches.bounds(*key) == ((rows[0].base, ends[-1]) if rows else None)
        too_old = [end for at, end in enumerate(ends) if total(rows[at:]) > size]
        assert batches.begin_of_newest(*key, size) == max(too_old, default=0)
        before = [None] + [row.location for row in rows if row.base < start]
        after = [row for row in rows if row.base + row.count > start]
        assert batches.around(*key, start) == (before[-1], after[0].location if after else None)
        assert [
            (base, count, (file, position, length))
            for file, *columns in batches.find(*key, start, stop, size)
            for base, count, position, length in zip(*columns, strict=True)
        ] == [
            row[1:4] for at, row in enumerate(after) if row.base < stop and (not at or total(after[: at + 1]) <= size)
        ]
        first = min((row.base for row in rows if row.index > index), default=None)
        assert batches.first_after(*key, index, lambda at: entries.index_at(*at[:2])) == first


@pytest.mark.parametrize("seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(5, 20))])
def test_lookups_agree_with_a_list_after_random_changes(seed):
    model, unused = Model(seed), []
    model.contents.entries.on_patch_unused = unused.append
    for _ in range(200):
        model.step()
        rows = sorted(row for rows in model.rows.values() for row in rows)
        model.check_files(rows)
        for each in 0, 1:
            model.check_lookups((5, each), [row for row in rows if row.partition == each])
        used = {file for file, _, _ in model.locations.values() if file >= PATCH}
        assert sorted([*used, *unused]) == list(range(PATCH + 1, model.file + 1))
    model.release(model.contents.entries.last_index)
    assert is_empty(model.contents.batches)


def test_truncation_undoes_a_repaired_arrival_but_not_a_released_or_noted_one():
    model = Model()
    batches = model.contents.batches
    batches.note_arrival((6, 0, 4))
    for arrival in 1, 1, 2:
        model.append([3], arrival=arrival)
    model.patch(3, 3)
    model.release(1)
    model.truncate(2)
    assert (batches.arrival(*KEY), batches.arrival(6, 0)) == (1, 4)


def test_an_arrival_is_forgotten_once_its_partition_and_all_its_batches_are_gone():
    model = Model()
    batches = model.contents.batches
    model.append([3])
    batches.note_arrival((*KEY, 2))
    batches.forget_arrivals(lambda *_: True)
    model.release(1)
    batches.forget_arrivals(lambda *key: key != KEY)
    assert batches.arrival(*KEY) == 2
    batches.forget_arrivals(lambda *_: True)
    assert is_empty(batches)


def test_a_batch_in_a_patch_takes_about_twenty_bytes():
    model, index = Model(), BatchIndex()
    for _ in range(1_000):
        model.append([3] * 4)
    heads = [(entry.vectors[0], 1_000 * at) for at, entry in model.entries.items()]
    with traced(__file__) as kept:
        index.add_patch(PATCH, batch_index.batch_runs(heads), [])
        assert 15 * 4_000 < kept() < 25 * 4_000


def test_bytes_are_counted_by_segments_and_not_by_batches(monkeypatch):
    """A log may hold millions of small ones, and this is asked while others wait."""
    index, writer = BatchIndex(), Writer()
    body = encode([b"x"], queue=5, partition=3)
    commands = [publish(*KEY, offset, body, 1) for offset in range(100)]
    head = writer.entry(commands, 1, bytes(16)).vectors[0]
    for segment in range(1, 9):
        index.add_entry(head, segment, 100)
    for run in index._current(*KEY):
        run.lengths = None
    assert index.begin_of_newest(*KEY, 1 << 30) == 0


def test_many_batches_are_found_as_one_by_one(monkeypatch):
    """An entry of nothing but batches of one partition is read in another way than others."""
    chance, writer = random.Random(5), Writer()
    bodies = [encode([bytes(size)], queue=5, partition=3) for size in range(40)]

    def found(commands, many):
        monkeypatch.setattr(batch_index, "_MANY", many)
        index = BatchIndex()
        head = writer.entry(commands, 1, bytes(16)).vectors[0]
        for segment, position in ((1, 100), (1, 9_000), (2, 50)):
            index.add_entry(head, segment, position)
        sizes = index.stored_bytes(*KEY)
        return [index.runs_of(segment) for segment in (1, 2)], sizes

    plain = [publish(*KEY, 2**40 + 7 * at, chance.choice(bodies), at + 1) for at in range(20)]
    others = [
        publish(5, 4, 3, bodies[0], 1),
        publish(6, 3, 3, bodies[0], 1),
        publish(*KEY, 3, b"", 1),
        Command(b"\x02" + bytes(31), b"no batch"),
        Command(b"\x02", b""),
    ]
    for odd in ([], *([each] for each in others)):
        for at in 0, chance.randrange(len(plain)):
            commands = plain[:at] + odd + plain[at:]
            assert found(commands, 1) == found(commands, 1_000)
