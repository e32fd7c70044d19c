"""The client calls of the simulator's append workload (`appending.py`).

Clients compete for a few keys with conditional appends, transactions, sends, key reads and trims. Each result
goes to the checker in `checks/appends.py`.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from raftq.base.placement.partitioner import partition_for
from raftq.base.task_groups import together
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.client.producing.outgoing import SentBatch
from raftq.errors import Conflict, CrossGroupTransaction, RaftqError, SessionExpired, StaleReceipt, TransactionAborted
from raftq.sim.checks.appends import Append, KeyRead, LogHistory, LogPartition, Record, Write
from raftq.sim.checks.replication import ViolationError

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
