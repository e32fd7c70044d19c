"""Finds the highest rate at which a workload holds a latency, by running it at one rate after another.

The rate doubles until it fails, or halves until it holds, and then the gap between the two is halved.
Each trial has fresh queues, so none inherits a backlog. What limited the rate is concluded from how busy the generators
and the nodes were.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, NamedTuple, Protocol

from raftq.base.limits import SECOND
from raftq.base.task_groups import cancel_all
from raftq.base.wire import operations as ops
from raftq.bench.load.generator_protocol import Target
from raftq.bench.load.load_report import Report, Second
from raftq.bench.load.workload import Workload
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, RaftqError

FIRST_RATE: Final = 1_000
LOWEST_RATE: Final = 10
"""Below it, a trial has too few messages for a p99."""
PRECISION: Final = 0.1
"""The search ends when a rate has failed that is at most this part above one that held."""
USUAL_TRIALS: Final = 10
TRIAL_SECONDS_MIN: Final = 1.0
"""The shortest warm-up of a trial, and its shortest measurement."""

Verdict = Literal["held", "too slow", "fell behind"]

_SATURATED_SHARE: Final = 0.8
_BUSY_SHARE: Final = 0.5
"""From about here, work queues up for a core, which shows in the p99."""
_STARVED_SHARE: Final = 0.25
_SYNCS_IN_A_ROW: Final = 4
"""A send and its delivery each wait for the sync in progress, and then for their own."""
_LONG_SYNCS_SHARE: Final = 0.02
"""If long syncs fill this part of the time, more than one message in a hundred meets one."""

_LATENCY_WITHOUT_GOAL: Final = 0.2
"""Without a p99 to hold, syncs are judged against this."""


class Attempt(NamedTuple):
    """How a rate, in messages per second, has fared."""

    rate: int
    verdict: Verdict


def next_rate(attempts: Sequence[Attempt], first: int) -> int | None:
    """Return the rate to try next, or None if the search is over."""
    if not attempts:
        return first
    last = attempts[-1]
    is_first_try = all(attempt.rate != last.rate for attempt in attempts[:-1])
    if last.verdict == "too slow" and is_first_try:
        return last.rate  # One pause can spoil the p99 of a short trial.
    held, failed = highest_held(attempts), lowest_failed(attempts)
    if failed is None:
        return 2 * last.rate
    if held is None:
        return max(failed // 2, LOWEST_RATE) if failed > LOWEST_RATE else None
    if failed <= max(held * (1 + PRECISION), held + 1):
        return None
    return round(math.sqrt(held * failed))


def highest_held(attempts: Sequence[Attempt]) -> int | None:
    return max((attempt.rate for attempt in attempts if attempt.verdict == "held"), default=None)


def lowest_failed(attempts: Sequence[Attempt]) -> int | None:
    """Return the lowest rate that was tried above the highest that held."""
    held = highest_held(attempts) or 0
    return min((attempt.rate for attempt in attempts if attempt.rate > held), default=None)


class NodeStrain(NamedTuple):
    """The parts of a trial's time that a node spent in each way."""

    node: str
    running: float
    waiting_for_core: float
    in_long_syncs: float
    """In syncs that are too long for the latency that must hold. A lower bound."""

    @property
    def busy(self) -> float:
        return min(self.running + self.waiting_for_core, 1.0)


class Bottleneck(NamedTuple):
    """What limited the rate."""

    kind: Literal["consumers", "key", "core", "disk", "generator", "unknown"]
    node: str | None
    text: str


def strains_between(
    before: Mapping[str, ops.NodeUsage], after: Mapping[str, ops.NodeUsage], *, latency: float
) -> list[NodeStrain]:
    """Compare two readings. A node is left out if it missed one, or has restarted."""
    strains = []
    for node in sorted(before.keys() & after.keys()):
        first, last = before[node], after[node]
        elapsed = last["at_us"] - first["at_us"]
        running = last["running_us"] - first["running_us"]
        if elapsed <= 0 or running < 0:
            continue
        waiting = last["waiting_us"] - first["waiting_us"]
        syncing = _long_sync_us(last, latency) - _long_sync_us(first, latency)
        strains.append(
            NodeStrain(
                node=node,
                running=running / elapsed,
                waiting_for_core=waiting / elapsed,
                in_long_syncs=min(syncing / elapsed, 1.0),
            )
        )
    return strains


