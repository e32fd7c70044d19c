"""Extends and prunes the archive of one group."""

from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftq.archive import format as formats
from raftq.archive.format import Break, GroupHead, Interval
from raftq.archive.repository import ArchiveRepository
from raftq.archive.stats import ArchiveStats
from raftq.env.offload import offload
from raftq.errors import Corrupted, MomentOutOfRange
from raftq.ids import GroupId, Index, Micros
from raftq.limits import MIB, SECOND
from raftq.machine import Machine
from raftq.past.record import RecordedLog, ReplayableRange, Start, begin, replay_to, utc
from raftq.past.replay import Replay
from raftq.raft.entry import COMMANDS, Entry, commands
from raftq.storage.batch_index import stamped

_LARGE_STATE_FACTOR: Final = 24
"""An interval that is smaller than its snapshot may last this many times as long."""


class Sizes(NamedTuple):
    """An interval ends at any of its three limits."""

    interval_bytes: int = 64 * MIB
    interval_entries: int = 200_000
    interval_micros: int = 3_600 * SECOND
    chunk_bytes: int = 8 * MIB
    merge_bytes: int = MIB
    """A last chunk below this size is replaced by a longer one, so that files stay few."""


class GroupWriter:
    """`head` refers only to stored files. Methods raise what the log and the store raise."""

    def __init__(
        self,
        repository: ArchiveRepository,
        group: GroupId,
        log: RecordedLog,
        new_machine: Callable[[], Machine[object]],
        head: GroupHead | None,
        *,
        sizes: Sizes,
        commit: Callable[[], Awaitable[None]],
        stats: ArchiveStats,
        warn: Callable[[str], None],
    ) -> None:
        self.head = head
        self.sizes = sizes
        self.obsolete: list[str] = []
        """Files to delete once `head` is committed."""
        self.new_entries = self.new_bytes = 0
        """Copied since the last commit."""
        self._stats = stats
        self._warn = warn
        self._repository = repository
        self._group = group
        self._log = log
        self._new_machine = new_machine
        self._commit = commit
        self._tail = b""
        self._is_resumed = head is not None
        self._oldest_end = 0

    @property
    def _saved(self) -> GroupHead:
        assert self.head is not None, "the first interval has begun"
        return self.head

    async def copy(self, extent: ReplayableRange, absent_at: Micros) -> None:
        """Copy up to the end of `extent`. `absent_at` is a time at which a new group did not exist, or 0."""
        oldest = extent.starts[0]
        if self.head is None:
            is_late = absent_at and oldest.index
            await self._begin_at(oldest, Break("gap", Index(0), absent_at) if is_late else None)
        end = self._saved.current.end
        if extent.last < end.index:
            await self._fork(extent)
        elif extent.last > end.index:
            try:
                async with aclosing(self._log.entries(end, extent.last)) as entries:
                    await anext(entries)
            except MomentOutOfRange:
                if oldest.index <= end.index:
                    raise
                await self._begin_at(oldest, Break("gap", end.index, self._saved.until))
            except Corrupted:
                await self._fork(extent)
        await self._append(extent.last)
        self.head = replace(self._saved, until=max(extent.until, self._saved.until))

    async def _append(self, stop: Index) -> None:
        buffered: list[Entry] = []
        size = 0
        async with aclosing(self._log.entries(self._saved.current.end, stop)) as entries:
            async for entry in entries:
                is_due = self._is_due(entry, buffered, size)
                if is_due or size >= self.sizes.chunk_bytes:
                    await self._flush(buffered)
                    buffered, size = [], 0
                    await (self._roll() if is_due else self._commit())
                self._is_resumed = False
                buffered.append(entry)
                size += entry.size
        await self._flush(buffered)

    def _is_due(self, entry: Entry, buffered: list[Entry], size: int) -> bool:
        """Whether `entry` begins an interval. A new run does, so that an audit need not repeat the last."""
        current, sizes = self._saved.current, self.sizes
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
        saved, last = self._saved, entries[-1]
        current, chunks = saved.current, list(saved.current.chunks)
        added = b"".join(vector for entry in entries for vector in entry.vectors)
        data = self._tail + added
        file = await offload(self._repository.put, self._group, current.number, "entries", data)
        if self._tail:
            self.obsolete.append(chunks.pop().name)
        self._tail = data if len(data) < self.sizes.merge_bytes else b""
        current = replace(
            current,
            end=Start(last.index, last.log_time, last.chain),
            term=last.term,
            chunks=(*chunks, file),
            first_time=current.first_time or entries[0].log_time,
        )
        self.head = GroupHead(saved.first, saved.since or current.since, last.log_time, current)
        self.new_entries += len(entries)
        self.new_bytes += len(added)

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
                is_newer = entry.log_time > end.log_time or 0 < current.term < entry.term
                if is_newer or entry.index > end.index:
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
        saved, snapshot = self.head, None
        number = saved.current.number + 1 if saved else 1
        if start.index:
            snapshot = await offload(self._repository.put, self._group, number, "snapshot", state)
        term = saved.current.term if saved and not after else 0
        current = Interval(self._group, number, start, start, snapshot, after, term=term)
        if saved:
            await offload(self._close, saved.current)
            self.head = replace(saved, current=current, until=max(saved.until, start.log_time))
        else:
            self.head = GroupHead(number, start.log_time, start.log_time, current)
        self._tail = b""
        if after:
            self._stats.gaps += 1
            self._warn(describe_break(current, after))
        await self._commit()

    def _close(self, interval: Interval) -> None:
        bounds: dict[tuple[int, int], tuple[int, int]] = {}
        with suppress(Corrupted):  # The audit reports it.
            for entry in self._repository.entries(interval) if self._group else ():
                for header, _ in commands(entry) if entry.kind == COMMANDS else ():
                    if stamp := stamped(header):
                        low, high = bounds.get(stamp[:2], stamp[2:4])
                        bounds[stamp[:2]] = min(low, stamp[2]), max(high, stamp[3])
            interval = replace(interval, offsets=tuple(key + span for key, span in bounds.items()))
        self._repository.save(formats.interval_name(self._group, interval.number), interval)

    async def prune(self, before: int, *, may_roll: bool) -> None:
        """Drop the oldest intervals whose entries are all older than this log time."""
        current = self._saved.current
        if may_roll and (current.chunks or current.after) and current.end.log_time < before:
            await self._roll()
        saved = self._saved
        if saved.first == saved.current.number or self._oldest_end >= before:
            return
        first, since = await offload(self._first_kept, saved, before)
        if first > saved.first:
            self.head = replace(saved, first=first, since=since)
            self._stats.pruned += first - saved.first
            unused = await offload(self.unused)
            self.obsolete += unused

    def _first_kept(self, saved: GroupHead, before: int) -> tuple[int, Micros]:
        """An unreadable interval stays until the next one shows that it is old enough."""
        first, since = saved.first, saved.since
        for number in range(saved.first, saved.current.number + 1):
            with suppress(Corrupted):
                is_open = number == saved.current.number
                each = saved.current if is_open else self._repository.closed(self._group, number)
                if number == first or each.since < before:
                    first, since = number, each.since
                self._oldest_end = each.end.log_time
                if is_open or each.end.log_time >= before:
                    break
                first, since = number + 1, each.end.log_time
        return first, since

    def unused(self) -> list[str]:
        """The files of pruned intervals, and those that an interrupted run has left."""
        used: set[str] = set()
        settled = range(0)
        if saved := self.head:
            used.update(each.name for each in saved.current.files)
            settled = range(saved.first, saved.current.number)
        if settled:
            with suppress(Corrupted):
                used.update(
                    each.name for each in self._repository.closed(self._group, settled[-1]).files
                )
                used.add(formats.interval_name(self._group, settled[-1]))
                settled = settled[:-1]
        folder = formats.folder(self._group)
        return [
            f"{folder}/{name}"
            for name in self._repository.store.names(folder)
            if (found := formats.GROUP_FILE.fullmatch(name))
            and int(found[1] or 0) not in settled
            and f"{folder}/{name}" not in used
        ]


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
        f"but the cluster went on {again} with another log, as after a forced recovery"
    )
