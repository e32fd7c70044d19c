"""Compares a group's kept batches between its replicas, and with the logs that still have them.

Kept files store the still needed batches of truncated Raft entries. They have checksums, but no hash chain, so
only a comparison can show that a replica has a wrong batch with a valid checksum. `raftq log verify` and the
audit `replicas` make it. A key names a partition, and which of its times in this group, as it can move away
and return.

- Batches are matched by key and offset, not by file. Each replica compacts and merges at its own pace,
  so a batch may be in any piece of a kept file, or still in the log. Both are called a source here.
- A batch that a replica lacks is no difference, because replicas also drop settled batches at their own
  pace. `kept_file_reader` finds those that are lost.
- Replicas also split batches at their own pace, into a *single* for each message that they still keep. A
  single is compared with the other singles at its offset, and with those that the whole copies would give.
- Logs are read only up to the commit indexes in their files. Beyond those, replicas may rightly differ.
- Each offset is owned by exactly one task, which reads every source that overlaps its offsets. So all
  copies of a batch meet in one task, and no difference is counted twice.

The comparison is a job in the sense of `divided_jobs`. A first round of tasks finds which offsets the parts of
the logs have, `_divide` assigns the offsets to tasks, and a second round compares.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import Corrupted
from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.kept.kept_format import PlacementKey
from raftq.log.storage.offline_reader import Replica
from raftq.past.divided_jobs import Divided, JobStep, Load, RunTasks, finish_all, portions, run_here
from raftq.past.kept_file_reader import KeptBatches, KeptRange, piece_load, singles_at
from raftq.past.location import Location
from raftq.past.replica_directory import LogOffsets, LogPart, OffsetSpan, log_parts, offset_tasks


class ComparedReplica(NamedTuple):
    """One scanned replica."""

    directory: Location
    replica: Replica
    kept: KeptBatches


Replicas = Mapping[str, ComparedReplica]
"""The replicas of one group, by the names that the report gives them."""


class Difference(NamedTuple):
    """The first batch of a partition on which replicas disagree."""

    queue: int
    partition: int
    offset: int
    detail: str


class _NamedPart(NamedTuple):
    """A part of one replica's log, before its offsets are known."""

    replica_name: str
    part: LogPart


class _BatchSource(NamedTuple):
    """A part of one replica's log, or a piece of its kept files."""

    replica_name: str
    stored: KeptRange | LogPart
    spans: Mapping[PlacementKey, OffsetSpan]
    """Every batch of the source lies within the span of its key."""

    def measure(self) -> Load:
        if isinstance(self.stored, LogPart):
            return self.stored.measure()
        return piece_load(self.stored.piece)

    def batches(self) -> Iterator[tuple[PlacementKey, StoredBatch]]:
        if isinstance(self.stored, LogPart):
            with suppress(Corrupted):  # The check of the log reports the damage.
                yield from self.stored.batches()
        else:
            key = self.stored.piece.key
            for batch in self.stored.read():
                yield key, batch


class _OffsetClaim(NamedTuple):
    """The offsets [start, stop) of one key belong to the task with this number."""

    start: int
    stop: int
    task: int


class _BatchFingerprint(NamedTuple):
    """All that must be equal between two copies of a batch."""

    messages: int
    entry_index: int
    log_time: int
    checksum: int


class _BatchCopy(NamedTuple):
    """One replica's copy of a batch."""

    key: PlacementKey
    offset: int
    is_single: bool
    """It has one message. It may have the same offset as the batch that it was split from."""
    fingerprint: _BatchFingerprint
    replica_name: str


class _BatchMismatch(NamedTuple):
    """A number of batches of one key that differ. `offset` and `sides` describe the first."""

    key: PlacementKey
    offset: int
    sides: str
    """Which replicas agree with each other, as in "(n1, n2) and (n3)"."""
    batches: int


_BY_OFFSET = attrgetter("key", "offset")
_BY_BATCH = attrgetter("key", "offset", "is_single")


