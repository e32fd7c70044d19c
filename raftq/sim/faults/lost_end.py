"""Takes the end of a stopped replica's log (`lose_end`): its newest segment is truncated, or zeroed to its end.

The guarantees demand that this is noticed, except for a busy log's last second before a crash. So each cut takes at
least one write that is older, or the last write of an idle or closed log. That is judged from the segments and the
node's clock alone, never from the record of the durable end, which the fault puts to the test.
"""

import random
from typing import Final

from raftq.base.env import Clock
from raftq.base.ids import GroupId, ReplicaId
from raftq.base.limits import SECOND
from raftq.log.host.identity import group_directory
from raftq.log.storage.segment import is_segment
from raftq.log.storage.unit import MARK
from raftq.sim.environment.disk import SimDisk
from raftq.sim.environment.file import SECTOR_BYTES
from raftq.sim.faults.corruption import StoredUnit, stored_units

UNNOTICED_US: Final = SECOND
EARLIER_UNITS: Final = (0, 0, 0, 1, 5, 1_000)
"""How many units a cut takes before the write that must be missed. The smallest loss is the hardest to notice."""


class LogEnd:
    """Watches one replica's newest segment, to learn which of its writes must not vanish unnoticed."""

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
