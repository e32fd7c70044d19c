"""Matches a partition's stored messages against a subscription's filter, on its leader.

The state machine has no headers of stored messages. So the leader reads them in time slices, and proposes what
matches (`raftq.broker.queue.administration.matching`). The replicated state says where that has to go on, so any
new leader continues: after an election, a move, a restore or a standby's promotion.

A dry run and a check of the size limits need the matches beforehand. Such a scan can outlast its request, so it runs
by itself and is kept for a while. A retry waits for it, and the commands that follow use it.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import compress, islice
from typing import Final, NamedTuple

from raftq.base.backoff import Backoff
from raftq.base.batch import HEADERS, Batch, read_header
from raftq.base.batch.returned import markers_in, may_have_markers
from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import KIB, SECOND
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS, WireError
from raftq.broker.queue.commands.core import MatchCount
from raftq.broker.queue.commands.matches import MAX_MATCHED_RANGES, MatchStored, encode_match_stored
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.batch_matcher import BatchMatcher
from raftq.broker.queue.state.matching import Matching
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.time_slices import Search, run_in_turns
from raftq.errors import RETRY_SOON_SECONDS, Busy, Corrupted, ProtocolError, ReplicaDamaged
from raftq.log.host import Group
from raftq.log.storage.reading import StoredBatch

MESSAGES_PER_COMMAND = 32_768
"""A command covers about this many messages at most, so that a change of leader loses little work."""
_MESSAGES_PER_STEP: Final = 256
_READ_BYTES: Final = 64 * KIB
_SCANNED_PER_TICK: Final = 500
"""A new leader looks at this many queues in each tick, so that thousands do not stall the node."""
_RETRYING: Final = Backoff(first=0.05, limit=2.0)
_POLLING: Final = Backoff(first=0.001, limit=0.02)
_WAIT_US: Final = 2 * SECOND
"""After this long, a request is told to retry. Its sender would otherwise take the node for dead."""
_KEPT_US: Final = 30 * SECOND


@dataclass(slots=True)
class FoundMatches:
    """The matches among the stored messages below `stop`. Some of them may not be receivable."""

    stop: int
    wanted: RangeSet = field(default_factory=RangeSet)
    foreign: RangeSet = field(default_factory=RangeSet)
    """The matches that are dead letters which have returned to another subscription."""
    examined: int = 0

    def add(self, offsets: list[int], foreign: set[int]) -> None:
        for offset in offsets:
            (self.foreign if offset in foreign else self.wanted).add(offset, offset + 1)

    def part(self, start: int, stop: int) -> "FoundMatches":
        """As much of the matches in [start, stop) as fits one command."""
        stop = min(stop, self.stop)
        for ranges in self.wanted, self.foreign:
            stop, _ = next(islice(ranges.covered(start, stop), MAX_MATCHED_RANGES // 2, None), (stop, stop))
        return FoundMatches(stop, union(self.wanted.covered(start, stop)), union(self.foreign.covered(start, stop)))


class _Headers(NamedTuple):
    """The encoded headers of the messages of one read, and where the next read begins."""

    offsets: list[int]
    encoded: list[bytes]
    foreign: set[int]
    stop: int


class _MatchSearch:
    """One filter's pass over a partition's stored batches. Its methods raise ReplicaDamaged if it cannot read them."""

    def __init__(self, group: Group, partition: Partition, queue_name: str, subscription: str, text: str) -> None:
        self._group = group
        self._partition = partition
        self._queue_name = queue_name
        self._subscription = subscription
        self._matcher = BatchMatcher([text])

    def check(self) -> None:
        """End a search whose offsets may have become those of other messages. Raises: NotLeader, Busy."""
        group = self._group
        partition = self._partition
        if group.stopped or not group.leading:
            raise group.redirect()
        if machine_of(group).partition_state(partition.queue, partition.number) is not partition:
            raise Busy("the partition has changed; retry", retry_after=RETRY_SOON_SECONDS)

    def steps(self, found: FoundMatches, stop: int, *, fits_command: bool) -> Search[None]:
        """Extend `found` to `stop`. With `fits_command`, end where one MATCH_STORED is full."""
        while found.stop < stop:
            read = self._read(found.stop, stop)
            for first in range(0, len(read.offsets), _MESSAGES_PER_STEP):
                yield
                offsets = read.offsets[first : first + _MESSAGES_PER_STEP]
                masks = self._matcher.match_all(read.encoded[first : first + _MESSAGES_PER_STEP]).masks
                found.add(list(compress(offsets, masks)), read.foreign)
                found.examined += len(offsets)
                found.stop = offsets[-1] + 1
                if fits_command and _is_full(found):
                    return
            found.stop = read.stop
            yield

    def _read(self, start: int, stop: int) -> _Headers:
        """Read the first batches with a message in [start, stop) that a subscription can still get."""
        partition = self._partition
        bounds = partition.bounds
        first = bounds.skip_undeliverable(partition.first_needed(max(start, bounds.earliest)))
        if first > start:
            return _Headers([], [], set(), min(first, stop))
        # The log refuses a range that lacks a retained batch, such as one that a recovery or a promotion gave up.
        batches = self._batches(first, bounds.stored_until(first, stop))
        last = batches[-1]
        read = _Headers([], [], set(), min(last.base_offset + last.count, stop))
        for stored in batches:
            low = max(first - stored.base_offset, 0)
            high = min(stop - stored.base_offset, stored.count)
            read.offsets.extend(range(stored.base_offset + low, stored.base_offset + high))
            read.encoded.extend(self._headers_in(stored, low, high, read.foreign))
        return read

    def _batches(self, start: int, stop: int) -> list[StoredBatch]:
        partition = self._partition
        problem = f"offset {start} of partition {partition.number} cannot be read here"
        try:
            found = self._group.log.batches(partition.queue, partition.number, Offset(start), Offset(stop), _READ_BYTES)
        except (Corrupted, OSError) as error:
            raise ReplicaDamaged(f"{problem}: {error}") from error
        if not found:
            raise ReplicaDamaged(problem)
        return found

    def _headers_in(self, stored: StoredBatch, start: int, stop: int, foreign: set[int]) -> list[bytes]:
        """Return the headers at these positions, and add to `foreign`. Unreadable ones count as none."""
        encoded = [b""] * (stop - start)
        header = read_header(stored.data)
        if header.flags & HEADERS:
            with suppress(ProtocolError):
                batch = Batch(stored.data, header)
                encoded = batch.encoded_headers(start, stop)
                if may_have_markers(batch):
                    foreign.update(stored.base_offset + position for position in self._foreign_in(batch))
        return encoded

    def _foreign_in(self, batch: Batch) -> Iterator[int]:
        for position, marker in markers_in(batch).items():
            is_for_other = marker.queue == self._queue_name and marker.subscription != self._subscription
            if is_for_other and marker.subscription in self._partition.subscriptions:
                yield position


def _is_full(found: FoundMatches) -> bool:
    has_room = len(found.wanted) + len(found.foreign) + _MESSAGES_PER_STEP <= MAX_MATCHED_RANGES
    return found.examined >= MESSAGES_PER_COMMAND or not has_room


@dataclass(slots=True)
class _Scan:
    """The matches from `start` on that requests have asked for. Times are monotonic."""

    search: _MatchSearch
    start: int
    found: FoundMatches
    asked_at: int = 0
    is_running: bool = False
    error: WireError | None = None


_ScanKey = tuple[Partition, str, str]
"""A partition's state, a subscription, and its filter."""