def differences(groups: Iterable[Replicas], run: RunTasks = run_here) -> list[list[Difference]]:
    """Compare the replicas of each group, and return a list for each. Raises: Corrupted, Busy, OSError."""
    return finish_all([partial(_begin, replicas) for replicas in groups], run)


def _begin(replicas: Replicas) -> JobStep[list[Difference]]:
    log_bases = [member.replica.base.index for member in replicas.values() if member.kept.ranges]
    if not log_bases or len(replicas) == 1:
        return []
    # No replica has a kept batch of a later entry, and the hash chain compares the logs themselves.
    last_kept_index = max(log_bases)
    pieces = []
    logs = []
    for name, member in replicas.items():
        pieces += [_piece_source(name, kept_range) for kept_range in member.kept.ranges]
        last = min(last_kept_index, member.replica.commit_index)
        logs += [_NamedPart(name, part) for part in log_parts(member.directory, member.replica, last)]
    # Sources claim offsets in the order of their ends. A sparse source that came first would claim
    # the offsets of many dense ones, and its task would have to read them all.
    pieces.sort(key=lambda source: [(key, span.stop) for key, span in source.spans.items()])
    logs.sort(key=lambda log: log.part.last)
    return Divided(offset_tasks(log.part for log in logs), partial(_divide, logs, pieces))


def _piece_source(replica_name: str, kept_range: KeptRange) -> _BatchSource:
    start, _ = kept_range.offsets[0]
    _, stop = kept_range.offsets[-1]
    return _BatchSource(replica_name, kept_range, {kept_range.piece.key: OffsetSpan(start, stop)})


def _divide(
    logs: Sequence[_NamedPart], pieces: Sequence[_BatchSource], log_offsets: Iterable[LogOffsets]
) -> JobStep[list[Difference]]:
    """Make the tasks that compare."""
    # The logs claim their offsets first. A log mixes partitions, so if the pieces came first, it
    # would be read again by the task of each partition.
    sources = [
        _BatchSource(log.replica_name, log.part, offsets.spans) for log, offsets in zip(logs, log_offsets, strict=True)
    ]
    sources += pieces
    claims = _claim_offsets(sources)

    owned: dict[int, dict[PlacementKey, RangeSet]] = defaultdict(dict)
    for key, key_claims in claims.items():
        for claim in key_claims:
            owned[claim.task].setdefault(key, RangeSet()).include(claim.start, claim.stop)

    to_read: dict[int, list[_BatchSource]] = defaultdict(list)
    for source in sources:
        owners = {claim.task for key, span in source.spans.items() for claim in _overlapping(claims[key], span)}
        for task in owners:
            to_read[task].append(source)
    tasks = [partial(_compare, to_read[task], owned[task]) for task in sorted(owned)]
    return Divided(tasks, _describe)


def _claim_offsets(sources: Iterable[_BatchSource]) -> dict[PlacementKey, list[_OffsetClaim]]:
    """Split the sources into tasks, and give each offset to the first task with a source that spans it.

    The claims of a key ascend and do not overlap.
    """
    taken: dict[PlacementKey, RangeSet] = defaultdict(RangeSet)
    claims: dict[PlacementKey, list[_OffsetClaim]] = defaultdict(list)
    # A portion is as many sources as fit in one task.
    for task, portion in enumerate(portions(sources, _BatchSource.measure)):
        for source in portion:
            for key, span in source.spans.items():
                for start, stop in taken[key].missing(span.start, span.stop):
                    claims[key].append(_OffsetClaim(start=start, stop=stop, task=task))
                taken[key].include(span.start, span.stop)
    for key_claims in claims.values():
        key_claims.sort(key=attrgetter("start"))
    return claims


def _overlapping(claims: Sequence[_OffsetClaim], span: OffsetSpan) -> Sequence[_OffsetClaim]:
    first = bisect_right(claims, span.start, key=attrgetter("stop"))
    end = bisect_left(claims, span.stop, key=attrgetter("start"))
    return claims[first:end]


