"""Damages a simulated replica's files: corrupts them (`rot`, `rot_state`), or takes the end of its log (`lose_end`).

A unit is one checksummed write to a log segment. Only interior units are corrupted: a later unit is known to be synced,
so it survives any power loss. The caller makes sure that another copy remains.

Damage at the tail counts as lost durable state. A stopped replica's newest segment is truncated, or zeroed to its end.

The cut takes at least one write whose loss must be noticed: the last of an idle or closed log, or one that was synced
a second before the log's last sync. The fault finds that write in the segments, and never reads the `durable-` file.
The replica must start as `amnesiac`, never vote or lead, and be replaced. A replica whose files no fault has damaged
must not be `amnesiac`.
"""

import random
from collections.abc import Iterator
from typing import Final, NamedTuple

from raftq.base.env import Clock
from raftq.base.ids import GroupId, ReplicaId
from raftq.base.limits import KIB, SECOND
from raftq.log.host.identity import group_directory
from raftq.log.storage.horizon import HORIZON
from raftq.log.storage.recovery import MEMBERS
from raftq.log.storage.segment import (
    MARK,
    SEGMENT_HEADER_BYTES,
    UnitHeader,
    UnitScanner,
    is_segment,
    read_segment_header,
    seed_of,
    sequence_of,
)
from raftq.log.storage.snapshot_store import index_of
from raftq.sim.environment.sim_disk import SECTOR_BYTES, SimDisk

SECTOR = 4 * KIB
CLASSES = ("flip", "flip", "sector", "zeros", "misdirected", "index", "header", "patch", "file")

UNNOTICED_US: Final = SECOND
EARLIER_UNITS: Final = (0, 0, 0, 1, 5, 1_000)
"""How many units a cut takes before the write that must be missed. The smallest loss is the hardest to notice."""


class StoredUnit(NamedTuple):
    """A unit in a segment file."""

    path: str
    header: UnitHeader


def corrupt(disk: SimDisk, choose: random.Random) -> str:
    """Damage one file of a node. Return a description for the trace."""
    directories = sorted({path.partition("/")[0] for path in disk.paths() if "/" in path})
    directory = choose.choice(directories) if directories else ""
    units = _interior_units(disk, directory)
    if not units:
        return "nothing to rot"
    return _damage(disk, directory, choose.choice(units), units, choose)


def corrupt_state(disk: SimDisk, choose: random.Random) -> str:
    """Flip a bit in a replica's snapshot, horizon or first membership. Return a description for the trace."""
    paths = [path for path in disk.paths() if _is_state(path) and disk.contents(path)]
    if not paths:
        return "nothing to rot"
    path = choose.choice(paths)
    disk.flip_bit(path, choose.randrange(len(disk.contents(path))), choose.randrange(8))
    return f"rot: a bit of {path}"


def _is_state(path: str) -> bool:
    name = path.partition("/")[2]
    return name in {HORIZON, MEMBERS} or index_of(name) is not None


