"""Takes a simulated or real cluster through the phases of a run on slow hardware (the progress mode).

Each phase makes the timed calls of `exercises.py`, and the number of elections is limited throughout.

    start -> [fast: exercises] -> slow: exercises -> [kill a leader: exercises]
          -> fast again -> [30 s later a leader fails]

`SimTestbed` is a simulated cluster whose links, disks and processes can be made slow. The fleet mode uses it too.
"""

import asyncio
import collections
import itertools
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from raftq.base.ids import Micros
from raftq.client.client import AsyncClient
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.cluster_setup import OPEN, ClusterSetup
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.hardware import CpuThrottle
from raftq.sim.environment.sim_network import Fabric
from raftq.sim.environment.tcp_stream import SimSlowLink
from raftq.sim.environment.virtual_loop import MICROS, SimLoop
from raftq.sim.progress.conditions import BODY_BYTES_MIN, Conditions, Cost, bytes_per_second
from raftq.sim.progress.exercises import CONNECT, DESCRIBE, ONE_COMMIT, CallHistory, Exercise, Small, Ticker

Outcome = TypeVar("Outcome")

MAIN: Final = "c1"
BYSTANDER: Final = "c2"
"""The client hosts."""

START: Final = Cost(trips=0, commits=40)
"""Bootstrap, the groups' files and their first elections, with many syncs one after the other."""

ELECTIONS_MAX: Final = 2
"""The elections, and likewise the transfers, that a group may have at the start, when it becomes slow, or when
a leader dies.
"""

SLOW_SECONDS_MIN: Final = 30
RECOVERY_SECONDS: Final = 30
POLL_SECONDS: Final = 0.25
FAILURE_SECONDS: Final = 5
FAILOVER_SECONDS: Final = {"kill": 0.5, "freeze": 1.25, "cut": 1.25, "stall": 1.25}
"""The longest that a send may take across each failure of a leader, on fast hardware."""

STALLED_SYNCS = 1_000


class TermCounts(NamedTuple):
    """The terms that a group has begun, by their cause."""

    elections: int = 0
    transfers: int = 0


class Testbed(Protocol):
    """A cluster and two client hosts, which can be made slow."""

    def start(self) -> None: ...
    def slow_down(self) -> None: ...
    def speed_up(self) -> None: ...
    def fail(self, node: str, failure: str) -> None:
        """Kill or cut off a node until `heal`, or freeze it or its disk for `FAILURE_SECONDS`."""

    def heal(self) -> None: ...
    async def leaders(self) -> dict[int, str]: ...
    async def terms(self) -> dict[int, TermCounts]: ...
    def new_client(self, host: str, timeout: float) -> AsyncClient: ...
    def spawn(self, host: str, work: Coroutine[Any, Any, Outcome]) -> "asyncio.Future[Outcome]": ...


