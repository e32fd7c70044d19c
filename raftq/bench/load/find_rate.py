"""Finds the highest rate at which a workload holds a latency, by running it at one rate after another.

Each trial has fresh queues, so none inherits a backlog.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple, Protocol

from raftq.base.task_groups import cancel_all
from raftq.base.wire import operations as ops
from raftq.bench.load import rate_search
from raftq.bench.load.bottleneck import Bottleneck, NodeStrain, find_bottleneck, handling_bottleneck, strains_between
from raftq.bench.load.protocol import Target
from raftq.bench.load.rate_search import Attempt, Verdict
from raftq.bench.load.report import Report, Second
from raftq.bench.load.workload import Workload
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, RaftqError

_LATENCY_WITHOUT_GOAL: Final = 0.2
"""Without a p99 to hold, syncs are judged against this."""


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
        if min(workload.seconds, workload.warm_up) < rate_search.TRIAL_SECONDS_MIN:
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
    first = max(round(goal.workload.rate or rate_search.FIRST_RATE), rate_search.LOWEST_RATE)
    trials: list[Trial] = []
    async with target.client() as client:
        while rate := rate_search.next_rate(_attempts(trials), first):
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
    held = rate_search.highest_held(_attempts(trials))
    failed = last_at_rate[rate_search.lowest_failed(_attempts(trials))]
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
