"""Corrupts a simulated replica's files (`rot`, `rot_state`). The caller makes sure that another copy remains.

A unit is one checksummed write to a log segment. Only interior units are damaged: a later unit is known to
be synced, so it survives any power loss. Damage at the tail counts as lost durable state (`lost_end.py`).
"""

import random
from collections.abc import Iterator
from typing import NamedTuple

from raftq.base.limits import KIB
from raftq.log.storage.horizon import HORIZON
from raftq.log.storage.recovery import MEMBERS
from raftq.log.storage.segment import SEGMENT_HEADER_BYTES, UnitScanner, is_segment, read_segment_header, sequence_of
from raftq.log.storage.snapshots import index_of
from raftq.log.storage.unit import UnitHeader, seed_of
from raftq.sim.environment.disk import SimDisk

SECTOR = 4 * KIB
CLASSES = ("flip", "flip", "sector", "zeros", "misdirected", "index", "header", "patch", "file")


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
