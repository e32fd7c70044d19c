"""Reads and verifies a backup's files in the tasks of an audit, and returns small results to the driver.

`ScanPieces` reads a share of a partition's pieces, which are files of batches. `ScanState` reads its saved
state. `verdict` combines the results. Bodies never leave the task, so it also compares them with receipts: the
rows of a ledger, in which a producer recorded its acknowledged sends.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from xxhash import xxh3_64

from raftq.base import batch
from raftq.base.jumps import NO_JUMPS, Jumps
from raftq.broker.queue.structures.ranges import union
from raftq.copies.backup.repository import BackupRepository
from raftq.errors import Corrupted, ProtocolError
from raftq.spark.backups import shares
from raftq.spark.backups.location import BackupLocation
from raftq.spark.backups.shares import BackupPartition, BackupShare

Ranges = list[tuple[int, int]]
_UNSIGNED = (1 << 64) - 1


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
                batches = shares.read_piece(repository, self.share.place, piece)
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
            state = shares.read_state(repository, self.place, self.parts)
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
