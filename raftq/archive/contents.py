"""Computes what a log archive contains, by applying its records in order: each group's intervals, and the
catalog of queues.

An interval is a snapshot and the entries after it. A record is a list of changes (steps), with the SHA-256 of
the record before it. A draft has the same form, and holds steps only until the next record replaces it.

Rules:

1. A step can only append to a group's intervals, or prune the oldest. So someone who has kept a record's
   digest, and finds that record still in the hash chain, knows that later ones have not changed what it archived.
2. The exception is a *restatement*: a record that rebuilds everything from nothing, after an earlier one was
   damaged. It could say anything, so the reader accepts no digest from before it.
3. A group's `until` and `first` only rise. A later record cannot take back a time that was covered, and
   so move entries out of the span that an audit reads.
4. A refused step does not stop the others. One bad record must not hide the rest of the archive from an
   audit, or keep the archiver from continuing it.

The head file stores `ArchiveContents` as JSON, so the names of the fields here are part of the format.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Self

from msgspec import Struct, field
from msgspec.structs import replace

from raftq.archive.record_format import (
    ArchivedInterval,
    ArchiveOrigin,
    ArchiveRecord,
    ArchiveStep,
    CatalogUpdated,
    EntriesAdded,
    GroupListing,
    IntervalBegun,
    IntervalSealed,
    IntervalsPruned,
    SupersededQueue,
    draft_name,
)
from raftq.base.ids import METADATA_GROUP, GroupId, Micros, QueueId
from raftq.broker.metadata.queue_history import KnownQueue
from raftq.broker.metadata.table_rows import Group
from raftq.errors import Corrupted


class GroupLog(Struct):
    """The intervals of a group that are not pruned. There is at least one."""

    intervals: list[ArchivedInterval]
    first: int = 1
    """The intervals with lower numbers are pruned."""
    until: Micros = Micros(0)
    """The log time up to which the group is archived. It is later than the last entry if the group was idle."""
    pruned_until: Micros = Micros(0)
    """The log time of the newest pruned entry."""

    @property
    def current(self) -> ArchivedInterval:
        return self.intervals[-1]

    @property
    def since(self) -> Micros:
        """The log time from which the group is archived."""
        # The oldest interval's own claim is not enough. A forger could prune recent entries, and backdate
        # the next interval so that the prune seems to end before the audited span.
        return max(self.intervals[0].since, self.pruned_until)


class ArchiveContents(Struct):
    """The archive as of the record `number`, whose SHA-256 is `digest`."""

    number: int = 0
    digest: str = ""
    origin: ArchiveOrigin = ArchiveOrigin()
    written_at: int = 0
    writer: str = ""
    """The name of the lock of the archiver that wrote last."""
    listing: GroupListing = field(default_factory=GroupListing)
    """Which groups the archiver was copying (`followed`), and when it last listed the cluster's groups."""
    logs: dict[GroupId, GroupLog] = {}
    groups: dict[int, Group] = {}
    queues: dict[QueueId, KnownQueue] = {}
    """The cluster's queues. A deleted one stays until the intervals that may have its entries are pruned."""
    pruned_files: list[str] = []
    """The files that the newest prune dropped. The next run deletes any that a kill has left."""
    replaced_drafts: list[str] = []
    """The drafts that the newest record replaced."""
    restated_at: int = 0
    """The number of the newest restatement, or 0."""
    superseded: tuple[SupersededQueue, ...] = ()
    """What `queues` had before restores, oldest first."""

    @property
    def pending(self) -> dict[GroupId, Micros]:
        """The followed groups of which nothing is archived yet.

        Each maps to the last time at which it was seen not to exist. It can have no entries before that.
        That is 0 if there is no such time, as for the groups that are older than the archive.
        """
        return {
            group: self.listing.absent_at.get(group, Micros(0))
            for group in self.listing.followed
            if group not in self.logs
        }

    @property
    def until(self) -> int:
        """The log time up to which all groups are archived, or 0."""
        return self.until_of(None)

    def until_of(self, groups: Collection[int] | None) -> int:
        """Like `until`, for only these groups. None stands for all."""
        ends = [(group, self.logs[group].until) for group in self.listing.followed if group in self.logs]
        chosen = (end for group, end in (*ends, *self.pending.items()) if groups is None or group in groups)
        # An unknown group may have been created at any time after the listing.
        return min([self.listing.listed_at, *chosen])

    @property
    def names(self) -> dict[int, str]:
        """The name of each queue, by its id."""
        return {queue_id: cataloged.queue.name for queue_id, cataloged in self.queues.items()}

    @property
    def firsts(self) -> dict[GroupId, int]:
        """The number of the oldest interval that stays, for each group that was ever pruned."""
        return {group: log.first for group, log in self.logs.items() if log.first > 1}

    def queues_at(self, moment: Micros | None) -> dict[QueueId, KnownQueue]:
        """The catalog for the logs that the cluster had at this time or, for None, has now."""
        queues = dict(self.queues)
        for earlier in reversed(self.superseded):
            if moment is not None and moment <= earlier.until:
                queues[earlier.known.queue.queue] = earlier.known
        return queues

    def restatement(self) -> list[ArchiveStep]:
        """The steps that lead from nothing to these contents."""
        catalog = CatalogUpdated(groups=self.groups, queues=dict(self.queues), superseded=self.superseded)
        # The prune drops nothing, but explains why the older intervals are absent. It must follow the
        # intervals, because a prune ignores a group that has none.
        return [*map(IntervalBegun, self.intervals()), IntervalsPruned(self.firsts), catalog]

    def intervals(self) -> Iterator[ArchivedInterval]:
        for _, log in sorted(self.logs.items()):
            yield from log.intervals

    def is_gone(self, group: GroupId) -> bool:
        """Whether the cluster no longer has this group. Only a restore or a forced recovery removes one."""
        # The metadata group always exists, but `--no-users` does not follow it.
        return group != METADATA_GROUP and group not in self.listing.followed

    def file_names(self) -> set[str]:
        return {file.name for interval in self.intervals() for file in interval.stored_files}

    def copy(self) -> Self:
        """Return a copy that steps can change. Only `logs` and `queues` change in place, so it shares the rest."""
        logs = {group: replace(log, intervals=[*log.intervals]) for group, log in self.logs.items()}
        return replace(self, logs=logs, queues=dict(self.queues))

    def advance_to(self, record: ArchiveRecord, digest: str) -> list[Corrupted]:
        """Make `record` the newest of the chain, and include it. Returns the errors of refused steps."""
        self.number = record.number
        self.digest = digest
        pruned_until = {group: log.pruned_until for group, log in self.logs.items()}
        if record.restates:
            self.logs = {}
            self.queues = {}
            self.restated_at = record.number
        self.replaced_drafts = [
            draft_name(record.number, record.previous, count) for count in range(1, record.drafts + 1)
        ]
        refused = self.include(record)
        # No step restates these times. Without them, a forger could hide how recent the pruned entries were.
        for group, log in self.logs.items():
            log.pruned_until = max(log.pruned_until, pruned_until.get(group, Micros(0)))
        return refused

    def include(self, record: ArchiveRecord) -> list[Corrupted]:
        """Take over a draft's or record's steps and times, but leave `number` and `digest` as they are.

        Returns the errors of the steps that were refused.
        """
        refused = []
        for step in record.steps:
            try:
                self.apply(step)
            except Corrupted as error:
                refused.append(error)
        self.origin = record.origin
        self.listing = record.listing
        self.written_at = record.written_at
        self.writer = record.writer
        for group, until in record.untils.items():
            if group in self.logs:
                self.logs[group].until = max(self.logs[group].until, until)
        return refused

    def apply(self, step: ArchiveStep) -> None:
        """Apply one step. Raises: Corrupted if it would change what is archived already."""
        match step:
            case IntervalBegun():
                self._begin(step.interval)
            case EntriesAdded():
                self._add(step)
            case IntervalSealed():
                self._seal(step)
            case CatalogUpdated():
                self.groups = step.groups
                self.queues.update(step.queues)
                # These were deleted before the oldest archived entry. The catalog only gives names to the
                # entries, so rule 1 does not cover it.
                for queue in step.forgotten:
                    self.queues.pop(queue, None)
                if step.superseded is not None:
                    self.superseded = step.superseded
            case IntervalsPruned():
                self.prune(step.firsts)

    def _begin(self, interval: ArchivedInterval) -> None:
        log = self.logs.setdefault(interval.group, GroupLog(intervals=[]))
        if log.intervals and interval.number <= log.current.number:
            raise Corrupted(f"it begins interval {interval.number} of group {interval.group} again")
        log.intervals.append(interval)
        log.until = max(log.until, interval.end.log_time)

    def _add(self, step: EntriesAdded) -> None:
        log = self.logs.get(step.group)
        if log is None or step.number > log.current.number:
            # The record that began the interval is lost, and with it the name of the snapshot. The interval
            # cannot be replayed, but its files stay known, and an audit reports the loss.
            incomplete = ArchivedInterval(
                group=step.group, number=step.number, start=step.start, end=step.start, snapshot=None, lacks_record=True
            )
            self._begin(incomplete)
        log = self.logs[step.group]
        current = log.current
        if step.number < current.number or step.end.index <= current.end.index:
            raise Corrupted(f"it rewrites interval {step.number} of group {step.group}")
        # If the step does not start at the interval's end, a record that added the entries between is lost.
        skips_entries = step.start != current.end
        # The first addition tells the log time of the interval's first entry, which is 0 until then.
        first_time = step.first_time if current.first_time == 0 else current.first_time
        log.intervals[-1] = replace(
            current,
            end=step.end,
            term=step.term,
            chunks=(*current.chunks, *step.files),
            first_time=first_time,
            lacks_record=current.lacks_record or skips_entries,
        )
        log.until = max(log.until, step.end.log_time)

    def _seal(self, step: IntervalSealed) -> None:
        """Give a finished interval its file of offsets, by which the search for a message can skip it.

        Only the newest interval can be sealed, and only once, or a later record could swap that file and hide
        messages from the search. Any other such step is ignored: without the file, a search is only slower.
        """
        log = self.logs.get(step.group)
        if log is None:
            return
        if log.current.number == step.number and log.current.offsets_file is None:
            log.intervals[-1] = replace(log.current, offsets_file=step.offsets_file)

    def prune(self, firsts: Mapping[GroupId, int]) -> None:
        """Drop each group's intervals below its number in `firsts`."""
        dropped: list[ArchivedInterval] = []
        for group, first in firsts.items():
            if group in self.logs:
                dropped += _drop_below(self.logs[group], first)
        self.pruned_files = [file.name for interval in dropped for file in interval.stored_files]


def _drop_below(log: GroupLog, first: int) -> list[ArchivedInterval]:
    """Remove and return the intervals below this number."""
    newest = log.current
    if first > newest.number:
        # An empty placeholder keeps the index and the interval number from which copying could resume.
        first = newest.number + 1
        placeholder = ArchivedInterval(
            group=newest.group, number=first, start=newest.end, end=newest.end, snapshot=None
        )
        log.intervals.append(placeholder)
    log.first = max(log.first, first)
    dropped = [interval for interval in log.intervals if interval.number < log.first]
    log.intervals = log.intervals[len(dropped) :]
    log.pruned_until = max([log.pruned_until, *(interval.end.log_time for interval in dropped)])
    return dropped
