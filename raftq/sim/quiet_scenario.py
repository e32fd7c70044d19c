"""A scripted simulator scenario in which the leader of a quiet Raft group fails in every way.

A quiet group is idle, and sends no heartbeats of its own. The scenario checks that it still fails over in time.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from raftq.base.ids import NOBODY
from raftq.base.limits import SECOND
from raftq.log.host import Group
from raftq.sim.checks.replication import ViolationError
from raftq.sim.scenario import ScenarioDriver

_SLACK_US: Final = 10_000
_SETTLE_SECONDS: Final = 10
_POLL_SECONDS: Final = 0.1


async def quiet_leader_fails(driver: ScenarioDriver) -> None:
    """Followers must miss the leader of a quiet group as soon as they would miss its heartbeats."""
    cluster = driver.cluster
    for node in driver.nodes:
        cluster.control(node, do="create_queue", name="idle", config={"dedicated": True})
    faults: list[Callable[[str, Group], object]] = [
        lambda node, _: driver.kill(node),
        lambda node, _: driver.power_loss(node),
        lambda node, _: driver.block_outbound(node),
        lambda node, replica: _step_down(driver, node, replica),
    ]
    driver.choose.shuffle(faults)
    for fault in faults:
        replicas = await _quiet_group(driver)
        node = next(node for node, replica in replicas.items() if replica.leading)
        leader = replicas.pop(node)
        term, number = leader.raft.term, leader.group
        limit = max(each.raft.silence_limit(leader.replica) for each in replicas.values())
        fault(node, leader)
        await asyncio.sleep((limit + _SLACK_US) / SECOND)
        for name, replica in replicas.items():
            if replica.raft.is_quiet and replica.raft.term == term:
                raise ViolationError(f"{name} stays quiet in group {number} without a leader")
        await asyncio.sleep(limit / SECOND)
        for name, replica in replicas.items():
            if (replica.raft.term, replica.raft.leader) == (term, leader.replica):
                raise ViolationError(f"{name} still follows {node} in group {number}")
        driver.heal()


def _step_down(driver: ScenarioDriver, node: str, replica: Group) -> None:
    """Make a leader step down, as when it finds its log damaged. Its node and links go on."""
    process = driver.cluster.machine(node).process
    assert process is not None
    driver.cluster.loop.record(f"steps down in {replica.group}", node)
    replica.raft.become_follower(replica.raft.term, NOBODY)
    process.call(replica.wake)


async def _quiet_group(driver: ScenarioDriver) -> dict[str, Group]:
    """Wait for a group that is quiet on all nodes, and return its replicas by node."""
    cluster = driver.cluster
    for _ in range(int(_SETTLE_SECONDS / _POLL_SECONDS)):
        await driver.pause(_POLL_SECONDS, 2 * _POLL_SECONDS)
        for number in cluster.monitor.highest_term:
            replicas = cluster.replicas(number)
            if sum(each.raft.is_quiet for each in replicas.values()) == len(driver.nodes):
                return replicas
    raise ViolationError("no idle group goes quiet")
