"""One run of backups, restores, a standby and promotions.

    start -> drawn operations under load -> heal -> a backup ends and the standby catches up, in time
          -> the load stops -> a restored and a promoted copy equal the original

A run has either the faults of the nemesis, or the lasting `Conditions` of the progress mode. Their
`ending` then names one failure of a leader, which comes while the hardware is still slow.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from raftq import levels
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError
from raftq.host.tuning import Tuning
from raftq.ids import Micros
from raftq.limits import MIB
from raftq.sim.backups.load import ARCHIVE, GRANTS, BackupLoad
from raftq.sim.backups.operations import OPERATIONS, BackupOperator, Copy, read
from raftq.sim.backups.sites import HOSTS, LOAD, MIRROR, OPERATOR, WEST, Sites, repeated
from raftq.sim.backups.twin import QUEUES, Twin, Window
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import SimCluster, has_small_budgets, tuning_of
from raftq.sim.deployment.setup import draw_setup
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.loop import MICROS, SimLoop
from raftq.sim.environment.throttle import CpuThrottle
from raftq.sim.faults.nemesis import Nemesis
from raftq.sim.faults.plan import QUIET_SHARE, count_faults, draw_plan
from raftq.sim.operators.kept_faults import KeptFaults
from raftq.sim.progress.conditions import Conditions, Cost, draw_conditions
from raftq.sim.progress.phases import FAILURE_SECONDS
from raftq.sim.progress.testbed import SimTestbed, set_client_link
from raftq.sim.run import UNAVAILABLE_SECONDS_MAX, Result, simulation, violations_of

Outcome = TypeVar("Outcome")

SECONDS: Final = 7
FAULTS: Final = 3
OPERATIONS_MIN: Final = 4
SLOW_SHARE: Final = 3
"""One seed in this many has slow hardware."""
ROUND_TRIPS: Final = (0.0, 0.0, 0.01, 0.04)
"""Of the operator and the mirror in a run with faults. Then a cut can outlast a short-lived queue."""

CHURNERS: Final = (1, 1, 1, 3)
"""Tasks that each use one short-lived queue after another."""

BUSY_ROUND_TRIP: Final = 0.04
BUSY_CHURNERS: Final = 3

BACKUP: Final = Cost(trips=40, commits=20)
"""The lease, the moves before it, the cuts that find the right hold, and each partition's requests."""
CATCH_UP: Final = Cost(trips=50, commits=40)
"""The step that is under way, the pause after it, and one that creates standbys and saves a generation."""
CATCH_UP_PAUSE_SECONDS: Final = 5
"""The mirror leaves a promoted queue alone for this long."""
OTHER: Final = Cost(trips=300, commits=150)
OTHER_SECONDS: Final = 150
"""Anything else must end too, after faults and the lease of a killed backup."""


def conditions_of(seed: int) -> Conditions | None:
    """What is slow in that seed of a campaign; None if it has faults instead."""
    return None if seed % SLOW_SHARE else draw_conditions(seed)


def run_backups(
    seed: int,
    conditions: Conditions | None = None,
    *,
    operations: Sequence[str] = (),
    faults: int = FAULTS,
    is_busy: bool = False,
    table: bool = False,
) -> Result:
    """Run one seed. `conditions` replace the faults, and `operations` the drawn ones.

    With `is_busy`, queues come and go during most cuts and nothing moves, so no cut may be lost.
    """
    is_small = not operations and has_small_budgets(seed)
    with simulation(seed, table=table, small_cache=is_small and not conditions) as loop:
        tuning = tuning_of(seed, small_budgets=is_small)
        run = _Run(loop, seed, conditions, tuning, is_busy=is_busy)
        work = partial(
            loop.run_until_complete, run.execute(operations, 0 if conditions else faults)
        )
        violations = violations_of(loop, work, run.sites.east.monitor.violations, conditions)
        return Result.of(loop, seed, len(run.sites.east.nodes), violations, run.counters())


