"""Sends stored batches to the buckets in which they meet the rows of ledgers."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from xxhash import xxh3_64, xxh3_64_intdigest

from raftq.spark.audits.integrity import Decoded, ReadEntry
from raftq.spark.bigint import signed
from raftq.spark.logs.copies import Choice
from raftq.spark.logs.offset_buckets import buckets_of
from raftq.spark.logs.rows import bodies_of
from raftq.spark.shuffle import Output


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
    is_lost: bool = False
    """An archive has it, but the cluster went on without it."""


def send_batches(
    output: Output,
    group: int,
    read: ReadEntry,
    batches: Iterable[Decoded],
    choice: Choice,
    *,
    is_marked: bool,
    is_lost: bool = False,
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
                is_lost,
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
