"""Coordinates a load: starts its generators, polls them until every message has arrived, and merges their figures.

    without a backlog   warm-up, measure, drain
    with one            warm-up, fill, measure (until the consumers have caught up, at least), drain

The last phase only collects what is still on its way, so that every message is accounted for.

The load's queues have random names, so no existing queue is touched. They expire, so that a killed run leaves nothing.
"""

import asyncio
import math
import os
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

from raftq.base.task_groups import cancel_all, shielded
from raftq.base.wire import operations as ops
from raftq.bench.load.generator import subscription_name
from raftq.bench.load.generator_protocol import (
    Channel,
    Collect,
    Fill,
    Launcher,
    Measure,
    Outcome,
    Pause,
    Poll,
    Progress,
    Share,
    Start,
    Stop,
    Target,
)
from raftq.bench.load.load_report import BacklogDrain, Report, Second, second_of
from raftq.bench.load.meter import TIMER_SECONDS, Ledger, Tally
from raftq.bench.load.processes import local_processes
from raftq.bench.load.workload import Workload
from raftq.client.client import AsyncClient
from raftq.client.internal.control_requests import ControlRequests
from raftq.client.results import SubscriptionCounts
from raftq.errors import AccessDenied, QueueNotFound, RaftqError, StorageFull, Timeout, UnsupportedVersion

_CONCURRENT_CALLS: Final = 16
_EXPIRES_SECONDS: Final = 60
_REPLICAS: Final = 3
"""The fewest copies of a message in a cluster of at least that many nodes."""

_POLLS_PER_SECOND: Final = 5
_START_SECONDS: Final = 0.2
"""Time for a request to reach every generator."""
_CAUGHT_UP_SECONDS: Final = 0.25
"""Consumers have caught up when no more is left than the producers send in this time."""
_QUIET_SECONDS: Final = 2.0
"""After this long without a delivery, the queues are asked whether they hold the missing messages."""
_REPLY_SECONDS: Final = 60.0
_GENERATORS_BY_DEFAULT_MAX: Final = 8
_KEY_BYTES: Final = 32


async def _check_disks(client: AsyncClient, workload: Workload) -> None:
    """Refuse a load whose backlog cannot fit. Raises: StorageFull."""
    needed = workload.messages_on_disk * workload.message_size
    is_compressed = workload.create_options().get("compression", "none") != "none"
    if not needed or is_compressed or workload.discarding_options:
        return
    try:
        nodes = (await client.status())["nodes"]
    except AccessDenied:
        return
    free = [node["load"]["free_bytes"] for node in nodes if node["load"] is not None]
    if len(free) < len(nodes):
        return  # A node has not reported its disk.
    room = sum(free) // min(len(nodes), _REPLICAS)
    if needed > room:
        raise StorageFull(
            f"the load would store {needed / 1e9:,.1f} GB, and the nodes have room for "
            f"{room / 1e9:,.1f} GB; lower --backlog, --rate or --seconds"
        )


@asynccontextmanager
async def own_queues(client: AsyncClient, workload: Workload) -> AsyncIterator[tuple[str, ...]]:
    """Create the queues and their subscriptions, and delete them however the block ends."""
    prefix = f"bench-load-{secrets.token_hex(6)}"
    names = tuple(f"{prefix}-{number + 1}" for number in range(workload.queues))
    created: list[str] = []

    async def create(name: str) -> None:
        created.append(name)
        try:
            await _create(client, name, workload)
        except RaftqError as error:
            if error.outcome == "not_applied":
                created.remove(name)
            raise
        for number in range(1, workload.subscriptions):
            await client.subscribe(name, subscription_name(number))

    async def delete(name: str) -> None:
        with suppress(QueueNotFound):
            await client.delete_queue(name, force=True)

    await _check_disks(client, workload)
    keeping = asyncio.create_task(_keep(client, created, _expires_seconds(workload)))
    try:
        await _for_each(names, create)
        yield names
    finally:
        await cancel_all([keeping])
        try:
            await _for_each(created, delete)
        except RaftqError as error:
            text = f"the queues {prefix}-* are left; remove them with `raftq queue delete`: {error}"
            raise type(error)(text, outcome=error.outcome) from error


def _expires_seconds(workload: Workload) -> float:
    return float(workload.create_options().get("expires_after") or _EXPIRES_SECONDS)


async def _create(client: AsyncClient, name: str, workload: Workload) -> None:
    """Create a queue that expires, unless the cluster is too old for that."""
    options = workload.create_options()
    expiring = options.copy()
    expiring["expires_after"] = _expires_seconds(workload)
    try:
        await client.create_queue(name, **expiring)
    except UnsupportedVersion as error:
        if "expires_after" not in str(error):
            raise
        await client.create_queue(name, **options)


