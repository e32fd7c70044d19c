"""The simulator's workload of plain programs, which use the client as the README does and keep its defaults.

The other workloads name the options that they need, and their checkers excuse whatever those options explain.
So they cannot see that a default gives messages up. These programs are judged by their results alone
(`ProgramResults`), while their database has outages and their consumers stay away.

    orders      `receive`, and `nack` while the database is down
    mails       the same with `consumer()`
    accounts    ordered by key, with an operator who redrives whatever is dead
    events      has `retain_seconds`; `default` and a named subscription stay away for longer
    sales       a log of two partitions with repeated dedup ids, which a reader adds up
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq.base.ids import METADATA_GROUP
from raftq.base.text.quantities import counted
from raftq.client.message import Message
from raftq.sim.checks.feature_coverage import PLAIN
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.workloads.main_workload import EXPECTED_OF_CONSUMERS
from raftq.sim.workloads.side_load import SideLoad, watched

ORDERS: Final = "plain.orders"
MAILS: Final = "plain.mails"
ACCOUNTS: Final = "plain.accounts"
EVENTS: Final = "plain.events"
SALES: Final = "plain.sales"
BILLING: Final = "billing"
"""The named subscription of `EVENTS`."""

_KEYS: Final = (b"ada", b"bob", b"cy")
_RETAIN_SECONDS: Final = 2.0
_DELAY_SECONDS: Final = (0.0, 0.0, 0.0, 2 * _RETAIN_SECONDS)
_DEDUP_SECONDS: Final = 600.0

_UP_SECONDS: Final = (1.0, 5.0)
_OUTAGE_SECONDS: Final = (1.0, 4.0)
_AWAY_SECONDS: Final = (5.0, 14.0)
"""The longest outlast the retention and the pause between a leader's searches for expired messages."""
_SEND_PAUSE_SECONDS: Final = 3.0
_REDRIVE_PAUSE_SECONDS: Final = 8.0
_WAIT_SECONDS: Final = 3.0
_ERROR_PAUSE_SECONDS: Final = 0.5
_POLL_SECONDS: Final = 0.25
_FINISH_SECONDS: Final = 100.0
"""Enough for the default visibility timeout of a lost delivery, and the longest default pause after it."""


class SentMessages:
    """The confirmed messages of one sender, which makes one call at a time."""

    def __init__(self) -> None:
        self.keys: dict[bytes, bytes] = {}
        """The key of each body, in the order of sending."""

    def confirmed(self, body: bytes, key: bytes) -> None:
        self.keys[body] = key


class ProgramResults:
    """What one consumer or reader, named `program`, has made of the messages in `sent`.

    Rules

    1. Every confirmed message is processed. A dead letter does not count, because it needs an operator.
    2. In an ordered queue, the confirmed messages of a key are first processed in the order in which they were sent.
    3. A reader's pass has every confirmed message once.
    """

    def __init__(self, program: str, sent: SentMessages, *, is_ordered: bool = False, is_pass: bool = False) -> None:
        self._program = program
        self._sent = sent
        self._is_ordered = is_ordered
        self._is_pass = is_pass
        self._times: Counter[bytes] = Counter()
        """How often each body was processed, in the order of the first times."""

    def processed(self, body: bytes) -> None:
        self._times[body] += 1

    @property
    def unprocessed(self) -> list[bytes]:
        return [body for body in self._sent.keys if body not in self._times]

    def violations(self) -> Iterator[str]:
        """Yield the first violation of each rule."""
        if unprocessed := self.unprocessed:
            confirmed = counted(len(self._sent.keys), "confirmed message")
            yield f"{self._program} has never processed {len(unprocessed)} of {confirmed}, first {unprocessed[0]!r}"
        if self._is_ordered and (swapped := self._first_swapped(self._times)):
            later, earlier = swapped
            yield f"{self._program} has processed a key out of order: {later!r} before {earlier!r}"
        if self._is_pass and (repeated := [body for body, times in self._times.items() if times > 1]):
            yield f"{self._program} has counted {repeated[0]!r} twice"

    def _first_swapped(self, bodies: Iterable[bytes]) -> tuple[bytes, bytes] | None:
        """A send whose outcome is unknown may be stored at any later time, so only confirmed ones have an order."""
        positions = {body: position for position, body in enumerate(self._sent.keys)}
        latest: dict[bytes, bytes] = {}
        for body in filter(positions.__contains__, bodies):
            key = self._sent.keys[body]
            previous = latest.get(key)
            if previous is not None and positions[previous] > positions[body]:
                return previous, body
            latest[key] = body
        return None


