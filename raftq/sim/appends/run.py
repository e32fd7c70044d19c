"""One run of the appends mode.

    create logs -> cut off a leader -> inject faults under load -> heal -> read everything -> compare

Calls start in bursts, so that few of them are enough to compete, and to be in flight at a crash.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple
from unittest.mock import patch

from raftq import levels
from raftq.batch import IMPORTED, PUBLISH, Batch, read_stamp
from raftq.client.client import AsyncClient
from raftq.errors import UnsupportedVersion
from raftq.ids import GroupId, Micros
from raftq.queue.replies import Published
from raftq.raft.entry import Entry, commands
from raftq.sim.appends.history import KeyRead, LogHistory, Record
from raftq.sim.appends.writers import (
    ACCOUNTS,
    JOBS,
    JOURNAL,
    KEYS,
    ORDERS,
    PARTITIONS,
    Writers,
    place_of,
)
from raftq.sim.checks.ledger import Ledger
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import CLIENT_PORT, SimCluster, has_small_budgets, tuning_of
from raftq.sim.deployment.setup import draw_setup
from raftq.sim.deployment.users import EVERYTHING
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.loop import MICROS, SimLoop
from raftq.sim.faults.nemesis import Nemesis
from raftq.sim.faults.plan import count_faults, draw_plan
from raftq.sim.final import compare, has_converged
from raftq.sim.operators.moving import PartitionShuffler
from raftq.sim.run import Result, simulation, violations_of, wait_until
from raftq.sim.scenario import ScenarioDriver
from raftq.sim.workloads.probes import CallTimer
from raftq.sim.workloads.workload import EXPECTED

KINDS: Final = (
    *("kill", "power_loss", "power_loss_of_all", "pause", "stall", "lose_disk", "lose_disk"),
    *("isolate_leader", "partition", "one_way", "cut_client"),
)
BURST_SECONDS: Final = 0.25
CALL_SECONDS: Final = 0.006
"""About how long the calls of a burst take."""
CALLERS_PER_HOST: Final = 2
IMPATIENT_SECONDS: Final = 0.4
VISIBILITY_SECONDS: Final = 1
DEDUP_SECONDS: Final = 3
FIVE_NODES_ONE_IN: Final = 10
RESET_ONE_IN: Final = 4
CRASH_ONE_IN: Final = 30
INDEX_ROWS: Final = (4, 16, 64)
PAGE_MESSAGES: Final = (4, 16, 500)
"""Small, so that key indexes are written and merged, and reads take several pages."""
STEP_SECONDS_MAX: Final = 30


class AppendPlan(NamedTuple):
    """The time under load, and the number of drawn faults in it."""

    seconds: int = 6
    faults: int = 2


def run_appends(seed: int, plan: AppendPlan | None = None, *, table: bool = False) -> Result:
    """Run one seed. With `table`, the result includes the events."""
    choose = generator(seed, "key index")
    with (
        patch("raftq.storage.keys.index.TAIL_ROWS", choose.choice(INDEX_ROWS)),
        patch("raftq.server.keys.read.PAGE_MESSAGES", choose.choice(PAGE_MESSAGES)),
        simulation(seed, table=table, small_cache=has_small_budgets(seed)) as loop,
    ):
        run = _Run(loop, seed, plan or AppendPlan())
        violations = violations_of(loop, run.execute, run.cluster.monitor.violations)
        return Result.of(loop, seed, len(run.cluster.nodes), violations, run.counters())


def _watched(task: asyncio.Task[None]) -> asyncio.Task[None]:
    """Let the task's exception end the run at once."""
    task.add_done_callback(asyncio.Task.result)
    return task


