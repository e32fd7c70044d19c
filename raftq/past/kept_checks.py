"""Checks kept files: their checksums, and that no needed message is absent.

A replica leaves a batch out only once its settlement is marked as committed. So the state at its own
commit mark tells a settled message from a lost one, even if every kept file is gone.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from raftq.errors import Busy, Corrupted
from raftq.ids import Offset
from raftq.past import directory as directories
from raftq.past.kept import KeptRange, distinct, offsets_by_key, offsets_of, read_piece
from raftq.past.location import Location, open_file
from raftq.past.log_batches import LogOffsets, log_parts, offset_tasks
from raftq.past.steps import Divided, Step, portions
from raftq.queue.machine import QueueMachine
from raftq.queue.state.transit import FENCED, GONE
from raftq.queue.structures.ranges import RangeSet
from raftq.storage.kept.files import KeptFiles
from raftq.storage.kept.format import Key, Manifest, Piece
from raftq.storage.reader import Replica
from raftq.storage.snapshots import snapshot_name


class KeptBatches(NamedTuple):
    """The intact batches below a replica's log, each once, ordered by key and offset."""

    ranges: Sequence[KeptRange] = ()
    arriving: frozenset[Key] = frozenset()
    """The imports that have not been activated."""

    @property
    def messages(self) -> int:
        return sum(stop - start for each in self.ranges for start, stop in each.offsets)


class KeptListing(NamedTuple):
    """What opening the kept files showed. Unlike them, it can be pickled."""

    manifest: Manifest | None
    problems: Sequence[str]
    pieces: Sequence[Piece]

    @classmethod
    def of(cls, files: KeptFiles) -> "KeptListing":
        pieces = [piece for file in files.files.values() for piece in file.pieces]
        return cls(files.manifest, files.problems, pieces)


Checked = tuple[list[str], KeptBatches]
_ReadPiece = tuple[list[tuple[int, int]], str]
"""The offsets of the intact batches below the log, and a message about any damage."""

_UNCHECKED = "the kept files cannot be checked against the log"


def check_kept(directory: Location, replica: Replica, files: KeptListing) -> Step[Checked]:
    """The problems of a queue group's kept files, and their batches.

    On a running node, `files` must be opened before the log is read. Raises: OSError, Busy.
    """
    parts = portions(files.pieces, lambda piece: (piece.size, piece.batches))
    tasks = [partial(_read_pieces, directory, each, replica.base.index) for each in parts]
    return Divided(tasks, partial(_check_needs, directory, replica, files))


def _read_pieces(directory: Location, pieces: Iterable[Piece], base: int) -> Iterator[_ReadPiece]:
    for piece in pieces:
        intact, damage = read_piece(directory, piece)
        yield list(offsets_of(each for each in intact if each.index <= base)), damage


def _check_needs(
    directory: Location, replica: Replica, files: KeptListing, read: Iterable[_ReadPiece]
) -> Step[Checked]:
    problems, ranges = list(files.problems), []
    for piece, (offsets, damage) in zip(files.pieces, read, strict=True):
        problems += [damage] if damage else []
        ranges.append(KeptRange(directory, piece, offsets))
    kept = KeptBatches(list(distinct(ranges)))
    lowest: dict[Key, Offset] = {}
    try:
        if replica.base.index and (machine := _committed_state(directory, replica)).passing:
            kept = kept._replace(arriving=_arriving(machine))
            # A replica that has just received a snapshot has not begun to fetch what is older.
            if replica.base.index <= machine.released[0]:
                for key, first, _ in needed_gaps(machine, ranges):
                    lowest.setdefault(key, first)
    except Exception as error:
        # Without kept files the log can be read all the same; audits report that it does not replay.
        if files.manifest:
            if isinstance(error, Busy | FileNotFoundError):
                raise
            problems.append(f"{_UNCHECKED}: {error}")
    if not lowest:
        return problems, kept
    tasks = offset_tasks(log_parts(directory, replica, replica.last_index))
    join = partial(_add_missing, (problems, kept), lowest, has_files=bool(files.manifest))
    return Divided(tasks, join)


def _committed_state(directory: Location, replica: Replica) -> QueueMachine:
    newest_first = (replace(replica, snapshots=(each,)) for each in reversed(replica.snapshots))
    usable = filter(None, (directories.starts(directory, each) for each in newest_first))
    if not (starts := next(usable, None)):
        for each in replica.snapshots:  # It is no damage if its node has replaced them meanwhile.
            open_file(directory, snapshot_name(each.index)).close()
        raise Corrupted("it has no valid snapshot")
    replay = directories.begin(directory, replica, QueueMachine(), starts[-1])
    for entry in directories.entries(directory, replica, starts[-1]):
        if entry.index > replica.commit_index:
            break
        replay.apply(entry)
    return replay.machine


def _arriving(machine: QueueMachine) -> frozenset[Key]:
    moving = (each for each in machine.transits.values() if each.phase not in (FENCED, GONE))
    return frozenset(Key(each.queue, each.number, each.arrival) for each in moving)


def needed_gaps(
    machine: QueueMachine, ranges: Iterable[KeptRange]
) -> Iterator[tuple[Key, Offset, int]]:
    """The ascending ranges of passed offsets that are not in `ranges`, each from its first needed one."""
    held = offsets_by_key(ranges)
    for kept in machine.kept():
        key = Key(kept.queue, kept.partition, kept.arrival)
        for start, stop in held.get(key, RangeSet()).missing(0, kept.passed):
            if (first := machine.first_needed(*key[:2], Offset(start), Offset(stop))) is not None:
                yield key, first, stop


def _add_missing(
    checked: Checked, lowest: Mapping[Key, Offset], log: Iterable[LogOffsets], *, has_files: bool
) -> Checked:
    """A replica that has not released all that it may has the rest in its log."""
    problems, kept = checked
    for held, damage in log:
        lowest = {key: at for key, at in lowest.items() if key not in held or at < held[key][0]}
        if not lowest:
            break
        if damage:
            return ([*problems, f"{_UNCHECKED}: {damage}"], kept) if has_files else checked
    missing = [
        f"offset {offset} of queue {queue}, partition {partition} is still needed, but is missing "
        "from the kept files"
        for (queue, partition, _), offset in sorted(lowest.items())
    ]
    return problems + missing, kept
