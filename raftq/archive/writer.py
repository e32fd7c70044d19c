"""Appends one Raft group's new entries to a log archive. `rounds.py` has one writer for each group.

The log is divided into intervals. Each begins with a snapshot of the group's state, so that it can be
audited and replayed by itself, and older ones can be pruned.

Before it appends, the writer checks that the cluster's log still leads through the archive's last entry.
If not, it begins an interval that records a break, so that two different logs never look like one:

    gap   No replica has the next entries. Copying resumes at the leader's oldest snapshot.
    fork  The cluster has other entries, after a forced recovery or a restore. Copying resumes where the
          logs part. The old entries stay in the archive, which may have their only copy.

Damage in the archive does not stop the writer: it takes the next snapshot from the cluster instead.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing, suppress
from typing import Final, NamedTuple

from raftq.archive import format as formats
from raftq.archive.contents import GroupLog
from raftq.archive.format import (
    ArchivedInterval,
    ArchiveFile,
    EntriesAdded,
    IntervalBegun,
    IntervalOffsets,
    IntervalSealed,
    LogBreak,
    OffsetRange,
)
from raftq.archive.hashes import ArchivedHashes
from raftq.archive.journal import Journal
from raftq.archive.pruning import is_worth_closing
from raftq.archive.repository import ArchiveRepository
from raftq.base.env.offload import offload
from raftq.base.ids import METADATA_GROUP, GroupId, Index, Micros
from raftq.base.limits import MIB, SECOND
from raftq.errors import Corrupted, MomentOutOfRange
from raftq.log.log_replay import Replay
from raftq.log.machine import Machine
from raftq.log.raft.entry import COMMANDS, Entry, commands
from raftq.log.storage.batch_index import stamped
from raftq.past.cluster import LiveLog
from raftq.past.record import BEGINNING, ReplayableRange, Start, begin, replay_to, utc

_COMPARE_IDLE_US: Final = 60 * SECOND
"""How often the last entry of an idle group is fetched, to compare it with the archive's."""
_LARGE_STATE_FACTOR: Final = 24
"""An interval with fewer bytes of entries than of snapshot may last this many times as long.

Otherwise a quiet group with a large backlog would fill the archive with copies of its state.
"""


class IntervalSizes(NamedTuple):
    """The sizes of intervals and their files. An interval ends at any of its three limits."""

    interval_bytes: int = 64 * MIB
    interval_entries: int = 200_000
    interval_us: int = 3_600 * SECOND
    chunk_bytes: int = 8 * MIB
    """At this size, the buffered entries are stored as a file and committed."""
    merge_bytes: int = MIB
    """Fewer bytes of entries get no file of their own, and wait in the journal's temporary drafts to be joined."""


class _PartitionId(NamedTuple):
    queue: int
    partition: int