class PlainLoad(SideLoad):
    """Runs the programs. `stretch` lengthens the outages, the absences and the time between them and between sends."""

    name = PLAIN
    queues = (ORDERS, MAILS, ACCOUNTS, EVENTS, SALES)

    def __init__(self, cluster: SimCluster, choose: random.Random, *, stretch: float = 1.0) -> None:
        super().__init__(cluster, choose)
        self._stretch = stretch
        self._numbers = itertools.count()
        self._sent = {queue: SentMessages() for queue in self.queues}
        self._results: list[ProgramResults] = []
        self._is_database_down = False
        self._ending = asyncio.Event()

    async def start(self) -> None:
        self._process, self._client = self._connect()
        await self._process.spawn(self._create())
        self._spawn(self._process, self._run_programs())

    def stop(self) -> None:
        super().stop()
        self._ending.set()

    async def _create(self) -> None:
        client = self._client
        await client.create_queue(ORDERS)
        await client.create_queue(MAILS)
        await client.create_queue(ACCOUNTS, ordering="key")
        await client.create_queue(EVENTS, retain_seconds=_RETAIN_SECONDS)
        await client.subscribe(EVENTS, BILLING)
        await client.create_queue(SALES, retain="log", partitions=2, dedup_window=_DEDUP_SECONDS)

    async def _run_programs(self) -> None:
        """Start the consumers, and send until the end."""
        self._serve(self._keep(partial(self._receive, ORDERS, self._expect(ORDERS))))
        self._serve(self._keep(partial(self._iterate, MAILS, self._expect(MAILS))))
        self._serve(self._keep(partial(self._receive, ACCOUNTS, self._expect(ACCOUNTS))))
        pause = _SEND_PAUSE_SECONDS * self._stretch
        await asyncio.gather(
            *(self._repeat(partial(self._send, queue), pause) for queue in (ORDERS, MAILS, ACCOUNTS)),
            self._repeat(self._send_sale, pause),
            self._repeat(partial(self._client.redrive, ACCOUNTS), _REDRIVE_PAUSE_SECONDS * self._stretch),
            self._fail_database(),
            self._use_events(pause),
        )

    def _expect(self, queue: str, subscription: str = "") -> ProgramResults:
        program = f"the consumer of {queue}" + (f"~{subscription}" if subscription else "")
        results = ProgramResults(program, self._sent[queue], is_ordered=queue == ACCOUNTS)
        self._results.append(results)
        return results

    def _serve(self, consumer: Coroutine[Any, Any, None]) -> None:
        """Run a consumer until its host is killed, after the final check."""
        watched(self._process.spawn(consumer))

    # --- Outages and absences ------------------------------------------------------------------

    def _draw(self, seconds: tuple[float, float]) -> float:
        return self._choose.uniform(*seconds) * self._stretch

    async def _pause(self, seconds: tuple[float, float]) -> None:
        """Sleep for a time in this range, or until the end."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._ending.wait(), self._draw(seconds))

    async def _fail_database(self) -> None:
        await self._pause(_UP_SECONDS)
        while not self._is_ending:
            self.counters["database outages"] += 1
            self._is_database_down = True
            await self._pause(_OUTAGE_SECONDS)
            self._is_database_down = False
            await self._pause(_UP_SECONDS)

    async def _come_and_go(self, turn: Callable[[], Awaitable[object]]) -> None:
        """Run a consumer that is stopped now and then, and stays away for longer than the retention."""
        while not self._is_ending:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._keep(turn), self._draw(_UP_SECONDS))
            self.counters["consumer absences"] += 1
            await self._pause(_AWAY_SECONDS)
        await self._keep(turn)

    async def _keep(self, turn: Callable[[], Awaitable[object]]) -> None:
        """Call `turn` for ever. After an error that faults can cause, the program starts again."""
        while True:
            try:
                await turn()
            except EXPECTED_OF_CONSUMERS:
                await asyncio.sleep(_ERROR_PAUSE_SECONDS)

    # --- Sending -------------------------------------------------------------------------------

    async def _send(self, queue: str) -> None:
        body, key = b"%d" % next(self._numbers), self._choose.choice(_KEYS)
        delay = self._choose.choice(_DELAY_SECONDS) if queue == EVENTS else 0.0
        await self._client.send(queue, body, key=key, delay=delay)
        self._confirmed(queue, body, key)

    async def _send_sale(self) -> None:
        """Send a sale twice. One call does so, because a clock jump between two would end the dedup window."""
        body = b"%d" % next(self._numbers)
        await self._client.send_many(SALES, [body, body], keys=[body, body], dedup_id=[body.decode()] * 2)
        self._confirmed(SALES, body, body)

    def _confirmed(self, queue: str, body: bytes, key: bytes) -> None:
        self._sent[queue].confirmed(body, key)
        self.counters["plain messages confirmed"] += 1

    async def _use_events(self, pause: float) -> None:
        """Send events once retention spares them: at the newest level, and after `default` has been asked for."""
        while not self._has_newest_level():  # noqa: ASYNC110
            await asyncio.sleep(_POLL_SECONDS)
        receive = partial(self._receive, EVENTS, self._expect(EVENTS))
        has_asked = False
        while not has_asked:
            with suppress(*EXPECTED_OF_CONSUMERS):
                await self._client.receive(EVENTS)
                has_asked = True
        self._serve(self._come_and_go(receive))
        self._serve(self._come_and_go(partial(self._iterate, EVENTS, self._expect(EVENTS, BILLING), BILLING)))
        await self._repeat(partial(self._send, EVENTS), pause)

    def _has_newest_level(self) -> bool:
        """`is_upgraded` says nothing of the replicas that are down."""
        cluster = self._cluster
        running = len(cluster.replicas(METADATA_GROUP))
        return 2 * running > len(cluster.nodes) - len(cluster.removed) and cluster.is_upgraded

    # --- Consuming -----------------------------------------------------------------------------

    async def _receive(self, queue: str, results: ProgramResults) -> None:
        for message in await self._client.receive(queue, wait=_WAIT_SECONDS * self._stretch):
            await self._handle(message, results)

    async def _iterate(self, queue: str, results: ProgramResults, subscription: str = "default") -> None:
        async with self._client.consumer(queue, subscription=subscription) as consumer:
            async for message in consumer:
                await self._handle(message, results)

    async def _handle(self, message: Message, results: ProgramResults) -> None:
        if self._is_database_down:
            self.counters["plain messages failed"] += 1
            await message.nack(reason="the database is down")
        else:
            results.processed(message.body)
            await message.ack()

    # --- The final check -----------------------------------------------------------------------

    async def _check_end(self) -> None:
        await self._process.spawn(self._read_sales())
        with suppress(TimeoutError):
            await asyncio.wait_for(self._await_consumers(), _FINISH_SECONDS)
        if violations := [text for results in self._results for text in results.violations()]:
            raise ViolationError("; ".join(violations))

    async def _read_sales(self) -> None:
        results = ProgramResults(f"the reader of {SALES}", self._sent[SALES], is_pass=True)
        async for message in self._client.reader(SALES, follow=False):
            results.processed(message.body)
        self._results.append(results)

    async def _await_consumers(self) -> None:
        """Wait until all is processed. The operator looks once more meanwhile."""
        await self._process.spawn(self._client.redrive(ACCOUNTS))
        while any(results.unprocessed for results in self._results):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_SECONDS)
