"""Scans a replica's segments, read-only, and tells a torn tail from corruption and from lost durable state.

Crash recovery and the offline reader use it. A segment consists of *units*, which are numbered, atomic appends
(`segment.py`). A replica that may have lost a vote or an acknowledged entry is called *amnesiac*.

Segment headers form a linked list from the newest back (`continues`); data outside it is
superseded. The walk takes the listed units in order, each linked to its predecessor by number and
checksum. A failed link is a break. Its meaning depends on M, the highest of all valid units'
`synced_through`, all segment headers' `number`, and the end that is recorded beside them (`DurableEnd`):

    M above the last linked unit   Synced data is missing. If a valid unit follows, it gives term,
                                   vote and log end: the replica is damaged, and the walk resumes
                                   there. If none follows, the replica is amnesiac.
    M at or below it               The missing data was never synced: a torn tail, and the log ends
                                   here. But if valid units of the current boot follow, no power was
                                   lost, and a killed process tears only the end: amnesiac.

The invariant: synced data is never dropped silently, and an ordinary crash is never reported as
corruption. So a newest file without a valid header is not corruption in itself: its header and
first unit may be unsynced and lost while a later unit survives. Its units count toward M like any
others, but one that repeats a unit number of the log contradicts the log.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple, Protocol

from raftq.base.env import Disk
from raftq.log.storage.horizon import Packed
from raftq.log.storage.index_file import SealedIndex
from raftq.log.storage.segment import (
    AMNESIAC,
    SEGMENT_HEADER_BYTES,
    UNIT_HEADER_BYTES,
    FoundUnit,
    Readable,
    SegmentHeader,
    UnitHeader,
    UnitScanner,
    read_segment_header,
    seed_of,
    segment_name,
)

_NAME: Final = re.compile(r"durable-(?P<incarnation>[0-9a-f]{16})-(?P<segment>\d+)-(?P<unit>\d+)")


class DurableEnd:
    """The record of one open log.

    Within a segment, only later units prove that a unit was synced. A truncated file or a zeroed last sector takes
    those with it, and what is left looks like a shorter, healthy log.

    The record is the name of an empty file. It needs no sync and no space: it is made after the units are durable, so
    losing it only loses the proof. A reader or a copying tool lists the names before it reads the segments, so the
    record is never ahead of what it finds in a running node's directory.
    """

    def __init__(self, disk: Disk, directory: str, incarnation: int) -> None:
        self._disk = disk
        self._prefix = f"{directory}/durable-{incarnation:016x}"
        self._path: str | None = None

    def record(self, *, segment: int, unit: int) -> None:
        """Record that the log is synced through this unit, and ends in this segment. Disk errors are ignored."""
        path = f"{self._prefix}-{segment}-{unit}"
        try:
            if self._path is None:
                self._disk.open(path, create=True).close()
            elif path != self._path:
                self._disk.rename(self._path, path)
        except FileNotFoundError:
            self._path = None  # It was deleted, so the next call creates it.
        except OSError:
            return
        else:
            self._path = path


def read_durable_end(names: Collection[str], *, incarnation: int, newest_segment: int) -> int:
    """The unit number through which a directory's names prove its log to be synced; 0 if they prove nothing.

    A record can be left from another log, as when a backup is unpacked over other files. It must not make a sound
    replica amnesiac. So only this incarnation's records count, and of several the lowest. One of a segment before
    `newest_segment`, the last with a valid header, says no more than that header.

    A missing segment is left to the index files, because an audit tells an incomplete copy from a damaged log.
    """
    units = []
    for record in filter(None, map(_NAME.fullmatch, names)):
        segment = int(record["segment"])
        is_own = int(record["incarnation"], 16) == incarnation
        if is_own and segment >= newest_segment and segment_name(segment) in names:
            units.append(int(record["unit"]))
    return min(units, default=0)


def forget_durable_end(disk: Disk, directory: str, names: Collection[str]) -> None:
    """Delete the records, once a newer segment proves the same. Raises: OSError."""
    for name in filter(_NAME.fullmatch, names):
        disk.remove(f"{directory}/{name}")


class Condition(Enum):
    """How far a replica can be trusted."""

    OK = "ok"
    AMNESIAC = "amnesiac"
    """It may have lost durable state: it never votes, and does not count toward quorums."""
    DAMAGED = "damaged"
    """Parts of its log are lost, but it knows its term, its vote and where its log ends."""


class LiveSegment(NamedTuple):
    """The live part of one segment, up to `stop` or, if that is None, to the end of the file.

    `after` is the run of packed segments (rewritten and deleted by compaction) that it follows, if any.
    """

    sequence: int
    readable: Readable
    header: SegmentHeader | None
    stop: int | None
    after: Packed | None = None


class SegmentLayout(NamedTuple):
    """The live list, oldest first, and `orphans`: newer files without a valid header."""

    segments: tuple[LiveSegment, ...]
    orphans: tuple[LiveSegment, ...]
    newest: SegmentHeader | None
    problems: tuple[str, ...]
    incarnation: int
    recorded_end: int = 0
    """A unit that is recorded as synced outside the segments, or 0."""


def lay_out(
    files: Mapping[int, Readable],
    incarnation: int | None,
    packed: Sequence[Packed] = (),
    *,
    names: Collection[str] = (),
) -> SegmentLayout:
    """Link the segments, given by sequence. `incarnation` is the replica's random id; None reads it from them.

    `names` are the directory's, listed before any segment was read.
    """
    gone = {item.sequence: item for item in packed}

    def older(than: int) -> int:
        return max((s for s in (*files, *gone) if s < than), default=0)

    headers: dict[int, SegmentHeader] = {}
    for sequence in sorted(files, reverse=True):
        header = read_segment_header(files[sequence], sequence=sequence, incarnation=incarnation)
        if header is not None:
            headers[sequence] = header
            incarnation = header.incarnation
    newest = max(headers, default=0)
    problems: list[str] = []
    segments: list[LiveSegment] = []
    sequence, stop = newest, None
    while sequence:
        item = next((i for i in packed if i.continues_segment < sequence <= i.sequence), None)
        if item is not None and segments:
            segments[-1] = segments[-1]._replace(after=item)
            sequence, stop = item.continues_segment, item.continues_position
            continue
        if sequence not in files:
            problems.append(f"segment {sequence} is missing")
            sequence, stop = older(sequence), None
            continue
        header = headers.get(sequence)
        segments.append(LiveSegment(sequence, files[sequence], header, stop))
        if header is None:
            # Its predecessor is unknown. Try the next older segment; unit links will confirm it.
            problems.append(f"the header of segment {sequence} is invalid")
            sequence, stop = older(sequence), None
            continue
        assert header.continues_segment < sequence, "a segment continues an older one"
        sequence, stop = header.continues_segment, header.continues_position
    return SegmentLayout(
        segments=tuple(reversed(segments)),
        orphans=tuple(LiveSegment(s, files[s], None, None) for s in sorted(files) if s > newest),
        newest=headers.get(newest),
        problems=tuple(problems),
        incarnation=incarnation or 0,
        recorded_end=read_durable_end(names, incarnation=incarnation or 0, newest_segment=newest),
    )


class _UnitAfterBreak(NamedTuple):
    """A unit with a valid header after a break."""

    segment: LiveSegment
    header: UnitHeader
    whole: bool


class WalkVisitor(Protocol):
    """Receives the log's units and segments from a walk, in order."""

    def begin_segment(self) -> None: ...

    def accept(self, segment: int, header: UnitHeader, body: bytes) -> None:
        """Take the next unit that is known to be synced."""
        ...

    def accept_sealed(self, segment: int, sealed: SealedIndex) -> None:
        """Take the next segment as a whole, by its index."""
        ...

    def gap(self) -> None:
        """Note that synced units are missing between the last accepted unit and the next."""
        ...

    def skip_packed(self, packed: Packed, following: SegmentHeader) -> None:
        """Skip packed segments. `following` is the header of the segment after them."""
        ...


