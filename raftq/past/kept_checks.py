"""Checks kept files: their checksums, that no needed message is absent, and that replicas agree.

A replica leaves a batch out only once its settlement is marked as committed. So the state at its own
commit mark tells a settled message from a lost one, even if every kept file is gone.
"""

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import groupby, takewhile
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.batch import read_stamp
from raftq.errors import Busy, Corrupted
from raftq.ids import Offset
from raftq.past import directory as directories
from raftq.past.kept import KeptRange, distinct, offsets_by_key, offsets_of, read_piece
from raftq.past.location import Location
from raftq.queue.machine import QueueMachine
from raftq.queue.state.transit import FENCED, GONE
from raftq.queue.structures.ranges import RangeSet
from raftq.raft.entry import COMMANDS, commands, replaced
from raftq.storage.batch_index import stamped
from raftq.storage.kept.files import KeptFiles
from raftq.storage.kept.format import Key
from raftq.storage.reader import Replica
from raftq.storage.reading import StoredBatch, published_at
from raftq.storage.walk import Condition


class KeptBatches(NamedTuple):
    """The intact batches below a replica's log, each once, ordered by key and offset."""

    ranges: Sequence[KeptRange] = ()
    arriving: frozenset[Key] = frozenset()
    """The imports that have not been activated."""

    @property
    def messages(self) -> int:
        return sum(stop - start for each in self.ranges for start, stop in each.offsets)


def check_kept(
    directory: Location, replica: Replica, files: KeptFiles
) -> tuple[Replica, KeptBatches]:
    """A queue group's replica, with the problems of its kept files added, and their batches.

    On a running node, `files` must be opened before the log is read. Raises: OSError, Busy.
    """
    problems, ranges = list(files.problems), []
    for piece in (piece for file in files.files.values() for piece in file.pieces):
        intact, damage = read_piece(directory, piece)
        problems += [damage] if damage else []
        below = offsets_of(each for each in intact if each.index <= replica.base.index)
        ranges.append(KeptRange(directory, piece, list(below)))
    kept = KeptBatches(list(distinct(ranges)))
    try:
        if replica.base.index and (machine := _committed_state(directory, replica)).passing:
            kept = kept._replace(arriving=_arriving(machine))
            # A replica that has just received a snapshot has not begun to fetch what is older.
            if replica.base.index <= machine.released[0]:
                problems += _missing(machine, ranges, _log_batches(directory, replica))
    except Exception as error:
        # Without kept files the log can be read all the same; audits report that it does not replay.
        if files.manifest:
            if isinstance(error, Busy | FileNotFoundError):
                raise
            problems.append(f"the kept files cannot be checked against the log: {error}")
    if problems and replica.condition is Condition.OK:
        replica = replace(replica, condition=Condition.DAMAGED)
    return replace(replica, problems=(*replica.problems, *problems)), kept


def _committed_state(directory: Location, replica: Replica) -> QueueMachine:
    if not (starts := directories.starts(directory, replica)):
        raise Corrupted("it has no valid snapshot")
    replay = directories.begin(directory, replica, QueueMachine(), starts[-1])
    for entry in directories.entries(directory, replica, starts[-1]):
        if entry.index > replica.commit_index:
            break
        replay.apply(entry)
    return replay.machine


def _arriving(machine: QueueMachine) -> frozenset[Key]:
    moving = (each for each in machine.transits.values() if each.phase not in (FENCED, GONE))
    return frozenset((each.queue, each.number, each.arrival) for each in moving)


def _log_batches(directory: Location, replica: Replica) -> Iterator[tuple[Key, StoredBatch]]:
    """Those with a body. Raises: Corrupted."""
    for entry in directories.entries(directory, replica, directories.start_of(replica.base)):
        for (header, body), is_gone in zip(commands(entry), replaced(entry), strict=True):
            if entry.kind == COMMANDS and len(body) and not is_gone and stamped(header):
                stamp = read_stamp(header)
                log_time = published_at(stamp, entry.log_time)
                batch = StoredBatch(stamp.base_offset, stamp.count, entry.index, log_time, body)
                yield (stamp.queue, stamp.partition, stamp.arrival), batch


def needed_gaps(
    machine: QueueMachine, ranges: Iterable[KeptRange]
) -> Iterator[tuple[Key, Offset, int]]:
    """The ascending ranges of passed offsets that are not in `ranges`, each from its first needed one."""
    held = offsets_by_key(ranges)
    for kept in machine.kept():
        key = kept.queue, kept.partition, kept.arrival
        for start, stop in held.get(key, RangeSet()).missing(0, kept.passed):
            if (first := machine.first_needed(*key[:2], Offset(start), Offset(stop))) is not None:
                yield key, first, stop


def _missing(
    machine: QueueMachine, ranges: Iterable[KeptRange], log: Iterator[tuple[Key, StoredBatch]]
) -> list[str]:
    """A replica that has not released all that it may has the rest in its log."""
    lowest: dict[Key, Offset] = {}
    for key, first, _ in needed_gaps(machine, ranges):
        lowest.setdefault(key, first)
    while lowest and (found := next(log, None)):
        if found[1].base_offset <= lowest.get(found[0], -1):
            del lowest[found[0]]
    return [
        f"offset {offset} of queue {queue}, partition {partition} is still needed, but is missing "
        "from the kept files"
        for (queue, partition, _), offset in sorted(lowest.items())
    ]


class Difference(NamedTuple):
    """The first batch of a partition on which replicas disagree."""

    queue: int
    partition: int
    offset: int
    detail: str


_Summary = tuple[tuple[Key, int], tuple[int, ...], str]
"""A batch's place, what must be equal there, and its replica."""


def differences(replicas: Mapping[str, tuple[Location, Replica, KeptBatches]]) -> list[Difference]:
    """Compare one group's kept batches with each other, and with the logs that still have them."""
    bases = [replica.base.index for _, replica, kept in replicas.values() if kept.ranges]
    if not bases or len(replicas) == 1:
        return []
    streams: list[Iterable[_Summary]] = []
    for name, (directory, replica, kept) in replicas.items():
        streams.append(_kept_summaries(name, kept))
        streams.append(_log_summaries(name, directory, replica, max(bases)))
    first: dict[Key, tuple[int, str]] = {}
    counts = Counter[Key]()
    for (key, offset), copies in groupby(heapq.merge(*streams), key=lambda each: each[0]):
        equal = groupby(copies, key=lambda each: each[1])
        sides = sorted(", ".join(each[2] for each in side) for _, side in equal)
        if len(sides) > 1:
            first.setdefault(key, (offset, " and ".join(f"({side})" for side in sides)))
            counts[key] += 1
    return [
        Difference(*key[:2], at, f"{counts[key]} kept batches differ, the first between {names}")
        for key, (at, names) in first.items()
    ]


def _summary(name: str, key: Key, batch: StoredBatch) -> _Summary:
    return (key, batch.base_offset), (*batch[1:4], xxh3_64_intdigest(batch.data)), name


def _kept_summaries(name: str, kept: KeptBatches) -> Iterator[_Summary]:
    return (_summary(name, each.piece.key, batch) for each in kept.ranges for batch in each.read())


def _log_summaries(name: str, directory: Location, replica: Replica, last: int) -> list[_Summary]:
    if (last := min(last, replica.commit_index)) > replica.base.index:
        with suppress(Corrupted):  # The check of the log reports it.
            found = takewhile(lambda each: each[1].index <= last, _log_batches(directory, replica))
            return sorted(_summary(name, *each) for each in found)
    return []
