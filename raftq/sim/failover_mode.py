"""The simulator's failover mode, which checks that calls end in time while a minority fails.

It injects one fault after another on fast hardware, so that nearly every call has a time limit
(`checks/call_bounds.py`). Nodes have default settings, and the only load is the timed calls of
`workloads/call_probes.py`.
"""

import asyncio
import random
from collections.abc import Sequence
from functools import partial
from typing import Final

from raftq.base.ids import Micros
from raftq.sim.checks.call_bounds import PARTIAL_CUT_SECONDS, RECOVERY_SECONDS
from raftq.sim.deployment.cluster_setup import draw_setup
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.virtual_loop import MICROS
from raftq.sim.faults.fault_plan import KINDS, Fault, count_faults
from raftq.sim.faults.nemesis import Nemesis
from raftq.sim.scenario import Scenario, ScenarioDriver
from raftq.sim.simulation import SimResult, simulation, violations_of
from raftq.sim.workloads.call_probes import Probes

FAILOVER_KINDS: Final = (
    *("pause", "isolate_leader", "freezes", "cut_link") * 2,
    *("kill", "power_loss", "crash_loop", "one_way", "cut_one_way", "cut_client", "freeze_client"),
)
FAULTS: Final = 4
GAP_SECONDS: Final = (1, 1, 3, 5)
PAUSE_SECONDS: Final = 0.4
UPGRADE_SECONDS_MAX: Final = 15


def run_failover(seed: int, kinds: Sequence[str] = (), *, table: bool = False) -> SimResult:
    """Run one seed. `kinds` are the faults in their order; by default the seed draws them.

    With `table`, the trace keeps the events, for `raftq simulate --table`.
    """
    choose, setup = generator(seed, "failover"), draw_setup(seed)
    nodes, groups = choose.choice((3, 3, 3, 5)), choose.randint(1, 3)
    plan = _in_turn(choose, kinds or choose.choices(FAILOVER_KINDS, k=FAULTS))
    with simulation(seed, table=table) as loop:
        cluster = SimCluster(loop, seed, nodes=nodes, clients=1, groups=groups, setup=setup)
        nemesis = Nemesis(loop, cluster, generator(seed, "nemesis"))  # The fault injector.
        probes = Probes(cluster, generator(seed, "probes"), pause=PAUSE_SECONDS)

        async def run() -> None:
            cluster.start()
            await cluster.create_users(probes.grants)
            await probes.start()
            nemesis.start(plan)
            # It ends the pinning of one node to an old feature level, if the setup has that.
            loop.call_later(choose.uniform(0, UPGRADE_SECONDS_MAX), cluster.upgrade)
            await asyncio.sleep((plan[-1].at + plan[-1].duration) / MICROS + PARTIAL_CUT_SECONDS)

        work = partial(loop.run_until_complete, run())
        violations = violations_of(loop, work, cluster.monitor.violations)
        counters = {"operations": probes.timer.calls} | probes.timer.counters() | setup.counters()
        counters |= count_faults([fault.kind for fault in nemesis.begun])
        return SimResult.of(loop, seed, nodes, violations, counters)


def run_failover_scenario(seed: int, scenario: Scenario, *, table: bool = False) -> SimResult:
    """Run one seed with scripted faults. It has three nodes, so a failover needs both survivors."""
    with simulation(seed, table=table) as loop:
        cluster = SimCluster(loop, seed, nodes=3, clients=1, groups=1)
        probes = Probes(cluster, generator(seed, "probes"), pause=PAUSE_SECONDS)

        async def run() -> None:
            cluster.start()
            await probes.start()
            await asyncio.sleep(RECOVERY_SECONDS)
            await scenario(ScenarioDriver(cluster, generator(seed, "stage")))

        work = partial(loop.run_until_complete, run())
        violations = violations_of(loop, work, cluster.monitor.violations)
        counters = {"operations": probes.timer.calls} | probes.timer.counters()
        return SimResult.of(loop, seed, len(cluster.nodes), violations, counters)


def _in_turn(choose: random.Random, kinds: Sequence[str]) -> list[Fault]:
    """Plan the faults one after another.

    Each lasts at least half as long as its kind can, and so outlasts a call's time limit.
    """
    plan, at = [], round(RECOVERY_SECONDS * MICROS)
    for kind in kinds:
        shape = KINDS[kind]
        duration = choose.randint(max(shape.micros_min, shape.micros_max // 2), shape.micros_max)
        plan.append(Fault(Micros(at), Micros(duration), kind))
        at += duration + choose.choice(GAP_SECONDS) * MICROS
    return plan
