"""Splits one truncation of the log among several commands, which the leader proposes (`truncation.py`).

A truncation command moves the truncation point to a later entry, and names partitions with their new
bounds, the lowest offsets that they keep. Applying it takes time for each partition, and a group
can have thousands. So a command covers only a part of the way. It names up to `BOUNDS_PER_COMMAND`
partitions that have a batch in its entries, and as many again that have none.

Rules:

1. Each partition is named once, with its bound for the whole truncation, and no later than by the
   command that reaches its first stored batch. So the log never loses a batch before the state
   machine has checked it, even if the later commands fail.
2. Each command advances by at least one entry, because an ordinary truncation is refused otherwise.
   Only a plan that has no entries at all, and just drops batches stored beside the log, stays in place.
3. The limit gives way to these rules. A command names all the partitions whose first batch it
   reaches, and the last command names all that are left.
"""

from collections.abc import Iterator
from heapq import heappop, heappush
from typing import Final, NamedTuple

from raftq.base.ids import Index
from raftq.log.machine import TruncationBound

BOUNDS_PER_COMMAND: Final = 500


class PlannedCommand(NamedTuple):
    """The contents of one truncation command."""

    last: Index
    """The truncation point after this command."""
    bounds: tuple[TruncationBound, ...]


class _DueBound(NamedTuple):
    """A bound that rule 1 ties to an entry. The heap orders them by that entry."""

    first_entry: Index
    bound: TruncationBound


class TruncationPlan:
    """The commands that truncate the entries in (after, through]."""

    def __init__(self, after: Index, through: Index) -> None:
        self.after = after
        self.through = through
        self._due: list[_DueBound] = []
        """A heap of the partitions that have a batch in these entries."""
        self._anytime: list[TruncationBound] = []
        """The bounds of the partitions that have none, which any command may carry."""

    def add(self, bound: TruncationBound, first_entry: Index | None) -> None:
        """Add a partition's bound. `first_entry` holds its first batch above `after`, if there is one."""
        if first_entry is None or first_entry > self.through:
            self._anytime.append(bound)
        else:
            heappush(self._due, _DueBound(first_entry, bound))

    def commands(self) -> Iterator[PlannedCommand]:
        """Yield the commands in the order in which they must be applied. This uses the plan up."""
        due = self._due
        anytime = self._anytime
        last = self.after
        if last == self.through:
            for start in range(0, len(anytime), BOUNDS_PER_COMMAND):
                yield PlannedCommand(last, tuple(anytime[start : start + BOUNDS_PER_COMMAND]))
        while last < self.through:
            last = Index(last + 1)  # Rule 2.
            bounds: list[TruncationBound] = []
            # A command advances by more than one entry only if it can carry all remaining anytime
            # bounds. Otherwise the entries could run out, and leave too many for the last command.
            if len(anytime) <= BOUNDS_PER_COMMAND:
                while due and len(bounds) < BOUNDS_PER_COMMAND:
                    earliest = heappop(due)
                    last = max(last, earliest.first_entry)
                    bounds.append(earliest.bound)
                if not due:
                    last = self.through
            while due and due[0].first_entry <= last:  # Rule 1.
                bounds.append(heappop(due).bound)
            count = len(anytime) if last == self.through else BOUNDS_PER_COMMAND
            bounds += anytime[:count]
            del anytime[:count]
            yield PlannedCommand(last, tuple(bounds))