class _Run:
    def __init__(
        self, loop: SimLoop, seed: int, slow: Conditions | None, tuning: Tuning, *, is_busy: bool
    ) -> None:
        self._loop, self._is_busy = loop, is_busy
        self._choose = choose = generator(seed, "backups")
        setup = draw_setup(seed, levels.BACKUPS)
        self._upgrade_after = generator(seed, "upgrade").uniform(0, SECONDS)
        self._testbed = slow and SimTestbed(loop, seed, slow, setup)
        self._conditions = slow or Conditions(
            client_round_trip=BUSY_ROUND_TRIP if is_busy else choose.choice(ROUND_TRIPS),
            message=20_000,
            backlog=1_000,
        )
        self._churners = BUSY_CHURNERS if is_busy else choose.choice(CHURNERS)
        groups = self._conditions.groups
        if self._testbed:
            east = self._testbed.cluster
            east.clients = HOSTS
            east.add_machine(MIRROR)
        else:
            east = SimCluster(
                loop, seed, nodes=3, clients=len(HOSTS), groups=groups, tuning=tuning, setup=setup
            )
        self.sites = Sites(east, seed, tuning)
        self._twin = Twin(lambda: loop.now)
        pace = max(1.0, 4 * self._conditions.need(Cost()))
        self._load = BackupLoad(self._twin, generator(seed, "load"), groups=groups, pace=pace)
        self._operator = BackupOperator(self.sites, self._twin, generator(seed, "operator"))
        self._nemesis = Nemesis(loop, east, generator(seed, "nemesis"))
        self._kept_faults = KeptFaults(east, generator(seed, "kept"), self._nemesis.crash)
        self._size = self._conditions.message + self._conditions.backlog
        self._background: list[asyncio.Future[None]] = []
        self._seconds: dict[str, float] = {}
        self._failures: list[str] = []

    async def execute(self, operations: Sequence[str], faults: int) -> None:
        """Raises: ViolationError."""
        sites, choose, load = self.sites, self._choose, self._load
        sites.east.start()
        sites.west.start(WEST)
        await self._finish("the users", sites.east.create_users(GRANTS))
        backlog = self._conditions.backlog
        sizes = [
            self._conditions.message,
            *[MIB // 2] * (backlog // (MIB // 2)),
            backlog % (MIB // 2),
        ]
        archive = [choose.randbytes(size) for size in sizes]
        await self._finish(
            "the start", sites.spawn(LOAD, lambda east, _: load.create(east, archive))
        )
        self._slow_down()
        self._loop.call_later(self._upgrade_after, sites.east.upgrade)
        working = sites.spawn(LOAD, self._work)
        self._background.append(working)
        sites.start_mirror()
        await self._disturb(operations, faults)
        await self._finish("a backup", self._operator.must_back_up(), BACKUP)
        await self._catch_up()
        await self._finish("a backup of the standby", self._operator.back_up_standby())
        load.is_ending = True
        await self._finish("the load's end", self._background.pop())
        await self._until("the newest feature level", lambda: sites.east.is_upgraded)
        await self._compare()

    async def _work(self, east: AsyncClient, _west: AsyncClient) -> None:
        admin = AsyncClient(self.sites.east.url, outside=east._outside)  # noqa: SLF001
        await self._load.run(east, self._churners, mover=None if self._is_busy else admin)

    def _slow_down(self) -> None:
        """The operator and the mirror reach both sites through their one link."""
        conditions, east = self._conditions, self.sites.east
        if self._testbed:
            self._testbed.slow_down()
            machine = self.sites.west.machine(WEST)
            delay = Micros(round(conditions.sync * MICROS))
            machine.disk.slow_down(delay, CpuThrottle(self._loop, machine).block)
        if self._testbed or conditions.client_round_trip:
            for host in (OPERATOR, MIRROR):
                set_client_link(east.fabric, conditions, host, (*east.nodes, WEST))

    async def _disturb(self, operations: Sequence[str], faults: int) -> None:
        """Perform the operations beside the faults, and wait until neither has a lasting effect."""
        loop, choose, duration = self._loop, self._choose, Micros(SECONDS * MICROS)
        self._nemesis.start(draw_plan(choose, duration, faults=faults))
        healed_at = Micros(loop.now + duration - duration // QUIET_SHARE)
        loop.call_at_micros(healed_at, self._heal)
        if faults:
            self._kept_faults.begin((healed_at - loop.now) / MICROS)
        failing = asyncio.ensure_future(self._fail_leader())
        remaining = list(operations) or ["back_up"]
        done: list[str] = []
        while remaining:
            await asyncio.sleep(choose.random() * 0.6)
            done.append(remaining.pop(0))
            await self._finish(done[-1], self._operator.perform(done[-1]))
            if not operations and (loop.now < healed_at or len(done) < OPERATIONS_MIN):
                remaining += choose.choices(list(OPERATIONS), list(OPERATIONS.values()))
        await failing
        if faults:
            await asyncio.sleep(max(healed_at - loop.now, 0) / MICROS)
            await self._until("the primary to recover", self._is_healthy)
        # The lease of a command that was killed, or that could not end it, delays the next.
        await self._finish("a backup after the faults", repeated(self._operator.must_back_up))

    async def _fail_leader(self) -> None:
        """On slow hardware, at some time during the first operations."""
        testbed, conditions, choose = self._testbed, self._conditions, self._choose
        if not testbed or conditions.ending == "none":
            return
        await asyncio.sleep(SECONDS + choose.random() * conditions.need(BACKUP))
        leaders = list((await testbed.leaders()).values())
        self._failures.append(conditions.ending.removeprefix("recover-"))
        testbed.fail(choose.choice(leaders or testbed.cluster.nodes), self._failures[-1])
        await asyncio.sleep(FAILURE_SECONDS)
        testbed.heal()

    def _heal(self) -> None:
        self._nemesis.heal()
        self.sites.east.end_stalls()
        self._loop.record("healed")

    def _is_healthy(self) -> bool:
        east = self.sites.east
        groups = list(east.monitor.highest_term)
        return len(east.serving()) == len(east.nodes) and all(map(east.leader, groups))

    async def _catch_up(self) -> None:
        since, extra = self._loop.now, CATCH_UP_PAUSE_SECONDS + UNAVAILABLE_SECONDS_MAX
        caught_up = self._poll(lambda: self.sites.standby_time() > since)
        await self._finish("the standby to catch up", caught_up, CATCH_UP, extra)

    async def _compare(self) -> None:
        """Nothing changes any more, so the copies must equal the original in every detail."""
        operator, sites, names = self._operator, self.sites, (*QUEUES, ARCHIVE)

        async def read_original(east: AsyncClient, _west: AsyncClient) -> Copy:
            return {name: await read(east, name) for name in names}

        async def forwarded(east: AsyncClient, _west: AsyncClient) -> None:
            while await east.dead_letters(QUEUES[0]):  # noqa: ASYNC110 - no event announces that.
                await asyncio.sleep(0.05)

        await self._finish("the dead letters", sites.spawn(OPERATOR, forwarded))
        began = self._loop.now
        await self._finish("the last backup", operator.must_back_up(), BACKUP)
        await self._catch_up()
        sites.kill(MIRROR)  # It would exit once all its queues are promoted.
        copies = {
            "promoted": await self._finish("the promotion", operator.promote(names)),
            "restored": await self._finish("the restore", operator.restore_newest()),
        }
        original = await self._finish("the original", sites.spawn(OPERATOR, read_original))
        operator.check("the original", original, Window(began, began))
        for kind, copy in copies.items():
            for name in names:
                if differences := _differences(original, copy, name):
                    raise ViolationError(f"the {kind} {name} differs in {differences}")

    async def _poll(self, condition: Callable[[], bool]) -> None:
        while not condition():  # noqa: ASYNC110 - no event announces that.
            await asyncio.sleep(0.05)

    async def _until(self, what: str, condition: Callable[[], bool]) -> None:
        await self._finish(what, self._poll(condition))

    async def _finish(
        self, what: str, work: Awaitable[Outcome], cost: Cost = OTHER, extra: float = 0
    ) -> Outcome:
        """Raises: ViolationError if the work fails or outlasts its bound, or the load or the mirror fails."""
        size = self._size * (6 if cost is OTHER else 2)
        bound = self._conditions.bound(cost.plus(Cost(0, 0, size, size)))
        bound += OTHER_SECONDS if cost is OTHER else extra
        task, began = asyncio.ensure_future(work), self._loop.time()
        try:
            while not task.done():
                if self._loop.time() > began + bound:
                    raise ViolationError(f"timed out after {bound:.1f} s waiting for {what}")
                await asyncio.wait([task], timeout=0.25)
                for each in (*self._background, self.sites.mirroring):
                    if each is not None and each.done():
                        each.result()
                if self._is_busy:
                    self._check_cuts()
            if cost is not OTHER:
                self._seconds[what] = max(self._seconds.get(what, 0), self._loop.time() - began)
            return task.result()
        except RaftqError as error:
            raise ViolationError(f"during {what}: {type(error).__name__}: {error}") from error
        finally:
            task.cancel()

    def _check_cuts(self) -> None:
        if self._operator.counters["cuts repeated"]:
            raise ViolationError("a backup has lost a cut, although only queues came and went")
        if error := self.sites.mirror and self.sites.mirror.progress.error:
            raise ViolationError(f"the mirror has lost a cut to queues that came and went: {error}")

    def counters(self) -> dict[str, int]:
        load = self._load.counters
        return {
            "operations": load.total(),
            "acknowledged": load["sends"],
            **self.sites.east.setup.counters(),
            **self.sites.east.monitor.kept.counters,
            **count_faults([each.kind for each in self._nemesis.begun] + self._failures),
            **{f"milliseconds for {what}": round(1_000 * s) for what, s in self._seconds.items()},
            **dict(sorted((load + self._operator.counters + self._kept_faults.counters).items())),
        }


def _differences(original: Copy, copy: Copy | None, name: str) -> str:
    """A restored queue's links have new names."""
    if copy is None:
        return "everything: it has no copy"
    options = {
        key: value.partition("-copy")[0] if isinstance(value, str) else value
        for key, value in copy[name].options.items()
    }
    pairs = zip(
        original[name]._fields, original[name], copy[name]._replace(options=options), strict=True
    )
    return ", ".join(field for field, one, other in pairs if one != other)
