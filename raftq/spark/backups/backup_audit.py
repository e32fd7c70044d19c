"""Runs `raftq audit` on one backup: plans the scans of its files, runs them as tasks, and makes the report.

A backup has a saved state and pieces (files of batches) for each partition, as its cut has captured them.
Ledgers, the producers' own records of their acknowledged sends, can be compared with it.
"""

import time
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from raftq.base.limits import MIB
from raftq.copies.backup.repository import Manifest
from raftq.errors import Corrupted, InvalidArgument
from raftq.past.replica_coverage import Coverage
from raftq.spark.audit_report import AUDITS, AuditReport
from raftq.spark.backups import backup_shares
from raftq.spark.backups.backup_checks import (
    BACKUP_AUDITS,
    AuditTally,
    ExpectedOffsets,
    LedgerReceipt,
    PartitionAudit,
    PartitionContents,
    SavedStateNeeds,
    ScannedPieces,
    ScanPieces,
    ScanState,
    run_scans,
)
from raftq.spark.backups.backup_location import BackupLocation
from raftq.spark.ledger import LedgerRow, Ledgers, LedgerSummary
from raftq.spark.logs.offset_buckets import buckets_of, send_ledgers
from raftq.spark.shuffle import Key, Shuffle, ShuffleOutput
from raftq.spark.task_runner import TaskRunner

if TYPE_CHECKING:
    from raftq.spark.ledger import Ledgers

_SCAN: Final = 1 << 62
"""A shuffle key that begins with this, which no queue id reaches, addresses a scan."""

_Partition = tuple[int, int]
_Scans = Sequence[ScanPieces | ScanState]
_Items = Iterable[tuple[Key, list[Any]]]

_PartitionKey = tuple[int, int]

SMALL_BYTES: Final = 1024 * MIB
"""Below this size, this process is done about as soon as Spark would be."""

_LIMITS: Final = (
    "a backup has no log, so it cannot show whether replicas agreed, whether deliveries and "
    "transactions were correct, or that a settled message was ever delivered"
)
_WITHOUT_LEDGER: Final = "without a ledger, nothing shows that the backup has all that was sent"
_STATE_WEIGHT: Final = 16
"""Decoding a state costs about this many times as much as verifying as many bytes of batches."""


def scan_with_ledgers(
    shuffle: Shuffle,
    location: BackupLocation,
    scans: _Scans,
    weights: Iterable[int],
    ledgers: Ledgers,
    *,
    is_complete: bool,
) -> list[ScannedPieces | SavedStateNeeds | str]:
    """Send the ledgers to `shuffle`, and run each scan with its receipts.

    A producer's record is a ledger, and each of its rows is the receipt for one send. A shuffle brings a receipt to
    the scans of the backup's files (pieces) that have its messages, which compare the bodies. It also goes to the
    bucket (fixed range) of its first offset, where it is checked once all scans have ended.
    """
    send_ledgers(shuffle, ledgers, [partial(_list_scans, len(scans))], _ReceiptRouter(scans).send)
    work = partial(_scan, location, scans, ledgers.survey if is_complete else LedgerSummary())
    found = dict(each for some in shuffle.reduce(work, len(backup_shares.pack(weights))) for each in some)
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


def chosen_audits(names: Sequence[str] | None) -> tuple[str, ...]:
    """Validate the names of the audits to run. None selects all. Raises: InvalidArgument."""
    for name in names or ():
        if name not in BACKUP_AUDITS:
            problem = f"the audit {name} needs logs" if name in AUDITS else f"there is no audit {name}"
            raise InvalidArgument(f"{problem}; for a backup, choose from {', '.join(BACKUP_AUDITS)}")
    return tuple(name for name in BACKUP_AUDITS if not names or name in names)


class LedgerClaims(NamedTuple):
    """The ledgers, and whether the user claims that they have every send, and were finished before the backup."""

    ledgers: "Ledgers | None" = None
    is_complete: bool = False
    is_before_cut: bool = False


