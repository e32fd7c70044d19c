"""Selects the parts of a log archive that hold some queues in some span of time, and finds the gaps among them.

Tables, analyses, exports and replays begin here. An archive stores each Raft group's log as intervals: a
snapshot and the entries after it. A part is an interval without the entries that a restore or a forced
recovery has lost. A gap, here, is any reason why the parts may lack something that happened to those queues
in that time.

Rules:

1. The archive's records, which list its files, are read once. An archiver only adds files, so the parts stay
   readable while it runs, unless it prunes them.
2. Without bounds, a read covers whatever the archive covers. A bound beyond that is a gap, because the user
   would take the missing time for an idle one.
3. Lost entries are left out, and are a gap. They did happen, but the cluster has reused their offsets.
4. The time of a queue's creation never excludes a part by itself. It is on the metadata group's clock,
   which can be far ahead of another group's.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from raftq.archive.format import OffsetRange
from raftq.archive.reader import read_chain
from raftq.archive.repository import ArchiveRepository
from raftq.base.ids import METADATA_GROUP, GroupId, Offset, PartitionNumber, QueueId
from raftq.errors import Corrupted
from raftq.past.catalog import Catalog, Metadata, catalog_from
from raftq.past.moves import EVERYTHING
from raftq.past.record import utc
from raftq.spark.archived_logs.layout import Discontinuity, begins_late, lay_out
from raftq.spark.archived_logs.parts import IntervalPart, PartKey, parts_of, with_indexed_offsets
from raftq.spark.archived_logs.unseen_forks import cut_at_unseen_forks
from raftq.spark.time_span import TimeSpan


class ArchiveGap(NamedTuple):
    """Says what is missing. `group` is None if any group may be affected."""

    group: int | None
    text: str


class PartSelection(NamedTuple):
    """The selected parts of each group, in log order, and what they lack."""

    parts: dict[int, list[IntervalPart]]
    gaps: list[ArchiveGap]


class ArchivedLogs:
    """The archived logs of all Raft groups but the metadata group. Only that one can need a passphrase.

    Raises: Corrupted if the records do not tell what the archive holds, UnsupportedVersion, and what the
    store raises.
    """

    def __init__(self, repository: ArchiveRepository) -> None:
        self.repository = repository
        self.name = str(repository.store)
        self._chain = read_chain(repository)
        self.contents = contents = self._chain.contents()
        if self._chain.damage and not contents.queues:
            raise Corrupted(f"the log archive {self.name} is damaged: {self._chain.damage[0].text}")
        self.catalog = catalog_from(Metadata(groups=contents.groups, queues=contents.queues))
        self.parts: dict[int, list[IntervalPart]] = {}
        """By group, the parts that the cluster has kept, in log order."""
        self._unseen_forks: dict[int, list[Discontinuity]] = {}
        for group, log in contents.logs.items():
            if group != METADATA_GROUP and not contents.is_gone(group):
                parts = parts_of(repository, log.intervals)
                kept = (part for part in parts if not part.is_lost)
                parts = [part for part in kept if not part.interval.is_placeholder]
                self.parts[group], self._unseen_forks[group] = cut_at_unseen_forks(parts)

    def leave_out(self, keys: Collection[PartKey]) -> None:
        """Forget these parts. The caller must report them as gaps."""
        for group, parts in self.parts.items():
            self.parts[group] = [part for part in parts if part.key not in keys]

    def select(
        self, queues: Collection[int] | None, span: TimeSpan, groups: Collection[int] | None = None
    ) -> PartSelection:
        """Select the parts for some queues and groups, where None means all, and list their gaps."""
        # A record can name entries of any earlier time, so only the end of its damage is known.
        damage = [damage for damage in self._chain.damage if span.overlaps(0, damage.until)]
        selection = PartSelection(parts={}, gaps=[ArchiveGap(None, item.text) for item in damage])
        for group in sorted(self._groups_of(queues)):
            if groups is not None and group not in groups:
                continue
            parts, lifetime = self._within_lifetime(GroupId(group), queues, span)
            selection.parts[group] = [part for part in parts if _has_entries_in(part, span)]
            texts = self._gaps_in(GroupId(group), span, lifetime)
            selection.gaps.extend(ArchiveGap(group, text) for text in texts)
        return selection

    def _groups_of(self, queues: Collection[int] | None) -> set[int]:
        contents = self.contents
        catalog = self.catalog
        if queues is not None and all(queue in catalog.queues for queue in queues):
            return {group for queue in queues for group in catalog.groups_of(queue)}
        groups = (*contents.logs, *contents.listing.followed)
        return {group for group in groups if group != METADATA_GROUP}

    def _within_lifetime(
        self, group: GroupId, queues: Collection[int] | None, span: TimeSpan
    ) -> tuple[list[IntervalPart], TimeSpan]:
        """The group's parts from the queues' creation to their deletion, and the time that those cover."""
        parts = self.parts.get(group, [])
        lifetime = TimeSpan()
        catalog = self.catalog
        if queues is None or any(queue not in catalog.queues for queue in queues):
            return parts, lifetime
        hosted = [QueueId(queue) for queue in queues if group in catalog.groups_of(queue)]
        created_at = min(catalog.created_at[queue] for queue in hosted)
        older = [part for part in parts if part.interval.since <= created_at]
        if older:
            first = older[-1]
            is_inside_span = span.since is None or span.since < first.interval.since
            if is_inside_span and _begins_before_queues(first, hosted, catalog):
                parts = parts[len(older) - 1 :]
                lifetime = lifetime._replace(since=first.start.log_time)
        drop_indexes = [self._drop_index(queue, group) for queue in hosted]
        if all(drop_indexes):
            last_drop = max(drop_indexes)
            parts = [part for part in parts if part.start.index < last_drop]
            if parts and parts[-1].last >= last_drop:
                lifetime = lifetime._replace(until=parts[-1].interval.end.log_time)
        return parts, lifetime

    def _drop_index(self, queue: QueueId, group: GroupId) -> int:
        """An index after which the group's log has nothing of a deleted queue, or 0 if none is known."""
        history = self.contents.queues[queue].history
        # The history has a `definition` only once the queue is deleted.
        return dict(history.ends).get(group, 0) if history.definition else 0

    def _gaps_in(self, group: GroupId, span: TimeSpan, lifetime: TimeSpan) -> Iterator[str]:
        def matters(since: int, until: int | None) -> bool:
            return span.overlaps(since, until) and lifetime.overlaps(since, until)

        contents = self.contents
        log = contents.logs.get(group)
        if log is None:
            # A new group has nothing from before the last time at which it was seen not to exist.
            absent_at = contents.pending.get(group, contents.listing.listed_at)
            if absent_at == 0 or _reaches_beyond(span, absent_at):
                yield f"group {group} is not archived"
            return
        if contents.is_gone(group):
            if not log.current.is_placeholder and span.overlaps(log.since, log.until):
                yield f"group {group} is no longer in the cluster, as after a restore"
            return
        lacks_start = begins_late(log.intervals[0]) and _reaches_before(span, log.since)
        if lacks_start and matters(0, log.since):
            yield f"group {group}: the archive begins at {utc(log.since)}, too late for the span"
        for discontinuity in (*lay_out(log).discontinuities, *self._unseen_forks[group]):
            if matters(discontinuity.since, discontinuity.until):
                yield discontinuity.text
        if _reaches_beyond(span, log.until) and matters(log.until, None):
            yield f"group {group}: the archive ends at {utc(log.until)}, too early for the span"


