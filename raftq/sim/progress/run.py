"""Runs one seed of the simulator's progress mode: on slow hardware, every call must end in time.

A test sets exact conditions, and reads the calls' durations and the elections from the result:

    result = run_progress(1, Conditions(sync=0.5, onset=3), exercises=[Small])
    assert result.is_clean and max(result.seconds("send")) < 5 and result.elections <= 2

`run_backups` checks in the same way that backups and standbys finish in time.

Nodes and clients have default settings, except for a client's `timeout`. A run demands:

- Each call succeeds within four times what it needs, plus 2 s. What it needs is the time that its round trips,
  commits and bytes take if it always meets the slowest node. The time of two elections after the onset, or after a
  kill, does not count.
- No message is redelivered or dead-lettered.
- A group has at most two elections and two leadership transfers, and two more of each after a kill.
- After 30 fast seconds, a send gets past a killed leader in 0.5 s, and past a frozen or cut-off leader or a stalled
  disk in 1.25 s.
"""

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, TypeVar

from raftq.base.ids import GroupId, Micros
from raftq.base.limits import MAX_MESSAGE_BYTES, MIB
from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, UnsupportedVersion
from raftq.log.host.tuning import DEFAULT_TUNING
from raftq.sim.backups.copy_operator import BackupOperator
from raftq.sim.backups.copy_sites import MIRROR, OPERATOR, OperatorCommand, SiteFactory, during, repeated
from raftq.sim.backups.copy_verification import CopyVerifier, VerifiedQueues
from raftq.sim.checks.committed_history import DEAD, QUEUES
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.cluster_setup import EVERYTHING, draw_setup
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.hardware import CpuThrottle
from raftq.sim.environment.virtual_loop import MICROS, SimLoop
from raftq.sim.faults.fault_plan import count_faults
from raftq.sim.feature_mix import listen_to
from raftq.sim.final_checks import compare, has_converged
from raftq.sim.progress.conditions import Conditions, Cost, draw_conditions
from raftq.sim.progress.exercises import EXERCISES, CallHistory, EndedCall, Exercise
from raftq.sim.progress.run_phases import (
    FAILURE_SECONDS,
    SLOW_SECONDS_MIN,
    ProgressPhases,
    SimTestbed,
    set_client_link,
    until,
)
from raftq.sim.simulation import UNAVAILABLE_SECONDS_MAX, SimResult, simulation, violations_of
from raftq.sim.workloads.main_workload import EXPECTED
from raftq.sim.workloads.pipeline_load import PipelineLoad
from raftq.sim.workloads.side_load import watched

CONVERGE_SECONDS_MAX: Final = 30

Outcome = TypeVar("Outcome")

BALLAST: Final = "ballast"
"""A queue that never changes, and contains most of the bytes that a run copies."""
SECONDS: Final = 7
"""An upgrade comes within this time, and a failure after it."""
BUSY_CHURNERS: Final = 3
BUSY_BACKUPS: Final = 4
MOVER: Final = "mover"
MOVE_PAUSE_SECONDS: Final = 4.0
"""The longest pause between two moves on fast hardware."""

BACKUP: Final = Cost(trips=40, commits=20)
"""Taking the backup's lease, waiting for running moves, the attempts at a cut, and each partition's requests."""
CATCH_UP: Final = Cost(trips=50, commits=40)
"""The mirror's current round, the pause after it, and a round that creates standby queues and saves a cut."""
OTHER: Final = Cost(trips=300, commits=150)
OTHER_SECONDS: Final = 150
"""The limit for every other step, which may have to outwait a failure and the lease of a backup that it broke."""
_POLL_SECONDS: Final = 0.25


@dataclass(frozen=True, slots=True)
class ProgressResult(SimResult):
    """The outcome of a run, up to its first violation."""

    conditions: Conditions = field(default_factory=Conditions)
    calls: tuple[EndedCall, ...] = field(default=(), repr=False)
    """The calls that ended after the hardware became slow."""
    elections: int = 0
    """The most terms that a group began while it was slow, without transfers and its first."""
    transfers: int = 0
    """The most leadership transfers of a group in that time."""

    def seconds(self, name: str) -> list[float]:
        """The durations of the calls with this name."""
        return [call.seconds for call in self.calls if call.name == name]


def run_progress(
    seed: int,
    conditions: Conditions | None = None,
    *,
    exercises: Sequence[type[Exercise]] = EXERCISES,
    table: bool = False,
) -> ProgressResult:
    """Run one seed, which draws the conditions unless they are given."""
    conditions = conditions or draw_conditions(seed)
    with simulation(seed, table=table) as loop:
        setup = draw_setup(seed)  # Whether the cluster has users, and its first feature level.
        testbed, calls = (SimTestbed(loop, seed, conditions, setup), CallHistory(conditions, loop.time))
        # The exercises are the workloads that it runs.
        phases = ProgressPhases(testbed, calls, generator(seed, "progress"), exercises)
        work = partial(loop.run_until_complete, _run(seed, phases, testbed.cluster, calls))
        violations = violations_of(loop, work, testbed.cluster.monitor.violations, conditions)
        ended, (elections, transfers) = tuple(calls.ended), phases.worst
        counters = {
            "operations": len(ended),
            "acknowledged": calls.ledger.acknowledged_count,
            "delivered": calls.ledger.delivered_count,
            "faults": int(conditions.ending != "none"),
            "elections": elections,
            "transfers": transfers,
            **setup.counters(),
        }
        result = ProgressResult.of(loop, seed, conditions.nodes, violations, counters)
    return replace(result, conditions=conditions, calls=ended, elections=elections, transfers=transfers)


