"""Verifies a backup's files in the tasks of an audit, and decides the audit of each partition from their results.

A backup has a saved state for each partition, and pieces, which are files of its batches. The state says which
messages a restore needs, and the pieces must have them. The cut is the time of the backup.

`ScanPieces` reads a share of a partition's pieces, `ScanState` reads its saved state, and `PartitionAudit` combines
their small results on the driver. Bodies never leave the task, so it also compares them with receipts: the rows of a
ledger, in which a producer recorded its acknowledged sends.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from xxhash import xxh3_64

from raftq.base import batch
from raftq.base.jumps import NO_JUMPS, Jumps
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.copies.backup.repository import BackupRepository, SavedPartition
from raftq.errors import Corrupted, ProtocolError
from raftq.spark.audit_report import FINDINGS_MAX, LOST_HISTORY, AuditSummary, Finding, Question
from raftq.spark.backups import backup_shares
from raftq.spark.backups.backup_location import BackupLocation
from raftq.spark.backups.backup_shares import BackupPartition, BackupShare

Ranges = list[tuple[int, int]]
_UNSIGNED = (1 << 64) - 1

BACKUP_AUDITS: Final = {
    "integrity": Question("is every file present, and do all checksums verify?", "files"),
    "offsets": Question("are the offsets of each partition without gap or overlap?", "pieces"),
    "needed": Question("is every message intact that the saved state needs?", "messages"),
    "acknowledged": Question("is every acknowledged message saved or settled?", "messages"),
    "duplicates": Question("is each message of a producer saved once?", "batches"),
}


class LedgerReceipt(NamedTuple):
    """The offsets in a row of a ledger, the digest of their bodies if it has one, and their sender or 0."""

    start: int
    stop: int
    digest: int | None
    producer: int = 0
    sequence: int = 0

    def is_other_send(self, offset: int, header: batch.Header) -> bool:
        """Whether the batch at this offset has another producer or sequence number than the row says."""
        if not self.producer or not header.producer:
            return False
        if header.producer != self.producer & _UNSIGNED:
            return True
        return self.sequence > 0 and header.sequence != self.sequence + offset - self.start


class SequenceRun(NamedTuple):
    """Consecutive sequence numbers of one producer, and the offset of the first."""

    producer: int
    epoch: int
    start: int
    stop: int
    offset: int


class ExpectedOffsets(NamedTuple):
    """These producers sent only these offsets. An empty `producers` stands for all."""

    producers: Collection[int]
    offsets: Ranges


@dataclass
class ScannedPieces:
    """What `ScanPieces` found in its pieces. Only intact pieces count."""

    damage: list[tuple[int, str]] = field(default_factory=list)
    """The first offset of each piece that is not intact, and why."""
    offsets: Ranges = field(default_factory=list)
    batches: int = 0
    runs: list[SequenceRun] = field(default_factory=list)
    phantoms: Ranges = field(default_factory=list)
    """The stored offsets that no receipt covers, although the ledger is complete for their producer."""
    altered: list[LedgerReceipt] = field(default_factory=list)
    compared: int = 0
    """The messages whose bodies have the digest of their receipt."""


class SavedStateNeeds(NamedTuple):
    """A partition's next offset at the time of the backup, and the offsets that it could still deliver or show."""

    end: int
    offsets: Ranges
    lost: Sequence[tuple[int, int]] = ()
    """The offsets that an operator's recovery gave up as lost."""
    removed: Sequence[tuple[int, int]] = ()
    """The offsets that `keep_last` or `delete_key` has removed."""
    jumps: Jumps = NO_JUMPS


class ScanPieces(NamedTuple):
    """Verifies a share, and compares its bodies with receipts."""

    share: BackupShare
    receipts: Sequence[LedgerReceipt] = ()
    """Those that overlap the share, by offset."""
    expected: ExpectedOffsets | None = None

    def run(self, repository: BackupRepository) -> ScannedPieces:
        found = ScannedPieces()
        digests, runs = (_ReceiptDigests(self.receipts, found), dict[tuple[int, int], list[SequenceRun]]())
        producers, offsets = self.expected or ((), [])
        acked = union(offsets)
        for piece in self.share.pieces:
            try:
                batches = backup_shares.read_piece(repository, self.share.place, piece)
                for (offset, _, data), header in batches:
                    digests.add(offset, batch.Batch(data, header))
            except (Corrupted, ProtocolError) as error:
                found.damage.append((piece.ranges[0][0], str(error)))
                continue
            found.offsets += piece.ranges
            found.batches += len(batches)
            for (offset, _, _), header in batches:
                if header.producer:
                    _add_run(runs.setdefault((header.producer, header.epoch), []), offset, header)
                if self.expected and (not producers or header.producer in producers):
                    found.phantoms += acked.missing(offset, offset + header.count)
        found.runs = [run for each in runs.values() for run in each]
        found.phantoms = list(union(found.phantoms))
        return found