def _reaches_before(span: TimeSpan, timestamp: int) -> bool:
    """Whether a bound asks for something earlier than this timestamp."""
    if span.since is not None:
        return span.since < timestamp
    return span.until is not None and span.until <= timestamp


def _reaches_beyond(span: TimeSpan, timestamp: int) -> bool:
    """Whether a bound asks for something later than this timestamp."""
    if span.until is not None:
        return span.until > timestamp
    return span.since is not None and span.since > timestamp


def _has_entries_in(part: IntervalPart, span: TimeSpan) -> bool:
    interval = part.interval
    first_time = max(interval.first_time, interval.start.log_time)
    return span.includes_any(first_time, interval.end.log_time)


def _begins_before_queues(part: IntervalPart, queues: Sequence[QueueId], catalog: Catalog) -> bool:
    """Whether the part's snapshot shows that the group has never had any of these queues."""
    try:
        machine = part.begin_replay().machine
    except Corrupted:
        return False
    in_transit = set(machine.queues_in_transit())  # A partition of each is moving between groups.
    for queue in queues:
        if machine.has_queue(queue) or queue in in_transit:
            return False
        # For a partition that the group lacks, `is_settled` is true only if it was deleted.
        for number in range(len(catalog.queues[queue].groups)):
            if machine.is_settled(queue, PartitionNumber(number), Offset(0), EVERYTHING):
                return False
    return True


def with_batches_of(
    parts: Sequence[IntervalPart], queues: Collection[int] | None, partitions: Collection[int] | None = None
) -> list[IntervalPart]:
    """The parts that may have batches of these queues and partitions. None selects all."""

    def is_selected(stored: OffsetRange) -> bool:
        has_queue = queues is None or stored.queue in queues
        return has_queue and (partitions is None or stored.partition in partitions)

    parts = [part for part in parts if part.last > part.start.index]
    if queues is None and partitions is None:
        return parts
    return [part for part, ranges in with_indexed_offsets(parts) if ranges is None or any(map(is_selected, ranges))]