def _copy_of(key: PlacementKey, batch: StoredBatch, replica_name: str) -> _BatchCopy:
    # This runs for every batch, so the records are built without keywords.
    checksum = xxh3_64_intdigest(batch.data)
    fingerprint = _BatchFingerprint(batch.count, batch.index, batch.log_time, checksum)
    return _BatchCopy(key, batch.base_offset, batch.count == 1, fingerprint, replica_name)


def _compare(sources: Sequence[_BatchSource], owned: Mapping[PlacementKey, RangeSet]) -> list[_BatchMismatch]:
    """Compare the copies of each batch that begins at an owned offset."""
    copies = []
    larger_batches: dict[PlacementKey, list[tuple[int, int]]] = defaultdict(list)
    for source in sources:
        for key, batch in source.batches():
            if key not in owned:
                continue
            offset = batch.base_offset
            if owned[key].overlaps(offset, offset + 1):
                copies.append(_copy_of(key, batch, source.replica_name))
            # A batch that begins at another task's offset may still have singles at this task's.
            if batch.count > 1:
                larger_batches[key].append((offset, offset + batch.count))
    split = _split_offsets(copies, larger_batches)
    if split:
        copies += _expected_singles(sources, split)
    copies.sort(key=_BY_BATCH)

    mismatches = []
    for (key, offset, _is_single), batch_copies in groupby(copies, key=_BY_BATCH):
        holders: dict[_BatchFingerprint, list[str]] = {}
        for copy in batch_copies:
            holders.setdefault(copy.fingerprint, []).append(copy.replica_name)
        if len(holders) > 1:
            name_lists = sorted(", ".join(sorted(names)) for names in holders.values())
            sides = " and ".join(f"({names})" for names in name_lists)
            mismatches.append(_BatchMismatch(key, offset, sides, batches=1))
    return _merge_by_key(mismatches)


def _split_offsets(
    copies: Iterable[_BatchCopy], larger_batches: Mapping[PlacementKey, list[tuple[int, int]]]
) -> dict[PlacementKey, RangeSet]:
    """The offsets that are both in a single and in a batch of several messages."""
    in_larger_batches = {key: union(ranges) for key, ranges in larger_batches.items()}
    split: dict[PlacementKey, RangeSet] = {}
    for copy in copies:
        if copy.is_single and copy.key in in_larger_batches:
            offset = copy.offset
            if in_larger_batches[copy.key].overlaps(offset, offset + 1):
                split.setdefault(copy.key, RangeSet()).include(offset, offset + 1)
    return split


def _expected_singles(sources: Iterable[_BatchSource], split: Mapping[PlacementKey, RangeSet]) -> Iterator[_BatchCopy]:
    """Read the sources again, and yield the singles that their whole batches give at these offsets."""
    for source in sources:
        for key, batch in source.batches():
            if batch.count == 1 or key not in split:
                continue
            singles = singles_at(split[key], batch.data, base_offset=batch.base_offset, count=batch.count)
            for offset, data in singles:
                yield _copy_of(key, batch.single(offset, data), source.replica_name)


def _merge_by_key(mismatches: Iterable[_BatchMismatch]) -> list[_BatchMismatch]:
    """Reduce the mismatches of each key to its first, with the count of all."""
    merged: dict[PlacementKey, _BatchMismatch] = {}
    for mismatch in sorted(mismatches, key=_BY_OFFSET):
        first = merged.get(mismatch.key)
        if first is None:
            merged[mismatch.key] = mismatch
        else:
            merged[mismatch.key] = first._replace(batches=first.batches + mismatch.batches)
    return list(merged.values())


def _describe(mismatches: Iterable[_BatchMismatch]) -> list[Difference]:
    described = []
    for mismatch in _merge_by_key(mismatches):
        key = mismatch.key
        detail = f"{mismatch.batches} kept batches differ, the first between {mismatch.sides}"
        described.append(Difference(queue=key.queue, partition=key.partition, offset=mismatch.offset, detail=detail))
    return described
