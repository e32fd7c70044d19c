"""Runs the audit `acknowledged`: each acknowledged send is in the log, or was settled before it was compacted.

A producer can keep a ledger, a file with a row for each acknowledged send: the offsets, the index and chain
hash (running hash) of the log entry that stored them, and optionally the Raft group and a digest of the
bodies. A shuffle brings the rows and the stored batches of one bucket, a fixed range of a partition's
offsets, to one task. Each message gets one of six outcomes:

    present    It is in the acknowledged entry, with its body. The entry may be past the commit index that
               the replica has recorded (its commit mark), as the newest are when nodes were killed.
    released   It is in the acknowledged entry, but compaction has replaced its batch with a digest. This is
               the report's name for it, and has nothing to do with a truncation, which removes whole entries.
    removed    It would be `released` or `unchecked`, but the state of its partition records that `keep_last` or
               `delete_key` has removed it. A removal only names an outcome, and never excuses a violation.
    unchecked  No log has the entry, and none has to: it was truncated, or lies outside an archive.
    missing    It is absent, is in another entry, has another body, or has an offset that was acknowledged
               twice. This is a violation.
    phantom    It is in the log and in no row, although the ledger records its producer. A ledger that names
               no producer of a queue is taken to record all of them.

Rules:

1. An entry is identified by its chain hash. After a loss, the same index and offsets go to other messages,
   which would pass for the lost ones. For the same reason, an unchecked message does not count as checked.
2. A row's digest is compared with the bodies wherever they are still stored. The digest that compaction
   leaves is of the whole batch, so it cannot be compared with a row's. But the chain hash is computed from
   that digest, so a matching chain hash proves that the compacted batch is the one that was sent.
3. A batch in a kept file (a copy of messages that outlived their truncated entry) has no chain hash. It is
   matched by its offsets and bodies alone.
4. A row names an entry of the group that had the partition at the time. If the partition has since moved to
   another group, and that entry or its body is gone, the row is compared with the copy that the new group
   imported.
5. A send that is retried after a move is not stored again. The new group acknowledges it with the entry that
   loaded the partition's state, which holds no batch. Such a row is redirected to the batch at its offset,
   or it would count as missing.
6. A send with an unknown outcome may be in the log, and is in no ledger. So a phantom is only a note, unless
   the user declares the ledger complete, meaning that every send was acknowledged.
7. A replica may have split a kept batch into *singles*, batches of one message that it still needs, and a move
   copies those. A row has one digest for all its bodies, so they are compared by producer and sequence
   number instead. Otherwise the singles of a later send would pass for a lost one that had their offsets.
   Without a producer, as in a transaction, a single counts only if it comes from the row's index.
   Where some replica has the whole batch, its singles are ignored, or their messages would count twice.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64, xxh3_64_intdigest

from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.spark.audit_report import LOST_HISTORY, Finding
from raftq.spark.audits.compaction_history import CompactionBound
from raftq.spark.audits.integrity import DecodedBatch, ReadEntry
from raftq.spark.audits.stored_entries import StateLoad, StoredSummary
from raftq.spark.audits.tally import EntryId, FindingTally, violation
from raftq.spark.batch_arrays import signed
from raftq.spark.ledger import LedgerRow, LedgerSummary
from raftq.spark.logs.batch_copies import CopyChoice
from raftq.spark.logs.log_rows import bodies_of
from raftq.spark.logs.offset_buckets import buckets_of, offsets_of
from raftq.spark.shuffle import Key, Shuffle, ShuffleOutput

NAME: Final = "acknowledged"
UNKNOWN_GROUP: Final = -1
"""The group of a row that names none."""

_UNRECORDED: Final = (
    "{} messages are in the log without being in the ledger, the first here: they were sent later, "
    "never acknowledged, or recorded elsewhere"
)
_UNKNOWN_PRODUCER: Final = (
    "{} compacted messages are in no row of the ledger, the first here: their producer is no longer known"
)
_UNCHECKED: Final = (
    "{:,} acknowledged messages are unchecked: these logs do not hold their entries, so they show "
    "neither that they were stored nor that they were lost"
)

_Ranges = list[tuple[int, int]]
_send_of: Final = attrgetter("queue", "partition", "offset", "count")
"""The fields of a row that no redirection changes."""
_receipt_of: Final = attrgetter("offset", "count", "index", "chain")
"""The fields of a row that say what was acknowledged. The others describe the sender or the bodies."""
_position_of: Final = attrgetter("index", "offset")
_offset_of: Final = attrgetter("offset")


class BatchRunDigest(NamedTuple):
    """The first offset of a run, its number of messages, and the digest of all their bodies."""

    offset: int
    messages: int
    digest: int


class BatchRecord(NamedTuple):
    """A stored batch, as a ledger is compared with it. A batch that fails verification has none, and so is missing.

    `send_batches` depends on the order of the fields.
    """

    index: int  # type: ignore[assignment]  # Shadows tuple.index.
    offset: int
    count: int  # type: ignore[assignment]  # Shadows tuple.count.
    group: int
    chain: bytes | None
    """The running hash at its entry. It is None in a kept file, which has batches of truncated entries."""
    has_body: bool
    is_marked: bool
    """Its entry is at or below the commit index that the replica has recorded."""
    is_imported: bool
    """A partition move copied it here. A kept file does not record that, so there it means that a move may have."""
    is_chosen: bool
    """Of all copies that moves have made of the batch, this is the one that counts."""
    producer: int | None
    digest: int | None
    """The digest of its bodies. Like `producer`, it is None once the batch is compacted."""
    run: BatchRunDigest | None
    """Its run, if that has several batches, and all of them have their bodies."""
    is_lost: bool = False
    """A log archive has it, but the cluster went on without it, as after a restore."""
    sequence: int = 0
    """Its producer's number for its first message."""


