"""Compares the copies that moves made of a batch, for the audit `moves`.

A move imports a partition's batches into another group's log, at the same offsets. Tasks send a digest of each
batch to a shuffle, by bucket of offsets, where each is compared with the earliest copy at its offset. It is the
digest that compaction leaves in place of a batch, so a compacted copy can be compared with a whole one.

A *series* is the batches of one arrival of a partition in a group, either the imported ones or the others.
Those of an import that was never activated are not compared, because they never stood for any message.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from xxhash import xxh3_128_digest

from raftq.errors import RaftqError
from raftq.spark.logs.copies import GroupCopies, Series
from raftq.spark.logs.offset_buckets import buckets_of
from raftq.spark.logs.plan import LogPortion
from raftq.spark.logs.rows import Publish, entry_rows, publishes
from raftq.spark.shuffle import Key, Output, Shuffle


class AlteredCopies(NamedTuple):
    """The batches of one series that differ from earlier copies."""

    first_offset: int
    original_group: int
    """The group that has the earliest copy of the first of them."""
    batches: int


@dataclass
class ComparedCopies:
    """The result of comparing some batches."""

    altered: dict[tuple[int, Series], AlteredCopies] = field(default_factory=dict)
    """By the move that imported them, and their series."""
    imported_batches: int = 0
    """How many imported batches had an earlier copy to be compared with."""

    def add_altered(self, move: int, series: Series, copies: AlteredCopies) -> None:
        if (earlier := self.altered.get((move, series))) is not None:
            first = min(copies, earlier, key=lambda own: (own.first_offset, own.original_group))
            copies = first._replace(batches=copies.batches + earlier.batches)
        self.altered[move, series] = copies


class _Origin(NamedTuple):
    """Where a copy comes from. These sort from the earliest: originals have move 0."""

    move: int
    tie_breaker: int
    series: Series


class _Copy(NamedTuple):
    origin: _Origin
    offset: int
    messages: int
    digest: bytes


def send_digests(log_number: int, group: int, batches: Iterable[Publish], output: Output) -> None:
    """`log_number` is the position of the batches' log among those that `compare_copies` gets."""
    for stamp, body, is_compacted in batches:
        offset = stamp.base_offset
        digest = bytes(body) if is_compacted else xxh3_128_digest(body)
        # There is an item for each batch, and plain tuples are faster to pickle than records.
        source = log_number, *Series.of(group, stamp)
        bucket = buckets_of(offset, offset).start
        output.add((stamp.queue, stamp.partition, bucket), (source, offset, stamp.count, digest))


def send_portion(log_number: int, log: GroupCopies, portion: LogPortion, output: Output) -> None:
    """Send the digests of the moved partitions in a portion of `log`."""
    for chunk in portion:
        for row in entry_rows(chunk):
            with suppress(RaftqError):  # `integrity` reports it.
                moved = (
                    (stamp, body, is_compacted)
                    for stamp, body, is_compacted in publishes(row)
                    if log.covers(stamp.queue, stamp.partition)
                )
                send_digests(log_number, log.group, moved, output)


def compare_copies(shuffle: Shuffle, logs: Sequence[GroupCopies]) -> ComparedCopies:
    """Compare the digests that were sent to `shuffle` from these logs."""
    origins: dict[object, _Origin] = {}
    for log_number, log in enumerate(logs):
        for series, stored in log.activated().items():
            origin = _Origin(move=stored.move, tie_breaker=len(origins), series=series)
            origins[log_number, *series] = origin
    total = ComparedCopies()
    for compared in shuffle.reduce(partial(_compare, origins)):
        total.imported_batches += compared.imported_batches
        for (move, series), copies in compared.altered.items():
            total.add_altered(move, series, copies)
    return total


def _compare(
    origins: Mapping[object, _Origin], buckets: Iterable[tuple[Key, list[Any]]]
) -> ComparedCopies:
    compared = ComparedCopies()
    for _, items in buckets:
        copies = [
            _Copy(origins[source], offset, messages, digest)
            for source, offset, messages, digest in items
            if source in origins
        ]
        earliest_at: dict[int, _Copy] = {}
        for copy in sorted(copies):
            series = copy.origin.series
            if series.is_imported and copy.offset in earliest_at:
                compared.imported_batches += 1
            earliest = earliest_at.setdefault(copy.offset, copy)
            if copy.messages != earliest.messages or copy.digest != earliest.digest:
                altered = AlteredCopies(
                    first_offset=copy.offset, original_group=earliest.origin.series.group, batches=1
                )
                compared.add_altered(copy.origin.move, series, altered)
    return compared
