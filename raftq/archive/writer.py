"""Extends the archive of one group."""

from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Final, NamedTuple

from raftq.archive import format as formats
from raftq.archive.contents import GroupLog
from raftq.archive.format import Added, Began, Break, File, Interval, OffsetRange, Offsets, Sealed
from raftq.archive.journal import Journal
from raftq.archive.pruning import is_worth_closing
from raftq.archive.repository import ArchiveRepository
from raftq.env.offload import offload
from raftq.errors import Corrupted, MomentOutOfRange
from raftq.ids import METADATA_GROUP, GroupId, Index, Micros
from raftq.limits import MIB, SECOND
from raftq.machine import Machine
from raftq.past.cluster import LiveLog
from raftq.past.record import ReplayableRange, Start, begin, replay_to, utc
from raftq.past.replay import Replay
from raftq.raft.entry import COMMANDS, Entry, commands
from raftq.storage.batch_index import stamped

_COMPARE_IDLE_MICROS: Final = 60 * SECOND
"""How often the last entry of an idle group is fetched, to compare it with the archive's."""
_LARGE_STATE_FACTOR: Final = 24
"""An interval that is smaller than its snapshot may last this many times as long."""


class Sizes(NamedTuple):
    """An interval ends at any of its three limits."""

    interval_bytes: int = 64 * MIB
    interval_entries: int = 200_000
    interval_micros: int = 3_600 * SECOND
    chunk_bytes: int = 8 * MIB
    merge_bytes: int = MIB
    """Fewer bytes of entries wait in a draft for more, so that files stay few."""