def send_batches(
    output: ShuffleOutput,
    group: int,
    read: ReadEntry,
    batches: Iterable[DecodedBatch],
    choice: CopyChoice,
    *,
    is_marked: bool,
    is_lost: bool = False,
) -> None:
    """Sends stored batches to the shuffle in which the audit `acknowledged` compares them with ledgers.

    A ledger is a producer's own record of its acknowledged sends. The shuffle's key is a bucket: a fixed range of
    one partition's offsets. A *run* is a sequence of batches of one partition with consecutive offsets in one log
    entry. One row of a ledger may cover a whole run, so a run has a digest too.
    """
    chain = None if read.entry is None else read.entry.chain
    for run in _runs(batches):
        run_offset = run[0].stamp.base_offset
        run_record = _run_record(run) if len(run) > 1 else None
        for batch in run:
            stamp = batch.stamp
            producer = None
            sequence = 0
            digest = None
            if batch.header is not None:
                producer = signed(batch.header.producer)
                sequence = signed(batch.header.sequence)
                digest = signed(xxh3_64_intdigest(bodies_of(batch.data, batch.header)))
            has_body = not batch.is_compacted
            is_imported = stamp.is_imported if chain else stamp.arrival > 0
            is_chosen = choice.includes(group, stamp)
            # These are the fields of a `BatchRecord`, in order. This runs for every batch, and a plain
            # tuple is much faster to build and to pickle.
            fields = (
                read.index,
                stamp.base_offset,
                stamp.count,
                group,
                chain,
                has_body,
                is_marked,
                is_imported,
                is_chosen,
                producer,
                digest,
                run_record,
                is_lost,
                sequence,
            )
            is_row = False  # The flag tells batches from a ledger's rows.
            item = is_row, fields
            # A row is checked in the bucket where it begins, which may be where the run begins.
            for bucket in buckets_of(run_offset, stamp.base_offset + stamp.count):
                output.add((stamp.queue, stamp.partition, bucket), item)


def _runs(batches: Iterable[DecodedBatch]) -> Iterator[list[DecodedBatch]]:
    """Divide the valid batches of an entry, in which partitions may alternate, into runs."""
    by_end: dict[tuple[int, int, int], list[DecodedBatch]] = {}
    for batch in batches:
        if not batch.is_valid:
            continue
        stamp = batch.stamp
        run = by_end.pop((stamp.queue, stamp.partition, stamp.base_offset), [])
        run.append(batch)
        end = stamp.queue, stamp.partition, stamp.base_offset + stamp.count
        if end in by_end:
            # The entry gives offsets twice. The earlier run must not be dropped for this one.
            yield by_end[end]
        by_end[end] = run
    yield from by_end.values()


