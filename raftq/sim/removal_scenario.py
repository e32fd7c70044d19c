"""Scripted simulator scenarios that overwrite and delete many keys in a short time.

`bugs.py` uses them to show that the checkers of removal and erasure find its planted bugs.
"""

from collections.abc import Sequence
from typing import Final

from raftq.sim.checks.key_logs import KeyLogs
from raftq.sim.scenario import ScenarioDriver
from raftq.sim.workloads.removing import RemovalLoad

_PAUSE_SECONDS: Final = 0.2
_RETAIN_BYTES: Final = 12_000


async def keys_are_removed(driver: ScenarioDriver, size_limits: Sequence[int] = ()) -> None:
    """Run the removal workload with bursts of calls in close succession."""
    key_logs = KeyLogs()
    driver.cluster.monitor.on_commit.append(key_logs.committed)
    load = RemovalLoad(driver.cluster, driver.choose, key_logs, pause_seconds=_PAUSE_SECONDS, size_limits=size_limits)
    await load.start()
    await driver.pause(4.0, 5.0)
    load.stop()
    await load.check()


async def keys_are_removed_under_size_limit(driver: ScenarioDriver) -> None:
    """Run the same, with a `retain_bytes` that both logs soon exceed."""
    await keys_are_removed(driver, size_limits=(_RETAIN_BYTES,))
