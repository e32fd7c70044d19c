"""Checks on Spark's executors that a backup has the messages that producers recorded as acknowledged.

A producer's record is a ledger, and each of its rows is the receipt for one send. A shuffle brings a receipt to
the scans of the backup's files (pieces) that have its messages, which compare the bodies. It also goes to the
bucket (fixed range) of its first offset, where it is checked once all scans have ended.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import Any, Final

from raftq.spark.backups import shares
from raftq.spark.backups.location import BackupLocation
from raftq.spark.backups.scan import (
    ExpectedOffsets,
    LedgerReceipt,
    SavedStateNeeds,
    ScannedPieces,
    ScanPieces,
    ScanState,
)
from raftq.spark.backups.verdict import AuditTally, PartitionContents
from raftq.spark.ledger import LedgerRow, Ledgers, LedgerSummary
from raftq.spark.logs.offset_buckets import buckets_of, send_ledgers
from raftq.spark.shuffle import Key, Shuffle, ShuffleOutput

_SCAN: Final = 1 << 62
"""A shuffle key that begins with this, which no queue id reaches, addresses a scan."""

_Partition = tuple[int, int]
_Scans = Sequence[ScanPieces | ScanState]
_Items = Iterable[tuple[Key, list[Any]]]


def scan_with_ledgers(
    shuffle: Shuffle,
    location: BackupLocation,
    scans: _Scans,
    weights: Iterable[int],
    ledgers: Ledgers,
    *,
    is_complete: bool,
) -> list[ScannedPieces | SavedStateNeeds | str]:
    """Send the ledgers to `shuffle`, and run each scan with its receipts."""
    send_ledgers(shuffle, ledgers, [partial(_list_scans, len(scans))], _ReceiptRouter(scans).send)
    work = partial(_scan, location, scans, ledgers.survey if is_complete else LedgerSummary())
    found = dict(each for some in shuffle.reduce(work, len(shares.pack(weights))) for each in some)
    return [found[number] for number in range(len(scans))]


class _ReceiptRouter:
    """Finds the scans that read some offsets. In a damaged backup, pieces may overlap."""

    def __init__(self, scans: _Scans) -> None:
        found = defaultdict[_Partition, list[tuple[int, int, int]]](list)
        for number, scan in enumerate(scans):
            if isinstance(scan, ScanPieces):
                place, pieces = scan.share
                own = ((*each, number) for piece in pieces for each in piece.ranges)
                found[place.queue, place.partition].extend(own)
        self._ranges = {key: sorted(each) for key, each in found.items()}
        self._reach = {key: list(accumulate((stop for _, stop, _ in each), max)) for key, each in self._ranges.items()}

    def send(self, row: LedgerRow, output: ShuffleOutput) -> None:
        if not row.count:
            return
        key, start, stop = row[:2], row.offset, row.offset + row.count
        receipt = start, stop, row.digest, row.producer, row.sequence
        output.add((*key, buckets_of(start, stop).start), receipt)
        if ranges := self._ranges.get(key):
            near = ranges[bisect_right(self._reach[key], start) : bisect_left(ranges, (stop,))]
            for number in {number for _, end, number in near if start < end}:
                output.add((_SCAN, number, 0), receipt)


def _list_scans(count: int, output: ShuffleOutput) -> None:
    """Send an empty item to each scan, so that it runs even if it gets no receipt."""
    for number in range(count):
        output.add((_SCAN, number, 0), None)


def _distinct(items: Iterable[Any]) -> list[LedgerReceipt]:
    """One receipt for each send, by offset. Among copies, it prefers one that names the producer."""
    receipts = map(LedgerReceipt._make, set(items) - {None})
    by_sender = sorted(receipts, key=lambda each: (bool(each.producer), each.producer, each.sequence))
    by_content = {(each.start, each.stop, each.digest): each for each in by_sender}
    return sorted(by_content.values(), key=lambda each: each[:2])


def _scan(
    location: BackupLocation, scans: _Scans, complete: LedgerSummary, keys: _Items
) -> list[tuple[int, ScannedPieces | SavedStateNeeds | str]]:
    """Run the scans of these keys with their receipts. The producers in `complete` have one for every send."""
    repository, found = location.open(), list[tuple[int, ScannedPieces | SavedStateNeeds | str]]()
    named = {producer % (1 << 64) for producer in complete.producers}
    for (queue, number, _), items in keys:
        if queue != _SCAN:
            continue
        scan = scans[number]
        if isinstance(scan, ScanPieces):
            receipts = _distinct(items)
            is_anonymous = complete.speaks_for(scan.share.place.queue, None)
            acked = ExpectedOffsets(() if is_anonymous else named, [each[:2] for each in receipts])
            scan = ScanPieces(scan.share, receipts, acked if named or is_anonymous else None)
        found.append((number, scan.run(repository)))
    return found


def check_receipts(
    saved: Mapping[_Partition, PartitionContents], keys: _Items, *, are_before_cut: bool
) -> tuple[AuditTally, Counter[_Partition]]:
    """Check one task's receipts. Also returns the number of messages in partitions that the backup lacks."""
    tally, unsaved = AuditTally(), Counter[_Partition]()
    for key, items in keys:
        if contents := saved.get(key[:2]):
            contents.check(_distinct(items), tally, are_before_cut=are_before_cut)
        elif key[0] != _SCAN:
            for receipt in _distinct(items):
                unsaved[key[:2]] += receipt.stop - receipt.start
                tally.leave_unchecked(receipt)
    return tally, unsaved