class ScanState(NamedTuple):
    """Decodes a partition's state from the objects `parts`."""

    place: BackupPartition
    parts: Sequence[str]

    def run(self, repository: BackupRepository) -> SavedStateNeeds | str:
        """Return what the state needs, or a string that says why the state cannot be read."""
        try:
            state = backup_shares.read_state(repository, self.place, self.parts)
        except Corrupted as error:
            return str(error)
        retained = (state.bounds.needed_from, state.next_offset)
        optional = union((*state.gone(*retained), *state.bounds.lost, *state.jumps))
        return SavedStateNeeds(
            end=state.next_offset,
            offsets=list(optional.missing(*retained)),
            lost=list(state.bounds.lost),
            removed=list(state.bounds.removed),
            jumps=state.jumps,
        )


def run_scans(
    location: BackupLocation, scans: Sequence[ScanPieces | ScanState]
) -> list[ScannedPieces | SavedStateNeeds | str]:
    """Run the scans of one task. Raises: UnsupportedVersion, NotInstalled, OSError."""
    repository = location.open()
    return [each.run(repository) for each in scans]


def _add_run(runs: list[SequenceRun], offset: int, header: batch.Header) -> None:
    """Add a batch's sequence numbers to `runs`, which are those of its producer and epoch."""
    stop = header.sequence + header.count
    if runs and runs[-1].stop == header.sequence:
        runs[-1] = runs[-1]._replace(stop=stop)
    else:
        runs.append(SequenceRun(header.producer, header.epoch, header.sequence, stop, offset))


class _ReceiptDigests:
    """Compares receipts with batches that arrive by offset. A receipt may span several."""

    def __init__(self, receipts: Sequence[LedgerReceipt], found: ScannedPieces) -> None:
        self._waiting = list(reversed(receipts))
        self._begun: list[tuple[LedgerReceipt, int, xxh3_64]] = []
        """Each with the offset that it needs next."""
        self._found = found

    def add(self, start: int, messages: batch.Batch) -> None:
        stop, begun = start + messages.count, self._begun
        while self._waiting and self._waiting[-1].start < stop:
            receipt = self._waiting.pop()
            begun.append((receipt, receipt.start, xxh3_64()))
        self._begun = []
        for receipt, position, digest in begun:
            if receipt.stop <= start:
                continue
            # A batch may have been split into single messages, of which too few are left for the digest.
            is_single = messages.count == 1 and receipt.stop - receipt.start > 1
            if is_single and receipt.is_other_send(start, messages.header):
                self._found.altered.append(receipt)
                continue
            if receipt.digest is None or not start <= position < stop:
                self._begun.append((receipt, position, digest))
                continue
            digest.update(b"".join(messages.bodies(position - start, min(receipt.stop, stop) - start)))
            if receipt.stop > stop:
                self._begun.append((receipt, stop, digest))
            elif digest.intdigest() == receipt.digest & _UNSIGNED:
                self._found.compared += receipt.stop - receipt.start
            else:
                self._found.altered.append(receipt)


class AuditTally:
    """The results of all audits so far."""

    def __init__(self) -> None:
        self.checked = Counter[str]()
        self.figures = {name: Counter[str]() for name in BACKUP_AUDITS}
        self.violations = Counter[str]()
        self.findings: dict[str, list[Finding]] = {name: [] for name in BACKUP_AUDITS}

    def violation(self, audit: str, place: BackupPartition | None, offset: int | None, detail: str) -> None:
        self.violations[audit] += 1
        if self.violations[audit] <= FINDINGS_MAX:
            queue, _, partition, group = place or (None, None, None, None)
            found = Finding(audit, False, None, group, queue, partition, offset, detail)
            self.findings[audit].append(found)

    def leave_unchecked(self, receipt: LedgerReceipt) -> None:
        self.figures["acknowledged"].update(unchecked=receipt.stop - receipt.start, unchecked_rows=1)

    def merge(self, other: "AuditTally") -> None:
        self.checked.update(other.checked)
        self.violations.update(other.violations)
        for name, found in self.findings.items():
            self.figures[name].update(other.figures[name])
            found.extend(other.findings[name][: FINDINGS_MAX - len(found)])

    def summary(self, name: str, skipped: str = "") -> AuditSummary:
        return AuditSummary(
            name=name,
            question=BACKUP_AUDITS[name].text,
            checked=self.checked[name],
            unit=BACKUP_AUDITS[name].unit,
            violations=self.violations[name],
            notes=0,
            seconds=0.0,
            figures=dict(self.figures[name]),
            findings=tuple(self.findings[name]),
            skipped=skipped,
        )