def _run_record(run: Sequence[DecodedBatch]) -> BatchRunDigest | None:
    hasher = xxh3_64()
    for batch in run:
        if batch.header is None:
            return None
        hasher.update(bodies_of(batch.data, batch.header))
    return BatchRunDigest(
        offset=run[0].stamp.base_offset,
        messages=sum(batch.stamp.count for batch in run),
        digest=signed(hasher.intdigest()),
    )


class LogEnd(NamedTuple):
    """The last entry that an archive has of a group. A `term` of 0 is unknown."""

    index: int  # type: ignore[assignment]  # Shadows tuple.index.
    term: int


@dataclass(frozen=True)
class LogExtent:
    """Which entries the audited logs have, and which may rightly be absent."""

    held: Mapping[int, RangeSet]
    """By group, the committed indexes that some replica has."""
    loads: Collection[StateLoad]
    """The entries in which a group loaded the state of a partition that moved to it (rule 5)."""
    bounds: Mapping[tuple[int, int], Sequence[CompactionBound]]
    """By queue and partition, how far each group was allowed to truncate its log."""
    unkept: Mapping[tuple[int, int], RangeSet]
    """By queue and partition, the offsets that should be in a kept file but are in none."""
    interval_ends: Mapping[int, Sequence[int]] = field(default_factory=dict)
    """By group, the last index of each interval of an archive, ascending."""
    archive_ends: Mapping[int, LogEnd] | None = None
    """By group, where an archive ends. It is None in an audit of replicas."""
    removed: Mapping[tuple[int, int], RangeSet] = field(default_factory=dict)
    """By queue and partition, the offsets that `keep_last` or `delete_key` has removed."""
    unread: Mapping[tuple[int, int], Sequence[CompactionBound]] = field(default_factory=dict)
    """By queue and partition, how far `--since` has left each replica unread."""

    @classmethod
    def of(
        cls,
        logs: Sequence[StoredSummary],
        bounds: Iterable[CompactionBound],
        unkept: Mapping[tuple[int, int], RangeSet],
    ) -> "LogExtent":
        held: dict[int, RangeSet] = {}
        for log in logs:
            held[log.group] = union([*held.get(log.group, ()), *log.held])
        loads = {load for log in logs for load in log.loads}
        return cls(held=held, loads=loads, bounds=by_partition(bounds), unkept=unkept)

    def holds(self, group: int, index: int) -> bool:
        return group in self.held and self.held[group].overlaps(index, index + 1)

    def bounds_of(self, row: LedgerRow) -> Sequence[CompactionBound]:
        return self.bounds.get((row.queue, row.partition), ())

    def intervals_at(self, groups: Iterable[int], index: int) -> Iterator[EntryId]:
        """The last entry of each archived interval that holds this index in one of these groups.

        The report's timeline shows such an interval as failed if a violation concerns that index.
        """
        for group in groups:
            last_indexes = self.interval_ends.get(group)
            if last_indexes and self.holds(group, index):
                yield EntryId(group=group, index=last_indexes[bisect_left(last_indexes, index)])

    def may_lack_entry(self, row: LedgerRow) -> bool:
        """Whether the row's entry may rightly be gone. A row without a group may be from any group."""
        return self._is_below(row, self.bounds_of(row))

    def is_before_scope(self, row: LedgerRow) -> bool:
        """Whether the row's entry was left unread, or was lost before the audited time."""
        bounds = self.unread.get((row.queue, row.partition), ())
        return self._is_below(row, bounds) or any(bound.jumps.covers(row.offset) for bound in bounds)

    def _is_below(self, row: LedgerRow, bounds: Iterable[CompactionBound]) -> bool:
        for bound in bounds:
            is_its_group = row.group < 0 or row.group == bound.group
            truncation_point = bound.released_index
            first_untruncated_offset = bound.released
            is_truncated = row.index <= truncation_point
            # Truncated entries had no higher offsets, so a row with those is from a lost entry.
            has_truncated_offsets = row.offset + row.count <= first_untruncated_offset
            # If a replica still has an entry at that index, the batch must be in it.
            is_gone = not self.holds(bound.group, row.index)
            if is_its_group and is_truncated and has_truncated_offsets and is_gone:
                return True
        return False

    def is_newer_than_archive(self, row: LedgerRow) -> bool:
        """Whether the row's entry lies past the archive's end in each group that it may be from.

        That includes a group of which nothing is archived yet.
        """
        ends = self.archive_ends
        if ends is None:
            return False
        groups = [row.group] if row.group >= 0 else [bound.group for bound in self.bounds_of(row)]
        return all(row.index > ends[group].index for group in groups if group in ends)

    def cannot_follow_archive(self, row: LedgerRow) -> bool:
        """Whether the row's entry lies past the archive's end, but has an older term than that end.

        Terms never fall in a log, so such an entry was lost, and is not merely waiting to be archived.
        """
        end = None if self.archive_ends is None else self.archive_ends.get(row.group)
        if end is None or row.term <= 0:
            return False
        return row.index > end.index and row.term < end.term

    def has_unkept_offsets(self, row: LedgerRow) -> bool:
        unkept = self.unkept.get((row.queue, row.partition))
        return unkept is not None and unkept.overlaps(row.offset, row.offset + row.count)


