"""Sends ledger rows and stored batches to the task that compares them.

A *bucket* is a fixed range of one partition's offsets, so its size does not depend on the length of the
log. Copies of a batch in other groups, replicas or kept files fall into the same bucket.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64, xxh3_64_intdigest

from raftq.errors import InvalidArgument
from raftq.spark.audits.integrity import Decoded, ReadEntry
from raftq.spark.ledger import Ledgers, Row, Split, Survey
from raftq.spark.logs.copies import Choice
from raftq.spark.logs.rows import bodies_of
from raftq.spark.shuffle import Output, Shuffle
from raftq.spark.tables import signed

BUCKET_OFFSETS: Final = 1 << 15
_ROW_BUCKETS_MAX: Final = 1 << 10
"""No entry holds that many messages, so a longer row is reported by its first bucket."""

_Send = Callable[[Row, Output], None]


class BatchRecord(NamedTuple):
    """What a ledger is compared with. Batches that fail verification have none."""

    index: int  # type: ignore[assignment]  # Shadows tuple.index.
    offset: int
    count: int  # type: ignore[assignment]  # Shadows tuple.count.
    group: int
    chain: bytes | None
    """None in a kept file."""
    has_body: bool
    is_marked: bool
    is_imported: bool
    """In a kept file: whether it may have been."""
    is_chosen: bool
    producer: int | None
    digest: int | None
    run: tuple[int, int, int] | None
    """The offset, count and digest of its entry's consecutive batches, if there are several."""


def buckets_of(start: int, stop: int) -> range:
    return range(start // BUCKET_OFFSETS, max(start, stop - 1) // BUCKET_OFFSETS + 1)


def offsets_of(bucket: int) -> range:
    return range(bucket * BUCKET_OFFSETS, (bucket + 1) * BUCKET_OFFSETS)


def send_batches(
    output: Output,
    group: int,
    read: ReadEntry,
    batches: Iterable[Decoded],
    choice: Choice,
    *,
    is_marked: bool,
) -> None:
    """A row may cover a whole run, so a batch also goes to the buckets of those before it."""
    chain = None if read.entry is None else read.entry.chain
    for run in _runs(batches):
        first, whole = run[0].stamp.base_offset, _whole(run) if len(run) > 1 else None
        for stamp, data, header, is_compacted, _ in run:
            queue, partition, offset, count = stamp[:4]
            record = (
                *(read.index, offset, count, group, chain, not is_compacted, is_marked),
                stamp.is_imported if chain else stamp.arrival > 0,
                choice.includes(group, stamp),
                header and signed(header.producer),
                header and signed(xxh3_64_intdigest(bodies_of(data, header))),
                whole,
            )
            for bucket in buckets_of(first, offset + count):
                output.add((queue, partition, bucket), (False, record))


def _runs(batches: Iterable[Decoded]) -> Iterator[list[Decoded]]:
    by_end: dict[tuple[int, int, int], list[Decoded]] = {}
    for each in batches:
        if each.is_valid:
            queue, partition, offset, count = each.stamp[:4]
            run = by_end.pop((queue, partition, offset), [])
            run.append(each)
            if overlapping := by_end.get((queue, partition, offset + count)):
                yield overlapping
            by_end[queue, partition, offset + count] = run
    yield from by_end.values()


def _whole(run: Sequence[Decoded]) -> tuple[int, int, int] | None:
    hasher = xxh3_64()
    for each in run:
        if each.header is None:
            return None
        hasher.update(bodies_of(each.data, each.header))
    count = sum(each.stamp.count for each in run)
    return run[0].stamp.base_offset, count, signed(hasher.intdigest())


def _to_buckets(row: Row, output: Output) -> None:
    for bucket in buckets_of(row.offset, row.offset + row.count)[:_ROW_BUCKETS_MAX]:
        output.add((row.queue, row.partition, bucket), (True, tuple(row)))


def send_ledgers(
    shuffle: Shuffle,
    ledgers: Ledgers | None,
    beside: Sequence[Callable[[Output], Any]] = (),
    send: _Send = _to_buckets,
) -> list[Any]:
    """Read and survey the ledgers. The tasks `beside` run in the same job; returns their results.

    Raises: InvalidArgument.
    """
    splits = ledgers.splits if ledgers else []
    work = list(beside)
    work += [partial(_try_rows, send, each) for each in splits]
    results = shuffle.map(work)
    for split, survey in zip(splits, results[len(beside) :], strict=True):
        assert ledgers is not None
        # Only the driver may have the file, and only it can number the line of an error.
        found = survey or shuffle.map_here(partial(_send_rows, send, ledgers.numbered(split)))
        ledgers.include(split, found)
    return results[: len(beside)]


def _try_rows(send: _Send, split: Split, output: Output) -> Survey | None:
    try:
        return _send_rows(send, split, output)
    except InvalidArgument:
        return None


def _send_rows(send: _Send, split: Split, output: Output) -> Survey:
    survey = Survey()
    for row in split.rows(survey):
        send(row, output)
    return survey