async def _run(seed: int, phases: ProgressPhases, cluster: SimCluster, calls: CallHistory) -> None:
    async def are_equal() -> bool:
        are_up = len(cluster.serving()) == len(cluster.nodes)
        return are_up and cluster.is_upgraded and has_converged(cluster)

    def upgrade() -> None:
        """Upgrade, and allow elections: it stands for a restart, and nodes pause to sync the new level."""
        phases.expect_elections()
        cluster.upgrade()

    async def prepare() -> None:
        await cluster.create_users({host: {"*": EVERYTHING} for host in cluster.clients})
        if cluster.setup.needs_upgrade:
            after = generator(seed, "upgrade").uniform(0, SLOW_SECONDS_MIN)
            cluster.loop.call_later(after, upgrade)

    await phases.run(calls.conditions.fast(), prepare)
    for host in cluster.clients:
        cluster.machine(host).kill()
    await until("equal replicas", CONVERGE_SECONDS_MAX, are_equal)
    compare(cluster, calls.ledger, calls.queues)


def run_backups(seed: int, conditions: Conditions, *, is_busy: bool = False, table: bool = False) -> SimResult:
    """Run one seed. With `is_busy`, queues come and go during most cuts, and no cut may be lost.

        start -> slow down -> a leader may fail -> a backup ends and the standby catches up, in time
              -> the standby is backed up -> the load stops -> a promoted and a restored copy are verified

    The `ending` of the conditions names one failure of a leader, which comes while the hardware is still slow.
    With several groups, the workload's partitions move now and then. A cut is the consistent point of all
    queues that a backup or standby copies.
    """
    with simulation(seed, table=table) as loop:
        run = _BackupRun(loop, seed, conditions, is_busy=is_busy)
        work = partial(loop.run_until_complete, run.execute())
        violations = violations_of(loop, work, run.primary.monitor.violations, conditions)
        return SimResult.of(loop, seed, conditions.nodes, violations, run.counters())


