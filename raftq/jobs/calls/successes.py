"""Finds the jobs that have succeeded, for the tools' lists and counts, by reading a queue's log backwards.

Rules:
1. A job has succeeded only if its queue says that it was acknowledged. That it has left the queue proves
   nothing: it may be cancelled, expired, purged or forwarded. Its record can still show a failure.
2. The log has the time at which a job was enqueued, and not that of its end. "Newest" refers to the former.
3. Unfinished messages are skipped without reading them, so a backlog hides no success.
"""

import math
from bisect import bisect_left
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final, Generic, Protocol, TypeVar

from raftq.base.jumps import Jumps
from raftq.base.limits import KIB, MIB, SECOND
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker, WalkedMessage
from raftq.client.internal.messages import detach
from raftq.jobs.calls.decoding import decoded_bytes
from raftq.jobs.calls.reading import call_in, job_name
from raftq.jobs.calls.records import AckedJob
from raftq.jobs.calls.scan import JobScan
from raftq.jobs.calls.seen import MessageLocation, SeenJob

_FIRST_STEP_MESSAGES: Final = 100
_STEP_MESSAGES_MAX: Final = 2_000
_STEP_BYTES: Final = 4 * MIB
"""The size of the bodies that one step aims to read."""
_STEP_BYTES_MAX: Final = 2 * _STEP_BYTES
_SHARED_BATCH_BYTES_MAX: Final = 64 * KIB
"""A message may keep a batch of this size during a step, because detaching each is slow."""


class ListedJob(Protocol):
    """What a list of successes needs to know of a job. `SeenJob` describes each."""

    @property
    def place(self) -> MessageLocation: ...
    @property
    def enqueued_at(self) -> float: ...
    @property
    def kept_bytes(self) -> int: ...


Kept = TypeVar("Kept", bound=ListedJob)


@dataclass(slots=True)
class _UnreadOffsets:
    """The part of a partition that is still to be read. Its messages were enqueued up to `newest_at`."""

    partition: int
    offsets: range
    jumps: Jumps
    newest_at: float = math.inf
    step: int = _FIRST_STEP_MESSAGES
    window: int = _STEP_MESSAGES_MAX
    """How many offsets the next step asks about. It doubles within a backlog."""


