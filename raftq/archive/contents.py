"""What a sequence of records adds up to.

A step can only append to a group's intervals, or prune the oldest. So a later record cannot change what an
earlier one has archived, and a chain that contains a digest contains all that the digest stood for.
The one exception is a record that restates everything, which no earlier digest leads on to.
"""

from collections.abc import Iterator, Mapping
from typing import Self

from msgspec import Struct, field
from msgspec.structs import replace

from raftq.archive.format import (
    Added,
    Began,
    Cataloged,
    Interval,
    Listing,
    Origin,
    Pruned,
    Record,
    Sealed,
    Step,
    draft_name,
)
from raftq.errors import Corrupted
from raftq.ids import METADATA_GROUP, GroupId, Micros, QueueId
from raftq.metadata.history import KnownQueue
from raftq.metadata.records import Group


class GroupLog(Struct):
    """The intervals of a group that are not pruned. There is at least one."""

    intervals: list[Interval]
    first: int = 1
    """The intervals with lower numbers are pruned."""
    until: Micros = Micros(0)
    """The log time up to which no entry follows the last interval."""
    pruned_until: Micros = Micros(0)
    """The log time of the newest pruned entry. A forged next interval can claim to begin earlier."""

    @property
    def current(self) -> Interval:
        return self.intervals[-1]

    @property
    def since(self) -> Micros:
        return max(self.intervals[0].since, self.pruned_until)


class Contents(Struct):
    """The archive as of the record `number`, whose SHA-256 is `digest`. The head is a copy of this."""

    number: int = 0
    digest: str = ""
    origin: Origin = Origin()
    written_at: int = 0
    writer: str = ""
    listing: Listing = field(default_factory=Listing)
    logs: dict[GroupId, GroupLog] = {}
    groups: dict[int, Group] = {}
    queues: dict[QueueId, KnownQueue] = {}
    """Also those that were deleted."""
    pruned_files: list[str] = []
    """Those of the newest prune, which a kill may have left."""
    replaced_drafts: list[str] = []
    """Those of the newest record, which a kill may have left."""
    restated_at: int = 0
    """The number of the newest record that restates everything."""

    @property
    def pending(self) -> dict[GroupId, Micros]:
        """The groups of which nothing is archived yet, each with a time at which it did not exist, or 0."""
        return {
            group: self.listing.absent_at.get(group, Micros(0))
            for group in self.listing.followed
            if group not in self.logs
        }

    @property
    def until(self) -> int:
        """The log time up to which all groups are archived, or 0."""
        ends = [self.logs[each].until for each in self.listing.followed if each in self.logs]
        return min([self.listing.listed_at, *ends, *self.pending.values()])

    @property
    def names(self) -> dict[int, str]:
        return {number: each.queue.name for number, each in self.queues.items()}

    @property
    def firsts(self) -> dict[GroupId, int]:
        """As in `Pruned`."""
        return {group: log.first for group, log in self.logs.items() if log.first > 1}

    def restatement(self) -> list[Step]:
        """The steps that lead from nothing to these contents."""
        catalog = Cataloged(self.groups, dict(self.queues))
        return [*map(Began, self.intervals()), Pruned(self.firsts), catalog]

    def intervals(self) -> Iterator[Interval]:
        for _, log in sorted(self.logs.items()):
            yield from log.intervals

    def is_gone(self, group: GroupId) -> bool:
        """Whether the cluster no longer has this group. Only a restore or a forced recovery removes one."""
        return group != METADATA_GROUP and group not in self.listing.followed

    def file_names(self) -> set[str]:
        return {file.name for each in self.intervals() for file in each.stored_files}

    def copy(self) -> Self:
        logs = {group: replace(log, intervals=[*log.intervals]) for group, log in self.logs.items()}
        return replace(self, logs=logs, queues=dict(self.queues))

    def link(self, record: Record, digest: str) -> list[Corrupted]:
        """As `include`, for the next record of the chain."""
        self.number, self.digest = record.number, digest
        if record.restates:
            self.logs, self.queues, self.restated_at = {}, {}, record.number
        counts = range(1, record.drafts + 1)
        self.replaced_drafts = [draft_name(record.number, record.previous, n) for n in counts]
        return self.include(record)

    def include(self, record: Record) -> list[Corrupted]:
        """Apply a record or a draft. Returns the errors of the steps that were refused."""
        refused = []
        for step in record.steps:
            try:
                self.apply(step)
            except Corrupted as error:
                refused.append(error)
        self.origin, self.listing = record.origin, record.listing
        self.written_at, self.writer = record.written_at, record.writer
        for group, until in record.untils.items():
            if group in self.logs:
                self.logs[group].until = max(self.logs[group].until, until)
        return refused

    def apply(self, step: Step) -> None:
        """Raises: Corrupted if it would change an earlier interval."""
        match step:
            case Began():
                self._begin(step.interval)
            case Added():
                self._add(step)
            case Sealed():
                self._seal(step)
            case Cataloged():
                self.groups = step.groups
                self.queues.update(step.queues)
                for queue in step.forgotten:
                    self.queues.pop(queue, None)
            case Pruned():
                self.prune(step.firsts)

    def _begin(self, interval: Interval) -> None:
        log = self.logs.setdefault(interval.group, GroupLog([]))
        if log.intervals and interval.number <= log.current.number:
            raise Corrupted(f"it begins interval {interval.number} of group {interval.group} again")
        log.intervals.append(interval)
        log.until = max(log.until, interval.end.log_time)

    def _add(self, step: Added) -> None:
        log = self.logs.get(step.group)
        if log is None or step.number > log.current.number:  # The record that began it is lost.
            start = step.start
            self._begin(Interval(step.group, step.number, start, start, None, lacks_record=True))
        log = self.logs[step.group]
        current = log.current
        if step.number < current.number or step.end.index <= current.end.index:
            raise Corrupted(f"it rewrites interval {step.number} of group {step.group}")
        log.intervals[-1] = replace(
            current,
            end=step.end,
            term=step.term,
            chunks=(*current.chunks, *step.files),
            first_time=current.first_time or step.first_time,
            lacks_record=current.lacks_record or step.start != current.end,
        )
        log.until = max(log.until, step.end.log_time)

    def _seal(self, step: Sealed) -> None:
        log = self.logs.get(step.group)
        if log and log.current.number == step.number and log.current.offsets_file is None:
            log.intervals[-1] = replace(log.current, offsets_file=step.offsets_file)

    def prune(self, firsts: Mapping[GroupId, int]) -> None:
        """Drop the intervals below these numbers."""
        dropped: list[Interval] = []
        for group, first in firsts.items():
            if group in self.logs:
                dropped += _drop_below(self.logs[group], first)
        self.pruned_files = [file.name for each in dropped for file in each.stored_files]


def _drop_below(log: GroupLog, first: int) -> list[Interval]:
    last = log.current
    if first > last.number:  # A placeholder keeps the position at which the log ended.
        first = last.number + 1
        log.intervals.append(Interval(last.group, first, last.end, last.end, None))
    log.first = max(log.first, first)
    dropped = [each for each in log.intervals if each.number < log.first]
    log.intervals = log.intervals[len(dropped) :]
    log.pruned_until = max([log.pruned_until, *(each.end.log_time for each in dropped)])
    return dropped
