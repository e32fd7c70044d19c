"""Runs `raftq audit` on one backup: plans the scans of its files, runs them as tasks, and makes the report.

A backup has a saved state and pieces (files of batches) for each partition, as its cut has captured them.
Ledgers, the producers' own records of their acknowledged sends, can be compared with it.
"""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from raftq.base.limits import MIB
from raftq.copies.backup.manifest import Manifest
from raftq.errors import Corrupted, InvalidArgument
from raftq.past.coverage import Coverage
from raftq.spark.backups import shares
from raftq.spark.backups.location import BackupLocation
from raftq.spark.backups.receipts import check_receipts, scan_with_ledgers
from raftq.spark.backups.scan import SavedStateNeeds, ScannedPieces, ScanPieces, ScanState, run_scans
from raftq.spark.backups.verdict import BACKUP_AUDITS, AuditTally, PartitionAudit
from raftq.spark.report import AUDITS, AuditReport
from raftq.spark.shuffle import Shuffle
from raftq.spark.tasks import TaskRunner

if TYPE_CHECKING:
    from raftq.spark.ledger import Ledgers

Key = tuple[int, int]

SMALL_BYTES: Final = 1024 * MIB
"""Below this size, this process is done about as soon as Spark would be."""

_LIMITS: Final = (
    "a backup has no log, so it cannot show whether replicas agreed, whether deliveries and "
    "transactions were correct, or that a settled message was ever delivered"
)
_WITHOUT_LEDGER: Final = "without a ledger, nothing shows that the backup has all that was sent"
_STATE_WEIGHT: Final = 16
"""Decoding a state costs about this many times as much as verifying as many bytes of batches."""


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
        self._unsaved = Counter[Key]()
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
        for place, saved in shares.partitions_of(manifest.queues):
            pieces = list(map(ScanPieces, shares.split(place, saved)))
            partitions.append((place, saved, len(pieces)))
            scans += [ScanState(place, saved.state), *pieces]
            weights += [saved.state_bytes * _STATE_WEIGHT, *(each.share.weight for each in pieces)]
        ledgers = self._claims.ledgers if "acknowledged" in self._chosen else None
        if ledgers is None:
            work = [partial(run_scans, self._location, scans[at]) for at in shares.pack(weights)]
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
        missing = [shares.lacking(manifest, name) for name in manifest.incomplete]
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
