"""Coordinates a load: starts its generators, polls them until every message has arrived, and merges their figures."""

import asyncio
import math
import os
import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Any, Final, NamedTuple

from raftq.bench.load.ledger import Ledger
from raftq.bench.load.meter import Tally
from raftq.bench.load.processes import local_processes
from raftq.bench.load.protocol import Channel, Collect, Launcher, Outcome, Poll, Progress, Share, Start, Stop, Target
from raftq.bench.load.queues import count_messages, own_queues
from raftq.bench.load.report import Report, Second, second_of
from raftq.bench.load.workload import Workload
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError, Timeout

_POLLS_PER_SECOND: Final = 5
_START_SECONDS: Final = 0.2
"""Time for `Start` to reach every generator."""
_QUIET_SECONDS: Final = 2.0
"""After this long without a delivery, the queues are asked whether they hold the missing messages."""
_REPLY_SECONDS: Final = 60.0
_GENERATORS_BY_DEFAULT_MAX: Final = 8
_KEY_BYTES: Final = 32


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
        self._origin = self._began = time.monotonic()
        self._is_filling = True

    @property
    def backlog(self) -> int:
        expected = self.total.sent.messages * self._workload.subscriptions
        return max(expected - self.total.received.messages, 0)

    def add(self, tally: Tally) -> None:
        self.total.add(tally)
        self._current.add(tally)

    def start(self, at: float) -> None:
        self.end_second()
        self._origin = self._began = at
        self._is_filling = False

    async def until_next_poll(self) -> None:
        """End the current second if it is over, and then wait. A poll falls on each full second."""
        elapsed = time.monotonic() - self._origin
        if math.floor(elapsed) > math.floor(self._began - self._origin):
            self.end_second(even_if_idle=not self._is_filling)
        due = self._origin + (math.floor(elapsed * _POLLS_PER_SECOND) + 1) / _POLLS_PER_SECOND
        await asyncio.sleep(due - time.monotonic() + 0.001)  # A timer may fire that much early.

    def end_second(self, *, even_if_idle: bool = False) -> None:
        now, tally = time.monotonic(), self._current
        if even_if_idle or tally.sent.messages or tally.received.messages or tally.failed:
            second = second_of(
                tally, second=now - self._origin, phase=self._phase(), seconds=now - self._began, backlog=self.backlog
            )
            self.seconds.append(second)
            self._on_second(second)
        self._began, self._current = now, Tally()

    def _phase(self) -> str:
        workload, elapsed = self._workload, self._began - self._origin
        if self._is_filling:
            return "fill"
        if elapsed < workload.warm_up:
            return "warm-up"
        return "measure" if elapsed < workload.warm_up + workload.seconds else "drain"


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
        workload = self._workload
        await self._poll_until(lambda progress: progress.is_ready)
        start = time.monotonic() + _START_SECONDS
        self._timeline.start(start)
        await self._ask(Start(start))
        end = start + workload.warm_up + workload.seconds if workload.producers else start
        await self._poll_until(lambda progress: progress.has_sent and time.monotonic() >= end)
        if workload.consumers:
            await self._drain()
        outcomes: list[Outcome] = await self._ask(Stop())
        self._timeline.end_second()
        return await self._report(outcomes, start)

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
        deadline = delivered_at + max(workload.seconds, self._timeout) + workload.hold_seconds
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
        removed = counts.dead + counts.discarded if self._workload.discarding_options else 0
        return _Found(unreceived=unreceived, discarded=min(removed, missing - unreceived))

    async def _report(self, outcomes: Sequence[Outcome], start: float) -> Report:
        workload, total, ledger = self._workload, self._timeline.total, _merged(outcomes)
        missing = ledger.missing(workload.subscriptions)
        found = await self._find(missing)
        receiving_seconds = workload.seconds
        if not workload.producers and total.received.measured_messages == ledger.received > 0:
            receiving_seconds = total.received.last_at - start  # The backlog ran out.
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
            sent_per_second=total.sent.measured_messages / workload.seconds,
            received_per_second=total.received.measured_messages / receiving_seconds,
            acknowledge=total.sent.latency,
            receive=total.received.latency,
            strains=tuple(outcome.strain for outcome in outcomes),
            timeline=tuple(self._timeline.seconds),
        )


def _merged(outcomes: Sequence[Outcome]) -> Ledger:
    ledger = Ledger()
    for outcome in outcomes:
        ledger.add(outcome.ledger)
    return ledger
