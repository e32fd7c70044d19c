"""Checks that every acknowledged message is in the log, or was settled before it was compacted.

The log is compared with the clients' ledgers. There are five outcomes:

    present    The message is in the acknowledged entry, which the chain value identifies. The entry may
               be past the commit mark, as the newest are when nodes were killed.
    released   The acknowledged entry has a digest in place of the body, which was settled and compacted.
    unchecked  No log has the entry, and none has to: it was truncated, or lies outside an archive. The
               offsets may have gone to other messages after a loss, so this does not count as checked.
    missing    The message is absent, is in another entry, has another body, or has an offset that was
               also acknowledged to another sender. This is a violation. So is a message that an archive shows
               to have been lost, as in a restore.
    phantom    The message is in the log and not in the ledger, although its producer is. If the ledger
               names no producers for a queue, every message of that queue counts.

The ledger has a digest of the bodies and the log has one of the whole batch, so they cannot be compared.
But the acknowledged chain value covers the batch, which proves that a compacted batch is what was sent.

A batch in a kept file has no chain value. It is present if it has the acknowledged offsets and bodies.

A receipt names the entry in the group that had the partition then. If that entry or its body is gone, the
imported copy is compared with the ledger. A retry after a move gets a receipt that names the entry in which
the new group loaded the partition's state.

A send with an unknown outcome may be in the log, and is in no ledger. So a phantom is a violation only
if the user declares the ledger complete, meaning that every send was acknowledged.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from raftq.queue.structures.ranges import RangeSet, union
from raftq.spark.audits.buckets import BatchRecord
from raftq.spark.audits.history import CompactionBound
from raftq.spark.audits.stored import StoredSummary
from raftq.spark.audits.tally import Tally
from raftq.spark.ledger import Row, Survey
from raftq.spark.logs.offset_buckets import offsets_of
from raftq.spark.report import Finding
from raftq.spark.shuffle import Key, Shuffle

NAME: Final = "acknowledged"

_UNRECORDED: Final = (
    "{} messages are in the log without being in the ledger, the first here: they were sent later, "
    "never acknowledged, or recorded elsewhere"
)
_UNKNOWN_PRODUCER: Final = (
    "{} compacted messages are in no row of the ledger, the first here: their producer is no longer "
    "known"
)
_UNCHECKED: Final = (
    "{:,} acknowledged messages are unchecked: these logs do not hold their entries, so they show "
    "neither that they were stored nor that they were lost"
)


class LogEnd(NamedTuple):
    """The last entry that an archive has of a group. A `term` of 0 is unknown."""

    index: int  # type: ignore[assignment]  # Shadows tuple.index.
    term: int


@dataclass(frozen=True)
class LogExtent:
    """Which entries the logs hold, and which may rightly be absent."""

    held: Mapping[int, RangeSet]
    """The committed indexes that some replica has, by group."""
    loads: Collection[tuple[Any, ...]]
    """As in `StoredSummary`."""
    bounds: Mapping[tuple[int, int], Sequence[tuple[int, int, int]]]
    """By queue and partition: a group, and the last index and the end offset that it may lack."""
    unkept: Mapping[tuple[int, int], RangeSet]
    """The offsets that are needed and have no copy."""
    lasts: Mapping[int, Sequence[int]] = field(default_factory=dict)
    """For a timeline: the last index of each interval, by group."""
    ends: Mapping[int, LogEnd] | None = None
    """For an archive: where it ends, by group."""

    @classmethod
    def of(
        cls,
        logs: Sequence[StoredSummary],
        bounds: Iterable[CompactionBound],
        unkept: Mapping[tuple[int, int], RangeSet],
    ) -> "LogExtent":
        held: dict[int, RangeSet] = {}
        for each in logs:
            held[each.group] = union([*held.get(each.group, ()), *map(tuple, each.held)])
        by_partition: dict[tuple[int, int], list[tuple[int, int, int]]] = {}
        for group, queue, partition, index, end in bounds:
            by_partition.setdefault((queue, partition), []).append((group, index, end))
        return cls(
            held, {tuple(load) for each in logs for load in each.loads}, by_partition, unkept
        )

    def holds(self, group: int, index: int) -> bool:
        return group in self.held and self.held[group].overlaps(index, index + 1)

    def intervals_at(self, groups: Iterable[int], index: int) -> Iterator[tuple[int, int]]:
        for group in groups:
            if (lasts := self.lasts.get(group)) and self.holds(group, index):
                yield group, lasts[bisect_left(lasts, index)]

    def excuses(self, row: Row) -> bool:
        return any(
            (row.group < 0 or row.group == group)
            and row.index <= index
            and row.offset + row.count <= end
            and not self.holds(group, row.index)
            for group, index, end in self.bounds.get(row[:2], ())
        )

    def ends_before(self, row: Row) -> bool:
        """Whether the row's entry is newer than the archive."""
        if self.ends is None:
            return False
        bounds = self.bounds.get((row.queue, row.partition), ())
        groups = [row.group] if row.group >= 0 else [group for group, _, _ in bounds]
        return all(row.index > self.ends[each].index for each in groups if each in self.ends)

    def has_overtaken(self, row: Row) -> bool:
        """Terms never fall in a log. So an entry of an older term cannot follow its end, and is lost."""
        end = self.ends.get(row.group) if self.ends else None
        return end is not None and row.index > end.index and 0 < row.term < end.term

    def has_lost(self, row: Row) -> bool:
        lost = self.unkept.get(row[:2])
        return lost is not None and lost.overlaps(row.offset, row.offset + row.count)


