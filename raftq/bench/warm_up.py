"""Waits for a JIT compiler, so that a broker on a JVM is benchmarked as it runs in production."""

import time
from collections.abc import Awaitable, Callable
from typing import Final

from raftq.bench.brokers import load
from raftq.bench.brokers.driver import Driver, WorkloadParameters
from raftq.bench.metering import CaseResult, metered

_JIT_SHARE_MAX: Final = 0.15
"""The share of one core that the compilers of all nodes together may use in a warm broker."""
_GROWTH_MAX: Final = 1.1
_WINDOW_SECONDS: Final = 2.0
_WARM_UP_SECONDS: Final = 90.0
_REPEAT_SECONDS: Final = 10.0
_REPEAT_AGAIN_SECONDS: Final = 2.0
"""For a workload that the same nodes have run before."""


def _is_compiling(found: CaseResult) -> bool:
    return bool(found.fields.get("jit_share", 0) > _JIT_SHARE_MAX)


async def warm_up(broker: Driver) -> None:
    """Publish small requests until compilation has died down and the rate no longer grows."""
    if broker.compiler_seconds() is None:
        return
    deadline, best = time.monotonic() + _WARM_UP_SECONDS, 0.0
    await broker.prepare()
    async with load.publishing(broker, WorkloadParameters(100, 2, in_flight=16, one_by_one=True)) as publishers:
        while time.monotonic() < deadline:
            found = await metered(broker, publishers.measure(_WINDOW_SECONDS))
            if not _is_compiling(found) and found.measured.rate <= best * _GROWTH_MAX:
                return
            best = max(best, found.measured.rate)


async def steady(broker: Driver, measure: Callable[[], Awaitable[CaseResult]]) -> CaseResult:
    """Repeat a measurement while the nodes compile, which each new workload makes them do.

    The fastest attempt counts. Its `jit_share` shows how much compilation was left.
    """
    seconds = _REPEAT_AGAIN_SECONDS if broker.has_run_workload else _REPEAT_SECONDS
    deadline = time.monotonic() + seconds
    results = [await measure()]
    while _is_compiling(results[-1]) and time.monotonic() < deadline:
        results.append(await measure())
    return max(results, key=lambda result: result.measured.rate)