class _BackupRun:
    def __init__(self, loop: SimLoop, seed: int, conditions: Conditions, *, is_busy: bool) -> None:
        self._loop = loop
        self._conditions = conditions
        self._is_busy = is_busy
        self._choose = choose = generator(seed, "backups")
        self._testbed = SimTestbed(loop, seed, conditions, draw_setup(seed))
        self.primary = primary = self._testbed.cluster
        # `need` gives the seconds that some work takes on this hardware; here, one plain call.
        self._pace = max(1.0, 4 * conditions.need(Cost()))
        self._moves = 0
        self._is_ending = False
        self._load = PipelineLoad(
            primary, generator(seed, "pipeline"), pace=self._pace, churners=BUSY_CHURNERS if is_busy else 1
        )
        self._sites = SiteFactory(primary, seed, DEFAULT_TUNING)
        """Starts further clusters, for the standby and the restore."""
        subjects = VerifiedQueues(dict.fromkeys((*QUEUES, BALLAST), ()), DEAD, self._load.pipeline_model)
        self._verifier = CopyVerifier(self._sites, listen_to(primary), subjects, choose, is_thorough=True)
        self._operator = BackupOperator(self._sites, self._verifier, choose)
        self._standby = self._sites.start(beside_primary=True)
        self._seconds: dict[str, float] = {}
        self._failures: list[str] = []

    async def execute(self) -> None:
        """Go through the steps in the module's docstring. Raises: ViolationError."""
        primary, operator, verifier, load = self.primary, self._operator, self._verifier, self._load
        primary.start()
        await self._finish("the users", primary.create_users(load.grants))
        await self._finish("the ballast", OperatorCommand(OPERATOR, primary).run(self._fill))
        await self._finish("the load's start", load.start())
        self._slow_down()
        self._loop.call_later(self._choose.uniform(0, SECONDS), primary.upgrade)
        operator.start_mirror(self._standby, "*")
        if self._conditions.groups > 1 and not self._is_busy:
            primary.add_machine(MOVER)
            watched(OperatorCommand(MOVER, primary).spawn(self._move_partitions))
        if self._conditions.ending != "none":
            await self._finish("backups beside a failure", self._fail_leader())
        # The backup lease of a command that could not end it delays the next.
        await self._finish("the first backup", repeated(operator.back_up))
        for _ in range(BUSY_BACKUPS if self._is_busy else 1):
            await self._finish("a backup", operator.back_up(), BACKUP)
        catching_up = operator.catch_up(self._standby, verifier.queues, since=self._loop.now)
        await self._finish("the standby to catch up", catching_up, CATCH_UP, UNAVAILABLE_SECONDS_MAX)
        await self._finish("a backup of the standby", operator.back_up_standby(self._standby))
        promoted = await self._finish("the promotion", operator.promote(self._standby, verifier.queues))
        load.stop()
        self._is_ending = True
        await self._finish("the load's end", load.check())
        await self._finish("the promoted copy", verifier.verify_copy(promoted))
        restored = await self._finish("the restore", operator.restore())
        await self._finish("the restored copy", verifier.verify_copy(restored))

    async def _fill(self, client: AsyncClient) -> None:
        whole, rest = divmod(self._conditions.backlog, MIB // 2)
        await repeated(partial(client.create_queue, BALLAST, max_message_bytes=MAX_MESSAGE_BYTES))
        for size in (self._conditions.message, *[MIB // 2] * whole, rest):
            await repeated(partial(client.send, BALLAST, self._choose.randbytes(size)))

    def _slow_down(self) -> None:
        """Apply the conditions. The operator and the mirror reach both clusters through their one link."""
        conditions, primary, [standby] = self._conditions, self.primary, self._standby.nodes
        self._testbed.slow_down()
        machine = self._standby.machine(standby)
        delay = Micros(round(conditions.sync * MICROS))
        machine.disk.slow_down(delay, CpuThrottle(self._loop, machine).block)
        for host in (OPERATOR, MIRROR):
            set_client_link(primary.fabric, conditions, host, (*primary.nodes, standby))

    async def _fail_leader(self) -> None:
        """Fail a leader at some time during a backup. That backup is allowed to fail."""
        testbed, conditions, choose = self._testbed, self._conditions, self._choose
        await asyncio.sleep(SECONDS)
        backing_up = asyncio.ensure_future(self._operator.back_up())
        await asyncio.wait([backing_up], timeout=choose.random() * conditions.need(BACKUP))
        leaders = list((await testbed.leaders()).values())
        self._failures.append(conditions.ending.removeprefix("recover-"))
        testbed.fail(choose.choice(leaders or testbed.cluster.nodes), self._failures[-1])
        await asyncio.sleep(FAILURE_SECONDS)
        testbed.heal()
        with suppress(*EXPECTED):
            await backing_up

    async def _move_partitions(self, client: AsyncClient) -> None:
        choose = self._choose
        while not self._is_ending:
            with suppress(*EXPECTED, InvalidArgument, UnsupportedVersion):
                queue = await client.describe_queue(choose.choice(QUEUES))
                moved = choose.choice(queue.partitions)
                groups = range(1, self._conditions.groups + 1)
                target = GroupId(choose.choice([each for each in groups if each != moved.group]))
                request = ops.MOVE_PARTITION(name=queue.name, partition=moved.partition, group=target)
                if (await client._call(request))["move"]:  # noqa: SLF001
                    self._moves += 1
            await asyncio.sleep(choose.random() * MOVE_PAUSE_SECONDS * self._pace)

    async def _finish(self, what: str, work: Awaitable[Outcome], cost: Cost = OTHER, extra: float = 0) -> Outcome:
        """Await the work within its time limit. Raises: ViolationError if it fails or takes longer."""
        size = (self._conditions.message + self._conditions.backlog) * (6 if cost is OTHER else 2)
        bound = self._conditions.bound(cost.plus(Cost(0, 0, size, size)))
        bound += OTHER_SECONDS if cost is OTHER else extra
        task, began = asyncio.ensure_future(work), self._loop.time()
        try:
            while not task.done():
                if self._loop.time() > began + bound:
                    raise ViolationError(f"timed out after {bound:.1f} s waiting for {what}")
                await asyncio.wait([task], timeout=_POLL_SECONDS)
                if self._is_busy:
                    self._check_cuts()
            if cost is not OTHER:
                self._seconds[what] = max(self._seconds.get(what, 0), self._loop.time() - began)
            with during(what):
                return task.result()
        finally:
            task.cancel()

    def _check_cuts(self) -> None:
        mirror = self._operator.mirror
        if self._operator.counters["cuts repeated"]:
            raise ViolationError("a backup has lost a cut, although only queues came and went")
        if error := mirror and mirror.progress.error:
            raise ViolationError(f"the mirror has lost a cut to queues that came and went: {error}")

    def counters(self) -> dict[str, int]:
        load = self._load.counters
        return {
            "operations": load.total(),
            "acknowledged": load["sends"],
            "moves": self._moves,
            **self.primary.setup.counters(),
            **self.primary.monitor.kept.counters,
            **count_faults(self._failures),
            **{f"milliseconds for {what}": round(1_000 * s) for what, s in self._seconds.items()},
            **dict(sorted((load + self._operator.counters + self._verifier.counters).items())),
        }