def _long_sync_us(usage: ops.NodeUsage, latency: float) -> int:
    longest_harmless = latency * SECOND / _SYNCS_IN_A_ROW
    return sum(micros * count for micros, count in usage["syncs"] if micros >= longest_harmless)


def handling_bottleneck(workload: Workload) -> Bottleneck | None:
    """Judge a trial that failed. Return None unless its rate came close to what its handling time allows."""
    consumers_max, key_max = workload.consumers_rate_max, workload.hottest_key_rate_max
    if consumers_max is None or workload.rate is None:
        return None
    if key_max is not None and key_max < consumers_max:
        text = f"the hottest key, which allows {key_max:,.1f} per second; more consumers do not help"
        found, rate_max = Bottleneck("key", None, text), key_max
    else:
        text = f"the consumers, which have time for {consumers_max:,.1f} per second; add --consumers"
        found, rate_max = Bottleneck("consumers", None, text), consumers_max
    return found if workload.rate >= _SATURATED_SHARE * rate_max else None


def find_bottleneck(nodes: Sequence[NodeStrain], *, generator_share: float, is_generator_limit: bool) -> Bottleneck:
    """Judge a trial that failed. Cores come before disks, as a busy node notices a sync's end late."""
    if is_generator_limit:
        return _generator(generator_share)
    if not nodes:
        text = "the cluster or the network; the nodes did not report their usage"
        return Bottleneck("unknown", None, text)
    busiest = max(nodes, key=lambda node: node.busy)
    slowest = max(nodes, key=lambda node: node.in_long_syncs)
    if busiest.busy >= _SATURATED_SHARE:
        return _core(busiest)
    if slowest.in_long_syncs >= _LONG_SYNCS_SHARE:
        share = slowest.in_long_syncs
        text = f"the disk of node {slowest.node}: slow syncs took at least {share:.0%} of the time"
        return Bottleneck("disk", slowest.node, text)
    if max(busiest.busy, generator_share) >= _BUSY_SHARE:
        return _core(busiest) if busiest.busy >= generator_share else _generator(generator_share)
    text = (
        f"no core and no disk (the busiest node, {busiest.node}, was busy {busiest.busy:.0%} of the "
        "time); check the network, quotas, the queue's options, --in-flight and --prefetch"
    )
    return Bottleneck("unknown", None, text)


def _generator(share: float) -> Bottleneck:
    text = (
        f"the generator, which was busy {share:.0%} of the time; the cluster may carry more, "
        "so use more --generators, on cores that no node needs"
    )
    return Bottleneck("generator", None, text)


def _core(node: NodeStrain) -> Bottleneck:
    text = f"the core of node {node.node}, which was busy {node.busy:.0%} of the time"
    if node.waiting_for_core >= _STARVED_SHARE:
        text += f"; for {node.waiting_for_core:.0%} it waited for a core that others used"
    return Bottleneck("core", node.node, text)


class RunLoad(Protocol):
    """Runs a workload once."""

    def __call__(
        self, workload: Workload, target: Target, *, on_second: Callable[[Second], None]
    ) -> Awaitable[Report]: ...


@dataclass(frozen=True, slots=True)
class RateGoal:
    """What a search must hold. Raises: InvalidArgument, which names the options of `raftq bench load`."""

    workload: Workload
    """Its rate, if it has one, is tried first."""
    p99: float | None
    """In seconds. With None, the backlog only must not grow."""

    def __post_init__(self) -> None:
        workload = self.workload
        if workload.backlog:
            raise InvalidArgument("--find-rate starts with empty queues; use --backlog 0")
        if min(workload.seconds, workload.warm_up) < TRIAL_SECONDS_MIN:
            raise InvalidArgument("--find-rate needs --seconds and --warm-up of at least 1s")
        if self.p99 is not None and self.p99 <= 0:
            raise InvalidArgument("--p99 must be above 0, like 20ms")
        if self.p99 is not None and workload.consumers and workload.hold_seconds >= self.p99:
            raise InvalidArgument(f"the queue holds each message for {workload.hold_seconds:g} s; raise --p99")


