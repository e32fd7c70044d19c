"""Runs the simulator's leak check for one seed.

It repeats rounds of churn without faults, measures objects and files after each, and reports what keeps
growing.
"""

import asyncio
from collections import defaultdict
from functools import partial
from typing import Final, NamedTuple

from raftq.base.limits import KIB, SECOND
from raftq.log.host.tuning import Tuning
from raftq.log.storage import sizes
from raftq.sim.ageing.bounds import shortened
from raftq.sim.ageing.churn import KINDS, Churn
from raftq.sim.ageing.sizes import ProcessSizes, growing
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import RESERVE_BYTES, SimCluster
from raftq.sim.deployment.setup import ClusterSetup
from raftq.sim.environment.entropy import generator
from raftq.sim.run import SimResult, simulation, violations_of

_PAUSE_SECONDS: Final = 1.5
_ROUND_SECONDS_MAX: Final = 60
_REPORTED_MAX: Final = 12
_TUNING: Final = Tuning(
    snapshot_entries=10,
    live_batches=50,
    log_entries=1_000,
    retention_us=SECOND // 2,
    expire_us=SECOND // 2,
    sizes=sizes.Sizes(segment_bytes_first=16 * KIB, segment_bytes_max=16 * KIB, reserve_bytes=RESERVE_BYTES),
)


class AgeingPlan(NamedTuple):
    """The settings of one run. What still grows after `rounds` may level off until `rounds_max`."""

    kinds: tuple[str, ...] = KINDS
    """The kinds of churn in each round. Each is a method of `Churn`."""
    nodes: int = 1
    groups: int = 1
    has_users: bool = False
    has_old_messages: bool = True
    """Whether each kind of queue keeps a dead letter, and one has a message that is delayed for a year."""
    rounds: int = 32
    rounds_max: int = 128


def draw_plan(seed: int) -> AgeingPlan:
    choose = generator(seed, "ageing")
    nodes, groups = choose.choice((1, 3, 3)), choose.choice((1, 2))
    return AgeingPlan(KINDS, nodes, groups, has_users=seed % 2 == 0)


def run_ageing(seed: int, plan: AgeingPlan | None = None, *, table: bool = False) -> SimResult:
    """Run one seed, which draws the plan unless it is given. With `table`, the trace keeps the events."""
    plan = plan or draw_plan(seed)
    # `shortened` lowers the bounds on caches and histories, so that a short run reaches them.
    with shortened(), simulation(seed, table=table) as loop:
        setup = ClusterSetup(plan.has_users)
        cluster = SimCluster(loop, seed, nodes=plan.nodes, clients=1, groups=plan.groups, tuning=_TUNING, setup=setup)
        cluster.monitor.has_queue_models = False
        cluster.start()
        run = _AgeingRun(cluster, seed, plan)
        work = partial(loop.run_until_complete, run.execute())
        violations = violations_of(loop, work, cluster.monitor.violations)
        counters = {"operations": run.rounds * len(plan.kinds), **setup.counters()}
        return SimResult.of(loop, seed, plan.nodes, violations, counters)


class _AgeingRun:
    def __init__(self, cluster: SimCluster, seed: int, plan: AgeingPlan) -> None:
        self.rounds = 0
        self._cluster, self._plan = cluster, plan
        self._choose = generator(seed, "churn")
        self._process, outside = cluster.machine(cluster.clients[0]).start()
        self._churn = self._process.call(Churn, cluster, outside)
        self._history = defaultdict[str, list[ProcessSizes]](list)

    async def execute(self) -> None:
        await self._process.spawn(self._churn.prepare(has_old_messages=self._plan.has_old_messages))
        await self._churn_until(self._plan.rounds)
        found = self._growing()
        while found and self.rounds < self._plan.rounds_max:
            await self._churn_until(self.rounds + self._plan.rounds // 2)
            found = {key: words for key, words in self._growing().items() if key in found}
        if found:
            raise ViolationError(self._describe(found))
        if self._plan.has_old_messages:
            await self._process.spawn(self._churn.check_old_messages())

    async def _churn_until(self, rounds: int) -> None:
        kinds = self._plan.kinds
        while self.rounds < rounds:
            self.rounds += 1
            async with asyncio.timeout(_ROUND_SECONDS_MAX):
                for kind in self._choose.sample(kinds, len(kinds)):
                    await self._process.spawn(getattr(self._churn, kind)(f"{kind}{self.rounds:04}"))
            await asyncio.sleep(_PAUSE_SECONDS)
            self._measure(self._process.name, self._churn.roots())
            for name, node in self._cluster.servers.items():
                self._measure(name, {"node": node})

    def _measure(self, host: str, roots: dict[str, object]) -> None:
        machine, found = self._cluster.machine(host), ProcessSizes()
        found.add_objects(roots | {"scheduled": self._cluster.loop.work_of(machine.process)})
        found.add_files(machine.disk)
        self._history[host].append(found)

    def _growing(self) -> dict[tuple[str, str], float]:
        """Return the growth per round, by host and name, in words: references, or eight bytes each."""
        return {
            (host, name): words for host, history in self._history.items() for name, words in growing(history).items()
        }

    def _describe(self, found: dict[tuple[str, str], float]) -> str:
        """Describe what grows. Short paths come first, because a table that grows makes all below it grow."""
        paths = {(host, name): self._history[host][-1].paths[name] for host, name in found}
        first = sorted(found, key=lambda key: paths[key].count("."))[:_REPORTED_MAX]
        return f"still growing after {self.rounds} rounds: " + "; ".join(
            f"{name.rpartition(':')[2]} of {host} ({paths[host, name]}) by {found[host, name]:.0f} words a round"
            for host, name in first
        )
