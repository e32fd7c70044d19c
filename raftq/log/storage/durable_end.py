"""Records, outside the segments, how far a log is synced.

Within a segment, only later units prove that a unit was synced. A truncated file or a zeroed last sector takes
those with it, and what is left looks like a shorter, healthy log.

The record is the name of an empty file. It needs no sync and no space: it is made after the units are durable, so
losing it only loses the proof. A reader or a copying tool lists the names before it reads the segments, so the
record is never ahead of what it finds in a running node's directory.
"""

import re
from collections.abc import Collection
from typing import Final

from raftq.base.env import Disk
from raftq.log.storage.segment import segment_name

_NAME: Final = re.compile(r"durable-(?P<incarnation>[0-9a-f]{16})-(?P<segment>\d+)-(?P<unit>\d+)")


class DurableEnd:
    """The record of one open log."""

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


def synced_through(names: Collection[str], *, incarnation: int, newest_segment: int) -> int:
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


def forget(disk: Disk, directory: str, names: Collection[str]) -> None:
    """Delete the records, once a newer segment proves the same. Raises: OSError."""
    for name in filter(_NAME.fullmatch, names):
        disk.remove(f"{directory}/{name}")