async def until(what: str, seconds: float, predicate: Callable[[], Awaitable[bool]]) -> None:
    """Wait until `predicate` is true. Raises: ViolationError after `seconds`."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + seconds
    while not await predicate():
        if clock() > deadline:
            raise ViolationError(f"timed out after {seconds:.1f} s waiting for {what}")
        await asyncio.sleep(POLL_SECONDS)


class ProgressPhases:
    """Takes a testbed through one run. Bounds follow from `calls.conditions`."""

    def __init__(
        self, testbed: Testbed, calls: CallHistory, choose: random.Random, kinds: Sequence[type[Exercise]]
    ) -> None:
        self.worst = TermCounts()
        """The most of each that a group had while it was slow, without its first election."""
        self._testbed = testbed
        self._calls = calls
        self._conditions = calls.conditions
        self._choose = choose
        self._exercises = [kind(calls, partial(testbed.new_client, MAIN)) for kind in kinds]
        self._ticker = Ticker(calls, partial(testbed.new_client, BYSTANDER))
        self._prober = _Prober(calls, partial(testbed.new_client, BYSTANDER))
        self._at_onset: dict[int, TermCounts] | None = None
        """None while nothing is slow."""
        self._allowed = ELECTIONS_MAX

    async def run(self, fast: Conditions, prepare: Callable[[], Awaitable[None]] | None = None) -> None:
        """Run all phases. `fast` gives the time limits after the slowness. `prepare` runs once the nodes are up.

        Raises: ViolationError.
        """
        conditions, testbed = self._conditions, self._testbed
        if not conditions.onset:
            self._slow_down({})
        testbed.start()
        starting = until("the nodes to start", conditions.bound(START), self._is_up)
        await self._finish(asyncio.ensure_future(starting))
        if prepare is not None:
            await self._finish(asyncio.ensure_future(prepare()))
        await self._finish(testbed.spawn(BYSTANDER, self._create_queues()))
        if conditions.onset:
            await self._finish(testbed.spawn(MAIN, self._perform(conditions.onset)))
            self._slow_down(await testbed.terms())
        ticking = testbed.spawn(BYSTANDER, self._ticker.perform())
        await self._finish(testbed.spawn(MAIN, self._perform(SLOW_SECONDS_MIN)), ticking)
        if conditions.ending == "kill":
            testbed.fail(await self._leader_of(self._ticker), "kill")
            self.expect_elections()
            await self._finish(testbed.spawn(MAIN, self._perform(0)), ticking)
        self._ticker.is_stopping = True
        await self._finish(ticking)
        self._at_onset = None
        testbed.speed_up()
        testbed.heal()
        if conditions.ending.startswith("recover-"):
            self._calls.excuse(conditions.bound(ONE_COMMIT))
            self._calls.conditions = fast
            await self._fail_over(conditions.ending.removeprefix("recover-"))

    def expect_elections(self) -> None:
        """Allow for the loss of a node, from now on."""
        self._allowed += ELECTIONS_MAX
        self._calls.expect_elections()

    def _slow_down(self, terms: dict[int, TermCounts]) -> None:
        self._at_onset = terms
        self._testbed.slow_down()
        self._calls.ended.clear()
        self._calls.expect_elections()

    async def _is_up(self) -> bool:
        return len(await self._testbed.leaders()) > self._conditions.groups

    async def _create_queues(self) -> None:
        client = self._ticker.new_client(self._calls.timeout(START))
        await self._calls.timed("connect", CONNECT, client.connect())
        for exercise in (*self._exercises, self._ticker, self._prober):
            await exercise.create(client, exercise.queue)
        await self._calls.timed("close", ONE_COMMIT, client.close())

    async def _perform(self, seconds_min: float) -> None:
        """Perform each exercise once, in random order, and wait until `seconds_min` have passed."""
        clock = asyncio.get_running_loop().time
        end = clock() + seconds_min
        for exercise in self._choose.sample(self._exercises, len(self._exercises)):
            await exercise.perform()
        await asyncio.sleep(end - clock())

    async def _leader_of(self, exercise: Exercise) -> str:
        describing = exercise.client.describe_queue(exercise.queue)
        timed = self._calls.timed("describe_queue", DESCRIBE, describing)
        group = (await self._testbed.spawn(BYSTANDER, timed)).partitions[0].group
        return (await self._testbed.leaders()).get(group, "n1")

    async def _fail_over(self, failure: str) -> None:
        """After a fast period under light load, a send must get past a failed leader as usual."""
        testbed, prober = self._testbed, self._prober
        ticking = testbed.spawn(BYSTANDER, self._ticker.perform())
        await self._finish(asyncio.ensure_future(asyncio.sleep(RECOVERY_SECONDS)), ticking)
        self._ticker.is_stopping = True
        await ticking
        await testbed.spawn(BYSTANDER, prober.perform())
        testbed.fail(await self._leader_of(prober), failure)
        self._calls.excuse(FAILURE_SECONDS)
        await testbed.spawn(BYSTANDER, prober.send("failover", BODY_BYTES_MIN, ONE_COMMIT))
        if (seconds := self._calls.ended[-1].seconds) > FAILOVER_SECONDS[failure]:
            raise ViolationError(
                f"failover ({failure}) took {seconds:.2f} s after {RECOVERY_SECONDS} fast seconds; "
                f"its bound is {FAILOVER_SECONDS[failure]} s"
            )
        testbed.heal()
        await testbed.spawn(BYSTANDER, prober.receive_and_ack("receive", ONE_COMMIT))

    async def _finish(self, work: "asyncio.Future[None]", *others: "asyncio.Future[None]") -> None:
        """Wait until the work ends, or one of the others fails, or a group has too many terms."""
        while not work.done():
            done, _ = await asyncio.wait((work, *others), timeout=POLL_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            for each in done:
                each.result()
            await self._check_terms()
        work.result()

    async def _check_terms(self) -> None:
        if self._at_onset is None:
            return
        for group, terms in (await self._testbed.terms()).items():
            before = self._at_onset.get(group, TermCounts(elections=1))
            self.worst = TermCounts(
                max(self.worst.elections, terms.elections - before.elections),
                max(self.worst.transfers, terms.transfers - before.transfers),
            )
            for what, count in self.worst._asdict().items():
                if count > self._allowed:
                    raise ViolationError(
                        f"group {group} had {count} {what} by {self._calls.clock():.1f} s; its bound is {self._allowed}"
                    )


class _Prober(Small):
    """The application that measures a failover."""

    queue = "probes"


class SimTestbed:
    """The `Testbed` of the simulator."""

    def __init__(
        self,
        loop: SimLoop,
        seed: int,
        conditions: Conditions,
        setup: ClusterSetup = OPEN,
        *,
        buffer_bytes: int | None = None,
    ) -> None:
        self.cluster = cluster = SimCluster(
            loop,
            seed,
            nodes=conditions.nodes,
            clients=2,
            groups=conditions.groups,
            setup=setup,
            buffer_bytes=buffer_bytes,
        )
        self._conditions = conditions
        self._choose = generator(seed, "slowness")
        self._throttles = {node: CpuThrottle(loop, cluster.machine(node)) for node in cluster.nodes}
        self._hosts = {host: cluster.machine(host).start() for host in cluster.clients}

    def start(self) -> None:
        self.cluster.start()

    def new_client(self, host: str, timeout: float) -> AsyncClient:
        process, environment = self._hosts[host]
        return process.call(AsyncClient, self.cluster.url_for(host), outside=environment, timeout=timeout)

    def spawn(self, host: str, work: Coroutine[Any, Any, Outcome]) -> "asyncio.Future[Outcome]":
        return self._hosts[host][0].spawn(work)

    async def leaders(self) -> dict[int, str]:
        groups = self.cluster.monitor.highest_term
        return {group: node for group in groups if (node := self.cluster.leader(group))}

    async def terms(self) -> dict[int, TermCounts]:
        highest, handed_over = self.cluster.monitor.highest_term, self.cluster.monitor.handed_over
        transfers = collections.Counter(group for group, term in handed_over if term < highest[group])
        return {group: TermCounts(term - transfers[group], transfers[group]) for group, term in highest.items()}

    def fail(self, node: str, failure: str) -> None:
        cluster, micros = self.cluster, Micros(FAILURE_SECONDS * MICROS)
        cluster.loop.record(failure, node)
        if failure == "kill":
            cluster.kill(node)
        elif failure == "freeze":
            self._throttles[node].block(micros)
        elif failure == "cut":
            cluster.fabric.partition([node], [other for other in cluster.nodes if other != node])
        else:
            cluster.machine(node).disk.stall(micros, times=STALLED_SYNCS)

    def heal(self) -> None:
        self.cluster.fabric.heal()
        self.cluster.end_stalls()
        for node in self.cluster.nodes:
            if not self.cluster.machine(node).is_up:
                self.cluster.restart(node)

    def slow_down(self) -> None:
        cluster, nodes, conditions = self.cluster, self.cluster.nodes, self._conditions
        cluster.loop.record(f"slow: {conditions}")
        self._set_links(conditions)
        if conditions.sync:  # The seconds that a sync takes.
            for node in nodes[: conditions.slow_disks or None]:
                delay = Micros(round(conditions.sync * MICROS))
                cluster.machine(node).disk.slow_down(delay, self._throttles[node].block)
        if gap := round(conditions.gap * MICROS):  # A starved node's pause between bursts of CPU.
            period = round(conditions.cpu_period * MICROS)
            for node in nodes[: conditions.starved or None]:
                self._throttles[node].start_bursts(
                    burst_us=period - gap, gap_us=gap, after_us=self._choose.randrange(period)
                )

    def speed_up(self) -> None:
        cluster = self.cluster
        cluster.loop.record("fast again")
        self._set_links(Conditions())
        for node, throttle in self._throttles.items():
            cluster.machine(node).disk.slow_down(Micros(0), throttle.block)
            throttle.end_bursts()

    def _set_links(self, conditions: Conditions) -> None:
        """Each pair of nodes has a link of its own. A client has one for all nodes."""
        nodes, fabric = self.cluster.nodes, self.cluster.fabric
        for source, target in itertools.permutations(nodes, 2):
            fabric.lines[source, target] = _slow_link(conditions, conditions.mbit, conditions.round_trip)
        for client in self.cluster.clients:
            set_client_link(fabric, conditions, client, nodes)


def set_client_link(fabric: Fabric, conditions: Conditions, host: str, nodes: Iterable[str]) -> None:
    """Give a client host one link in each direction, which it uses for all these nodes."""
    mbit, round_trip = conditions.client_mbit, conditions.client_round_trip
    up, down = _slow_link(conditions, mbit, round_trip), _slow_link(conditions, mbit, round_trip)
    for node in nodes:
        fabric.lines[host, node], fabric.lines[node, host] = up, down


def _slow_link(conditions: Conditions, mbit: float, round_trip: float) -> SimSlowLink:
    return SimSlowLink(
        delay_us=round(round_trip * MICROS / 2),
        bytes_per_second=bytes_per_second(mbit),
        buffer_bytes=conditions.buffer_bytes(mbit, round_trip),
    )
