"""Runs one seed of the simulator's progress mode: on slow hardware, every call must end in time.

A test sets exact conditions, and reads the calls' durations and the elections from the result:

    result = run_progress(1, Conditions(sync=0.5, onset=3), exercises=[Small])
    assert result.is_clean and max(result.seconds("send")) < 5 and result.elections <= 2
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.deployment.setup import draw_setup
from raftq.sim.deployment.users import EVERYTHING
from raftq.sim.environment.entropy import generator
from raftq.sim.final import compare, has_converged
from raftq.sim.progress.calls import CallHistory, EndedCall
from raftq.sim.progress.conditions import Conditions, draw_conditions
from raftq.sim.progress.exercises import EXERCISES, Exercise
from raftq.sim.progress.phases import SLOW_SECONDS_MIN, ProgressPhases, until
from raftq.sim.progress.testbed import SimTestbed
from raftq.sim.run import SimResult, simulation, violations_of

CONVERGE_SECONDS_MAX: Final = 30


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