class SuccessSearch:
    """Searches one queue for successes. It stays valid if it is cancelled, and its methods raise `RaftqError`.

    `ends` continues an earlier search: by partition, it has the offset below which to look.
    With `reads_records` off, it yields every acknowledged job, and leaves their records to the caller.
    """

    def __init__(
        self,
        scan: JobScan,
        queue: str,
        task: str | None = None,
        ends: Mapping[int, int] | None = None,
        *,
        reads_records: bool = True,
    ) -> None:
        self.queue = queue
        self.examined = 0
        self.unreadable = 0
        self.unknown = 0
        """Finished jobs of which the queue cannot tell whether they have succeeded."""
        self.seen_tasks: set[str] = set()
        self.unwanted_tasks: set[str] = set()
        """Tasks of which the caller has enough. Skipping a job is far cheaper than requesting its outcome."""
        self.ends = dict(ends or {})
        self._scan = scan
        self._task = task
        self._reads_records = reads_records
        self._unread: list[_UnreadOffsets] | None = None

    @property
    def is_complete(self) -> bool:
        """Whether all that the log holds has been read."""
        return self._unread is not None and not any(each.offsets for each in self._unread)

    @property
    def unread_until(self) -> float:
        """The latest time at which a message that is still unread can have been enqueued."""
        if self._unread is None:
            return math.inf
        return max((each.newest_at for each in self._unread if each.offsets), default=-math.inf)

    @property
    def since(self) -> float | None:
        """How far back every partition has been read, in seconds since 1970; None if one has not been."""
        # A partition that is read from its first offset on lacks nothing, however young it is.
        partitions = self._unread or ()
        cut = [each.newest_at for each in partitions if each.offsets]
        cut += [each.newest_at for each in partitions if each.offsets.start and each.newest_at < math.inf]
        oldest = min((each.newest_at for each in partitions), default=math.inf)
        since = max(cut, default=oldest)
        return None if since == math.inf else since

    async def steps(self) -> AsyncGenerator[list[SeenJob]]:
        """Yield some successes at a time, always from the partition with the newest unread messages."""
        messages = await MessageWalker.open(self._scan.client, self.queue)
        partitions = []
        for partition in range(messages.partitions):
            retained, jumps = await messages.extent(partition)
            stop = min(retained.stop, self.ends.setdefault(partition, retained.stop))
            partitions.append(_UnreadOffsets(partition, range(retained.start, jumps.skip_back(stop)), jumps))
        self._unread = partitions
        while left := [each for each in partitions if each.offsets]:
            yield await self._step(messages, max(left, key=lambda each: each.newest_at))

    async def _step(self, messages: MessageWalker, unread: _UnreadOffsets) -> list[SeenJob]:
        window = unread.offsets[-unread.window :]
        rows = _last(await messages.finished(unread.partition, window), unread.step)
        count = sum(row.stop - row.start for row in rows)
        wanted: list[WalkedMessage] = []
        body_bytes = unreadable = 0
        oldest_at = unread.newest_at
        async for step in messages.read(unread.partition, rows):
            unreadable += step.unreadable
            body_bytes += sum(decoded_bytes(held.message.body) for held in step.found)
            if body_bytes > _STEP_BYTES_MAX and count > 1:
                # They are far larger than those before. The next step reads fewer of them.
                unread.step = max(min(count // 4, len(wanted)), 1)
                return []
            for held in filter(self._is_wanted, step.found):
                if len(held.message.source.batch.data) > _SHARED_BATCH_BYTES_MAX:
                    detach(held.message)
                wanted.append(held)
            if step.found:
                first = step.found[0].message
                oldest_at = min(oldest_at, first.source.log_time_us(first.offset) / SECOND)
        jobs = [await self._scan.job_in(held) for held in await messages.with_states(wanted)]
        successes = await self._confirmed([job for job in jobs if job and job.state == "succeeded"])
        self.unreadable += unreadable
        stop = rows[0].start if count == unread.step else window.start
        self.examined += count
        self.unknown += sum(job.state == "unknown" for job in jobs if job)
        self.ends[unread.partition] = stop
        unread.offsets = range(unread.offsets.start, unread.jumps.skip_back(stop))
        unread.newest_at = oldest_at
        unread.window = _STEP_MESSAGES_MAX if rows else 2 * unread.window
        if body_bytes:
            unread.step = min(4 * unread.step, _STEP_MESSAGES_MAX, 1 + count * _STEP_BYTES // body_bytes)
        return successes

    async def _confirmed(self, acknowledged: list[SeenJob]) -> list[SeenJob]:
        """Leave out the jobs whose records show that they were acknowledged without a success."""
        if not self._reads_records:
            return acknowledged
        others = set()
        async for job, state in self._scan.results.states_of(list(map(AckedJob.of, acknowledged))):
            if state != "succeeded":
                others.add(job.place)
        return [job for job in acknowledged if job.place not in others]

    def _is_wanted(self, held: WalkedMessage) -> bool:
        call = call_in(held.message.body)
        if call is None:
            return False
        self.seen_tasks.add(call.task)
        name = job_name(call, self.queue, held.message.body)
        return self._task in {None, call.task, name} and name not in self.unwanted_tasks


def _last(rows: list[MessageStateRange], count: int) -> list[MessageStateRange]:
    """Return the last `count` messages of these rows."""
    taken = []
    for row in reversed(rows):
        if count:
            start = max(row.start, row.stop - count)
            taken.append(row._replace(start=start))
            count -= row.stop - start
    return taken[::-1]


def newest_first(job: ListedJob) -> tuple[float, int]:
    """Return the sort key of a success."""
    return -job.enqueued_at, -job.place.offset


@dataclass(slots=True)
class SuccessList(Generic[Kept]):
    """A queue's newest successes. It stays valid if `fill` is cancelled."""

    search: SuccessSearch
    limit: int | None
    keep: Callable[[SeenJob], Kept]
    """Returns what the list keeps of a job."""
    jobs: list[Kept] = field(default_factory=list)
    max_bytes: float = math.inf
    """A list with a limit is also full once its jobs take this much memory."""
    _left_out: dict[int, int] = field(default_factory=dict)
    """By partition, the offset after the newest success that exceeded the limit."""

    @property
    def is_full(self) -> bool:
        if self.limit is None:
            return False
        size = sum(job.kept_bytes for job in self.jobs)
        return size >= self.max_bytes or len(self.jobs) == self.limit

    @property
    def next_ends(self) -> dict[int, int] | None:
        """Where the next list continues; None if nothing is left."""
        if self.search.is_complete and not self._left_out:
            return None
        return self.search.ends | self._left_out

    @property
    def since(self) -> float | None:
        """The time after which the list has every success, by the time of enqueueing."""
        since = self.search.since
        if since is not None and self._left_out:
            return max(since, self.jobs[-1].enqueued_at)
        return since

    async def fill(self, messages_max: float = math.inf, foreign_max: float = math.inf) -> None:
        """Add successes until the list is full. Raises: RaftqError.

        It stops early after `messages_max` messages, or after `foreign_max` if none of them is a job.
        """
        search = self.search
        async with aclosing(search.steps()) as steps:
            async for jobs in steps:
                self.jobs += map(self.keep, jobs)
                if self.limit is not None:
                    self._keep_newest(self.limit)
                if self.is_full and self.jobs[-1].enqueued_at >= search.unread_until:
                    break
                if search.examined >= (messages_max if search.seen_tasks else foreign_max):
                    break
        self.jobs.sort(key=newest_first)

    def _keep_newest(self, limit: int) -> None:
        self.jobs.sort(key=newest_first)
        sizes = list(accumulate(job.kept_bytes for job in self.jobs[:limit]))
        limit = min(limit, bisect_left(sizes, self.max_bytes) + 1)
        for job in self.jobs[limit:]:
            _, partition, offset = job.place
            self._left_out[partition] = max(self._left_out.get(partition, 0), offset + 1)
        del self.jobs[limit:]