class PartitionContents(NamedTuple):
    """What the scans found of a partition, for the tasks that check its receipts."""

    place: BackupPartition
    end: int
    intact: RangeSet
    needed: RangeSet
    lost: RangeSet
    removed: RangeSet
    jumps: Jumps
    altered: Collection[LedgerReceipt]

    def check(self, receipts: Iterable[LedgerReceipt], tally: AuditTally, *, are_before_cut: bool) -> None:
        figures = tally.figures["acknowledged"]
        for receipt in receipts:
            start, stop = receipt.start, receipt.stop
            if start >= self.end and not are_before_cut:
                figures["after_cut"] += stop - start
                tally.leave_unchecked(receipt)
                continue
            tally.checked["acknowledged"] += stop - start
            absent = list(self.intact.missing(start, stop))
            if stop > self.end:
                problem = f"the partition ends at offset {self.end}"
            elif self.jumps.skipped_between(start, stop):
                problem = LOST_HISTORY
            elif receipt in self.altered:
                problem = "the bodies are not those that were sent"
            elif any(self.needed.overlaps(*each) for each in absent):
                problem = "they are neither saved nor settled"
            elif any(self.lost.overlaps(*each) for each in absent):
                problem = "a recovery gave them up"
            else:
                unsaved = sum(high - low for low, high in absent)
                removed = sum(high - low for part in absent for low, high in self.removed.covered(*part))
                figures.update(present=stop - start - unsaved, released=unsaved - removed)
                if removed:
                    figures["removed"] += removed
                continue
            figures["missing"] += stop - start
            detail = f"missing: {stop - start} messages from here on were acknowledged: {problem}"
            tally.violation("acknowledged", self.place, start, detail)


class PartitionAudit:
    """All audits of one partition. `messages` are those in its intact pieces."""

    def __init__(
        self,
        tally: AuditTally,
        place: BackupPartition,
        saved: SavedPartition,
        state: SavedStateNeeds | str,
        scans: Sequence[ScannedPieces],
    ) -> None:
        self._tally, self._place, self._saved, self._scans = tally, place, saved, scans
        self._listed = union(each for piece in saved.pieces for each in piece.ranges)
        self._intact = union(each for scan in scans for each in scan.offsets)
        if isinstance(state, str):
            self._violation("integrity", None, f"the saved state cannot be read: {state}")
            state = SavedStateNeeds(max((stop for _, stop in self._listed), default=0), list(self._listed))
        self._end, self._needed, self._lost = state.end, union(state.offsets), union(state.lost)
        self._removed = union(state.removed)
        self._jumps = state.jumps
        self.messages = self._intact.count()

    def _violation(self, audit: str, offset: int | None, detail: str) -> None:
        self._tally.violation(audit, self._place, offset, detail)

    def run(self, *, has_ledger: bool) -> None:
        self._integrity()
        self._offsets()
        self._needed_messages()
        self._duplicates()
        if has_ledger:
            self._acknowledged()

    def _integrity(self) -> None:
        self._tally.checked["integrity"] += len(self._saved.pieces) + len(self._saved.state)
        for scan in self._scans:
            self._tally.figures["integrity"]["batches"] += scan.batches
            for offset, problem in scan.damage:
                self._violation("integrity", offset, problem)

    def _offsets(self) -> None:
        """Report overlaps and gaps. Settled messages may have been compacted, so a gap must lack a needed one."""
        self._tally.checked["offsets"] += len(self._saved.pieces)
        reached = 0
        for piece in self._saved.pieces:
            if (start := piece.ranges[0][0]) < reached:
                detail = f"overlap: objects/{piece.digest} follows offset {reached - 1}"
                self._violation("offsets", start, detail)
            reached = max(reached, piece.stop)
        if reached > self._end:
            detail = f"the pieces reach offset {reached - 1}, beyond the end of the saved state"
            self._violation("offsets", self._end, detail)
        for start, stop in self._listed.missing(0, self._end):
            if self._needed.overlaps(start, stop):
                self._violation("offsets", start, f"gap: no piece has the offsets below {stop}")

    def _needed_messages(self) -> None:
        self._tally.checked["needed"] += self._needed.count()
        for start, stop in self._intact.missing(0, self._end):
            if lost := list(self._needed.covered(start, stop)):
                count = sum(high - low for low, high in lost)
                self._tally.figures["needed"]["missing"] += count
                detail = f"missing: {count:,} messages below offset {stop} are needed for a restore"
                self._violation("needed", lost[0][0], detail)

    def _duplicates(self) -> None:
        self._tally.checked["duplicates"] += sum(scan.batches for scan in self._scans)
        furthest: SequenceRun | None = None
        for run in sorted(run for scan in self._scans for run in scan.runs):
            if furthest is None or furthest[:2] != run[:2]:
                furthest = run
                continue
            if run.start < furthest.stop:
                detail = (
                    f"sequence {run.start} of producer {run.producer}, epoch {run.epoch}, is also "
                    f"at or after offset {furthest.offset}"
                )
                self._violation("duplicates", run.offset, detail)
            if run.stop > furthest.stop:
                furthest = run

    def contents(self) -> PartitionContents:
        altered = {receipt for scan in self._scans for receipt in scan.altered}
        return PartitionContents(
            place=self._place,
            end=self._end,
            intact=self._intact,
            needed=self._needed,
            lost=self._lost,
            removed=self._removed,
            jumps=self._jumps,
            altered=altered,
        )

    def _acknowledged(self) -> None:
        compared = sum(scan.compared for scan in self._scans)
        self._tally.figures["acknowledged"]["bodies_compared"] += compared
        for start, stop in (each for scan in self._scans for each in scan.phantoms):
            detail = f"phantom: {stop - start} messages from here on were never acknowledged"
            self._violation("acknowledged", start, detail)