class GroupWriter:
    """Adds one group's changes to the journal. Methods raise what the log and the journal raise."""

    def __init__(
        self,
        repository: ArchiveRepository,
        journal: Journal,
        group: GroupId,
        log: LiveLog,
        new_machine: Callable[[], Machine[object]],
        *,
        sizes: IntervalSizes,
        commit: Callable[[], Awaitable[None]],
    ) -> None:
        self._repository = repository
        self._journal = journal
        self._group = group
        self._log = log
        self._new_machine = new_machine
        self._sizes = sizes
        self._commit = commit
        self._is_interval_from_earlier_run = self._has_begun
        self._compared_at = 0
        """The log time at which the idle log was last found to end as the archive does."""

    @property
    def _has_begun(self) -> bool:
        return self._group in self._journal.contents.logs

    @property
    def _archived(self) -> GroupLog:
        # This is looked up at each use, because the journal replaces its contents at every record.
        return self._journal.contents.logs[self._group]

    async def copy(self, extent: ReplayableRange, absent_at: Micros) -> None:
        """Copy up to the end of `extent`.

        For a group that was created after the archive, `absent_at` is a time at which it did not exist yet.
        Otherwise it is 0.
        """
        self._journal.require_level(extent.level)
        oldest = extent.starts[0]  # A start is a snapshot's position, or the log's beginning.
        if not self._has_begun:
            # History from before the archive is not expected. But a newer group should be archived whole.
            if absent_at == 0 or oldest.index == 0:
                await self._begin_at(oldest, None)
            elif await self._has_first_entry(extent):
                await self._begin_at(BEGINNING, None)
            else:
                await self._begin_at(oldest, LogBreak("gap", index=Index(0), log_time=absent_at))
        end = self._archived.current.end
        try:
            is_same_log = await self._is_same_log(extent, end)
        except MomentOutOfRange:
            if oldest.index <= end.index:
                # The entries were there when `extent` was taken. The caller retries with a new one.
                raise
            await self._begin_at(oldest, LogBreak("gap", index=end.index, log_time=self._archived.until))
        else:
            if not is_same_log:
                await self._fork(extent)
        await self._append(extent.last)
        self._archived.until = max(extent.until, self._archived.until)

    async def _has_first_entry(self, extent: ReplayableRange) -> bool:
        """Whether some replica has the log's first entry, which the leader lacks."""
        try:
            return await self._is_same_log(extent, BEGINNING)
        except MomentOutOfRange:
            return False

    async def _is_same_log(self, extent: ReplayableRange, end: Start) -> bool:
        """Whether the cluster's log leads through the archive's `end`. Raises: MomentOutOfRange."""
        if extent.last < end.index:
            return False
        if extent.last > end.index:
            # Reading the next entry verifies that its hash chain continues from `end`.
            try:
                async with aclosing(self._log.entries(end, extent.last)) as entries:
                    await anext(entries)
            except Corrupted:
                return False
            return True
        # The group looks idle. But after a restore, other entries can have brought it to the same index.
        for start in extent.starts:
            if start.index == end.index:
                return start.chain == end.chain
        micros_since_comparison = extent.until - self._compared_at
        if 0 <= micros_since_comparison < _COMPARE_IDLE_US:
            return True
        is_same = await self._log.chain_at(end.index) == end.chain
        if is_same:
            self._compared_at = extent.until
        return is_same

    async def close_if_older(self, before: int) -> None:
        """Begin another interval if all entries are older than this log time, so that they can be pruned."""
        if self._has_begun and is_worth_closing(self._archived.current, before):
            await self._begin_next_interval()

    async def _append(self, stop: Index) -> None:
        buffered: list[Entry] = []
        buffered_bytes = 0
        async with aclosing(self._available_entries(stop)) as entries:
            async for entry in entries:
                begins_interval = self._begins_interval(entry, buffered, buffered_bytes)
                if begins_interval or buffered_bytes >= self._sizes.chunk_bytes:
                    await self._flush(buffered)
                    buffered = []
                    buffered_bytes = 0
                    if begins_interval:
                        await self._begin_next_interval()
                    else:
                        # A long catch-up commits as it goes, so that a kill does not lose all its work.
                        await self._commit()
                self._is_interval_from_earlier_run = False
                buffered.append(entry)
                buffered_bytes += entry.size
        await self._flush(buffered)
        reached = self._archived.current.end.index
        if reached < stop:
            raise MomentOutOfRange(f"entry {reached + 1} was compacted during the copy")

    async def _available_entries(self, stop: Index) -> AsyncGenerator[Entry]:
        """The entries after the archive's end, until one is gone. Those before it must be stored all the same."""
        with suppress(MomentOutOfRange):
            async with aclosing(self._log.entries(self._archived.current.end, stop)) as entries:
                async for entry in entries:
                    yield entry

    def _begins_interval(self, entry: Entry, buffered: list[Entry], buffered_bytes: int) -> bool:
        """Whether `entry` must be the first of a new interval."""
        current = self._archived.current
        sizes = self._sizes
        is_sealed = current.offsets_file is not None  # Only a closed interval has that index.
        if is_sealed or not current.is_replayable:
            return True
        if not current.chunks and not buffered:
            return False
        first_entry_at = current.first_time if current.first_time != 0 else buffered[0].log_time
        age = entry.log_time - first_entry_at
        entry_bytes = current.entry_bytes + buffered_bytes
        if current.snapshot and entry_bytes < current.snapshot.size:
            return age >= _LARGE_STATE_FACTOR * sizes.interval_us
        if self._is_interval_from_earlier_run:
            # An audit may have saved its result for that interval, and would have to check a longer one again.
            return True
        return (
            entry_bytes >= sizes.interval_bytes
            or age >= sizes.interval_us
            or entry.index - current.start.index > sizes.interval_entries
        )

    async def _flush(self, entries: list[Entry]) -> None:
        if not entries:
            return
        current = self._archived.current
        last = entries[-1]
        data = b"".join(vector for entry in entries for vector in entry.vectors)
        # A draft is never encrypted, so it must not hold credentials that need to be.
        if len(data) < self._sizes.merge_bytes and not self._repository.encrypts(self._group):
            digest = formats.digest_of(data)
            file = ArchiveFile(name=formats.IN_DRAFT, size=len(data), digest=digest, inline=data)
        else:
            file = await self._journal.put(self._group, current.number, "entries", data)
        added = EntriesAdded(
            group=self._group,
            number=current.number,
            start=current.end,
            end=Start(index=last.index, log_time=last.log_time, chain=last.chain),
            first_time=entries[0].log_time,
            term=last.term,
            files=(file,),
        )
        self._journal.add(added)

    async def _begin_next_interval(self) -> None:
        """Begin an interval where the current one ends, which needs the group's state at that entry."""
        current = self._archived.current
        extent = await self._log.extent()
        end = current.end
        machine = None
        # A node's snapshot within the interval is preferred. The audit compares the result with its own
        # replay of the interval, and so checks the state that the cluster really had.
        if any(current.start.index < start.index <= end.index for start in extent.starts):
            with suppress(MomentOutOfRange):
                machine = await self._state_from_cluster(end)
        if machine is None:
            try:
                machine = await offload(self._state_from_archive, current)
            except Corrupted:
                oldest = extent.starts[0]
                if oldest.index > end.index:
                    # Neither side has that state. The caller retries, and goes on after the gap.
                    await self._begin_at(oldest, LogBreak("gap", index=end.index, log_time=end.log_time))
                    raise MomentOutOfRange("the state after a damaged interval is gone") from None
                machine = await self._state_from_cluster(end)
        state = await offload(formats.join_slices, machine.snapshot())
        await self._begin(end, state, after=None)

    async def _state_from_cluster(self, position: Start) -> Machine[object]:
        replay = await replay_to(self._log, self._new_machine(), index=position.index)
        return replay.machine

    def _state_from_archive(self, interval: ArchivedInterval) -> Machine[object]:
        replay = Replay(self._new_machine(), interval.start.index, interval.start.log_time)
        if interval.snapshot:
            replay.machine.restore(self._repository.snapshot(interval))
        for entry in self._repository.entries(interval):
            replay.apply(entry)
        return replay.machine

    async def _fork(self, extent: ReplayableRange) -> None:
        """Begin an interval at the last entry that the cluster's log shares with the archive's.

        An entry of the new log is recognized by a term, a log time or an index beyond those of the
        archive's last entry, or by its hash. It can be older than the archive's entry of that index, as when
        a restore is undone. If the cluster has compacted the shared entries, its oldest snapshot is used.

        Raises: Corrupted if the cluster's own hash chain is broken.
        """
        current = self._archived.current
        end = current.end
        hashes = ArchivedHashes(self._repository, self._archived.intervals)
        position = extent.starts[0]
        for start in reversed(extent.starts):
            is_within = start.index <= end.index and start.log_time <= end.log_time
            if is_within and not await hashes.contradict(start.index, start.chain):
                position = start
                break
        replay = await begin(self._log, self._new_machine(), position)
        async with aclosing(self._log.entries(position, extent.last)) as entries:
            async for entry in entries:
                has_newer_term = current.term != 0 and entry.term > current.term
                if has_newer_term or entry.log_time > end.log_time or entry.index > end.index:
                    break
                if await hashes.contradict(entry.index, entry.chain):
                    break
                replay.apply(entry)
                position = Start(entry.index, entry.log_time, entry.chain)
        if position == end:
            # The logs agree after all, so there is no break to record.
            return
        state = await offload(formats.join_slices, replay.machine.snapshot())
        fork = LogBreak("fork", index=end.index, log_time=self._archived.until)
        await self._begin(position, state, after=fork)

    async def _begin_at(self, start: Start, after: LogBreak | None) -> None:
        """Begin an interval at one of the cluster's snapshots, or at the beginning of its log."""
        slices = await self._log.snapshot(start) if start.index else iter(())
        await self._begin(start, formats.join_slices(slices), after=after)

    async def _begin(self, start: Start, state: bytes, *, after: LogBreak | None) -> None:
        """Seal the current interval, if there is one, and begin the next with this snapshot."""
        group = self._group
        journal = self._journal
        previous = self._archived.current if self._has_begun else None
        number = previous.number + 1 if previous else 1
        snapshot = await journal.put(group, number, "snapshot", state) if start.index else None
        if previous and previous.offsets_file is None:
            offsets = formats.encode(await offload(self._offsets, previous))
            file = await journal.put(group, previous.number, "offsets", offsets)
            journal.add(IntervalSealed(group=group, number=previous.number, offsets_file=file))
        interval = ArchivedInterval(
            group=group,
            number=number,
            start=start,
            end=start,
            snapshot=snapshot,
            after=after,
            # After a break, the term of the entry at `start` is unknown.
            term=previous.term if previous and after is None else 0,
        )
        journal.add(IntervalBegun(interval))

    def _offsets(self, interval: ArchivedInterval) -> IntervalOffsets:
        """The range of offsets that each partition published in the interval."""
        if self._group == METADATA_GROUP:
            return IntervalOffsets(offsets=())
        ranges: dict[_PartitionId, OffsetRange] = {}
        try:
            for entry in self._repository.entries(interval):
                for batch in _published_batches(entry):
                    partition = _PartitionId(batch.queue, batch.partition)
                    so_far = ranges.get(partition, batch)
                    ranges[partition] = so_far._replace(
                        start=min(so_far.start, batch.start), stop=max(so_far.stop, batch.stop)
                    )
        except Corrupted:
            # The offsets stay unknown. Reporting the damage is left to the audit.
            return IntervalOffsets(offsets=None)
        return IntervalOffsets(offsets=tuple(ranges.values()))


def _published_batches(entry: Entry) -> Iterator[OffsetRange]:
    if entry.kind != COMMANDS:
        return
    for header, _ in commands(entry):
        if (stamp := stamped(header)) is not None:  # Only a publish has offsets.
            queue, partition, start, stop = stamp
            yield OffsetRange(queue, partition, start, stop)


def describe_break(interval: ArchivedInterval, after: LogBreak) -> str:
    start = interval.start
    if after.kind == "gap":
        return (
            f"group {interval.group}: gap from {utc(after.log_time)} to {utc(start.log_time)}: entries "
            f"{after.index + 1} to {start.index} were compacted before they were archived"
        )
    again = f"after entry {start.index} ({utc(start.log_time)})" if start.index else "from nothing"
    return (
        f"group {interval.group}: the archive had reached entry {after.index} ({utc(after.log_time)}), "
        f"but the cluster went on {again} with another log, as after a forced recovery or a restore"
    )
