"""Hands the reconciler a group's partition work a little at a time.

After a group is recovered or abandoned, all its partitions must be configured again. Each report changes
the metadata and starts another pass, so passes that each began at the first partition would take quadratic time.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from raftq.ids import GroupId
from raftq.metadata import MetadataMachine
from raftq.metadata.work import PartitionWork

_TAKEN_MIN: Final = 1
"""Even without room, so that commands that wait for another group cannot stop this one."""


class WorkBacklog:
    """Goes through each group's work from first to last, and then starts again."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._sweeps: dict[GroupId, tuple[int, Iterator[PartitionWork]]] = {}
        """Those not finished, with the metadata's version at their start."""

    def take(self, machine: MetadataMachine, group: GroupId, room: int) -> list[PartitionWork]:
        """The next work, as the metadata asks for it now."""
        sweep = self._sweeps.pop(group, None) or (machine.version, machine.work_for_group(group))
        most = max(room, _TAKEN_MIN)
        taken = list(islice(sweep[1], most))
        if len(taken) == most:
            self._sweeps[group] = sweep
        if room > 0 and (len(taken) == most or sweep[0] != machine.version):
            self._wake()
        return taken

    def forget(self, group: GroupId) -> None:
        self._sweeps.pop(group, None)
