"""Scripted simulator scenarios for conditional appends and transactions.

They force timing that random faults rarely produce. `bugs.py` uses them to show that the checker of appends
finds its planted bugs.
"""

import asyncio
from contextlib import suppress
from typing import Final

from raftq.base.ids import GroupId
from raftq.base.task_groups import together
from raftq.client.client import AsyncClient
from raftq.errors import SessionExpired
from raftq.sim.checks.appends import KeyRead
from raftq.sim.deployment.cluster import CLIENT_PORT
from raftq.sim.scenario import ScenarioDriver
from raftq.sim.workloads.appending import AppendLoad
from raftq.sim.workloads.workload import EXPECTED
from raftq.sim.workloads.writers import BOOKINGS, JOBS, KEYS, place_of

_BURST_SECONDS: Final = 0.05
_ELECTION_SECONDS: Final = 5.0
_SHARING_ROUNDS: Final = 15
_INTERRUPTS_PER_ROUND: Final = 4
"""Together they take about as long as a round. Only some of them reset the connections."""


async def writers_compete(driver: ScenarioDriver) -> None:
    """Send bursts of competing appends in close succession, and lose some of the responses."""
    load = AppendLoad(driver.cluster, driver.choose, burst_seconds=_BURST_SECONDS)
    await load.start()
    await driver.pause(4.0, 5.0)
    load.stop()
    await load.check()


async def transactions_share_commits(driver: ScenarioDriver) -> None:
    """Run rounds of concurrent transactions on one client. Some must fail, and some lose their responses."""
    load = AppendLoad(driver.cluster, driver.choose)
    await load.process.spawn(_transact_in_rounds(load))
    await load.check()


async def _transact_in_rounds(load: AppendLoad) -> None:
    await load.create(*load.queues)
    for _ in range(_SHARING_ROUNDS):
        with suppress(SessionExpired, *EXPECTED):
            await together([load.writers.transact_together(load.client), _interrupt_often(load)])


async def _interrupt_often(load: AppendLoad) -> None:
    for _ in range(_INTERRUPTS_PER_ROUND):
        await load.interrupt()


async def key_changes_beside_old_leader(driver: ScenarioDriver) -> None:
    """Change a key at a new leader, then read and write it at the old one, which has not stepped down yet."""
    load = AppendLoad(driver.cluster, driver.choose)
    await load.process.spawn(_call_old_leader(driver, load))
    await load.check()


async def _call_old_leader(driver: ScenarioDriver, load: AppendLoad) -> None:
    # `writers` makes the calls, and records them for the checker.
    writers, near, key = load.writers, load.client, KEYS[0]
    await load.create(*load.queues)
    # `BOOKINGS` and `JOBS` are two of the workload's queues.
    read = KeyRead(place_of(BOOKINGS, key), key)
    group = GroupId((await near.describe_queue(JOBS)).partitions[0].group)
    await driver.pause(0.5, 1.0)
    await writers.append(near, writers.update(BOOKINGS, key))
    await writers.read(near, read)
    old = await driver.leader(group)
    driver.reset(old, driver.others(old))
    driver.cut(old, driver.others(old))
    new = await driver.new_leader(old, seconds=_ELECTION_SECONDS, group=group)
    async with AsyncClient(f"{new}:{CLIENT_PORT}", outside=near._outside) as far:  # noqa: SLF001
        await writers.append(far, writers.update(BOOKINGS, key))
        update = writers.update(BOOKINGS, key)
        await asyncio.gather(writers.read(near, read), writers.append(near, update))
    driver.heal()
