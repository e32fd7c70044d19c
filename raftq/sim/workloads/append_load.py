"""The simulator's workload of conditional appends, reads by key and trims, which must be linearizable.

Clients compete for a few keys with conditional appends, transactions, sends, key reads and trims. Each result goes to
the checker in `checks/append_linearizability.py`. Calls start in bursts, so that few of them are enough to compete,
and to be in flight at a crash.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

from raftq.base.batch import Batch
from raftq.base.placement.partitioner import partition_for
from raftq.base.task_groups import together
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.client.producing.outgoing import SentBatch
from raftq.errors import (
    Conflict,
    CrossGroupTransaction,
    RaftqError,
    ReplicaDamaged,
    SessionExpired,
    StaleReceipt,
    TransactionAborted,
    UnsupportedVersion,
)
from raftq.log.raft.entry import Entry
from raftq.sim.checks.append_linearizability import Append, KeyRead, LogHistory, LogPartition, Record, Write
from raftq.sim.checks.committed_history import publishes
from raftq.sim.checks.feature_coverage import APPENDS
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.virtual_loop import MICROS
from raftq.sim.workloads.call_probes import CallTimer
from raftq.sim.workloads.main_workload import EXPECTED
from raftq.sim.workloads.side_load import SideLoad, watched

BOOKINGS: Final = "bookings"
ACCOUNTS: Final = "accounts"
JOURNAL: Final = "journal"
"""The log without `index_keys`. It is colocated with `BOOKINGS` and `JOBS`."""
JOBS: Final = "tasks"
PARTITIONS: Final = {BOOKINGS: 1, ACCOUNTS: 2, JOURNAL: 1}

HOT_KEYS: Final = (b"a", b"b", b"c")
KEYS: Final = (*HOT_KEYS, *(b"cold %d" % number for number in range(6)))
PADDING_BYTES: Final = (0, 200, 1_500)
"""Enough to fill several segments in a run."""


SHARED_TRANSACTIONS: Final = "transactions that shared a commit"
CONCURRENT_TRANSACTIONS: Final = 5
CANCEL_SECONDS_MAX: Final = 0.004
"""About how long a commit takes, so that a cancellation comes before it, during it or not at all."""

BURST_SECONDS: Final = 2.0
CALL_SECONDS: Final = 0.006
"""About how long the calls of a burst take."""
CALLERS_PER_HOST: Final = 2
IMPATIENT_SECONDS: Final = 0.4
VISIBILITY_SECONDS: Final = 1
DEDUP_SECONDS: Final = 3
RESET_ONE_IN: Final = 4
CRASH_ONE_IN: Final = 3
RETRY_SECONDS: Final = 0.25

CRASH_IN_BURSTS: Final = "crash in bursts"
"""What `--appends` adds to a run: leaders crash while the calls of a burst are in flight."""
CRASHES: Final = "crashes in bursts"


def place_of(log: str, key: bytes) -> LogPartition:
    return log, partition_for(key, PARTITIONS[log])


class CompetingWriters:
    """Makes the calls of all clients. Errors that faults explain are left to the caller."""

    def __init__(self, history: LogHistory, choose: random.Random) -> None:
        self.counters: Counter[str] = Counter()
        self.jobs: set[bytes] = set()
        """The jobs whose send was acknowledged."""
        self._history = history
        self._choose = choose
        self._bodies = (b"%d" % number for number in itertools.count())

    async def call(self, client: AsyncClient) -> None:
        """Make one random call."""
        choose = self._choose
        log = choose.choice((BOOKINGS, BOOKINGS, ACCOUNTS))
        key = choose.choice(choose.choice((HOT_KEYS, HOT_KEYS, KEYS)))
        weights = {
            "append": 12,
            "share": 2,
            "journal": 3,
            "transact": 3,
            "transact together": 3,
            "send": 5,
            "read": 10,
            "trim": 1,
        }
        self.counters["calls to logs"] += 1
        with suppress(SessionExpired):
            match choose.choices(list(weights), list(weights.values()))[0]:
                case "append":
                    await self.append(client, self._draw_append(log, key))
                case "share":  # The client may put these into one transaction.
                    appends = [self._draw_append(log, each) for each in choose.choices(KEYS, k=4)]
                    await together(self.append(client, each) for each in appends)
                case "journal":
                    await self.append_to_journal(client)
                case "transact":
                    await client.send(JOBS, job := next(self._bodies))
                    self.jobs.add(job)
                    await self.transact(client, key)
                case "transact together":
                    await self.transact_together(client)
                case "send":
                    await self._send(client, log, key)
                case "read":
                    await self.read(client, self._draw_read(log, key))
                case "trim":
                    await self._trim(client, place_of(log, key))

    async def append_to_journal(self, client: AsyncClient) -> None:
        """Append to the log without `index_keys`, which works at every feature level."""
        await self.append(client, self._draw_append(JOURNAL, self._choose.choice(KEYS)))

    def update(self, log: str, key: bytes) -> Append:
        """An append that expects the key's current version."""
        place = place_of(log, key)
        known = self._history.logs[place]
        versions = {key: known.version(key, known.end)}
        return Append(place, [next(self._bodies)], [key], None, versions)

    def _draw_append(self, log: str, key: bytes, *, at_least: int = 1) -> Append:
        """Draw an append. Most conditions are true at first; some are outdated, or expect a later offset."""
        choose, place = self._choose, place_of(log, key)
        known = self._history.logs[place]
        end = choose.choice((*[known.end] * 7, choose.randint(0, known.end)))
        near = [each for each in KEYS if place_of(log, each) == place]
        keys = [key, *choose.choices([key, None, *near], k=2)][: choose.randint(at_least, 3)]
        has_offset = log == JOURNAL or not choose.randrange(4)
        offset = end + choose.choice((0, 0, 0, 1)) if has_offset else None
        named = [key, choose.choice(near)][: 0 if log == JOURNAL else choose.choice((0, 1, 1, 1, 2))]
        versions = {each: known.version(each, end) for each in named}
        return Append(place, [next(self._bodies) for _ in keys], keys, offset, versions or None)

    def _draw_read(self, log: str, key: bytes) -> KeyRead:
        choose, place = self._choose, place_of(log, key)
        after = choose.choice((None, None, choose.randint(0, self._history.logs[place].end)))
        return KeyRead(place, key, after, choose.choice((None, None, 1, 3)), not choose.randrange(3))

    def _arguments(self, append: Append) -> dict[str, Any]:
        return {
            "log": append.place[0],
            "bodies": append.bodies,
            "keys": append.keys,
            "headers": {"padding": "x" * self._choose.choice(PADDING_BYTES)},
            "expected_offset": append.expected_offset,
            "expected_versions": append.expected_versions,
        }

    @contextmanager
    def _outcome(self, kind: str, write: Write) -> Iterator[None]:
        try:
            yield
        except Conflict as error:
            self.counters["conflicts"] += 1
            place = error.log, error.partition
            self._history.conflict(write, place, error.next_offset, error.versions)
        except (RaftqError, asyncio.CancelledError) as error:
            if isinstance(error, RaftqError) and error.outcome == "not_applied":
                self._history.refused(write, repr(error))
            else:
                self.counters["unknown outcomes"] += 1
            raise
        else:
            self.counters[kind] += 1

    async def append(self, client: AsyncClient, append: Append) -> None:
        with self._outcome("appends", write := self._history.begin(append)):
            receipts = await client.append(**self._arguments(append))
            self._history.acknowledged(write, [each.offset for each in receipts])

    async def transact(self, client: AsyncClient, key: bytes) -> None:
        """Append to two logs, or to one on a condition about the other, and acknowledge a job."""
        jobs = await client.receive(JOBS, max_messages=1, wait=0)
        appends = self._draw_append(BOOKINGS, key), self._draw_append(JOURNAL, key, at_least=0)
        write = self._history.begin(*appends, job=jobs[0].body if jobs else None)
        aborts = suppress(TransactionAborted, CrossGroupTransaction)
        with aborts, self._outcome("transactions", write):
            async with client.transaction() as tx:
                for append in appends:
                    await tx.append(**self._arguments(append))
                await tx.ack(jobs)
            self._history.acknowledged(write, [each.offset for each in tx.receipts])

    async def transact_together(self, client: AsyncClient) -> None:
        """Concurrent transactions acknowledge a job each, and share commits. Some are made to fail."""
        choose = self._choose
        bodies = [next(self._bodies) for _ in range(CONCURRENT_TRANSACTIONS)]
        await client.send_many(JOBS, bodies)
        self.jobs.update(bodies)
        jobs = await client.receive(JOBS, max_messages=CONCURRENT_TRANSACTIONS, wait=0)
        if not jobs:
            return
        unlucky = choose.choice(jobs)
        trouble = choose.choice(("none", "requeued", "acked twice", "cancelled"))
        if trouble == "requeued":
            with suppress(StaleReceipt):
                await client.nack(unlucky, count=False)
        elif trouble == "acked twice":
            jobs.append(unlucky)
        has_conditions = not choose.randrange(3)

        async def member(job: Message) -> SentBatch | None:
            append = self.update(BOOKINGS, choose.choice(KEYS))
            if not has_conditions:
                append = append._replace(expected_versions=None)
            write = self._history.begin(append, job=job.body)
            seconds = None
            if job is unlucky and trouble == "requeued":
                self._history.refused(write, "its job was requeued")
            elif job is unlucky and trouble == "cancelled":
                seconds = choose.choice((0, choose.uniform(0, CANCEL_SECONDS_MAX)))
            with suppress(TimeoutError, CrossGroupTransaction):
                async with asyncio.timeout(seconds):
                    return await self._finish_job(client, job, write)
            return None

        batches = Counter(filter(None, await together(map(member, jobs))))
        self.counters[SHARED_TRANSACTIONS] += sum(count for count in batches.values() if count > 1)

    async def _finish_job(self, client: AsyncClient, job: Message, write: Write) -> SentBatch | None:
        """Append and acknowledge the job in a transaction. Return the batch with its message, if it committed."""
        try:
            with self._outcome("transactions", write):
                async with client.transaction() as tx:
                    await tx.append(**self._arguments(write.appends[0]))
                    await tx.ack(job)
                self._history.acknowledged(write, [each.offset for each in tx.receipts])
                return tx.receipts[0].sent_batch
        except TransactionAborted as abort:
            await _check_abort(client, job, abort)
        return None

    async def _send(self, client: AsyncClient, log: str, key: bytes) -> None:
        body, dedup_id = next(self._bodies), self._choose.choice((None, key.decode()))
        write = self._history.begin(Append(place_of(log, key), [body], [key]))
        with self._outcome("sends", write):
            receipt = await client.send(log, body, key=key, dedup_id=dedup_id)
            if dedup_id is None or not receipt.duplicate:
                self._history.acknowledged(write, [receipt.offset])

    async def read(self, client: AsyncClient, read: KeyRead) -> None:
        began = self._history.extent(read.place)
        result = await client.read_key(
            read.place[0], read.key, after=read.after, limit=read.limit, reverse=read.reverse
        )
        found = [Record(read.place, each.offset, each.key, each.body) for each in result.messages]
        self._history.read(read, began, found, result.version)
        self.counters["key reads"] += 1

    async def _trim(self, client: AsyncClient, place: LogPartition) -> None:
        log = self._history.logs[place]
        before = min(self._choose.randint(0, log.end // 2 + 5), log.end)
        log.trims.add(before)
        await client.trim(place[0], before=before, partition=place[1])
        log.start = max(log.start, before)
        self.counters["trims"] += 1


async def _check_abort(client: AsyncClient, job: Message, abort: TransactionAborted) -> None:
    """Check that an abort had a reason. A delivery that has ended stays ended, so extending it must fail."""
    if abort.failed != (job.receipt,):
        raise ViolationError(f"false abort: the ack of {job.receipt} failed for {abort.failed}")
    with suppress(StaleReceipt):
        await client.extend(job, 0.001)
        raise ViolationError(f"false abort: {job.receipt} is still held")


class AppendLoad(SideLoad):
    """Runs three clients. The first one's calls are timed, and the third gives up early and cancels calls.

    With `crash`, some bursts meet a crash of a log's leader.
    """

    name = APPENDS
    queues = (JOBS, JOURNAL, BOOKINGS, ACCOUNTS)
    """A queue whose jobs are acked in transactions with appends, and three logs."""

    def __init__(
        self,
        cluster: SimCluster,
        choose: random.Random,
        *,
        burst_seconds: float = BURST_SECONDS,
        crash: Callable[[str], bool] | None = None,
    ) -> None:
        super().__init__(cluster, choose)
        self._crash = crash
        self._burst_seconds = burst_seconds
        self._history = LogHistory()
        self.writers = CompetingWriters(self._history, choose)
        self.counters = self.writers.counters
        self._logs: dict[int, str] = {}
        self.process, self.client = self._connect()
        self._timer = CallTimer(cluster, self._hosts[0])  # It checks that calls end in time.
        cluster.monitor.on_commit.append(self._committed)

    async def start(self) -> None:
        """Create the queues and start the clients. On an old cluster, logs with `index_keys` await its upgrade."""
        await self.process.spawn(self.create(JOBS, JOURNAL))
        self._spawn(self.process, self.create(BOOKINGS, ACCOUNTS))
        callers = [
            (self.process, self.client, self._call_timed),
            (*self._connect(), self._call),
            (*self._connect(timeout=IMPATIENT_SECONDS), self._call_or_cancel),
        ]
        for process, client, call in callers * CALLERS_PER_HOST:
            self._spawn(process, self._each_burst(partial(call, client)))
        self._spawn(self.process, self._each_burst(self.interrupt))
        if self._crash:
            crashing = self._each_burst(partial(self._crash_leader, self._crash))
            self._tasks.append(watched(self._cluster.loop.create_task(crashing)))
        self._timer.start()

    async def create(self, *names: str) -> None:
        """Create these queues, retrying until each exists. Call it in `process`."""
        for name in names:
            while True:
                with suppress(UnsupportedVersion, *EXPECTED):
                    await self._create(name)
                    break
                await asyncio.sleep(RETRY_SECONDS)

    async def _create(self, name: str) -> None:
        create = partial(self.client.create_queue, name, audit_retention=0)
        if name == JOBS:
            await create(partitions=1, visibility_timeout=VISIBILITY_SECONDS, delivery_limit=1_000)
            return
        queue = await create(
            partitions=PARTITIONS[name],
            retain="log",
            dedup_window=DEDUP_SECONDS,
            index_keys=name != JOURNAL,
            colocate_with=None if name == ACCOUNTS else JOBS,
        )
        self._logs[queue.id] = name

    def _committed(self, entry: Entry, replies: Sequence[object]) -> None:
        self._history.committed(self._records(entry, replies))

    def _records(self, entry: Entry, replies: Sequence[object]) -> Iterator[Record]:
        for each in publishes(entry, replies):
            if each.queue not in self._logs:
                continue
            batch, place = Batch(each.data), (self._logs[each.queue], each.partition)
            for at, (key, body) in enumerate(zip(batch.keys(), batch.bodies(), strict=True)):
                yield Record(place, each.offsets[at], None if at in each.duplicates else key, body)

    async def _each_burst(self, turn: Callable[[], Awaitable[None]]) -> None:
        while True:
            wait = self._burst_seconds - self._cluster.loop.now / MICROS % self._burst_seconds
            await asyncio.sleep(wait + self._choose.uniform(0, CALL_SECONDS / 2))
            if self._is_ending:
                return
            with suppress(*EXPECTED):
                await turn()

    async def _call(self, client: AsyncClient) -> None:
        has_all_logs = len(self._logs) == len(PARTITIONS)
        call = self.writers.call if has_all_logs else self.writers.append_to_journal
        try:
            with suppress(SessionExpired):
                await call(client)
        except ReplicaDamaged:
            # A key read may run out of time while its leader repairs a corrupted file.
            if not self._cluster.monitor.kept.corrupted:
                raise

    async def _call_timed(self, client: AsyncClient) -> None:
        await self._timer.timed("a call to a log", partial(self._call, client), needs_memory=True)

    async def _call_or_cancel(self, client: AsyncClient) -> None:
        seconds = self._choose.choice((None, None, self._choose.uniform(0, CALL_SECONDS)))
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._call(client)

    async def interrupt(self) -> None:
        """Lose the responses to a burst, so that clients retry appends that have succeeded."""
        await asyncio.sleep(self._choose.uniform(0, CALL_SECONDS))
        if not self._choose.randrange(RESET_ONE_IN):
            for node in self._cluster.nodes:
                for host in self._hosts:
                    self._cluster.fabric.reset_connections(node, host)

    async def _crash_leader(self, crash: Callable[[str], bool]) -> None:
        await asyncio.sleep(self._choose.uniform(0, CALL_SECONDS))
        if self._choose.randrange(CRASH_ONE_IN):
            return
        groups = [
            group
            for group, model in self._cluster.monitor.models.items()
            if any(queue in self._logs for queue, _ in model.partitions)
        ]
        leaders = list(filter(None, map(self._cluster.leader, groups)))
        if leaders and crash(self._choose.choice(leaders)):
            self.counters[CRASHES] += 1

    async def _check_end(self) -> None:
        await self.process.spawn(self._read_everything())

    async def _read_everything(self) -> None:
        """Check that every key is intact, and that exactly the jobs of stored transactions are acknowledged."""
        for log in (BOOKINGS, ACCOUNTS):
            for key in KEYS:
                await self.writers.read(self.client, KeyRead(place_of(log, key), key))
        left = set[bytes]()
        while (await self.client.describe_queue(JOBS)).depth:
            if jobs := await self.client.receive(JOBS, max_messages=100, wait=VISIBILITY_SECONDS):
                left.update(job.body for job in jobs)
                await self.client.ack(jobs)
        done = self._history.done_jobs
        if wrong := (left & done) | (self.writers.jobs - left - done):
            raise ViolationError(f"the acks of jobs {sorted(wrong)} and their appends are not atomic")
