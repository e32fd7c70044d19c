"""How much of the disk a replica's log takes, and how much it leaves free.

`Sizes` has the segment sizes and the free-space thresholds. Tests and the simulator lower them.

The *ballast* is a file that reserves disk space, and that a node deletes when its disk has no byte left.
The space lets the node restart, record acknowledgements and write the snapshots that compaction needs.
"""

import contextlib
from dataclasses import dataclass
from typing import Final

from raftq.base.env import Disk
from raftq.base.limits import (
    AUDIT_BYTES_PER_PARTITION,
    DISK_PRESSED_BYTES,
    DISK_RESERVE_BYTES,
    SEGMENT_BYTES_FIRST,
    SEGMENT_BYTES_MAX,
)

PATH: Final = "raftq.ballast"


@dataclass(frozen=True, slots=True)
class Sizes:
    """Per-log overrides of the defaults in `raftq.base.limits`."""

    segment_bytes_first: int = SEGMENT_BYTES_FIRST
    segment_bytes_max: int = SEGMENT_BYTES_MAX
    """Segments double in size from `segment_bytes_first` up to this."""
    reserve_bytes: int = DISK_RESERVE_BYTES
    """With less free space, new messages are refused, but acks are still written."""
    pressed_bytes: int = DISK_PRESSED_BYTES
    """With less free space, settled messages are compacted whatever their audit retention."""
    audit_bytes: int = AUDIT_BYTES_PER_PARTITION
    """Of each partition, only the newest this many bytes are retained for audits."""


DEFAULT_SIZES = Sizes()


class Ballast:
    """The ballast file of one locked data directory. Best effort: disk errors are ignored."""

    def __init__(self, disk: Disk, size: int) -> None:
        self._size = size
        self._disk = disk
        self._is_creating = False

    def restore(self) -> None:
        """Create the file in the background if it is missing and the disk has space."""
        with contextlib.suppress(OSError):
            if not self._size or self._is_creating or PATH in self._disk.names(""):
                return
            if self._disk.free_bytes() >= DISK_RESERVE_BYTES + 2 * self._size:
                self._is_creating = True
                self._disk.prepare(PATH, self._size, self._created, written=False)

    def _created(self, _error: OSError | None) -> None:
        self._is_creating = False

    def free(self) -> bool:
        """Delete the file if the disk is exhausted; return whether it was deleted."""
        with contextlib.suppress(OSError):
            if not self._is_creating and self._disk.free_bytes() < self._size:
                self._disk.remove(PATH)
                return True
        return False
