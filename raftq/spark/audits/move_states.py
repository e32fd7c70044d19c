"""Describes the state of a moving partition, and finds the first difference between two descriptions.

The audit `moves` compares the state that left one Raft group with the state that arrived in another.

A move must keep the state, but not its bytes: it may rename sessions, extend the deadlines of deliveries,
split ranges differently, and shift log times to the new group's clock. So the state is described in text that
leaves those out. The description has aspects, such as the producers or one subscription, each a list of rows.
"""

from collections.abc import Iterable, Iterator
from itertools import zip_longest
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.broker.queue.administration.queries import DELAYED, Standing
from raftq.broker.queue.moving.totals import totals_digest
from raftq.broker.queue.state.partition import Partition
from raftq.past.moves import message_standings

_ROWS_KEPT: Final = 1_000
"""This bounds the size of a summary. A difference further on is found by the digest, but not located."""


class StateRow(NamedTuple):
    """A line of a description. One with an offset describes the messages from there up to the next row."""

    offset: int | None
    text: str


class StateAspect(NamedTuple):
    """A digest of all rows of an aspect, and the first of those rows."""

    digest: int
    rows: list[StateRow]


class DescribedState(NamedTuple):
    """A partition's state when its old group fenced it, or when it was put into service."""

    group: int
    totals: int
    """The digest of its message counts that the commands DEPART and ACTIVATE also record; 0 right after a jump."""
    aspects: dict[str, StateAspect]


def describe(group: int, partition: Partition, shift: int) -> DescribedState:
    """Describe a partition's state. `shift` is what the move has added to the partition's log times."""
    # A partition jumps as it opens in a group that has jumped, which changes no message.
    jumps = partition.jumps
    first = jumps.skip_back(partition.bounds.readable_from)
    end = jumps.skip_back(partition.next_offset)
    bounds = f"{first} to {end}"
    rows: dict[str, Iterable[StateRow]] = {
        "the range of offsets": [StateRow(None, bounds)],
        "the set of producers": (
            StateRow(None, f"{number} at epoch {producer.epoch}, sequence {producer.next_sequence}")
            for number, producer in sorted(partition.producers.items())
        ),
        "the number of deduplication ids": [StateRow(None, str(len(partition.dedup)))],
        "the set of cursors": (
            StateRow(None, f"{name!r} at {offset}") for name, offset in sorted(partition.cursors.items())
        ),
    }
    removed = [part for each in jumps.missing(first, end) for part in partition.bounds.removed.covered(*each)]
    if removed:
        rows["the set of removed offsets"] = _removal_rows(removed)
    for subscription, ranges in message_standings(partition).items():
        rows[f"subscription {subscription!r}"] = _subscription_rows(ranges, shift)
    return DescribedState(
        group=group,
        totals=totals_digest(partition) if end == partition.next_offset else 0,
        aspects={name: _aspect(aspect_rows) for name, aspect_rows in rows.items()},
    )


def _removal_rows(removed: Iterable[tuple[int, int]]) -> Iterator[StateRow]:
    for start, stop in removed:
        yield StateRow(start, "removed")
        yield StateRow(stop, "not removed")


def _subscription_rows(ranges: Iterable[Standing], shift: int) -> Iterator[StateRow]:
    """A row for each offset whose state differs from the one before it, however the ranges are split."""
    previous = ""
    for standing in ranges:
        details = {
            "due at": standing.until - shift if standing.state == DELAYED else None,
            "delivery": standing.delivery,
            "delivery count": standing.delivery_count,
            "reason": standing.reason,
            "error": standing.error,
            "attempts": " ".join(attempt.outcome for attempt in standing.attempts),
        }
        shown = [f"{name} {value}" for name, value in details.items() if value]
        text = ", ".join([standing.state, *shown])
        if text != previous:
            yield StateRow(standing.start, text)
        previous = text


def _aspect(rows: Iterable[StateRow]) -> StateAspect:
    digest = 0
    first_rows: list[StateRow] = []
    for row in rows:
        digest = xxh3_64_intdigest(repr(tuple(row)).encode(), digest)
        if len(first_rows) < _ROWS_KEPT:
            first_rows.append(row)
    return StateAspect(digest, first_rows)


def difference(before: StateAspect | None, after: StateAspect | None) -> StateRow:
    """Where two unequal aspects first differ, and a text that can follow the aspect's name."""
    if after is None:
        return StateRow(None, "was lost")
    if before is None:
        return StateRow(None, "did not exist before")
    last_common = "nothing"
    for old, new in zip_longest(before.rows, after.rows):
        if old == new:
            last_common = old.text
            continue
        offsets = [row.offset for row in (old, new) if row is not None and row.offset is not None]
        offset = min(offsets, default=None)
        # On a side that has no row at this offset, the previous row still describes the messages.
        unchanged = "nothing" if offset is None else last_common
        had = old.text if old is not None and old.offset == offset else unchanged
        has = new.text if new is not None and new.offset == offset else unchanged
        return StateRow(offset, f"differs: it had ({had}), and arrived with ({has})")
    return StateRow(None, "differs")