class _MatchJob(NamedTuple):
    group: Group
    queue: QueueId
    partition: PartitionNumber
    subscription: str


class StoredMatches:
    """Matches stored messages in the groups that this node leads."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        self._allowance = context.host.background.new_sibling()
        self._unseen: dict[Group, list[QueueId]] = {}
        """For each group that this node leads, the queues that it has not looked at since the election."""
        self._running: dict[_MatchJob, None] = {}
        self._scans: dict[_ScanKey, _Scan] = {}
        context.events.tick.listen(self._tick)
        context.events.deposed.listen(lambda group: self._unseen.pop(group, None))

    async def find(
        self, group: Group, partition: Partition, subscription: str, text: str, *, start: int, stop: int
    ) -> FoundMatches:
        """Return at least the filter's matches in [start, stop), for reading only.

        Raises: Busy if that takes long; NotLeader, ReplicaDamaged.
        """
        key = (partition, subscription, text)
        scan = self._scans.get(key)
        if scan is None or not scan.start <= start <= scan.found.stop:
            search = self._search(group, partition, subscription, text)
            scan = self._scans[key] = _Scan(search, start, FoundMatches(start))
        scan.asked_at = self._context.now()
        give_up_at = scan.asked_at + _WAIT_US
        pauses = _POLLING.pauses()
        while scan.found.stop < stop:
            if scan.error is not None:
                self._scans.pop(key, None)
                raise scan.error.with_traceback(None)
            if self._context.now() > give_up_at:
                doing = f"the stored messages are being matched for subscription {subscription!r}"
                raise Busy(f"{doing}; retry to wait for that", retry_after=RETRY_SOON_SECONDS)
            if not scan.is_running:
                scan.is_running = True
                self._calls.spawn(self._extend(scan, stop))
            await asyncio.sleep(next(pauses))
        return scan.found

    async def _extend(self, scan: _Scan, stop: int) -> None:
        steps = scan.search.steps(scan.found, stop, fits_command=False)
        try:
            await run_in_turns(self._allowance, steps, scan.search.check)
        except WIRE_ERRORS as error:
            scan.error = error
        scan.is_running = False
        scan.asked_at = self._context.now()

    async def count(self, group: Group, partition: Partition, subscription: str, text: str, start: int) -> MatchCount:
        """Count the receivable matches from `start` on. It raises what `find` does."""
        stop = partition.next_offset
        found = await self.find(group, partition, subscription, text, start=start, stop=stop)
        search = self._search(group, partition, subscription, text)
        steps = _measured(partition, found.wanted, start, stop)
        return MatchCount(stop, *await run_in_turns(self._allowance, steps, search.check))

    def _search(self, group: Group, partition: Partition, subscription: str, text: str) -> _MatchSearch:
        queue_name = self._context.metadata.name_of(partition.queue)
        if queue_name is None:  # Without it, a returned dead letter cannot be recognized.
            raise Busy(f"queue {partition.queue} is being created", retry_after=RETRY_SOON_SECONDS)
        return _MatchSearch(group, partition, queue_name, subscription, text)

    def _tick(self, now: Micros) -> None:
        for key, scan in list(self._scans.items()):
            if not scan.is_running and now > scan.asked_at + _KEPT_US:
                del self._scans[key]
        for group in self._context.host.groups.values():
            machine = group.machine
            if not isinstance(machine, QueueMachine):
                continue
            # Followers take the changes too, so that they do not accumulate.
            changed = machine.take_changed("matching")
            if not group.leading:
                continue
            if changed is None or group not in self._unseen:
                self._unseen[group] = list(machine.queues())
            unseen = self._unseen[group]
            for queue in (*(changed or ()), *unseen[-_SCANNED_PER_TICK:]):
                self._visit(group, queue)
            del unseen[-_SCANNED_PER_TICK:]

    def _visit(self, group: Group, queue: QueueId) -> None:
        for partition in machine_of(group).partitions_of(queue):
            for name, subscription in partition.subscriptions.items() if partition.has_filtered else ():
                if subscription.matching is not None and subscription.matching.needs_leader:
                    job = _MatchJob(group, queue, partition.number, name)
                    if job not in self._running:
                        self._running[job] = None
                        self._calls.spawn(self._run(job))

    async def _run(self, job: _MatchJob) -> None:
        pauses = _RETRYING.pauses()
        try:
            while (due := _due(job)) is not None:
                try:
                    await self._propose_next(job, *due)
                except WIRE_ERRORS:
                    await asyncio.sleep(next(pauses))
        finally:
            del self._running[job]

    async def _propose_next(self, job: _MatchJob, partition: Partition, matching: Matching) -> None:
        start = matching.cursor
        scan = self._scans.get((partition, job.subscription, matching.filter))
        if scan is not None and scan.start <= start < scan.found.stop:
            found = scan.found.part(start, matching.stop)
        else:
            found = FoundMatches(start)
            search = self._search(job.group, partition, job.subscription, matching.filter)
            await run_in_turns(self._allowance, search.steps(found, matching.stop, fits_command=True), search.check)
        command = MatchStored(
            job.queue,
            job.partition,
            job.subscription,
            matching.filter,
            start=start,
            stop=found.stop,
            wanted=tuple(found.wanted),
            foreign=tuple(found.foreign),
        )
        await self._calls.gather([ops.GROUP_PROPOSE(group=job.group.group, header=encode_match_stored(command))])


def _due(job: _MatchJob) -> tuple[Partition, Matching] | None:
    """Return what the job has to continue; None if it is done, or no longer this node's."""
    if job.group.stopped or not job.group.leading:
        return None
    partition = machine_of(job.group).partition_state(job.queue, job.partition)
    subscription = None if partition is None else partition.subscriptions.get(job.subscription)
    if partition is None or subscription is None or subscription.matching is None:
        return None
    return (partition, subscription.matching) if subscription.matching.needs_leader else None


def _measured(partition: Partition, offsets: RangeSet, start: int, stop: int) -> Search[tuple[int, int]]:
    """Count the receivable messages among the offsets in [start, stop), and their bytes."""
    messages = message_bytes = 0
    while some := list(islice(offsets.covered(max(start, partition.bounds.earliest), stop), _MESSAGES_PER_STEP)):
        more, more_bytes = partition.backlog.measure(
            part for each in some for part in partition.bounds.receivable(*each)
        )
        messages += more
        message_bytes += more_bytes
        _, start = some[-1]
        yield
    return messages, message_bytes
