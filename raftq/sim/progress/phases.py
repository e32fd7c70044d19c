"""Takes a simulated or real cluster through the phases of a run on slow hardware (the progress mode).

Each phase makes the timed calls of `exercises.py`, and the number of elections is limited throughout.

    start -> [fast: exercises] -> slow: exercises -> [kill a leader: exercises]
          -> fast again -> [30 s later a leader fails]
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from raftq.client.client import AsyncClient
from raftq.sim.checks.replication import ViolationError
from raftq.sim.progress.calls import CallHistory
from raftq.sim.progress.conditions import BODY_BYTES_MIN, Conditions, Cost
from raftq.sim.progress.exercises import CONNECT, DESCRIBE, ONE_COMMIT, Exercise, Small, Ticker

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
