"""Scenarios in which the checker of conditional appends meets rare timing."""

import asyncio
from typing import Final

from raftq.client.client import AsyncClient
from raftq.ids import GroupId
from raftq.sim.checks.appends import KeyRead
from raftq.sim.deployment.cluster import CLIENT_PORT
from raftq.sim.scenario import ScenarioDriver
from raftq.sim.workloads.appending import AppendLoad
from raftq.sim.workloads.writers import BOOKINGS, JOBS, KEYS, place_of

_BURST_SECONDS: Final = 0.05
_ELECTION_SECONDS: Final = 5.0


async def writers_compete(driver: ScenarioDriver) -> None:
    """Bursts of appends follow each other closely, and some lose their responses."""
    load = AppendLoad(driver.cluster, driver.choose, burst_seconds=_BURST_SECONDS)
    await load.start()
    await driver.pause(4.0, 5.0)
    load.stop()
    await load.check()


async def key_changes_beside_old_leader(driver: ScenarioDriver) -> None:
    """A key changes at a new leader, and the old one is asked about it before it has stepped down."""
    load = AppendLoad(driver.cluster, driver.choose)
    await load.process.spawn(_call_old_leader(driver, load))
    await load.check()


async def _call_old_leader(driver: ScenarioDriver, load: AppendLoad) -> None:
    writers, near, key = load.writers, load.client, KEYS[0]
    await load.create(*load.queues)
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
