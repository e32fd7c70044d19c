"""The ballast: a file that reserves disk space, and that a node deletes when its disk has no byte left.

The space lets the node restart, record acknowledgements and write the snapshots that compaction needs.
"""

import contextlib
from typing import Final

from raftq.base.env import Disk
from raftq.base.limits import DISK_RESERVE_BYTES

PATH: Final = "raftq.ballast"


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
