"""Scripted simulator scenarios that endanger a replica's kept files.

Those files store old messages that are still needed after the Raft log has been truncated past them.
`bugs.py` uses the scenarios to show that the checkers find its planted bugs.
"""

from raftq.log.storage.kept.format import MANIFEST
from raftq.sim.operators.kept_faults import KeptFaults
from raftq.sim.scenario import ScenarioDriver


async def power_fails_after_copy(driver: ScenarioDriver) -> None:
    """A node loses power soon after it has written a kept file."""
    faults = KeptFaults(driver.cluster, driver.choose, lambda _node: False)
    for _ in range(4):
        node, _ = await faults.victim()
        await driver.pause(0.0, 0.2)
        driver.power_loss(node)
        await driver.pause(0.5, 1.0)
        driver.restart(node)


async def incomplete_replica_is_asked_to_lead(driver: ScenarioDriver) -> None:
    """A node restarts without a kept file, and is offered the leadership during its slow repair."""
    faults = KeptFaults(driver.cluster, driver.choose, lambda _node: False)
    for _ in range(3):
        node, replica = await faults.victim()
        driver.kill(node)
        faults.damage(node, replica, "removal")
        driver.stall(node, 2.0, times=1, where=MANIFEST)
        driver.restart(node)
        await driver.pause(1.0, 1.5)
        driver.transfer(await driver.leader(replica.group), node)
        await driver.pause(2.0, 3.0)