class BackupAudit:
    """One audit of a backup. The constructor reads the manifest; a damaged one is a finding.

    Raises: InvalidArgument, UnsupportedVersion, OSError.
    """

    def __init__(self, location: BackupLocation, chosen: Sequence[str], claims: LedgerClaims) -> None:
        self._begun = time.monotonic()
        self._chosen, self._claims = chosen, claims
        self._repository = location.open()
        name = location.name or next(reversed(self._repository.backups()), None)
        self._location = location._replace(name=name)
        self._tally = AuditTally()
        self._manifest: Manifest | None = None
        self._unsaved = Counter[_PartitionKey]()
        """The acknowledged messages of the partitions that the backup lacks."""
        self._tally.checked["integrity"] += 1
        try:
            self._manifest = self._repository.manifest(name)
        except Corrupted as error:
            self._tally.violation("integrity", None, None, str(error))

    def is_small(self) -> bool:
        ledgers = self._claims.ledgers
        if ledgers is not None and not ledgers.is_small:
            return False
        return self._manifest is None or self._manifest.size < SMALL_BYTES

    def run(self, tasks: TaskRunner, progress: Callable[[str, int, int], None]) -> AuditReport:
        """Run the chosen audits, and make the report. Raises: UnsupportedVersion, NotInstalled, OSError."""
        progress("reading the backup", 1, 2)
        # The coverage says what the audit could not check.
        manifest, messages, coverage = self._manifest, 0, Coverage()
        if manifest is not None:
            self._check_users(manifest)
            with closing(Shuffle(tasks)) as shuffle:
                messages = self._check_partitions(manifest, tasks, shuffle)
            coverage = self._coverage(manifest)
        if "integrity" not in self._chosen and self._tally.violations["integrity"]:
            unread = "some files are missing or damaged; the audit `integrity` lists them"
            coverage = coverage.plus(Coverage(missing=(unread,)))
        progress("done", 2, 2)
        return AuditReport(
            directories=(str(self._repository.store),),
            nodes=(),
            groups=len({group for q in manifest.queues for group in q.groups}) if manifest else 0,
            messages=messages,
            copies=messages,
            seconds=time.monotonic() - self._begun,
            audits=tuple(self._tally.summary(name, self._skipped(name)) for name in self._chosen),
            coverage=coverage,
            backup=self._location.name,
        )

    def _skipped(self, audit: str) -> str:
        if self._manifest is None and audit != "integrity":
            return "no manifest"
        return "no ledger was given" if audit == "acknowledged" and self._claims.ledgers is None else ""

    def _check_users(self, manifest: Manifest) -> None:
        self._tally.checked["integrity"] += 1
        try:
            self._repository.get(manifest.users)
        except Corrupted as error:
            self._tally.violation("integrity", None, None, f"the users cannot be read: {error}")

    def _check_partitions(self, manifest: Manifest, tasks: TaskRunner, shuffle: Shuffle) -> int:
        """Audit every partition, and return the number of intact messages."""
        scans: list[ScanPieces | ScanState] = []
        weights, partitions = [], []
        for place, saved in backup_shares.partitions_of(manifest.queues):
            pieces = list(map(ScanPieces, backup_shares.split(place, saved)))
            partitions.append((place, saved, len(pieces)))
            scans += [ScanState(place, saved.state), *pieces]
            weights += [saved.state_bytes * _STATE_WEIGHT, *(each.share.weight for each in pieces)]
        ledgers = self._claims.ledgers if "acknowledged" in self._chosen else None
        if ledgers is None:
            work = [partial(run_scans, self._location, scans[at]) for at in backup_shares.pack(weights)]
            found = [each for some in tasks.run(work) for each in some]
        else:
            found = scan_with_ledgers(
                shuffle, self._location, scans, weights, ledgers, is_complete=self._claims.is_complete
            )
        results, messages, contents = iter(found), 0, {}
        for place, saved, count in partitions:
            state = cast("SavedStateNeeds | str", next(results))
            scanned = [cast("ScannedPieces", next(results)) for _ in range(count)]
            partition = PartitionAudit(self._tally, place, saved, state, scanned)
            partition.run(has_ledger=ledgers is not None)
            messages += partition.messages
            contents[place.queue, place.partition] = partition.contents()
        check = partial(check_receipts, contents, are_before_cut=self._claims.is_before_cut)
        for tally, unsaved in shuffle.reduce(check):  # It is empty without ledgers.
            self._tally.merge(tally)
            self._unsaved += unsaved
        return messages

    def _coverage(self, manifest: Manifest) -> Coverage:
        missing = [backup_shares.lacking(manifest, name) for name in manifest.incomplete]
        if (ledgers := self._claims.ledgers) is None:
            return Coverage(tuple(missing), (), (_LIMITS, _WITHOUT_LEDGER))
        notes = [_LIMITS]
        if later := self._tally.figures["acknowledged"]["after_cut"]:
            notes.append(
                f"{later:,} acknowledged messages have offsets after the cut, and are not in the "
                "backup. A ledger has no times: if it was complete before the backup began, "
                "--before-cut makes them violations"
            )
        for (queue, partition), count in sorted(self._unsaved.items()):
            (missing if self._claims.is_before_cut else notes).append(
                f"{count:,} acknowledged messages were "
                f"not checked: the backup has no partition {partition} of queue {queue}, which may "
                "not have existed at the cut"
            )
        found = ledgers.coverage((int(manifest.cluster, 16),), "the backup")
        return Coverage(tuple(missing), (), tuple(notes)).plus(found)
