"""One run of the progress mode.

    start -> [fast: exercises] -> slow: exercises -> [kill a leader: exercises]
          -> [fast for 30 s -> a leader fails] -> compare

A test sets exact conditions, and reads the calls' durations and the elections from the result:

    result = run_progress(1, Conditions(sync=0.5, onset=3), exercises=[Small])
    assert result.is_clean and max(result.seconds("send")) < 5 and result.elections <= 2
"""

import asyncio
import collections
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftq.client.client import AsyncClient
from raftq.ids import METADATA_GROUP, GroupId, Micros, Term
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.loop import MICROS, SimLoop, SimulationError
from raftq.sim.environment.process import Process
from raftq.sim.environment.trace import Trace
from raftq.sim.final import compare, has_converged
from raftq.sim.progress.calls import Call, Calls
from raftq.sim.progress.conditions import BODY_BYTES_MIN, Conditions, Cost, draw_conditions
from raftq.sim.progress.exercises import CONNECT, EXERCISES, ONE_COMMIT, Exercise, Small, Ticker
from raftq.sim.progress.slowness import Slowness
from raftq.sim.run import Result, describe, simulation

START: Final = Cost(trips=0, commits=40)
"""Bootstrap, the groups' files and their first elections, with many syncs one after the other."""

ELECTIONS_MAX: Final = 2
"""What the onset, the start or a leader's death may cost a group; likewise leadership transfers."""

SLOW_SECONDS_MIN: Final = 30
RECOVERY_SECONDS: Final = 30
CONVERGE_SECONDS_MAX: Final = 30
FAILOVER_SECONDS: Final = {"kill": 0.5, "freeze": 1.25, "cut": 1.25, "stall": 1.25}
"""The longest that a send may take across each failure of a leader, on fast hardware."""

FAILURE_MICROS: Final = Micros(5 * MICROS)


@dataclass(frozen=True, slots=True)
class ProgressResult(Result):
    """The outcome of a run, up to its first violation."""

    conditions: Conditions = field(default_factory=Conditions)
    calls: tuple[Call, ...] = field(default=(), repr=False)
    """The calls that ended after the onset."""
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
    conditions = conditions or draw_conditions(generator(seed, "conditions"))
    trace = Trace(keeps_events=table)
    violations: list[str] = []
    with simulation(seed, trace) as loop:
        run = _Run(loop, seed, conditions, exercises)
        try:
            run.execute()
        except (SimulationError, ViolationError) as error:
            found = run.cluster.monitor.violations or [describe(error)]
            violations = [f'{text}; conditions "{conditions}"' for text in found]
        trace.event(loop.now, "", "; ".join(violations) or "clean")
        calls = tuple(run.calls.ended)
        elections, transfers = (max(each.values(), default=0) for each in run.count_terms())
        counters = {
            "operations": len(calls),
            "acknowledged": run.calls.ledger.acknowledged_count,
            "delivered": run.calls.ledger.delivered_count,
            "faults": int(conditions.ending != "none"),
            "elections": elections,
            "transfers": transfers,
            "callbacks": loop.callbacks,
            "milliseconds": loop.now // 1_000,
        }
    return ProgressResult(
        *(seed, conditions.nodes, trace.digest(), tuple(violations), counters, trace.events),
        conditions=conditions,
        calls=calls,
        elections=elections,
        transfers=transfers,
    )


