"""Runs one seed of the simulator's operator mistakes (`mistakes.py`), on a cluster of 1 to 5 nodes under load."""

from collections.abc import Sequence
from typing import Final

from raftq.base.ids import Micros
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import has_small_budgets, tuning_of
from raftq.sim.deployment.setup import draw_setup
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.loop import MICROS, SimLoop
from raftq.sim.faults.plan import ALL_KINDS, count_faults
from raftq.sim.operators.mistakes import MISTAKES, OperatorMistakes
from raftq.sim.operators.site import SimSite
from raftq.sim.operators.site_load import SiteLoad

__all__ = ["MISTAKES", "MistakeRun", "is_mistake_run"]

NODES: Final = (1, 2, 3, 3, 3, 4, 5, 5)
SECONDS_PER_MISTAKE_MAX: Final = 600


def is_mistake_run(kinds: Sequence[str]) -> bool:
    """Whether `kinds` includes a kind that only a `MistakeRun` can execute."""
    return any(kind in MISTAKES and kind not in ALL_KINDS for kind in kinds)


class MistakeRun:
    """One run. Some nodes bootstrap the cluster, and the others join. With `nodes` 0 the seed picks the size."""

    def __init__(self, loop: SimLoop, seed: int, *, nodes: int, count: int, kinds: Sequence[str]) -> None:
        self._choose = choose = generator(seed, "mistakes")
        self.initial_nodes = nodes or choose.choice(NODES)
        tuning = tuning_of(seed, small_budgets=has_small_budgets(seed))
        self._site = SimSite(loop, seed, tuning, draw_setup(seed))
        """A cluster without the Raft checkers, whose rules the mistakes break on purpose."""
        self._load = SiteLoad(self._site)
        self._mistakes = OperatorMistakes(self._site, self._load, choose)
        self._plan = choose.choices([each for each in MISTAKES if each in kinds], k=count)
        self._upgrade_before = generator(seed, "upgrade").randrange(count or 1)
        self._begun: list[str] = []

    def execute(self) -> None:
        """Make the mistakes, and check that no message was lost. Raises: ViolationError, SimulationError."""
        loop, seconds = self._site.loop, SECONDS_PER_MISTAKE_MAX * (1 + len(self._plan))
        task = loop.create_task(self._play())
        loop.run_until_true(task.done, limit=Micros(seconds * MICROS))
        task.result()

    async def _play(self) -> None:
        site, load, choose = self._site, self._load, self._choose
        names = [f"n{number + 1}" for number in range(self.initial_nodes)]
        initial = choose.choice((1, len(names), choose.randint(1, len(names))))
        site.bootstrap(names[:initial], names[initial:])
        site.start(*names[:initial])
        await load.create(partitions=choose.randint(1, len(names)))
        for name in names[initial:]:
            site.start(name)
            await site.until(f"{name} to join", lambda name=name: name in site.servers)  # type: ignore[misc]
        await site.call("a rebalance", lambda client: client.cluster.rebalance())
        load.start()
        for number, kind in enumerate(self._plan):
            if site.setup.needs_upgrade and number == self._upgrade_before:
                await self._mistakes.settle()
                await site.upgrade()
            await self._mistakes.settle()
            await load.progress()  # Until some more sends are acknowledged.
            site.loop.record(f"mistake: {kind}")
            self._begun.append(kind)
            await getattr(self._mistakes, kind)()
        await self._mistakes.settle()
        await load.progress()
        load.stop()
        await load.check(load.acknowledged)
        await load.check_timers()
        for host in site.nodes:
            for group in site.servers[host].host.groups.values():
                if group.quarantined or not group.raft.may_vote:  # Fatal damage quarantines it.
                    raise ViolationError(f"group {group.group} on {host} cannot vote in the end")

    def counters(self) -> dict[str, int]:
        sends = len(self._load.acknowledged)
        return {"operations": sends, "acknowledged": sends, **count_faults(self._begun), **self._site.setup.counters()}