class IndexFiles(Protocol):
    """The index files beside the segments."""

    def load(self, segment: LiveSegment) -> SealedIndex | None: ...

    def rebuild(self, segment: LiveSegment, last: UnitHeader) -> None:
        """Write the index of a segment that was scanned up to where the next one continues it."""
        ...


class SegmentWalk:
    """One pass over a replica's segments, oldest first.

    Units known to be synced go to `log`, in order. The later ones are left in `tail`.
    """

    def __init__(
        self, layout: SegmentLayout, log: WalkVisitor, *, boot: int | None, indexes: IndexFiles | None = None
    ) -> None:
        self.layout = layout
        self.marked = 0
        """M: everything up to this unit is known to be synced."""
        self.last: UnitHeader | None = None
        self.durable: tuple[int, UnitHeader] | None = None
        """The last unit that is known to be synced, and its segment."""
        self.tail: list[tuple[LiveSegment, UnitHeader, bytes]] = []
        """The linked units after it, with their bodies; bounded by the limit on unsynced bytes."""
        self.tail_cut = False
        self.problems = list(layout.problems)
        self.amnesia: list[str] = []
        self.clean: set[int] = set()
        """Segments that hold only valid, linked units."""
        self._is_past_packed = False
        """No synced unit has followed the packed segments yet, so term and vote are unknown."""
        self._log = log
        self._boot = boot
        self._indexes = indexes
        self._after_break: list[_UnitAfterBreak] | None = None
        self._break_at = (0, 0)
        self._position = (0, 0)

    @property
    def condition(self) -> Condition:
        if self.amnesia:
            return Condition.AMNESIAC
        return Condition.DAMAGED if self.problems else Condition.OK

    def run(self) -> None:
        newest = self.layout.newest
        if newest is None:
            self.amnesia.append("no segment has a valid header")
        elif newest.flags & AMNESIAC:
            self.amnesia.append("this replica lost durable state before an earlier restart")
        for segment in self.layout.segments:
            if segment.header is not None:
                self._mark(segment.header.number)
                if segment.after is not None:
                    self._skip_packed(segment.after, segment.header)
            self._log.begin_segment()
            if self._take_sealed(segment):
                continue
            garbage = self._scan(segment)
            is_clean = not garbage and segment.header is not None and self._after_break is None
            if is_clean:
                self.clean.add(segment.sequence)
            self.tail_cut = garbage and segment is self.layout.segments[-1]
            if segment.stop is not None and is_clean:
                self._rebuild(segment)
        for segment in self.layout.orphans:
            before = self._last_number
            garbage = self._scan(segment)
            self.tail_cut = self.tail_cut or garbage
            if self._last_number > before:
                self.problems.append(f"the header of segment {segment.sequence} is invalid")
        self._mark(self.layout.recorded_end)
        self._finish()

    def _skip_packed(self, packed: Packed, following: SegmentHeader) -> None:
        """Skip packed segments. The next header proves them synced, and describes their end."""
        if self._after_break is not None:
            self._note_damage(following.number)
            self._after_break = None
            self._log.gap()
        elif self.last is not None and self._position != packed[1:3]:
            # The preceding segment has lost its last units without a trace.
            self._break_at = self._position
            self._note_damage(following.number)
            self._log.gap()
        assert not self.tail, "everything up to a segment's header is synced"
        self._log.skip_packed(packed, following)
        self.last = _stand_in(following)
        self.durable = (packed.sequence, self.last)
        self._is_past_packed = True

    def _note_damage(self, last: int) -> None:
        sequence, position = self._break_at
        self.problems.append(
            f"units {self._last_number + 1} to {last} are damaged or missing, "
            f"from segment {sequence}, position {position}"
        )

    def _take_sealed(self, segment: LiveSegment) -> bool:
        """Accept the segment from its index file, if that links to the log so far."""
        header = segment.header
        if self._indexes is None or header is None or segment.stop is None:
            return False
        previous = 0 if self.last is None else self.last.checksum
        joins = self._after_break is None and not self.tail
        if not joins or (header.number, header.previous) != (self._last_number, previous):
            return False
        sealed = self._indexes.load(segment)
        if sealed is None:
            return False
        self._log.accept_sealed(segment.sequence, sealed)
        self.last = sealed.last
        self._is_past_packed = False
        self.durable = (segment.sequence, sealed.last)
        self.marked = max(self.marked, sealed.last.number)
        self._position = (segment.sequence, sealed.last.end)
        return True

    def _rebuild(self, segment: LiveSegment) -> None:
        """Rebuild a scanned segment's index, if it ends where the next segment continues it."""
        last = self.last
        ended = (segment.sequence, segment.stop) == self._position
        sound = not self.problems and not self.amnesia
        if self._indexes is not None and last is not None and ended and sound:
            # The next segment's existence proves that all of this one was synced.
            self._mark(last.number)
            self._indexes.rebuild(segment, last)

    def _scan(self, segment: LiveSegment) -> bool:
        seed = seed_of(self.layout.incarnation, segment.sequence)
        self._position = (segment.sequence, SEGMENT_HEADER_BYTES)
        scanner = UnitScanner(segment.readable, seed, start=SEGMENT_HEADER_BYTES, stop=segment.stop)
        for found in scanner:
            self._found(segment, found)
        return scanner.garbage

    def _found(self, segment: LiveSegment, found: FoundUnit) -> None:
        header = found.header
        self._mark(header.synced_through)
        if self._after_break is None and found.body is not None and self._links(header):
            self._take(segment, header, found.body)
            return
        if self._after_break is None:
            self._after_break = []
            self._break_at = self._position
        self._after_break.append(_UnitAfterBreak(segment, header, found.body is not None))
        self._resolve()

    def _links(self, header: UnitHeader) -> bool:
        if self.last is None:
            return header.number == 1 and header.previous == 0
        return header.number == self.last.number + 1 and header.previous == self.last.checksum

    def _take(self, segment: LiveSegment, header: UnitHeader, body: bytes) -> None:
        self.last = header
        self._position = (segment.sequence, header.end)
        if header.number <= self.marked:
            assert not self.tail, "units are taken in order"
            self._accept(segment, header, body)
        else:
            self.tail.append((segment, header, body))

    def _accept(self, segment: LiveSegment, header: UnitHeader, body: bytes) -> None:
        self.durable = (segment.sequence, header)
        self._is_past_packed = False
        self._log.accept(segment.sequence, header, body)

    def _mark(self, number: int) -> None:
        if number <= self.marked:
            return
        self.marked = number
        tail = self.tail
        synced = next((n for n, unit in enumerate(tail) if unit[1].number > number), len(tail))
        self.tail = tail[synced:]
        for unit in tail[:synced]:
            self._accept(*unit)
        self._resolve()

    def _resolve(self) -> None:
        """If the break is corruption and a valid unit follows it, resume the walk at that unit."""
        if self._after_break is None or self.marked <= self._last_number:
            return
        following = self._after_break
        at = next(
            (n for n, unit in enumerate(following) if unit.whole and unit.header.number > self._last_number), None
        )
        if at is None:
            return
        bound = following[at]
        self._note_damage(bound.header.number - 1)
        self._after_break = None
        self._log.gap()
        self._take(bound.segment, bound.header, body_of(bound.segment, bound.header))
        for unit in following[at + 1 :]:
            body = body_of(unit.segment, unit.header) if unit.whole else None
            self._found(unit.segment, FoundUnit(unit.header, body))

    @property
    def _last_number(self) -> int:
        return 0 if self.last is None else self.last.number

    def _finish(self) -> None:
        if self._is_past_packed:
            self.amnesia.append("no synced unit follows the packed segments")
        if self.marked > self._last_number:
            self.amnesia.append(f"units {self._last_number + 1} to {self.marked} were synced and are gone")
            return
        if self._after_break is None:
            return
        self.tail_cut = True
        if any(unit.header.number <= self._last_number for unit in self._after_break):
            self.amnesia.append("units of a segment whose header is invalid contradict the log")
        following = self._after_break
        first = following[0]
        if not first.whole and (first.segment.sequence, first.header.position) == self._break_at:
            following = following[1:]
        if any(unit.header.boot == self._boot for unit in following):
            self.amnesia.append(
                f"unit {self._last_number + 1} is invalid, valid ones follow, and the host has "
                "not rebooted since they were written"
            )


def _stand_in(header: SegmentHeader) -> UnitHeader:
    """A substitute for the unit before a segment, with the fields that later units link to."""
    nothing = UnitHeader._make([0] * len(UnitHeader._fields))
    return nothing._replace(
        number=header.number,
        checksum=header.previous,
        write_seq=header.write_seq,
        last_index=header.last_index,
        last_term=header.last_term,
        last_chain=header.last_chain,
    )


def body_of(segment: LiveSegment, header: UnitHeader) -> bytes:
    """The body of a unit that has verified."""
    return segment.readable.read(header.position + UNIT_HEADER_BYTES, header.body_bytes)
