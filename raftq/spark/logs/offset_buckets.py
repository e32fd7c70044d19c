"""Defines the buckets by which audits shuffle, and sends the rows of ledgers to them.

A bucket is a fixed range of one partition's offsets, so its size does not depend on the length of the log.
All copies of a batch fall into the same bucket, whichever Raft group, replica or file has them. So does its
row in a ledger, which is a producer's own record of its acknowledged sends.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from raftq.errors import InvalidArgument
from raftq.spark.ledger import LedgerRow, Ledgers, LedgerSplit, LedgerSummary
from raftq.spark.shuffle import Shuffle, ShuffleOutput

BUCKET_OFFSETS: Final = 1 << 15
_ROW_BUCKETS_MAX: Final = 1 << 10
"""No entry holds that many messages, so a longer row is reported by its first bucket."""

_Send = Callable[[LedgerRow, ShuffleOutput], None]


def buckets_of(start: int, stop: int) -> range:
    return range(start // BUCKET_OFFSETS, max(start, stop - 1) // BUCKET_OFFSETS + 1)


def offsets_of(bucket: int) -> range:
    return range(bucket * BUCKET_OFFSETS, (bucket + 1) * BUCKET_OFFSETS)


def _to_buckets(row: LedgerRow, output: ShuffleOutput) -> None:
    for bucket in buckets_of(row.offset, row.offset + row.count)[:_ROW_BUCKETS_MAX]:
        output.add((row.queue, row.partition, bucket), (True, tuple(row)))


def send_ledgers(
    shuffle: Shuffle,
    ledgers: Ledgers | None,
    beside: Sequence[Callable[[ShuffleOutput], Any]] = (),
    send: _Send = _to_buckets,
) -> list[Any]:
    """Send the ledgers' rows to the shuffle. The tasks `beside` run in the same job; returns their results.

    Raises: InvalidArgument.
    """
    if ledgers is None:
        return shuffle.map(beside)
    work = list(beside)
    work += [partial(_try_rows, send, each) for each in ledgers.splits]
    # Only the driver may have the file, and only it can number the line of an error.
    on_driver = {
        position: partial(_send_from_driver, send, ledgers, split)
        for position, split in enumerate(ledgers.splits, len(beside))
    }
    results = shuffle.map(work, on_driver)
    for position, split in enumerate(ledgers.splits, len(beside)):
        survey = results[position] or shuffle.map_here(on_driver[position])
        ledgers.include(split, survey)
    return results[: len(beside)]


def _try_rows(send: _Send, split: LedgerSplit, output: ShuffleOutput) -> LedgerSummary | None:
    """Send a split's rows, or return None if it cannot be read here, so that the driver tries.

    The rows before a failure stay in `output`, and are sent again. Receivers count equal rows once.
    """
    try:
        return _send_rows(send, split, output)
    except InvalidArgument:
        return None


def _send_from_driver(send: _Send, ledgers: Ledgers, split: LedgerSplit, output: ShuffleOutput) -> LedgerSummary:
    return _send_rows(send, ledgers.numbered(split), output)


def _send_rows(send: _Send, split: LedgerSplit, output: ShuffleOutput) -> LedgerSummary:
    survey = LedgerSummary()
    for row in split.rows(survey):
        send(row, output)
    return survey
