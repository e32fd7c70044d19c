"""The simulator's workload of conditional appends, reads by key and trims, which must be linearizable.

`writers.py` makes the calls, and `checks/appends.py` checks them.

Calls start in bursts, so that few of them are enough to compete, and to be in flight at a crash.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.base.batch import Batch
from raftq.client.client import AsyncClient
from raftq.errors import ReplicaDamaged, SessionExpired, UnsupportedVersion
from raftq.log.raft.entry import Entry
from raftq.sim.checks.appends import KeyRead, LogHistory, Record
from raftq.sim.checks.coverage import APPENDS
from raftq.sim.checks.history import publishes
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.environment.loop import MICROS
from raftq.sim.workloads.probes import CallTimer
from raftq.sim.workloads.side_load import SideLoad, watched
from raftq.sim.workloads.workload import EXPECTED
from raftq.sim.workloads.writers import ACCOUNTS, BOOKINGS, JOBS, JOURNAL, KEYS, PARTITIONS, CompetingWriters, place_of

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