def by_partition(bounds: Iterable[CompactionBound]) -> dict[tuple[int, int], list[CompactionBound]]:
    found: dict[tuple[int, int], list[CompactionBound]] = {}
    for bound in bounds:
        found.setdefault((bound.queue, bound.partition), []).append(bound)
    return found


class _NoteKey(NamedTuple):
    """What a note is about. All buckets of a partition share one note, and notes sort by these fields."""

    group: int
    queue: int
    partition: int
    template: str


class _MessageCount(NamedTuple):
    """Some messages of a partition, which need not be consecutive."""

    first_offset: int
    number: int


class _IncompleteRow(NamedTuple):
    """A row that is no violation, although some of its bodies are not stored."""

    row: LedgerRow
    in_entry: int
    """How many of its messages are in the acknowledged entry, with their bodies or without."""
    stored: _Ranges
    """The offsets that have their bodies. The ranges may overlap, and may reach beyond the row."""

    def count_outcomes(self, extent: LogExtent, tally: FindingTally) -> None:
        row = self.row
        absent = [(row.offset, row.offset + row.count)]
        if self.stored:
            absent = list(union(self.stored).missing(row.offset, row.offset + row.count))
        present = row.count - sum(stop - start for start, stop in absent)
        removed = 0
        if (removals := extent.removed.get((row.queue, row.partition))) is not None:
            removed = sum(high - low for part in absent for low, high in removals.covered(*part))
        checked = max(min(self.in_entry, row.count), present + removed)
        unchecked = row.count - checked
        released = checked - present - removed
        tally.count(NAME, checked, present=present, released=released, unchecked=unchecked)
        if removed:  # Only users of removal see this figure.
            tally.count(NAME, 0, removed=removed)
        if unchecked:
            tally.count(NAME, 0, unchecked_rows=1)
        if unchecked and extent.is_newer_than_archive(row):
            # The report names these apart, because the archive may just not have caught up with them.
            tally.count(NAME, 0, beyond_end=unchecked)


@dataclass
class _BucketResults:
    tally: FindingTally = field(default_factory=FindingTally)
    crossing: list[_IncompleteRow] = field(default_factory=list)
    """Those that end in a later bucket. That may have singles of them, so they are counted last."""
    later_singles: list[tuple[LedgerRow, _Ranges]] = field(default_factory=list)
    """The offsets of the singles of each row that began in an earlier bucket."""
    notes: dict[_NoteKey, _MessageCount] = field(default_factory=dict)

    def note(self, topic: _NoteKey, messages: _MessageCount) -> None:
        if (earlier := self.notes.get(topic)) is not None:
            messages = _MessageCount(
                first_offset=min(earlier.first_offset, messages.first_offset), number=earlier.number + messages.number
            )
        self.notes[topic] = messages