@dataclass
class _Result:
    tally: Tally = field(default_factory=Tally)
    notes: dict[tuple[int, int, int, str], tuple[int, int]] = field(default_factory=dict)
    """By group, queue, partition and text: the first offset, and the number of messages."""

    def note(self, key: tuple[int, int, int, str], offset: int, count: int) -> None:
        first, before = self.notes.get(key, (offset, 0))
        self.notes[key] = min(first, offset), before + count


def acknowledged(
    shuffle: Shuffle, extent: LogExtent, ledger: Survey, *, is_complete: bool
) -> Tally:
    """Compare the rows and batches that were sent to `shuffle`."""
    total = _Result()
    for result in shuffle.reduce(partial(_check, extent, ledger, is_complete)):
        total.tally.merge(result.tally)
        for key, value in result.notes.items():
            total.note(key, *value)
    tally = total.tally
    if unchecked := tally.figures[NAME, "unchecked"]:
        tally.add(Finding(NAME, True, None, None, None, None, None, _UNCHECKED.format(unchecked)))
    for (group, queue, partition, text), (offset, count) in sorted(total.notes.items()):
        tally.add(Finding(NAME, True, None, group, queue, partition, offset, text.format(count)))
    return tally


def _check(
    extent: LogExtent, ledger: Survey, is_complete: bool, buckets: Iterable[tuple[Key, list[Any]]]
) -> _Result:
    result = _Result()
    for (queue, partition, number), items in buckets:
        # A row that was recorded twice must not be counted twice, or it could hide a missing message.
        rows = list(map(Row._make, {item for is_row, item in items if is_row}))
        rows.sort(key=lambda row: row[2:6])
        stored = (BatchRecord._make(item) for is_row, item in items if not is_row)
        bucket = _Bucket(offsets_of(number), stored, extent, result.tally)
        bucket.check(rows)
        for batch, offset, count in bucket.unrecorded():
            where = batch.group, queue, partition
            if not ledger.speaks_for(queue, batch.producer):
                if not batch.has_body and queue in ledger.queues:
                    result.note((*where, _UNKNOWN_PRODUCER), offset, count)
            elif is_complete:
                detail = (
                    f"phantom: {count} of {batch.count} messages of producer "
                    f"{'null' if batch.producer is None else batch.producer} in entry {batch.index} "
                    "were never acknowledged"
                )
                result.tally.add(Finding(NAME, False, None, *where, offset, detail))
                result.tally.failed.update(extent.intervals_at([batch.group], batch.index))
            else:
                result.note((*where, _UNRECORDED), offset, count)
    return result


def _distinct(stored: Iterable[BatchRecord], extent: LogExtent) -> list[BatchRecord]:
    """Each batch once, by index and offset. It has its body if any replica has that."""
    ranked = sorted(stored, key=lambda b: (b[:4], b.has_body, b.is_marked, b.run is not None))
    found = {b[:5]: b for b in ranked if b.chain or not extent.holds(b.group, b.index)}
    return list(found.values())


def _shared(batch: BatchRecord, start: int, stop: int) -> int:
    return max(min(stop, batch.offset + batch.count) - max(start, batch.offset), 0)