async def _keep(client: AsyncClient, names: Sequence[str], expires_seconds: float) -> None:
    """Keep the queues from expiring while the run has no consumers. Sends are no use of a queue."""

    async def renew(name: str) -> None:
        with suppress(RaftqError):  # The load itself reports what is wrong.
            await ControlRequests(client).call(ops.RENEW_QUEUE(name=name))

    while True:
        await asyncio.sleep(expires_seconds / 3)
        await _for_each(names, renew)


async def count_messages(client: AsyncClient, names: Sequence[str]) -> SubscriptionCounts:
    """Count the queues' messages in each state, once for each subscription."""
    total = SubscriptionCounts()

    async def count(name: str) -> None:
        nonlocal total
        description = await client.describe_queue(name)
        for partition in description.partitions:
            for counts in partition.subscriptions.values():
                total += counts

    await _for_each(names, count)
    return total


async def _for_each(names: Sequence[str], call: Callable[[str], Awaitable[None]]) -> None:
    """Make a few calls at a time. Calls that have begun are completed even if this is cancelled."""
    for first in range(0, len(names), _CONCURRENT_CALLS):
        group = names[first : first + _CONCURRENT_CALLS]
        calls = asyncio.gather(*map(call, group), return_exceptions=True)
        try:
            await shielded(calls)
        finally:
            results = await calls
        for result in results:
            if result is not None:
                raise result