def acknowledged(shuffle: Shuffle, extent: LogExtent, ledger: LedgerSummary, *, is_complete: bool) -> FindingTally:
    """Compare the rows and batches that were sent to `shuffle`."""
    total = _BucketResults()
    later_singles: dict[object, _Ranges] = {}
    for result in shuffle.reduce(partial(_check_buckets, extent, ledger, is_complete)):
        total.tally.merge(result.tally)
        for topic, messages in result.notes.items():
            total.note(topic, messages)
        total.crossing += result.crossing
        for row, offsets in result.later_singles:
            later_singles.setdefault(_send_of(row), []).extend(offsets)
    tally = total.tally
    for incomplete in total.crossing:
        stored = incomplete.stored + later_singles.get(_send_of(incomplete.row), [])
        incomplete._replace(stored=stored).count_outcomes(extent, tally)
    if ledger.other_rows:
        tally.count(NAME, 0, outside_rows=ledger.other_rows)
    unchecked = tally.figures[NAME, "unchecked"]
    if unchecked:
        tally.add(_note(_UNCHECKED.format(unchecked)))
    for topic, messages in sorted(total.notes.items()):
        note = _note(topic.template.format(messages.number))._replace(
            group=topic.group, queue=topic.queue, partition=topic.partition, offset=messages.first_offset
        )
        tally.add(note)
    return tally


def _note(detail: str) -> Finding:
    return Finding.about(NAME, node=None, group=None, detail=detail, is_note=True)


def _check_buckets(
    extent: LogExtent, ledger: LedgerSummary, is_complete: bool, buckets: Iterable[tuple[Key, list[Any]]]
) -> _BucketResults:
    result = _BucketResults()
    for (queue, partition, number), items in buckets:
        # A row may have been recorded twice, or sent again after a task failed. It must count once, or it
        # would look like a second acknowledgement of its offsets.
        distinct_rows = {fields for is_row, fields in items if is_row}
        rows = sorted(map(LedgerRow._make, distinct_rows), key=_receipt_of)
        stored = [BatchRecord._make(fields) for is_row, fields in items if not is_row]
        bucket = _BucketCheck(offsets_of(number), stored, extent, result.tally)
        bucket.check(rows)
        result.crossing += bucket.crossing
        result.later_singles += bucket.later_singles
        for batch, messages in bucket.unrecorded():
            topic = partial(_NoteKey, batch.group, queue, partition)
            if not ledger.speaks_for(queue, batch.producer):
                # Other producers need no rows. A compacted batch has lost its producer, so nobody can tell.
                if not batch.has_body and queue in ledger.queues:
                    result.note(topic(_UNKNOWN_PRODUCER), messages)
            elif is_complete:
                result.tally.add(_phantom(queue, partition, batch, messages))
                result.tally.failed.update(extent.intervals_at([batch.group], batch.index))
            else:
                result.note(topic(_UNRECORDED), messages)
    return result


def _phantom(queue: int, partition: int, batch: BatchRecord, messages: _MessageCount) -> Finding:
    producer = "null" if batch.producer is None else batch.producer
    detail = (
        f"phantom: {messages.number} of {batch.count} messages of producer {producer} "
        f"in entry {batch.index} were never acknowledged"
    )
    return violation(NAME, batch.group, queue, partition, messages.first_offset, detail)


def _distinct_batches(stored: Iterable[BatchRecord], extent: LogExtent) -> list[BatchRecord]:
    """Each batch once, although every replica may have sent it, sorted by index and offset."""

    # A copy with a body wins, or one replica's compaction would keep the bodies from being compared. Then
    # comes one that is marked as committed, and then one with the digest of its `run` of adjacent batches.
    def best_copy_last(batch: BatchRecord) -> tuple[int, ...]:
        place = batch.index, batch.offset, batch.count, batch.group
        return *place, batch.has_body, batch.is_marked, batch.run is not None

    best: dict[object, BatchRecord] = {}
    for batch in sorted(stored, key=best_copy_last):
        # A kept batch matches any chain hash. If a log still has its entry, only that copy counts;
        # otherwise the messages would count twice, and a wrong chain hash would go unnoticed.
        if batch.chain is not None or not extent.holds(batch.group, batch.index):
            best[batch.index, batch.offset, batch.count, batch.group, batch.chain] = batch
    return list(_without_covered_singles(best.values()))


def _without_covered_singles(batches: Collection[BatchRecord]) -> Iterator[BatchRecord]:
    """Leave out the singles whose batch another replica of their group has kept whole (rule 7)."""
    kept_whole: dict[tuple[int, int], list[BatchRecord]] = {}
    for batch in batches:
        if batch.chain is None and batch.count > 1:
            kept_whole.setdefault((batch.group, batch.index), []).append(batch)
    for batch in batches:
        wholes = kept_whole.get((batch.group, batch.index), ()) if batch.count == 1 else ()
        if not any(_overlap(whole, batch.offset, batch.offset + 1) for whole in wholes):
            yield batch


