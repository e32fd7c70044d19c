"""Verifies one file of a log without the others, so that the offline reader can scan files in parallel.

The file is a segment, which consists of atomic appends (*units*, `unit.py`), or a patch of repaired or
compacted entries (`patch.py`). `scan_join.py` joins the summaries into one log.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from raftq.base.limits import MIB
from raftq.errors import Corrupted
from raftq.log.raft.entry import ENTRY_HEADER_BYTES, HEADER, is_whole
from raftq.log.storage.patch import PATCH_HEADER_BYTES, Patch
from raftq.log.storage.segment import SEGMENT_HEADER_BYTES, Readable, UnitScanner
from raftq.log.storage.unit import TRUNCATE, UnitHeader, records

RUN_UNITS: Final = 2048
RUN_BYTES: Final = 4 * MIB
"""These limit what the join reads again to look inside a run."""


@dataclass(slots=True)
class UnitRun:
    """Adjacent, linked units that only append entries of one term; or a single unit of any kind.

    If the first unit is empty, all are. The last header has the highest synced and committed positions.
    """

    first: UnitHeader
    last: UnitHeader
    is_whole: bool
    entries: int | None
    """None if the unit does more than append, or contradicts its header."""
    stop: int
    """The end of the last entry."""

    @property
    def units(self) -> int:
        return self.last.number - self.first.number + 1

    def extend(self, header: UnitHeader, entries: int) -> bool:
        """Add the next unit if it continues the run."""
        last = self.last
        if (
            self.entries is None
            or (header.position, header.previous) != (last.end, last.checksum)
            or header.number != last.number + 1
            or (header.last_index, header.last_term) != (last.last_index + entries, last.last_term)
            or not (self.entries if entries else header.last_chain == last.last_chain)
            or header.synced_through < last.synced_through
            or header.commit_index < last.commit_index
            or (header.commit_index == last.commit_index and header.commit_chain != last.commit_chain)
            or self.units >= RUN_UNITS
            or header.position - self.first.position >= RUN_BYTES
        ):
            return False
        self.last = header
        if entries:
            self.entries += entries
            self.stop = header.end
        return True


class SegmentSummary(NamedTuple):
    """The units with a valid header, and whether there are other nonzero bytes."""

    runs: list[UnitRun]
    garbage: bool


def summarize_segment(file: Readable, seed: int, stop: int | None) -> SegmentSummary:
    runs: list[UnitRun] = []
    scanner = UnitScanner(file, seed, start=SEGMENT_HEADER_BYTES, stop=stop)
    for header, body in scanner:
        entries = None if body is None else _appended(header, body)
        # The first unit stays alone: after compacted segments, it matters whether that one is synced.
        if entries is None or len(runs) <= 1 or not runs[-1].extend(header, entries):
            runs.append(UnitRun(header, header, body is not None, entries, header.end))
    return SegmentSummary(runs, scanner.garbage)


def _appended(header: UnitHeader, body: bytes) -> int | None:
    """The number of records, if they are consecutive entries of one term that end as the header says."""
    index, chain = header.last_index - header.records, header.last_chain
    try:
        for kind, _, data in records(memoryview(body)):
            if kind >= TRUNCATE or len(data) < ENTRY_HEADER_BYTES:
                return None
            fields = HEADER.unpack_from(data)
            index, chain = index + 1, fields[10]
            if fields[5:7] != (index, header.last_term):
                return None
    except Corrupted:
        return None
    return header.records if (index, chain) == (header.last_index, header.last_chain) else None


class PatchSummary(NamedTuple):
    """The verified entries [first, last] of a patch, at its positions [start, stop)."""

    first: int
    last: int
    start: int
    stop: int
    previous_chain: bytes
    last_chain: bytes
    not_whole: int


def summarize_patch(patch: Patch, first: int, last: int) -> PatchSummary:
    before = patch.entries[: first - patch.first]
    entries = patch.entries[len(before) : last - patch.first + 1]
    start = PATCH_HEADER_BYTES + sum(entry.size for entry in before)
    return PatchSummary(
        first,
        last,
        start,
        start + sum(entry.size for entry in entries),
        before[-1].chain if before else patch.previous_chain,
        entries[-1].chain,
        sum(not is_whole(entry) for entry in entries),
    )