def default_generators() -> int:
    """Half of this machine's cores, because the nodes may need the others; but one for each role."""
    return min(max(len(os.sched_getaffinity(0)) // 2, 2), _GENERATORS_BY_DEFAULT_MAX)


async def run_load(
    workload: Workload,
    target: Target,
    *,
    launcher: Launcher = local_processes,
    generators: int | None = None,
    on_second: Callable[[Second], None] = lambda _: None,
    prepared: tuple[str, ...] | None = None,
) -> Report:
    """Run the workload on queues of its own, or on empty ones that the caller has `prepared`.

    Raises: RaftqError if the cluster refuses the load, or if a generator fails.
    """
    count = min(generators or default_generators(), workload.all_producers + workload.all_consumers)
    async with target.client() as client, nullcontext(prepared) if prepared else own_queues(client, workload) as queues:
        if workload.queue_options.get("encrypted"):
            keys = dict.fromkeys(queues, secrets.token_bytes(_KEY_BYTES))
            target = replace(target, options={**target.options, "encryption_keys": keys})
        shares = [Share(workload, target, queues, number, count) for number in range(count)]
        async with launcher(shares) as channels:
            timeline = _Timeline(workload, on_second)
            return await _Coordinator(shares[0], client, channels, timeline).run()


class _Timeline:
    """Sums the generators' tallies, in total and for each second."""

    def __init__(self, workload: Workload, on_second: Callable[[Second], None]) -> None:
        self.total = Tally()
        self.seconds: list[Second] = []
        self._workload = workload
        self._on_second = on_second
        self._current = Tally()
        self._origin: float | None = None
        """The beginning of the first phase."""
        self._aligned_to = self._began = time.monotonic()
        self._phases: list[tuple[float, str]] = []
        """Each with its beginning, in that order."""

    @property
    def backlog(self) -> int:
        expected = self.total.sent.messages * self._workload.subscriptions
        return max(expected - self.total.received.messages, 0)

    def add(self, tally: Tally) -> None:
        self.total.add(tally)
        self._current.add(tally)

    def begin(self, phase: str, at: float) -> None:
        """Cut the current second short, and count full seconds from `at`."""
        self.end_second()
        self._aligned_to = self._began = at
        if self._origin is None:
            self._origin = at
        self.announce(phase, at)

    def announce(self, phase: str, at: float) -> None:
        """The seconds that begin from `at` on belong to this phase."""
        self._phases.append((at, phase))

    async def until_next_poll(self) -> None:
        """End the current second if it is over, and then wait. A poll falls on each full second."""
        elapsed = time.monotonic() - self._aligned_to
        if math.floor(elapsed) > math.floor(self._began - self._aligned_to):
            self.end_second(even_if_idle=True)
        due = self._aligned_to + (math.floor(elapsed * _POLLS_PER_SECOND) + 1) / _POLLS_PER_SECOND
        await asyncio.sleep(due - time.monotonic() + TIMER_SECONDS)  # A timer may fire that much early.

    def end_second(self, *, even_if_idle: bool = False) -> None:
        now, tally = time.monotonic(), self._current
        is_shown = even_if_idle or tally.sent.messages or tally.received.messages or tally.failed
        if is_shown and self._origin is not None:
            phase = next(phase for at, phase in reversed(self._phases) if at <= self._began)
            second = second_of(
                tally, second=now - self._origin, phase=phase, seconds=now - self._began, backlog=self.backlog
            )
            self.seconds.append(second)
            self._on_second(second)
        self._began, self._current = now, Tally()


class _Found(NamedTuple):
    """The acknowledged messages that were neither received nor lost."""

    unreceived: int
    discarded: int


class _Coordinator:
    """Leads the generators through one run."""

    def __init__(self, share: Share, client: AsyncClient, channels: Sequence[Channel], timeline: _Timeline) -> None:
        self._workload = share.workload
        self._queues = share.queues
        self._timeout = share.target.timeout
        self._client = client
        self._channels = channels
        self._timeline = timeline

    async def run(self) -> Report:
        await self._poll_until(lambda progress: progress.is_ready)
        drain = None
        if self._workload.backlog:
            drain = await self._run_with_backlog()
        else:
            await self._run_steadily()
        outcomes: list[Outcome] = await self._ask(Stop())
        self._timeline.end_second()
        return await self._report(outcomes, drain)

    async def _run_steadily(self) -> None:
        workload, start = self._workload, _soon()
        begin = start + workload.warm_up
        end = begin + workload.seconds
        self._timeline.begin("warm-up", start)
        self._timeline.announce("measure", begin)
        self._timeline.announce("drain", end)
        await self._ask(Start(start, Measure(begin, end)))
        await self._finish_sending(end)

    async def _run_with_backlog(self) -> BacklogDrain | None:
        """Return the figures of the backlog's drain, or None without consumers."""
        workload = self._workload
        if workload.warm_up:
            await self._warm_up()
        await self._ask(Pause())
        measure = await (self._build_backlog() if workload.is_catch_up else self._store_backlog())
        drain = await self._measure_drain(measure.begin) if workload.consumers else None
        if drain is not None and not workload.producers:
            await self._ask(measure._replace(end=time.monotonic()))
            if drain.has_caught_up:  # A duplicate may have been counted in place of the last message.
                await self._drain()
            return drain
        seconds = workload.seconds
        if drain is not None:
            # The producers must learn of the end before it comes.
            seconds = max(seconds + (drain.seconds if workload.is_catch_up else 0), _soon() - measure.begin)
            drain = drain._replace(measured_seconds=seconds)
        end = measure.begin + seconds
        self._timeline.announce("drain", end)
        await self._ask(measure._replace(end=end))
        await self._finish_sending(end)
        return drain

    async def _warm_up(self) -> None:
        start = _soon()
        end = start + self._workload.warm_up
        self._timeline.begin("warm-up", start)
        await self._ask(Start(start, Measure(end=end)))
        await self._finish_sending(end)

    async def _store_backlog(self) -> Measure:
        """Store the backlog at full speed, and then start the producers and the measurement."""
        self._timeline.begin("fill", time.monotonic())
        await self._ask(Fill())
        await self._poll_until(lambda progress: progress.is_ready)
        measure = Measure(begin=_soon())
        self._timeline.begin("measure", measure.begin)
        await self._ask(Start(measure.begin, measure))
        return measure

    async def _build_backlog(self) -> Measure:
        """Start the producers, and the measurement once they have built the backlog. Raises: RaftqError."""
        workload, timeline, start = self._workload, self._timeline, _soon()
        failed_before = timeline.total.failed
        timeline.begin("fill", start)
        await self._ask(Start(start, Measure(timed_from=start)))
        while timeline.backlog < workload.backlog * workload.subscriptions:
            if timeline.total.failed > failed_before:  # Otherwise a cluster that is down would be awaited forever.
                raise RaftqError(f"the backlog was not built, because sends failed with {timeline.total.failure}")
            await timeline.until_next_poll()
            await self._ask(Poll())
        measure = Measure(begin=_soon(), timed_from=start)
        await self._ask(measure)
        await asyncio.sleep(measure.begin - time.monotonic())
        await self._ask(Poll())
        timeline.begin("measure", measure.begin)
        return measure

    async def _measure_drain(self, begin: float) -> BacklogDrain:
        """Wait until the consumers have caught up, or the backlog has not shrunk for the length of a timeout."""
        workload, timeline = self._workload, self._timeline
        sent, received = timeline.total.sent, timeline.total.received
        backlog = timeline.backlog + received.measured_messages - sent.measured_messages * workload.subscriptions
        lowest, lowest_at = backlog, begin
        has_caught_up = False
        while not has_caught_up and time.monotonic() < lowest_at + self._timeout + workload.transit_seconds:
            await timeline.until_next_poll()
            await self._ask(Poll())
            left = timeline.backlog - await self._count_removed()
            now = time.monotonic()
            if left < lowest:
                lowest, lowest_at = left, now
            # What is left may only be the newest of the messages that were sent since the beginning.
            newest_seconds = _CAUGHT_UP_SECONDS + workload.transit_seconds
            newest_share = newest_seconds / max(now - begin, newest_seconds)
            has_caught_up = left <= sent.measured_messages * workload.subscriptions * newest_share
        has_last_delivery = has_caught_up and received.last_at > begin
        seconds = (received.last_at if has_last_delivery else time.monotonic()) - begin
        return BacklogDrain(
            backlog=backlog,
            has_caught_up=has_caught_up,
            seconds=seconds,
            received_per_second=received.measured_messages / seconds,
            measured_seconds=seconds,
        )

    async def _count_removed(self) -> int:
        """Count the messages that the queues' options have kept from ever being delivered."""
        if not self._workload.discarding_options:
            return 0
        counts = await count_messages(self._client, self._queues)
        return counts.dead + counts.discarded

    async def _finish_sending(self, end: float) -> None:
        await self._poll_until(lambda progress: progress.has_sent and time.monotonic() >= end)
        if self._workload.consumers:
            await self._drain()

    async def _ask(self, request: object) -> list[Any]:
        """Send the request to every generator, and return their replies."""
        seconds = _REPLY_SECONDS + self._timeout
        try:
            async with asyncio.timeout(seconds):
                for channel in self._channels:
                    await channel.send(request)
                replies = [await channel.receive() for channel in self._channels]
        except TimeoutError as error:
            raise Timeout(f"a generator of the load was silent for {seconds:g} s") from error
        for reply in replies:
            if isinstance(reply, RaftqError):
                raise reply
            self._timeline.add(reply.tally)
        return replies

    async def _poll_until(self, is_done: Callable[[Progress], bool]) -> None:
        while not all(map(is_done, await self._ask(Poll()))):
            await self._timeline.until_next_poll()

    async def _drain(self) -> None:
        """Wait until every message has arrived, the queues are empty, or the time is up."""
        workload, timeline = self._workload, self._timeline
        delivered_at = time.monotonic()
        deadline = delivered_at + max(workload.seconds, self._timeout) + workload.transit_seconds
        while time.monotonic() < deadline:
            if not timeline.backlog and not self._missing(await self._ask(Collect())):
                return
            if time.monotonic() > delivered_at + _QUIET_SECONDS:
                if not (await count_messages(self._client, self._queues)).depth:
                    return
                delivered_at = time.monotonic()
            await timeline.until_next_poll()
            if any(progress.tally.received.messages for progress in await self._ask(Poll())):
                delivered_at = time.monotonic()

    def _missing(self, outcomes: Sequence[Outcome]) -> int:
        return _merged(outcomes).missing(self._workload.subscriptions)

    async def _find(self, missing: int) -> _Found:
        """Ask the queues what has become of the missing messages."""
        if not missing:
            return _Found(unreceived=0, discarded=0)
        counts = await count_messages(self._client, self._queues)
        # Without quorum acks, a message is acknowledged before it counts.
        if counts.depth < missing:
            await asyncio.sleep(_QUIET_SECONDS)
            counts = await count_messages(self._client, self._queues)
        unreceived = min(counts.depth, missing)
        removed = await self._count_removed()
        return _Found(unreceived=unreceived, discarded=min(removed, missing - unreceived))

    async def _report(self, outcomes: Sequence[Outcome], drain: BacklogDrain | None) -> Report:
        workload, total, ledger = self._workload, self._timeline.total, _merged(outcomes)
        missing = ledger.missing(workload.subscriptions)
        found = await self._find(missing)
        seconds = drain.measured_seconds if drain else workload.seconds
        return Report(
            workload=workload,
            sent=ledger.sent,
            received=ledger.received,
            lost=missing - found.unreceived - found.discarded,
            unreceived=found.unreceived,
            discarded=found.discarded,
            duplicated=ledger.duplicated,
            reordered=ledger.reordered,
            failed=total.failed,
            failure=total.failure,
            unsent=total.unsent,
            sent_per_second=total.sent.measured_messages / seconds,
            received_per_second=total.received.measured_messages / seconds,
            drain=drain,
            acknowledge=total.sent.latency,
            receive=total.received.latency,
            strains=tuple(outcome.strain for outcome in outcomes),
            timeline=tuple(self._timeline.seconds),
        )


def _soon() -> float:
    """Return the earliest time of which every generator can be told before it comes."""
    return time.monotonic() + _START_SECONDS


def _merged(outcomes: Sequence[Outcome]) -> Ledger:
    ledger = Ledger()
    for outcome in outcomes:
        ledger.add(outcome.ledger)
    return ledger