class _Run:
    """The first two hosts have default settings, and the first one's calls are timed."""

    def __init__(self, loop: SimLoop, seed: int, plan: AppendPlan) -> None:
        self._loop = loop
        self._plan = plan
        self._choose = choose = generator(seed, "appends")
        self._has_moves = not choose.randrange(2)
        self.cluster = cluster = SimCluster(
            loop,
            seed,
            nodes=3 if choose.randrange(FIVE_NODES_ONE_IN) else 5,
            clients=3,
            groups=1 + self._has_moves,
            tuning=tuning_of(seed, small_budgets=has_small_budgets(seed)),
            setup=draw_setup(seed, levels.PARTITION_MOVES),
        )
        self._history = LogHistory()
        cluster.monitor.has_queue_models = False
        cluster.monitor.on_commit = lambda *entry: self._history.committed(self._records(*entry))
        self._writers = Writers(self._history, generator(seed, "writers"))
        self._nemesis = Nemesis(loop, cluster, generator(seed, "nemesis"))
        self._driver = ScenarioDriver(cluster, generator(seed, "stage"))
        self._shuffler = PartitionShuffler(cluster, generator(seed, "moves"), self._nemesis.crash)
        self._timer = CallTimer(cluster, cluster.clients[0])
        self._logs: dict[int, str] = {}
        self._is_loaded = True
        self._process, self._outside = cluster.add_machine("owner").start()
        self._owner = self._process.call(AsyncClient, cluster.url, outside=self._outside)

    def execute(self) -> None:
        cluster = self.cluster
        cluster.start()
        grants = dict.fromkeys((*PARTITIONS, JOBS), EVERYTHING)
        self._loop.run_until_complete(cluster.create_users(dict.fromkeys(cluster.clients, grants)))
        self._step("the logs to be created", self._create())
        self._step("calls to a cut-off leader", self._call_old_leader())
        self._inject_faults()
        self._step("the final reads", self._read_everything())
        self._wait("equal replicas", lambda: self._shuffler.is_done and has_converged(cluster))
        compare(cluster, Ledger(), ())

    def counters(self) -> dict[str, int]:
        return {
            **dict(sorted((self._writers.counters + self._shuffler.counters).items())),
            **self._timer.counters(),
            **self.cluster.setup.counters(),
            **self.cluster.monitor.kept.counters,
            **count_faults([fault.kind for fault in self._nemesis.begun]),
        }

    def _step(self, what: str, work: Coroutine[Any, Any, None]) -> None:
        self._wait(what, _watched(self._process.spawn(work)).done)

    def _wait(self, what: str, predicate: Callable[[], bool]) -> None:
        wait_until(self._loop, what, STEP_SECONDS_MAX, predicate)

    def _records(self, entry: Entry, replies: Sequence[object]) -> Iterator[Record]:
        for (header, body), reply in zip(commands(entry), replies, strict=True):
            stamp = read_stamp(header) if header[0] == PUBLISH else None
            if stamp is None or stamp.flags & IMPORTED or stamp.queue not in self._logs:
                continue
            assert isinstance(reply, Published), reply
            batch, place = Batch(bytes(body)), (self._logs[stamp.queue], stamp.partition)
            for at, (key, data) in enumerate(zip(batch.keys(), batch.bodies(), strict=True)):
                is_dropped = at in dict(reply.repeated)
                yield Record(place, stamp.base_offset + at, None if is_dropped else key, data)

    async def _create(self) -> None:
        """An old cluster is upgraded once it has a queue, and gets the logs as soon as it can."""
        create = partial(self._owner.create_queue, audit_retention=0)
        await create(
            JOBS, partitions=1, visibility_timeout=VISIBILITY_SECONDS, delivery_limit=1_000
        )
        self.cluster.upgrade()
        for name, partitions in PARTITIONS.items():
            while name not in self._logs.values():
                try:
                    queue = await create(
                        name,
                        partitions=partitions,
                        retain="log",
                        dedup_window=DEDUP_SECONDS,
                        index_keys=name != JOURNAL,
                        colocate_with=None if name == ACCOUNTS else JOBS,
                    )
                    self._logs[queue.id] = name
                except UnsupportedVersion:
                    await asyncio.sleep(BURST_SECONDS)

    async def _call_old_leader(self) -> None:
        """A key changes at a new leader, and the old one is asked about it before it has stepped down."""
        driver, writers, near, key = self._driver, self._writers, self._owner, KEYS[0]
        read = KeyRead(place_of(ORDERS, key), key)
        group = GroupId((await near.describe_queue(ORDERS)).partitions[0].group)
        await driver.pause(0.5, 1.0)
        await writers.append(near, writers.update(ORDERS, key))
        await writers.read(near, read)
        old = await driver.leader(group)
        driver.reset(old, driver.others(old))
        driver.cut(old, driver.others(old))
        new = await driver.new_leader(old, seconds=STEP_SECONDS_MAX, group=group)
        url = f"raftq://{self.cluster.setup.login(self.cluster.clients[0])}{new}:{CLIENT_PORT}"
        async with AsyncClient(url, outside=self._outside) as far:
            await writers.append(far, writers.update(ORDERS, key))
            update = writers.update(ORDERS, key)
            await asyncio.gather(writers.read(near, read), writers.append(near, update))
        driver.heal()

    def _inject_faults(self) -> None:
        plan, hosts = self._plan, self.cluster.clients
        duration = Micros(plan.seconds * MICROS)
        callers = [
            *self._start(hosts[0], self._call_timed),
            *self._start(hosts[1], self._writers.call),
            *self._start(hosts[2], self._call_or_cancel, timeout=IMPATIENT_SECONDS),
            _watched(self._loop.create_task(self._each_burst(self._interrupt))),
        ]
        self._timer.start()
        self._nemesis.start(draw_plan(self._choose, duration, faults=plan.faults, kinds=KINDS))
        if self._has_moves:
            half = plan.seconds / 2
            self._loop.call_later(self._choose.uniform(0, half), self._shuffler.begin, half)
        self._loop.run_for(duration)
        self._nemesis.heal()
        self.cluster.end_stalls()
        self._is_loaded = False
        self._wait("the last calls", lambda: all(each.done() for each in callers))
        for host in hosts:
            self.cluster.machine(host).kill()

    def _start(
        self, host: str, call: Callable[[AsyncClient], Awaitable[None]], **options: Any
    ) -> list[asyncio.Task[None]]:
        process, outside = self.cluster.machine(host).start()
        client = process.call(AsyncClient, self.cluster.url_for(host), outside=outside, **options)
        turn = partial(call, client)
        return [_watched(process.spawn(self._each_burst(turn))) for _ in range(CALLERS_PER_HOST)]

    async def _each_burst(self, turn: Callable[[], Awaitable[None]]) -> None:
        while self._is_loaded:
            wait = BURST_SECONDS - self._loop.now / MICROS % BURST_SECONDS
            await asyncio.sleep(wait + self._choose.uniform(0, CALL_SECONDS / 2))
            with suppress(*EXPECTED):
                await turn()

    async def _call_timed(self, client: AsyncClient) -> None:
        await self._timer.timed("a call to a log", partial(self._writers.call, client))

    async def _call_or_cancel(self, client: AsyncClient) -> None:
        seconds = self._choose.choice((None, None, self._choose.uniform(0, CALL_SECONDS)))
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._writers.call(client)

    async def _interrupt(self) -> None:
        """Lose the responses to a burst, so that clients retry appends that have succeeded."""
        await self._driver.pause(0, CALL_SECONDS)
        if (leader := self.cluster.leader()) is None:
            return
        if not self._choose.randrange(RESET_ONE_IN):
            self._driver.reset(leader, self.cluster.clients)
        elif not self._choose.randrange(CRASH_ONE_IN):
            self._nemesis.crash(leader)

    async def _read_everything(self) -> None:
        """Every key is intact, and exactly the jobs of stored transactions are acknowledged."""
        for log in (ORDERS, ACCOUNTS):
            for key in KEYS:
                await self._writers.read(self._owner, KeyRead(place_of(log, key), key))
        left = set[bytes]()
        while jobs := await self._owner.receive(
            JOBS, max_messages=100, wait=2 * VISIBILITY_SECONDS
        ):
            left.update(job.body for job in jobs)
            await self._owner.ack(jobs)
        done = self._history.done_jobs
        if wrong := (left & done) | (self._writers.jobs - left - done):
            raise ViolationError(
                f"the acks of jobs {sorted(wrong)} and their appends are not atomic"
            )