class _Run:
    """The components of a run, and the order of its phases."""

    def __init__(
        self, loop: SimLoop, seed: int, conditions: Conditions, kinds: Sequence[type[Exercise]]
    ) -> None:
        self.loop = loop
        self.conditions = conditions
        self.cluster = SimCluster(
            loop, seed, nodes=conditions.nodes, clients=2, groups=conditions.groups
        )
        self.calls = Calls(conditions, loop.time)
        self._choose = generator(seed, "progress")
        self._slowness = Slowness(self.cluster, generator(seed, "slowness"))
        self._host, self._exercises = self._start_host("c1", kinds)
        self._bystander, (ticker, self._prober) = self._start_host("c2", (Ticker, _Prober))
        assert isinstance(ticker, Ticker)
        self._ticker = ticker
        self._first_terms: dict[GroupId, Term] | None = None
        """Each group's term at the onset."""
        self._last_terms = self.cluster.monitor.highest_term
        """Each group's term now, or at the end of the slowness."""
        self._allowed = ELECTIONS_MAX

    def _start_host(
        self, host: str, kinds: Sequence[type[Exercise]]
    ) -> tuple[Process, list[Exercise]]:
        process, environment = self.cluster.start_client(host)

        def new_client(timeout: float) -> AsyncClient:
            return AsyncClient(self.cluster.url, outside=environment, timeout=timeout)

        return process, [process.call(kind, self.calls, new_client) for kind in kinds]

    def execute(self) -> None:
        """Run all phases. Raises: ViolationError, SimulationError."""
        conditions, cluster = self.conditions, self.cluster
        if not conditions.onset:
            self._begin_slowness()
        cluster.start()
        start = (conditions.fast() if conditions.onset else conditions).bound(START)
        self._finish(self.loop.create_task(self._until("the nodes to start", start, self._is_up)))
        self._finish(self._host.spawn(self._create_queues()))
        if conditions.onset:
            self._finish(self._host.spawn(self._perform(conditions.onset)))
            self._begin_slowness()
        ticking = self._bystander.spawn(self._ticker.perform())
        self._finish(self._host.spawn(self._perform(SLOW_SECONDS_MIN)), ticking)
        killed = self._kill_leader(ticking) if conditions.ending == "kill" else None
        self._ticker.is_stopping = True
        self._finish(ticking)
        self._last_terms = dict(self._last_terms)
        self._slowness.end()
        if killed is not None:
            cluster.restart(killed)
        if conditions.ending.startswith("recover-"):
            self._fail_over(conditions.ending.removeprefix("recover-"))
        for host in cluster.clients:
            cluster.kill_client(host)
        converging = self._until("equal replicas", CONVERGE_SECONDS_MAX, self._has_converged)
        self._finish(self.loop.create_task(converging))
        compare(cluster, self.calls.ledger, self.calls.queues)

    def _begin_slowness(self) -> None:
        self._first_terms = dict(self._last_terms)
        self._slowness.begin(self.conditions)
        self.calls.ended.clear()
        self.calls.expect_elections()

    def _is_up(self) -> bool:
        groups = range(METADATA_GROUP, self.conditions.groups + 1)
        return all(self.cluster.leader(GroupId(group)) for group in groups)

    def _has_converged(self) -> bool:
        return len(self.cluster.serving()) == self.conditions.nodes and has_converged(self.cluster)

    async def _create_queues(self) -> None:
        client = self._ticker.new_client(self.calls.timeout(START))
        await self.calls.timed("connect", CONNECT, client.connect())
        for exercise in (*self._exercises, self._ticker, self._prober):
            await exercise.create(client, exercise.queue)
        await client.close()

    async def _perform(self, seconds_min: float) -> None:
        """Perform each exercise once, in random order, and wait until `seconds_min` have passed."""
        end = self.loop.time() + seconds_min
        for exercise in self._choose.sample(self._exercises, len(self._exercises)):
            self.loop.trace.event(self.loop.now, "", f"exercise {exercise.queue}")
            await exercise.perform()
        await asyncio.sleep(end - self.loop.time())

    def _leader_of(self, queue: str) -> str:
        group = next(iter(self.cluster.servers.values())).metadata.queue(queue).groups[0]
        return self.cluster.leader(group) or self.cluster.nodes[0]

    def _kill_leader(self, ticking: "asyncio.Task[None]") -> str:
        node = self._leader_of(self._ticker.queue)
        self.loop.trace.event(self.loop.now, node, "kill")
        self.cluster.kill(node)
        self._allowed += ELECTIONS_MAX
        self.calls.expect_elections()
        self._finish(self._host.spawn(self._perform(0)), ticking)
        return node

    def _fail_over(self, failure: str) -> None:
        """After a fast period under light load, a send must get past a failed leader as usual."""
        cluster, prober = self.cluster, self._prober
        self.calls.excuse(self.conditions.bound(ONE_COMMIT))
        self.calls.conditions = self.conditions.fast()
        ticking = self._bystander.spawn(self._ticker.perform())
        self._finish(self._bystander.spawn(prober.perform()), ticking)
        self._finish(self.loop.create_task(asyncio.sleep(RECOVERY_SECONDS)), ticking)
        self._ticker.is_stopping = True
        self._finish(ticking)
        self._finish(self._bystander.spawn(prober.perform()))
        node = self._leader_of(prober.queue)
        self.loop.trace.event(self.loop.now, node, failure)
        if failure == "kill":
            cluster.kill(node)
        elif failure == "freeze":
            self._slowness.throttles[node].block(FAILURE_MICROS)
        elif failure == "cut":
            cluster.fabric.partition([node], [other for other in cluster.nodes if other != node])
        else:
            cluster.machine(node).disk.stall(FAILURE_MICROS, times=1_000)
        self.calls.excuse(FAILURE_MICROS / MICROS)
        self._finish(self._bystander.spawn(prober.send("failover", BODY_BYTES_MIN, ONE_COMMIT)))
        if (seconds := self.calls.ended[-1].seconds) > FAILOVER_SECONDS[failure]:
            raise ViolationError(
                f"failover ({failure}) took {seconds:.2f} s after {RECOVERY_SECONDS} fast seconds; "
                f"its bound is {FAILOVER_SECONDS[failure]} s"
            )
        cluster.fabric.heal()
        cluster.end_stalls()
        if failure == "kill":
            cluster.restart(node)
        self._finish(self._bystander.spawn(prober.receive_and_ack("receive", ONE_COMMIT)))

    async def _until(self, what: str, seconds: float, predicate: Callable[[], bool]) -> None:
        deadline = self.loop.time() + seconds
        while not predicate():
            if self.loop.time() > deadline:
                raise ViolationError(f"timed out after {seconds:.1f} s waiting for {what}")
            await asyncio.sleep(0.1)

    def _finish(self, task: "asyncio.Task[object]", *others: "asyncio.Task[None]") -> None:
        """Run until the task ends, or one of the others fails, or a group has too many terms."""
        tasks = (task, *others)
        while not any(each.done() for each in tasks):
            self.loop.run_for(Micros(MICROS // 10))
            self._check_terms()
        for each in tasks:
            if each.done():
                each.result()

    def count_terms(self) -> tuple[collections.Counter[GroupId], collections.Counter[GroupId]]:
        """Each group's elections and leadership transfers while it was slow."""
        elections, transfers = collections.Counter[GroupId](), collections.Counter[GroupId]()
        if self._first_terms is not None:
            for group, last in self._last_terms.items():
                for term in range(self._first_terms.get(group, 1), last):
                    is_transfer = (group, term) in self.cluster.monitor.handed_over
                    (transfers if is_transfer else elections)[group] += 1
        return elections, transfers

    def _check_terms(self) -> None:
        for what, counts in zip(("elections", "transfers"), self.count_terms(), strict=True):
            for group, count in counts.items():
                if count > self._allowed:
                    raise ViolationError(
                        f"group {group} had {count} {what} by {self.loop.time():.1f} s; "
                        f"its bound is {self._allowed}"
                    )


class _Prober(Small):
    """The application that measures a failover."""

    queue = "probes"
