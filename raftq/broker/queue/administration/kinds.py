"""Tells from a partition's state which stored messages no consumer was given, and where its history is complete.

A duplicate or a cancelled message is stored like any other, and only the state knows it. That record is kept while
the message is needed or within the audit retention. Later it may be folded, and the message's kind is unknown.
Nodes answer `message_kinds` and `complete_from` with this, and Spark applies it to replayed and saved states.

Nothing here may decide the outcome of a command.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from raftq.base.endings import CANCELLED, REPEATED
from raftq.broker.queue.administration.skipped import skipped
from raftq.broker.queue.administration.unsettled import recorded_from
from raftq.broker.queue.state.origins import PUBLISH_OPTIONS, publish_options
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import RangeSet

Ranges = list[tuple[int, int]]
_DELAY: Final = PUBLISH_OPTIONS.index("delay_us")


class RecordedKinds(NamedTuple):
    """What a partition knows of the offsets below `stop`. The ranges ascend, and may overlap."""

    duplicate: Ranges
    cancelled: Ranges
    unknown: Ranges
    """Settled messages whose records are gone."""
    unexplained: Ranges
    """Messages that were discarded below feature level 3, when the reason could be lost."""
    stop: int


def recorded_kinds(partition: Partition, start: int, stop: int, most: int | None = None) -> RecordedKinds:
    """The records from `start` on, up to `stop` or as far as `most` ranges of each kind reach."""
    stop = max(min(stop, partition.next_offset), start)
    found: list[Ranges] = []
    for ranges in (
        partition.annulled_for(REPEATED, start, stop),
        partition.annulled_for(CANCELLED, start, stop),
        _unknown(partition, start, stop),
        partition.annulled_everywhere(start, max(start, min(stop, _unrecorded_below(partition)))),
    ):
        found.append(page := list(islice(ranges, most)))
        if len(page) == most:
            stop = min(stop, page[-1][1])
    duplicate, cancelled, unknown, unexplained = (
        [(low, min(high, stop)) for low, high in page if low < stop] for page in found
    )
    return RecordedKinds(duplicate, cancelled, unknown, unexplained, stop)


def queue_delays(partition: Partition) -> list[tuple[int, int]]:
    """The queue's `delay` as the messages got it when they were published; see `delays_of`."""
    return delays_of(partition.origins.periods, publish_options(partition.config), partition.next_offset)


def delays_of(
    periods: Iterable[tuple[int, Sequence[int] | None]], current: Sequence[int], end: int
) -> list[tuple[int, int]]:
    """Return each delay with the offset at which it ends, ascending. An unknown one counts as the next."""
    return [(stop, options[_DELAY]) for stop, options in (*periods, (end, current)) if options]


def _unrecorded_below(partition: Partition) -> int:
    return min(partition.origins.since, recorded_from(partition))


def _unknown(partition: Partition, start: int, stop: int) -> Iterator[tuple[int, int]]:
    return partition.bounds.without_records(
        start, stop, unrecorded_below=_unrecorded_below(partition), folded_below=partition.origins.folded_below
    )


def complete_from(partition: Partition, first: int, unstored: Iterable[tuple[int, int]]) -> int:
    """The offset from which a reader meets neither a settled message that is gone, nor one of unknown kind.

    `first` is the first offset that readers get, and `unstored` are the ranges that the storage lacks or withholds.
    A missing message that is still needed, or that a recovery gave up, does not count: a reader must report a loss.
    """
    holes = RangeSet()
    for start, stop in unstored:
        for part in partition.gone(start, stop):
            holes.include(*part)
    for part in _unknown(partition, first, partition.next_offset):
        holes.include(*part)
    for absent in (partition.bounds.removed_or_lost(), partition.jumps, skipped(partition)):
        for start, stop in absent if holes else ():
            holes.take(start, stop)
    return max(first, holes.end)