class Trial(NamedTuple):
    """One run of a search."""

    rate: int
    verdict: Verdict
    report: Report
    nodes: list[NodeStrain]

    def row(self) -> dict[str, Any]:
        return {
            "rate": self.rate,
            "verdict": self.verdict,
            "p99_ms": p99_ms(self.report),
            "sent_per_second": round(self.report.sent_per_second, 1),
            "received_per_second": round(self.report.received_per_second, 1),
            "generator_share": round(self.report.generator_share, 2),
            "nodes": [node._asdict() for node in self.nodes],
        }


class FoundRate(NamedTuple):
    """The result of a search."""

    goal: RateGoal
    rate: int | None
    """None if no rate held, or if a message was lost."""
    report: Report
    """Of the trial at that rate, or else of the last one."""
    bottleneck: Bottleneck | None
    """None if a message was lost."""
    trials: list[Trial]


def p99_ms(report: Report) -> float | None:
    """Return the greater p99, of the latencies to the acknowledgement and to the receive."""
    both = report.acknowledge.percentile_ms(99), report.receive.percentile_ms(99)
    return max((each for each in both if each is not None), default=None)


def verdict_of(report: Report, p99: float | None) -> Verdict:
    measured_ms = p99_ms(report)
    if not report.kept_up or measured_ms is None:
        return "fell behind"
    return "too slow" if p99 is not None and measured_ms > p99 * 1_000 else "held"


async def find_rate(goal: RateGoal, target: Target, run: RunLoad, on_trial: Callable[[Trial], None]) -> FoundRate:
    """Search until the rate is known, or a message is lost. Raises: the errors of `run`."""
    first = max(round(goal.workload.rate or FIRST_RATE), LOWEST_RATE)
    trials: list[Trial] = []
    async with target.client() as client:
        while rate := next_rate(_attempts(trials), first):
            async with _UsageReadings(client) as readings:
                workload = replace(goal.workload, rate=rate)
                report = await run(workload, target, on_second=readings.on_second)
                nodes = await readings.strains(goal.p99 or _LATENCY_WITHOUT_GOAL)
            trials.append(Trial(rate, verdict_of(report, goal.p99), report, nodes))
            on_trial(trials[-1])
            if report.lost:
                return FoundRate(goal, None, report, None, trials)
    return _conclude(goal, trials)


def _attempts(trials: list[Trial]) -> list[Attempt]:
    return [Attempt(trial.rate, trial.verdict) for trial in trials]


def _conclude(goal: RateGoal, trials: list[Trial]) -> FoundRate:
    last_at_rate: Mapping[int | None, Trial] = {trial.rate: trial for trial in trials}
    held = highest_held(_attempts(trials))
    failed = last_at_rate[lowest_failed(_attempts(trials))]
    bottleneck = handling_bottleneck(failed.report.workload) or find_bottleneck(
        failed.nodes, generator_share=failed.report.generator_share, is_generator_limit=failed.report.is_generator_limit
    )
    return FoundRate(goal, held, last_at_rate.get(held, failed).report, bottleneck, trials)


class _UsageReadings:
    """Reads the nodes' usage at the end of a trial's warm-up, and after each measured second."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._readings: list[asyncio.Task[dict[str, ops.NodeUsage]]] = []

    async def __aenter__(self) -> "_UsageReadings":
        return self

    async def __aexit__(self, *_: object) -> None:
        await cancel_all(self._readings)

    def on_second(self, second: Second) -> None:
        if second.phase == "warm-up":
            for earlier in self._readings:
                earlier.cancel()
        if second.phase in {"warm-up", "measure"}:
            self._readings.append(asyncio.create_task(self._read()))

    async def _read(self) -> dict[str, ops.NodeUsage]:
        with suppress(RaftqError):  # The user may lack the permission, or a node be overloaded.
            reply = await self._client._call(ops.NODE_USAGE())  # noqa: SLF001 - no public call.
            return reply["nodes"]
        return {}

    async def strains(self, latency: float) -> list[NodeStrain]:
        results = await asyncio.gather(*self._readings, return_exceptions=True)
        readings = [result for result in results if isinstance(result, dict) and result]
        return strains_between(readings[0], readings[-1], latency=latency) if readings else []