def _overlap(batch: BatchRecord, start: int, stop: int) -> int:
    """How many of the batch's offsets lie in [start, stop)."""
    return max(min(stop, batch.offset + batch.count) - max(start, batch.offset), 0)


@dataclass(slots=True)
class _RowMatch:
    """What the batches at a row's index hold of the row's messages."""

    at_index: int = 0
    """How many are at that index, under any chain hash."""
    in_entry: int = 0
    """How many of those are in the acknowledged entry."""
    with_body: int = 0
    """How many of those still have their bodies."""
    stored: _Ranges = field(default_factory=list)
    """The offsets of the batches with those bodies."""
    is_marked: bool = True
    """Whether the entry is at or below the commit mark."""
    digests: set[int] = field(default_factory=set)
    """The digests of the stored bodies. Only one over exactly the row's offsets can equal the row's."""


def _match(row: LedgerRow, batches: list[BatchRecord]) -> _RowMatch:
    match = _RowMatch()
    for batch in batches:
        overlap = _overlap(batch, row.offset, row.offset + row.count)
        match.at_index += overlap
        if batch.chain is not None and batch.chain != row.chain:
            continue
        match.in_entry += overlap
        if batch.has_body:
            match.with_body += overlap
            match.stored.append((batch.offset, batch.offset + batch.count))
        if not batch.is_marked:
            match.is_marked = False
        # A row covers either one batch, or a run: an entry's batches with consecutive offsets.
        run = batch.run
        if batch.digest is not None and batch.offset == row.offset and batch.count == row.count:
            match.digests.add(batch.digest)
        elif run is not None and run.offset == row.offset and run.messages == row.count:
            match.digests.add(run.digest)
    return match


def _is_from_other_send(single: BatchRecord, row: LedgerRow) -> bool:
    """Whether a single at one of the row's offsets is not the row's. A ledger may have 0 for unknown."""
    if not row.producer or not single.producer:
        return False
    if single.producer != row.producer:
        return True
    position = single.offset - row.offset
    return row.sequence > 0 and single.sequence != row.sequence + position


