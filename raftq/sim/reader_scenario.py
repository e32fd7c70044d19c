"""A scripted simulator scenario in which a reader stays connected to a leader that has been replaced.

Reading to the end of the log, it must still get every message that was acknowledged before it began.
"""

from functools import partial
from typing import Final

from raftq.base.env import Environment
from raftq.base.ids import GroupId
from raftq.client.client import AsyncClient
from raftq.sim.checks.replication import ViolationError
from raftq.sim.deployment.cluster import CLIENT_PORT
from raftq.sim.scenario import ScenarioDriver

_LOG: Final = "events"


async def reader_stays_with_old_leader(driver: ScenarioDriver) -> None:
    """The followers lose their leader at once, and store a message before it has stepped down."""
    process, outside = driver.cluster.add_machine("reader").start()
    for _ in range(4):
        await process.spawn(_read_beside_cut(driver, outside))
        driver.heal()
        await driver.pause(1.0, 1.5)


async def _read_beside_cut(driver: ScenarioDriver, outside: Environment) -> None:
    connect = partial(AsyncClient, outside=outside)
    async with connect(driver.cluster.url) as near:
        await near.create_queue(_LOG, retain="log")
        group = GroupId((await near.describe_queue(_LOG)).partitions[0].group)
        reader = await near.reader(_LOG, partition=0, start="latest", follow=False).open()
        old = await driver.leader(group)
        driver.reset(old, driver.others(old))
        driver.cut(old, driver.others(old))
        new = await driver.new_leader(old, seconds=2.0, group=group)
        async with connect(f"{new or old}:{CLIENT_PORT}") as far:
            receipt = await far.send(_LOG, b"")
        if receipt.offset not in [message.offset async for message in reader]:
            raise ViolationError(f"a pass beside {old} missed acknowledged offset {receipt.offset}")
