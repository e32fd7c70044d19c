"""Runs only the programs of `programs/`, while nodes restart: `raftq simulate --programs`.

Each round has one fault, which is aimed at a burst of calls. The model is told how severe it is, so it accepts
fewer errors than beside the random faults of an ordinary run.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple

from raftq.base.task_groups import together
from raftq.sim.deployment.cluster_setup import ClusterSetup
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.entropy import generator
from raftq.sim.programs.client_program import ACTIVITIES, BURST_SECONDS, BURSTS, HANG_SECONDS, Activity, draw_pause
from raftq.sim.programs.program_load import PROGRAM_HOSTS, TIMEOUTS, ProgramLoad
from raftq.sim.programs.program_model import Disruption, collecting_warnings
from raftq.sim.scenario import ScenarioDriver
from raftq.sim.simulation import SimResult, simulation, violations_of, wait_until
from raftq.sim.workloads.side_load import watched

RoundFault = Callable[[ScenarioDriver, ProgramLoad], Awaitable[None]]

_NODES: Final = 3
_RECOVERY_SECONDS: Final = 2.0
_SHUTDOWN_POLL_SECONDS: Final = 0.05


async def no_fault(_driver: ScenarioDriver, load: ProgramLoad) -> None:
    await load.run_round()


async def node_restarts(driver: ScenarioDriver, load: ProgramLoad) -> None:
    async def restart() -> None:
        node = driver.choose.choice(driver.nodes)
        end = driver.choose.choice((driver.kill, driver.power_loss, driver.stop))
        end(node)
        while node in driver.cluster.servers:  # noqa: ASYNC110 - a shutdown has no event.
            await asyncio.sleep(_SHUTDOWN_POLL_SECONDS)
        await driver.pause(0.0, 1.0)

    await _run_round_with(driver, load, restart, Disruption.RESTART)


async def node_returns_stale(driver: ScenarioDriver, load: ProgramLoad) -> None:
    """Queues change while a node is down, and new clients reach it just before its peers do."""
    load.model.disruption.change(Disruption.RESTART)
    node = driver.choose.choice(driver.nodes)
    driver.kill(node)
    await load.change_queues()
    driver.cut(node, driver.others(node))
    driver.restart(node)
    await driver.check_recovery(node)
    driver.cluster.loop.call_later(draw_pause(driver.choose), driver.heal)
    await load.run_round(node)


async def majority_restarts(driver: ScenarioDriver, load: ProgramLoad) -> None:
    async def restart() -> None:
        survivor = await driver.leader()
        first, second = driver.others(survivor)
        driver.kill(first, second)
        await driver.pause(min(TIMEOUTS), max(TIMEOUTS) + 1)
        # With only one node back, the survivor is elected if it has uncommitted entries, and commits them.
        driver.restart(first)
        await driver.pause(0.0, 2.0)

    await _run_round_with(driver, load, restart, Disruption.OUTAGE)


async def connections_reset(driver: ScenarioDriver, load: ProgramLoad) -> None:
    async def reset() -> None:
        for host in PROGRAM_HOSTS * 3:
            driver.reset(host, driver.nodes)
            await asyncio.sleep(draw_pause(driver.choose))

    await _run_round_with(driver, load, reset, Disruption.RESTART)


async def program_is_cut_off(driver: ScenarioDriver, load: ProgramLoad) -> None:
    """Another client takes the jobs that the program holds."""

    async def cut() -> None:
        driver.cut(PROGRAM_HOSTS[0], driver.nodes)
        await together([driver.pause(min(TIMEOUTS), 2 * max(TIMEOUTS)), load.drain_jobs()])

    await _run_round_with(driver, load, cut, Disruption.OUTAGE)


async def _run_round_with(
    driver: ScenarioDriver, load: ProgramLoad, fault: Callable[[], Awaitable[None]], disruption: Disruption
) -> None:
    async def inject() -> None:
        burst = BURST_SECONDS * driver.choose.randrange(BURSTS)
        sign = driver.choose.choice((-1, 1))
        await asyncio.sleep(abs(burst + sign * draw_pause(driver.choose)))
        load.model.disruption.change(disruption)
        await fault()
        driver.heal()

    await together([load.run_round(), inject()])


class ProgramPlan(NamedTuple):
    """The fault of each round, which the seed shuffles, and the activities from which programs draw."""

    rounds: tuple[RoundFault, ...] = (
        no_fault,
        no_fault,
        node_restarts,
        node_returns_stale,
        majority_restarts,
        majority_restarts,
        connections_reset,
        program_is_cut_off,
    )
    activities: tuple[Activity, ...] = ACTIVITIES


def run_programs(seed: int, plan: ProgramPlan | None = None, *, table: bool = False) -> SimResult:
    """Run one seed. The result has the first violation of each rule, and with `table` the events."""
    plan = plan or ProgramPlan()
    with simulation(seed, table=table) as loop, collecting_warnings():
        setup = ClusterSetup(has_users=seed % 2 == 0)
        cluster = SimCluster(loop, seed, nodes=_NODES, clients=0, groups=_NODES, setup=setup)
        cluster.monitor.has_queue_models = False
        cluster.start()
        load = ProgramLoad(cluster, generator(seed, "programs"), plan.activities)
        driver = ScenarioDriver(cluster, generator(seed, "restarts"))
        rounds = watched(loop.create_task(_run_rounds(driver, load, plan)))
        seconds = 3 * HANG_SECONDS * len(plan.rounds)
        work = partial(wait_until, loop, "the programs", seconds, rounds.done)
        fatal = violations_of(loop, work, cluster.monitor.violations)
        counters = {
            "operations": len(load.model.messages),
            "faults": sum(fault is not no_fault for fault in plan.rounds),
            **setup.counters(),
            **dict(sorted(load.counters.items())),
        }
        return SimResult.of(loop, seed, _NODES, [*load.model.violations.values(), *fatal], counters)


async def _run_rounds(driver: ScenarioDriver, load: ProgramLoad, plan: ProgramPlan) -> None:
    await driver.cluster.create_users(load.grants)
    await load.create_queues()
    for fault in driver.choose.sample(plan.rounds, len(plan.rounds)):
        await asyncio.sleep(_RECOVERY_SECONDS)
        load.model.disruption.change(Disruption.NONE)
        await asyncio.sleep(2 * BURST_SECONDS)
        driver.cluster.loop.record(f"a round begins: {fault.__name__}")
        await fault(driver, load)
    await load.read_back()
