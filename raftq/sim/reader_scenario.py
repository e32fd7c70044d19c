"""The scenario in which a reader stays with a leader that has been replaced."""

from typing import Final

from raftq.ids import GroupId
from raftq.sim.scenario import ScenarioDriver

READER_HOST: Final = "c4"


async def reader_stays_with_old_leader(driver: ScenarioDriver) -> None:
    """The followers and the producers lose the leader at once, and go on before it steps down."""
    for _ in range(8):
        old = await driver.leader(GroupId(1))
        await driver.pause(0.8, 1.2)
        hosts = [*driver.others(old), *(c for c in driver.cluster.clients if c != READER_HOST)]
        driver.reset(old, hosts)
        driver.cut(old, hosts)
        await driver.pause(0.7, 0.9)
        driver.heal()
