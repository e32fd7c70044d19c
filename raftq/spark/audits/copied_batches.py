"""Checks, for the audit `moves`, that batches are unchanged after their partition moved to another Raft group.

A move imports a partition's batches into another group's log, at the same offsets. Tasks send a digest of each
batch to a shuffle, by bucket of offsets, where each is compared with the earliest copy at its offset. It is the
digest that compaction leaves in place of a batch, so a compacted copy can be compared with a whole one.

One copy may be whole, and another split into *singles*, which are batches of one message. Splitting every batch
to compare it would be slow. So the first comparison only finds the split offsets, which are in a single and
in a whole batch. If there are any, a second one also gets the singles that the whole batches give there. A
compacted batch gives none, so singles cannot be compared with it.

A series is the batches from a partition's time in one group: either the imported ones, or those published there.
Those of an import that was never put into service (activated) are not compared, because nobody could read them.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from xxhash import xxh3_128_digest

from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.errors import RaftqError
from raftq.past.kept import singles_at
from raftq.spark.logs.copies import CopySeries, GroupCopies
from raftq.spark.logs.offset_buckets import buckets_of, offsets_of
from raftq.spark.logs.plan import LogPortion
from raftq.spark.logs.rows import Publish, entry_rows, publishes
from raftq.spark.shuffle import Key, Shuffle, ShuffleOutput
from raftq.spark.tasks import TaskRunner

SplitOffsets = dict[tuple[int, int], RangeSet]
"""By queue and partition."""

SendCopies = Callable[[Shuffle, SplitOffsets], Sequence[GroupCopies]]
"""Fills a shuffle with `send_digests`, and returns the logs that it has read."""


class AlteredCopies(NamedTuple):
    """The batches of one series that differ from earlier copies."""

    first_offset: int
    original_group: int
    """The group that has the earliest copy of the first of them."""
    batches: int


@dataclass
class ComparedCopies:
    """The result of comparing some batches."""

    altered: dict[tuple[int, CopySeries], AlteredCopies] = field(default_factory=dict)
    """By the move that imported them, and their series."""
    imported_batches: int = 0
    """How many imported batches had an earlier copy to be compared with."""
    split: SplitOffsets = field(default_factory=dict)

    def add_altered(self, move: int, series: CopySeries, copies: AlteredCopies) -> None:
        if (earlier := self.altered.get((move, series))) is not None:
            first = min(copies, earlier, key=lambda own: (own.first_offset, own.original_group))
            copies = first._replace(batches=copies.batches + earlier.batches)
        self.altered[move, series] = copies


class _CopyOrigin(NamedTuple):
    """Where a copy comes from. These sort from the earliest: originals have move 0."""

    move: int
    tie_breaker: int
    series: CopySeries


class _BatchCopy(NamedTuple):
    origin: _CopyOrigin
    offset: int
    messages: int
    digest: bytes
    is_stored: bool
    """It is False for a single that was made from a whole batch, only to be compared."""


def send_digests(
    log_number: int, group: int, batches: Iterable[Publish], split: SplitOffsets, output: ShuffleOutput
) -> None:
    """`log_number` is the position of the batches' log among those that the `SendCopies` returns."""
    for stamp, body, is_compacted in batches:
        offset = stamp.base_offset
        digest = bytes(body) if is_compacted else xxh3_128_digest(body)
        # There is an item for each batch, and plain tuples are faster to pickle than records.
        source = log_number, *CopySeries.of(group, stamp)
        partition = stamp.queue, stamp.partition
        for bucket in buckets_of(offset, offset + stamp.count):
            output.add((*partition, bucket), (source, offset, stamp.count, digest, True))
        if partition in split and stamp.count > 1 and not is_compacted:
            singles = singles_at(split[partition], body, base_offset=offset, count=stamp.count)
            for single_offset, single in singles:
                bucket = buckets_of(single_offset, single_offset).start
                item = source, single_offset, 1, xxh3_128_digest(single), False
                output.add((*partition, bucket), item)


def send_portion(
    log_number: int, log: GroupCopies, portion: LogPortion, split: SplitOffsets, output: ShuffleOutput
) -> None:
    """Send the digests of the moved partitions' batches in one task's `portion` of `log`."""
    for chunk in portion:
        for row in entry_rows(chunk):
            with suppress(RaftqError):  # `integrity` reports it.
                moved = (
                    (stamp, body, is_compacted)
                    for stamp, body, is_compacted in publishes(row)
                    if log.covers(stamp.queue, stamp.partition)
                )
                send_digests(log_number, log.group, moved, split, output)


def compare_copies(send: SendCopies, tasks: TaskRunner) -> ComparedCopies:
    """Compare the batches that `send` reads. It is called again if there are split offsets."""
    with closing(Shuffle(tasks)) as shuffle:
        compared = _compare_sent(shuffle, send(shuffle, {}))
    if not compared.split:
        return compared
    with closing(Shuffle(tasks)) as shuffle:
        return _compare_sent(shuffle, send(shuffle, compared.split))


def _compare_sent(shuffle: Shuffle, logs: Sequence[GroupCopies]) -> ComparedCopies:
    """Compare the digests that were sent to `shuffle` from these logs."""
    origins: dict[object, _CopyOrigin] = {}
    for log_number, log in enumerate(logs):
        for series, stored in log.activated().items():
            origin = _CopyOrigin(move=stored.move, tie_breaker=len(origins), series=series)
            origins[log_number, *series] = origin
    total = ComparedCopies()
    for compared in shuffle.reduce(partial(_compare, origins)):
        total.imported_batches += compared.imported_batches
        for (move, series), copies in compared.altered.items():
            total.add_altered(move, series, copies)
        for partition, offsets in compared.split.items():
            for start, stop in offsets:
                total.split.setdefault(partition, RangeSet()).include(start, stop)
    return total


def _compare(origins: Mapping[object, _CopyOrigin], buckets: Iterable[tuple[Key, list[Any]]]) -> ComparedCopies:
    compared = ComparedCopies()
    for (queue, partition, bucket), items in buckets:
        copies = [
            _BatchCopy(origins[source], offset, messages, digest, is_stored)
            for source, offset, messages, digest, is_stored in items
            if source in origins
        ]
        in_larger_batches = union((copy.offset, copy.offset + copy.messages) for copy in copies if copy.messages > 1)
        for copy in copies:
            if copy.messages == 1 and in_larger_batches.overlaps(copy.offset, copy.offset + 1):
                split = compared.split.setdefault((queue, partition), RangeSet())
                split.include(copy.offset, copy.offset + 1)
        # A batch is in every bucket that it reaches, but only the one in which it begins compares it.
        own_offsets = offsets_of(bucket)
        _compare_with_earliest([copy for copy in copies if copy.offset in own_offsets], compared)
    return compared


def _compare_with_earliest(copies: Iterable[_BatchCopy], compared: ComparedCopies) -> None:
    earliest_at: dict[tuple[int, bool], _BatchCopy] = {}
    for copy in sorted(copies):
        # A batch's first single has the same offset as the batch, and must not be compared with it.
        place = copy.offset, copy.messages == 1
        earliest = earliest_at.setdefault(place, copy)
        if earliest is copy:
            continue
        if not copy.is_stored and not earliest.is_stored:  # Their whole batches are compared.
            continue
        series = copy.origin.series
        if series.is_imported:
            compared.imported_batches += 1
        if copy.messages != earliest.messages or copy.digest != earliest.digest:
            altered = AlteredCopies(first_offset=copy.offset, original_group=earliest.origin.series.group, batches=1)
            compared.add_altered(copy.origin.move, series, altered)