class _BucketCheck:
    """Checks the rows that begin in `offsets`, and finds the stored messages there that no row covers.

    A row or a batch that crosses a boundary is sent to both buckets. Only the bucket in which a row begins
    gives it an outcome, so that it is counted once.
    """

    def __init__(self, offsets: range, stored: Sequence[BatchRecord], extent: LogExtent, tally: FindingTally) -> None:
        self._offsets = offsets
        self._extent = extent
        self._tally = tally
        self._lost_entries = {(batch.index, batch.chain) for batch in stored if batch.is_lost}
        self._batches = _distinct_batches((batch for batch in stored if not batch.is_lost), extent)
        self._chosen = {batch.offset: batch for batch in self._batches if batch.is_chosen}
        """By offset, the one copy of a batch that counts, of the several that moves may have made.
        `logs.batch_copies.choose` prefers a copy with a body, and then the earliest."""
        self._originals = {batch.offset: batch for batch in self._batches if not batch.is_imported}
        singles = (batch for batch in self._batches if batch.count == 1 and (batch.chain is None or batch.is_imported))
        self._singles = sorted(singles, key=_offset_of)
        """The kept or imported batches of one message. They may be what is left of a larger one."""
        self._largest_count: dict[int, int] = {}
        """By index, the number of messages in the largest batch there."""
        for batch in self._batches:
            largest = self._largest_count.get(batch.index, 0)
            self._largest_count[batch.index] = max(batch.count, largest)
        self._covered = Counter[BatchRecord]()
        """How many of each batch's messages in this bucket are in some row."""
        self.crossing: list[_IncompleteRow] = []
        self.later_singles: list[tuple[LedgerRow, _Ranges]] = []
        """`check` fills these two for the `_BucketResults`."""

    def check(self, rows: Iterable[LedgerRow]) -> None:
        """Give an outcome to each row that begins in this bucket. The rows must be distinct, and sorted by offset."""
        # Distinct rows with a common offset are a violation, even if they name the same entry, because two
        # sends were then told the same offset. Such rows may have one receipt, or get one by redirection.
        # Their messages then count once, but the digest of each row is compared.
        by_receipt: dict[object, list[LedgerRow]] = {}
        acknowledged_until = 0
        for row in rows:
            begins_here = row.offset >= self._offsets.start
            if begins_here and row.offset < acknowledged_until:
                text = "an offset that was acknowledged before was acknowledged again"
                self._report_missing(row, None, f"{text} in entry {row.index}")
            acknowledged_until = max(acknowledged_until, row.offset + row.count)
            redirected = self._redirected(row)
            by_receipt.setdefault(_receipt_of(redirected), []).append(redirected)
        for same_receipt in by_receipt.values():
            row = same_receipt[0]
            batches = self._batches_at(row.index, row)
            self._mark_covered(row, batches)
            if row.offset in self._offsets:
                sent_digests = {same.digest for same in same_receipt if same.digest is not None}
                self._check_row(row, sent_digests, batches)
            elif singles := self._chosen_singles(row):
                self.later_singles.append((row, singles))

    def unrecorded(self) -> Iterator[tuple[BatchRecord, _MessageCount]]:
        """The batches with messages that no row covers. An imported copy was no send, and needs no row."""
        for batch in self._batches:
            in_bucket = _overlap(batch, self._offsets.start, self._offsets.stop)
            uncovered = in_bucket - self._covered[batch]
            if uncovered > 0 and not batch.is_imported:
                first_offset = max(batch.offset, self._offsets.start)
                yield batch, _MessageCount(first_offset=first_offset, number=uncovered)

    def _names_a_state_load(self, row: LedgerRow) -> bool:
        if not self._extent.loads:
            return False
        load = StateLoad(queue=row.queue, partition=row.partition, index=row.index, chain=row.chain)
        return load in self._extent.loads

    def _redirected(self, row: LedgerRow) -> LedgerRow:
        """The row, naming the entry that holds its batch if it named a state load (rule 5)."""
        if not self._names_a_state_load(row):
            return row
        batch = self._chosen.get(row.offset)
        if batch is None:
            # It was settled and compacted before the move, or else the audit `moves` reports it.
            return row
        if batch.count == 1 and row.count > 1:
            # The entry of a single need not have the row's other messages, which would count as missing.
            return row
        chain = row.chain if batch.chain is None else batch.chain
        return row._replace(group=batch.group, index=batch.index, chain=chain)

    def _batches_at(self, index: int, row: LedgerRow) -> list[BatchRecord]:
        """The batches at `index` that have some of the row's offsets."""
        # A batch that begins below this offset is too short to reach the row.
        lowest_offset = row.offset - self._largest_count.get(index, 0) + 1
        first = bisect_left(self._batches, (index, lowest_offset), key=_position_of)
        stop = bisect_left(self._batches, (index, row.offset + row.count), first, key=_position_of)
        candidates = self._batches[first:stop]
        return [batch for batch in candidates if batch.offset + batch.count > row.offset]

    def _singles_of(self, row: LedgerRow) -> list[BatchRecord]:
        """The singles that may have been split from the row's batch."""
        if row.count == 1:
            return []
        first = bisect_left(self._singles, row.offset, key=_offset_of)
        stop = bisect_left(self._singles, row.offset + row.count, first, key=_offset_of)
        return self._singles[first:stop]

    def _original_of(self, row: LedgerRow) -> BatchRecord | None:
        """The batch that was published at the row's offset, or else one of its singles."""
        original = self._originals.get(row.offset)
        if original is not None:
            return original
        return next((single for single in self._singles_of(row) if not single.is_imported), None)

    def _mark_covered(self, row: LedgerRow, batches: list[BatchRecord]) -> None:
        original = self._original_of(row)
        # If the two indexes are equal, `batches` has the original already.
        if original is not None and row.index != original.index:
            # A row that names a copy also covers the original, which would otherwise be a phantom.
            is_in_other_group = row.group >= 0 and row.group != original.group
            if is_in_other_group or self._names_a_state_load(row):
                batches = batches + self._batches_at(original.index, row)
        start = max(row.offset, self._offsets.start)
        stop = min(row.offset + row.count, self._offsets.stop)
        for batch in batches:
            self._covered[batch] += _overlap(batch, start, stop)

    def _copy_digest(self, row: LedgerRow) -> int | None:
        """The digest of the row's bodies, if only an imported or kept copy still has them."""
        chosen = self._chosen.get(row.offset)
        if chosen is None or chosen.count != row.count:
            return None
        is_kept = chosen.chain is None
        return chosen.digest if chosen.is_imported or is_kept else None

    def _may_be_absent(self, row: LedgerRow, *, has_copy: bool) -> bool:
        if not (self._extent.may_lack_entry(row) or self._names_a_state_load(row)):
            return False
        # A truncation may pass messages that are still needed, but then a copy of them must exist.
        return has_copy or not self._extent.has_unkept_offsets(row)

    def _was_abandoned(self, row: LedgerRow) -> bool:
        """Whether an archive shows that the cluster went on without the row's entry."""
        is_archived_as_lost = (row.index, row.chain) in self._lost_entries
        return is_archived_as_lost or self._extent.cannot_follow_archive(row)

    def _problem(self, row: LedgerRow, sent_digests: set[int], match: _RowMatch, copy_digest: int | None) -> str | None:
        """Why the row's messages are missing, or None if they are not."""
        if sent_digests and match.digests and len(sent_digests | match.digests) > 1:
            return "the bodies are not those that were sent"
        if copy_digest is not None and any(sent != copy_digest for sent in sent_digests):
            return "the imported bodies are not those that were sent"
        if match.in_entry >= row.count:
            return None
        singles = self._singles_of(row)
        if any(single.is_chosen and _is_from_other_send(single, row) for single in singles):
            return "another send has those offsets"
        # This must be tested first, because in an archive any entry may be absent.
        if self._was_abandoned(row):
            return "the cluster went on without that entry, as after a restore"
        if any(bound.jumps.covers(row.offset) for bound in self._extent.bounds_of(row)):
            return LOST_HISTORY
        if self._extent.is_before_scope(row) or self._may_be_absent(row, has_copy=copy_digest is not None):
            return None
        if match.at_index >= row.count:
            return "the entry has another chain value than was acknowledged"
        return f"{match.in_entry} are there"

    def _check_row(self, row: LedgerRow, sent_digests: set[int], batches: list[BatchRecord]) -> None:
        count = row.count
        copy_digest = self._copy_digest(row)
        match = _match(row, batches)
        if match.in_entry < count and copy_digest is None and self._extent.is_before_scope(row):
            self._tally.count(NAME, 0, outside_rows=1)
            return
        if (problem := self._problem(row, sent_digests, match, copy_digest)) is not None:
            # Several groups may have the batch at this index. The finding names any one, but always the same.
            group = max((batch.group for batch in batches), default=row.group)
            text = f"{count} messages from here on were acknowledged in entry {row.index}: {problem}"
            self._report_missing(row, group if group >= 0 else None, text)
            self._tally.count(NAME, count, missing=count)
            return
        has_copy = copy_digest is not None
        has_stored_digest = has_copy or bool(match.digests)
        is_present = has_copy or match.with_body >= count
        self._tally.count(
            NAME,
            count if is_present else 0,
            present=count if is_present else 0,
            unmarked=0 if match.is_marked else count,
            bodies_compared=count if sent_digests and has_stored_digest else 0,
        )
        if is_present:
            return
        stored = match.stored + self._chosen_singles(row)
        incomplete = _IncompleteRow(row=row, in_entry=match.in_entry, stored=stored)
        if row.offset + count > self._offsets.stop:
            self.crossing.append(incomplete)
        else:
            incomplete.count_outcomes(self._extent, self._tally)

    def _chosen_singles(self, row: LedgerRow) -> _Ranges:
        return [
            (single.offset, single.offset + 1)
            for single in self._singles_of(row)
            if single.is_chosen and ((row.producer and single.producer) or single.index == row.index)
        ]

    def _report_missing(self, row: LedgerRow, group: int | None, text: str) -> None:
        detail = f"missing: {text}"
        self._tally.add(violation(NAME, group, row.queue, row.partition, row.offset, detail))
        bounds = self._extent.bounds_of(row)
        groups = (bound.group for bound in bounds if row.group in (bound.group, UNKNOWN_GROUP))
        self._tally.failed.update(self._extent.intervals_at(groups, row.index))
