"""Gives the reconciler a few at a time of the partitions that a group must configure or drop.

After a group is recovered or abandoned, all its partitions must be configured again. Each report changes
the metadata and starts another pass, so passes that each began at the first partition would take quadratic time.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from raftq.base.ids import GroupId
from raftq.broker.metadata import MetadataMachine
from raftq.broker.metadata.work import PartitionWork

_TAKEN_MIN: Final = 1
"""This many are taken even without capacity, so that another group's commands cannot stop this one."""


class WorkBacklog:
    """Goes through each group's work from first to last, and then starts again."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._passes: dict[GroupId, tuple[int, Iterator[PartitionWork]]] = {}
        """By group, the unfinished iteration over its work, with the metadata's version at its start."""

    def take(self, machine: MetadataMachine, group: GroupId, capacity: int) -> list[PartitionWork]:
        """The next work, as the metadata asks for it now."""
        current = self._passes.pop(group, None) or (machine.version, machine.work_for_group(group))
        most = max(capacity, _TAKEN_MIN)
        taken = list(islice(current[1], most))
        if len(taken) == most:
            self._passes[group] = current
        if capacity > 0 and (len(taken) == most or current[0] != machine.version):
            self._wake()
        return taken

    def forget(self, group: GroupId) -> None:
        self._passes.pop(group, None)