class GroupWriter:
    """Adds the group's steps to the journal. Methods raise what the log and the journal raise."""

    def __init__(
        self,
        repository: ArchiveRepository,
        journal: Journal,
        group: GroupId,
        log: LiveLog,
        new_machine: Callable[[], Machine[object]],
        *,
        sizes: Sizes,
        commit: Callable[[], Awaitable[None]],
    ) -> None:
        self._repository = repository
        self._journal = journal
        self._group = group
        self._log = log
        self._new_machine = new_machine
        self._sizes = sizes
        self._commit = commit
        self._is_resumed = self._has_begun
        self._compared_at = 0
        """The log time at which the idle log was last found to end as the archive does."""

    @property
    def _has_begun(self) -> bool:
        return self._group in self._journal.contents.logs

    @property
    def _saved(self) -> GroupLog:
        return self._journal.contents.logs[self._group]

    async def copy(self, extent: ReplayableRange, absent_at: Micros) -> None:
        """Copy up to the end of `extent`. `absent_at` is a time at which a new group did not exist, or 0."""
        oldest = extent.starts[0]
        if not self._has_begun:
            was_compacted_unseen = absent_at > 0 and oldest.index > 0
            gap = Break("gap", Index(0), absent_at) if was_compacted_unseen else None
            await self._begin_at(oldest, gap)
        end = self._saved.current.end
        try:
            is_same_log = await self._is_same_log(extent, end)
        except MomentOutOfRange:
            if oldest.index <= end.index:
                raise
            await self._begin_at(oldest, Break("gap", end.index, self._saved.until))
        else:
            if not is_same_log:
                await self._fork(extent)
        await self._append(extent.last)
        self._saved.until = max(extent.until, self._saved.until)

    async def _is_same_log(self, extent: ReplayableRange, end: Start) -> bool:
        """Whether the cluster's log leads through the archive's `end`. Raises: MomentOutOfRange."""
        if extent.last < end.index:
            return False
        if extent.last > end.index:
            try:
                async with aclosing(self._log.entries(end, extent.last)) as entries:
                    await anext(entries)
            except Corrupted:
                return False
            return True
        # After a restore, other entries can have brought the log to the same index.
        for start in extent.starts:
            if start.index == end.index:
                return start.chain == end.chain
        if 0 <= extent.until - self._compared_at < _COMPARE_IDLE_MICROS:
            return True
        chain = await self._log.chain_at(end.index)
        if chain == end.chain:
            self._compared_at = extent.until
        return chain == end.chain

    async def close_if_older(self, before: int) -> None:
        """Begin another interval if all entries are older than this log time, so that they can be pruned."""
        if self._has_begun and is_worth_closing(self._saved.current, before):
            await self._roll()

    async def _append(self, stop: Index) -> None:
        buffered: list[Entry] = []
        size = 0
        async with aclosing(self._log.entries(self._saved.current.end, stop)) as entries:
            async for entry in entries:
                is_due = self._is_due(entry, buffered, size)
                if is_due or size >= self._sizes.chunk_bytes:
                    await self._flush(buffered)
                    buffered, size = [], 0
                    await (self._roll() if is_due else self._commit())
                self._is_resumed = False
                buffered.append(entry)
                size += entry.size
        await self._flush(buffered)

    def _is_due(self, entry: Entry, buffered: list[Entry], size: int) -> bool:
        """Whether `entry` begins an interval. A new run does, so that an audit need not repeat the last."""
        current, sizes = self._saved.current, self._sizes
        if current.offsets_file or not current.is_replayable:
            return True
        if not (current.chunks or buffered):
            return False
        age = entry.log_time - (current.first_time or buffered[0].log_time)
        size += current.entry_bytes
        if current.snapshot and size < current.snapshot.size:
            return age >= _LARGE_STATE_FACTOR * sizes.interval_micros
        return (
            self._is_resumed
            or size >= sizes.interval_bytes
            or age >= sizes.interval_micros
            or entry.index - current.start.index > sizes.interval_entries
        )

    async def _flush(self, entries: list[Entry]) -> None:
        if not entries:
            return
        current, last = self._saved.current, entries[-1]
        data = b"".join(vector for entry in entries for vector in entry.vectors)
        # A draft is never encrypted, so it must not hold credentials that need to be.
        if len(data) < self._sizes.merge_bytes and not self._repository.encrypts(self._group):
            file = File(formats.IN_DRAFT, len(data), formats.digest_of(data), inline=data)
        else:
            file = await self._journal.put(self._group, current.number, "entries", data)
        added = Added(
            group=self._group,
            number=current.number,
            start=current.end,
            end=Start(last.index, last.log_time, last.chain),
            first_time=entries[0].log_time,
            term=last.term,
            files=(file,),
        )
        self._journal.add(added)

    async def _roll(self) -> None:
        """Begin the next interval. Its state comes from a node's snapshot if the current one has any."""
        current, extent = self._saved.current, await self._log.extent()
        end, machine = current.end, None
        if any(current.start.index < each.index <= end.index for each in extent.starts):
            with suppress(MomentOutOfRange):
                machine = await self._fetched_state(end)
        try:
            machine = machine or await offload(self._replayed_state, current)
        except Corrupted:  # Damage in the archive must not stop it.
            if extent.starts[0].index > end.index:
                await self._begin_at(extent.starts[0], Break("gap", end.index, end.log_time))
                raise MomentOutOfRange("the state after a damaged interval is gone") from None
            machine = await self._fetched_state(end)
        await self._begin(end, await offload(formats.join_slices, machine.snapshot()), None)

    async def _fetched_state(self, at: Start) -> Machine[object]:
        return (await replay_to(self._log, self._new_machine(), index=at.index)).machine

    def _replayed_state(self, interval: Interval) -> Machine[object]:
        replay = Replay(self._new_machine(), interval.start.index, interval.start.log_time)
        if interval.snapshot:
            replay.machine.restore(self._repository.snapshot(interval))
        for entry in self._repository.entries(interval):
            replay.apply(entry)
        return replay.machine

    async def _fork(self, extent: ReplayableRange) -> None:
        """Continue with the cluster's first entry that is newer than the archive's last.

        Raises: Corrupted if the cluster's own chain is broken.
        """
        current = self._saved.current
        end = current.end
        shared = [s for s in extent.starts if s.index <= end.index and s.log_time <= end.log_time]
        start = shared[-1] if shared else extent.starts[0]
        replay = await begin(self._log, self._new_machine(), start)
        async with aclosing(self._log.entries(start, extent.last)) as entries:
            async for entry in entries:
                has_newer_term = current.term != 0 and entry.term > current.term
                if has_newer_term or entry.log_time > end.log_time or entry.index > end.index:
                    break
                replay.apply(entry)
                start = Start(entry.index, entry.log_time, entry.chain)
        if start != end:
            state = await offload(formats.join_slices, replay.machine.snapshot())
            await self._begin(start, state, Break("fork", end.index, self._saved.until))

    async def _begin_at(self, start: Start, after: Break | None) -> None:
        slices = await self._log.snapshot(start) if start.index else iter(())
        await self._begin(start, formats.join_slices(slices), after)

    async def _begin(self, start: Start, state: bytes, after: Break | None) -> None:
        group, journal = self._group, self._journal
        previous = self._saved.current if self._has_begun else None
        number = previous.number + 1 if previous else 1
        snapshot = await journal.put(group, number, "snapshot", state) if start.index else None
        if previous and previous.offsets_file is None:
            offsets = formats.encode(await offload(self._offsets, previous))
            file = await journal.put(group, previous.number, "offsets", offsets)
            journal.add(Sealed(group, previous.number, file))
        term = previous.term if previous and not after else 0
        journal.add(Began(Interval(group, number, start, start, snapshot, after, term=term)))

    def _offsets(self, interval: Interval) -> Offsets:
        ranges: dict[tuple[int, int], OffsetRange] = {}
        try:
            for entry in (
                self._repository.entries(interval) if self._group != METADATA_GROUP else ()
            ):
                for header, _ in commands(entry) if entry.kind == COMMANDS else ():
                    if stamp := stamped(header):
                        batch = OffsetRange(*stamp)
                        known = ranges.get((batch.queue, batch.partition), batch)
                        ranges[batch.queue, batch.partition] = known._replace(
                            start=min(known.start, batch.start), stop=max(known.stop, batch.stop)
                        )
        except Corrupted:  # The audit reports it.
            return Offsets()
        return Offsets(tuple(ranges.values()))


def describe_break(interval: Interval, after: Break) -> str:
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