def _damage(disk: SimDisk, directory: str, unit: StoredUnit, units: list[StoredUnit], choose: random.Random) -> str:
    kind = choose.choice(CLASSES)
    path, header = unit.path, unit.header
    if kind in {"index", "patch"}:
        part = ".index" if kind == "index" else "/patch-"
        others = [name for name in disk.paths() if name.startswith(directory) and part in name and disk.contents(name)]
        if others:
            path = choose.choice(others)
            disk.flip_bit(path, choose.randrange(len(disk.contents(path))), choose.randrange(8))
            return f"rot: a bit of {path}"
    in_file = [each for each in units if each.path == path]
    newest = max(name for name in disk.paths() if name.startswith(f"{directory}/segment-"))
    is_all = len(in_file) == len(list(stored_units(disk, path)))
    if kind == "header" and path != newest:
        disk.flip_bit(path, choose.randrange(SEGMENT_HEADER_BYTES - 16))
        return f"rot: the header of {path}"
    if kind == "file" and path != newest and is_all:
        disk.lose_file(path)
        return f"rot: {path} is gone"
    if kind in {"sector", "zeros", "misdirected"}:
        start = header.position if kind == "zeros" else header.position // SECTOR * SECTOR
        stop = start + SECTOR
        touched = [each for each in stored_units(disk, path) if each.header.position < stop and each.header.end > start]
        if start >= SECTOR and all(each in in_file for each in touched):
            contents = disk.contents(path)
            stop = min(stop, len(contents))
            if kind == "misdirected":
                # Data meant for another position lands here, with valid checksums.
                other = choose.randrange(len(contents) // SECTOR) * SECTOR
                disk.overwrite(path, start, contents[other : other + SECTOR][: stop - start])
            else:
                disk.zero(path, start, stop)
            return f"rot: {kind} at {start} of {path}"
    position = choose.randrange(header.position, header.end)
    disk.flip_bit(path, position, choose.randrange(8))
    return f"rot: a bit at {position} of {path}"


def stored_units(disk: SimDisk, path: str) -> Iterator[StoredUnit]:
    name = path.rpartition("/")[2]
    sequence = sequence_of(name)
    assert sequence is not None
    file = disk.open(path)
    try:
        header = read_segment_header(file, sequence=sequence, incarnation=None)
        if header is None:
            return
        for found in UnitScanner(file, seed_of(header.incarnation, sequence), start=SEGMENT_HEADER_BYTES, stop=None):
            yield StoredUnit(path, found.header)
    finally:
        file.close()


def _interior_units(disk: SimDisk, directory: str) -> list[StoredUnit]:
    """The units that an intact unit still follows after all unsynced data is lost."""
    units = [
        unit
        for path in disk.paths()
        if path.startswith(f"{directory}/") and is_segment(path.rpartition("/")[2])
        for unit in stored_units(disk, path)
    ]
    synced = max((unit.header.synced_through for unit in units), default=0)
    known = max((unit.header.synced_through for unit in units if unit.header.number <= synced), default=0)
    return [unit for unit in units if unit.header.number <= known - 2]


class LogEnd:
    """Watches one replica's newest segment, to learn which of its writes must not vanish unnoticed.

    The guarantees demand that this is noticed, except for a busy log's last second before a crash. So each cut takes at
    least one write that is older, or the last write of an idle or closed log. That is judged from the segments and the
    node's clock alone, never from the record of the durable end, which the fault puts to the test.
    """

    def __init__(self, disk: SimDisk, clock: Clock, group: GroupId, replica: ReplicaId) -> None:
        self.group = group
        self.replica = replica
        self._disk = disk
        self._clock = clock
        self._seen: list[tuple[int, StoredUnit]] = []
        """Each time at which another write was found to be the last synced one."""

    def observe(self) -> bool:
        """Look at the running replica's disk. Return whether a crash would leave a write that `cut` can take."""
        write = _last_write(self._units(with_unsynced=False))
        if write is not None and (not self._seen or self._seen[-1][1] != write):
            self._seen.append((self._clock.monotonic(), write))
        return self._protected(self._units(with_unsynced=True)) is not None

    def cut(self, choose: random.Random) -> str | None:
        """Damage the stopped replica. Return a description for the trace, or None if no write qualifies."""
        units = self._units(with_unsynced=True)
        if (write := self._protected(units)) is None:
            return None
        # A power cut before the renames are stored may hide the loss, and the guarantees allow that.
        self._disk.sync_directory(group_directory(self.group))
        first = units[max(0, units.index(write) - choose.choice(EARLIER_UNITS))]
        start = first.header.position
        start = choose.choice((start, start, start + 1, start // SECTOR_BYTES * SECTOR_BYTES))
        if choose.randrange(2):
            self._disk.truncate(write.path, start)
            return f"lost end: {write.path} is truncated to {start}"
        self._disk.zero(write.path, start, len(self._disk.contents(write.path)))
        return f"lost end: {write.path} is zeroed from {start}"

    def _protected(self, units: list[StoredUnit]) -> StoredUnit | None:
        """The last of these writes whose loss must be noticed."""
        if not units or not self._seen:
            return None
        if units[-1].header.flags & MARK and units == self._units(with_unsynced=False):
            return _last_write(units)
        # The second counts back from the last sync, because a stalled disk records nothing.
        # That sync came after the look before the one that found it.
        synced_after = self._seen[-2][0] if len(self._seen) > 1 else 0
        old = [write for at, write in self._seen if at + UNNOTICED_US <= synced_after and write in units]
        return old[-1] if old else None

    def _units(self, *, with_unsynced: bool) -> list[StoredUnit]:
        """The units of the newest segment that has any."""
        prefix = f"{group_directory(self.group)}/"
        paths = [path for path in self._disk.paths() if path.startswith(prefix) and is_segment(path[len(prefix) :])]
        for path in reversed(paths):
            copy = self._disk.copy(is_wanted=path.__eq__, keeps_unsynced=lambda _: with_unsynced)
            if copy.paths() and (units := list(stored_units(copy, path))):
                return units
        return []


def _last_write(units: list[StoredUnit]) -> StoredUnit | None:
    """The last unit that is no mark. A log's first unit does not count: it holds no promise."""
    return next((unit for unit in reversed(units) if not unit.header.flags & MARK and unit.header.number > 1), None)