class _Bucket:
    """Judges the rows that begin in `offsets`, and the stored messages that lie in it."""

    def __init__(
        self, offsets: range, stored: Iterable[BatchRecord], extent: LogExtent, tally: Tally
    ) -> None:
        self._offsets, self._extent, self._tally = offsets, extent, tally
        stored = list(stored)
        self._lost_entries = {(each.index, each.chain) for each in stored if each.is_lost}
        self._batches = _distinct((each for each in stored if not each.is_lost), extent)
        self._chosen = {each.offset: each for each in self._batches if each.is_chosen}
        self._originals = {each.offset: each for each in self._batches if not each.is_imported}
        self._widest: dict[int, int] = {}
        for each in self._batches:
            self._widest[each.index] = max(each.count, self._widest.get(each.index, 0))
        self._recorded = Counter[BatchRecord]()

    def check(self, rows: Iterable[Row]) -> None:
        """`rows` are distinct, and sorted by offset."""
        receipts: dict[tuple[Any, ...], list[Row]] = {}
        reach = 0
        for row in rows:
            if self._offsets.start <= row.offset < reach:
                text = "an offset that was acknowledged before was acknowledged again"
                self._missing(row, None, f"{text} in entry {row.index}")
            reach = max(reach, row.offset + row.count)
            named = self._redirected(row)
            receipts.setdefault(named[:6], []).append(named)
        for same in receipts.values():
            batches = self._in_entry(same[0], same[0].index)
            self._record(same[0], batches)
            if same[0].offset in self._offsets:
                self._judge(same[0], {each.digest for each in same} - {None}, batches)

    def unrecorded(self) -> Iterator[tuple[BatchRecord, int, int]]:
        """The originals with messages that no row covers, their first offset, and how many those are."""
        start, stop = self._offsets.start, self._offsets.stop
        for each in self._batches:
            count = _shared(each, start, stop) - self._recorded[each]
            if count > 0 and not each.is_imported:
                yield each, max(each.offset, start), count

    def _names_a_move(self, row: Row) -> bool:
        return (row.queue, row.partition, row.index, row.chain) in self._extent.loads

    def _redirected(self, row: Row) -> Row:
        """If no log has the batch of a retry, it was compacted before the move, or `moves` reports it."""
        if self._names_a_move(row) and (batch := self._chosen.get(row.offset)):
            return row._replace(
                group=batch.group, index=batch.index, chain=batch.chain or row.chain
            )
        return row

    def _in_entry(self, row: Row, index: int) -> list[BatchRecord]:
        """The batches at `index` that have some of the row's offsets."""
        first = bisect_left(self._batches, (index, row.offset - self._widest.get(index, 0) + 1))
        stop = bisect_left(self._batches, (index, row.offset + row.count), first)
        return [each for each in self._batches[first:stop] if each.offset + each.count > row.offset]

    def _record(self, row: Row, batches: list[BatchRecord]) -> None:
        """A row that names a copy in another group also stands for the original."""
        original = self._originals.get(row.offset)
        if original and 0 <= row.group != original.group and row.index != original.index:
            batches = batches + self._in_entry(row, original.index)
        start = max(row.offset, self._offsets.start)
        stop = min(row.offset + row.count, self._offsets.stop)
        for each in batches:
            self._recorded[each] += _shared(each, start, stop)

    def _copy_digest(self, row: Row) -> int | None:
        """Of the row's batch, if only an imported or kept copy has its body."""
        copy = self._chosen.get(row.offset)
        if copy and (copy.is_imported or copy.chain is None) and copy.count == row.count:
            return copy.digest
        return None

    def _may_be_absent(self, row: Row, *, has_copy: bool) -> bool:
        is_excused = self._extent.excuses(row) or self._names_a_move(row)
        return is_excused and (has_copy or not self._extent.has_lost(row))

    def _was_lost(self, row: Row) -> bool:
        return (row.index, row.chain) in self._lost_entries or self._extent.has_overtaken(row)

    def _judge(self, row: Row, sent: set[int | None], batches: list[BatchRecord]) -> None:
        count, copy = row.count, self._copy_digest(row)
        anywhere, known, present, is_marked, digests = _found(row, batches)
        problem = None
        if sent and digests and len(sent | digests) > 1:
            problem = "the bodies are not those that were sent"
        elif copy is not None and sent - {copy}:
            problem = "the imported bodies are not those that were sent"
        elif known < count and self._was_lost(row):
            problem = "the cluster went on without that entry, as after a restore"
        elif known < count and not self._may_be_absent(row, has_copy=copy is not None):
            other = "the entry has another chain value than was acknowledged"
            problem = other if anywhere >= count else f"{known} are there"
        if problem:
            group = max((each.group for each in batches), default=row.group)
            text = (
                f"{count} messages from here on were acknowledged in entry {row.index}: {problem}"
            )
            self._missing(row, group if group >= 0 else None, text)
            self._tally.count(NAME, count, missing=count)
            return
        known, present = (
            (min(known, count), min(present, count)) if copy is None else (count, count)
        )
        self._tally.count(
            NAME,
            known,
            present=present,
            released=known - present,
            unchecked=count - known,
            unmarked=0 if is_marked else count,
            bodies_compared=count if sent and (digests or copy is not None) else 0,
        )
        if known < count and self._extent.ends_before(row):
            self._tally.count(NAME, 0, beyond_end=count - known)

    def _missing(self, row: Row, group: int | None, text: str) -> None:
        self._tally.add(Finding(NAME, False, None, group, *row[:3], f"missing: {text}"))
        groups = (g for g, *_ in self._extent.bounds.get(row[:2], ()) if row.group in (g, -1))
        self._tally.failed.update(self._extent.intervals_at(groups, row.index))


def _found(row: Row, batches: list[BatchRecord]) -> tuple[int, int, int, bool, set[int]]:
    """How many of a row's messages are at its index, in its entry, and there with their bodies;
    whether that entry is marked as committed; and the digests that cover exactly the row.
    """
    anywhere = known = present = 0
    is_marked, digests = True, set[int]()
    for each in batches:
        shared = _shared(each, row.offset, row.offset + row.count)
        anywhere += shared
        if each.chain in (None, row.chain):
            known += shared
            present += shared * each.has_body
            is_marked &= each.is_marked
            if each.digest is not None and each[1:3] == row[2:4]:
                digests.add(each.digest)
            elif each.run and each.run[:2] == row[2:4]:
                digests.add(each.run[2])
    return anywhere, known, present, is_marked, digests
