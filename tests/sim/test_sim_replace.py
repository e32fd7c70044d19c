"""Goal: a node that loses its disk is replaced under load, and then counts as the old one did.

Method: a disk is lost in the middle of the traffic, the operator replaces the node, and something
else dies at a moment of chance, or at none; when all groups have changed, another node is killed, so
that whatever the new one said it holds is needed. The run's own checkers judge the rest: nothing
acknowledged is lost, one leader per term, equal replicas in the end.
"""

import pytest

from raftq.base.ids import METADATA_GROUP
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.simulation import SimPlan, run_plan

pytestmark = pytest.mark.simulation


def leader_of_metadata(driver):
    for name, node in driver.cluster.servers.items():
        group = node.host.groups.get(METADATA_GROUP)
        if group is not None and group.leading:
            return name
    return driver.nodes[0]


async def nobody(driver, victim):
    await driver.pause(0.0, 0.1)


async def the_leader_of_group_0(driver, victim):
    name = leader_of_metadata(driver)
    driver.kill(name)
    await driver.pause(0.1, 1.0)
    driver.restart(name)


async def the_new_node(driver, victim):
    driver.power_loss(victim)
    await driver.pause(0.1, 1.0)
    driver.restart(victim)


async def a_groups_leader(driver, victim):
    name = await driver.leader()
    driver.power_loss(name)
    await driver.pause(0.1, 1.0)
    driver.restart(name)


async def the_new_disk(driver, victim):
    driver.lose_disk(victim)
    await driver.pause(1.5, 2.5)
    await driver.replace(victim)


async def one_after_the_other(driver, victim):
    """Cuts, stalls, kills and hand-overs at whatever node, the new one included."""
    for _ in range(5):
        node = driver.choose.choice(driver.nodes)
        what = driver.choose.randrange(5)
        if what == 0:
            driver.cut(node, driver.others(node))
        elif what == 1:
            driver.stall(node, 0.1, times=20)
        elif what == 2:
            driver.kill(node)
        elif what == 3:
            driver.power_loss(node)
        elif node in driver.cluster.servers:
            driver.transfer(node, driver.others(node)[0])
        await driver.pause(0.1, 0.7)
        driver.heal()
        await driver.pause(0.0, 0.5)


def scenario(fails):
    async def a_disk_is_lost(driver):
        await driver.leader()
        await driver.pause(1.0, 2.0)
        victim = driver.choose.choice(driver.nodes)
        driver.lose_disk(victim)
        await driver.pause(0.0, 2.0)
        await driver.replace(victim)
        await driver.pause(0.0, 0.8)
        await fails(driver, victim)
        await driver.replaced()
        other = driver.others(victim)[0]
        driver.power_loss(other)
        await driver.pause(2.0, 3.0)
        driver.restart(other)
        await driver.pause(1.0, 2.0)

    return a_disk_is_lost


FAILURES = [the_leader_of_group_0, nobody, the_new_node, a_groups_leader, the_new_disk, one_after_the_other]


@pytest.mark.soak
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("fails", FAILURES, ids=lambda each: each.__name__)
def test_a_lost_disk_is_replaced_under_load(fails, seed):
    result = run_plan(seed, SimPlan(nodes=3, seconds=16, scenario=scenario(fails)))
    assert result.violations == ()
    assert result.counters["acknowledged"] > 500


async def the_one_that_was_away_hears_only_of_a_new_leader(driver):
    """Whoever was cut off while a node was replaced refuses its new directory; and that leads group 0."""
    await driver.leader()
    victim, away, *_ = driver.others()
    driver.cut(away, driver.others(away))
    await driver.pause(1.0, 1.5)
    driver.lose_disk(victim)
    await driver.pause(0.5, 1.0)
    await driver.replace(victim)
    for _ in range(100):
        leader = leader_of_metadata(driver)
        group = driver.cluster.servers[victim].host.groups.get(METADATA_GROUP)
        if group is not None and group.leading:
            break
        driver.transfer(leader, victim)
        await driver.pause(0.1, 0.2)
    else:
        raise ViolationError("the new directory never led group 0")
    driver.cluster.fabric.heal()
    replica = driver.cluster.servers[away].host.groups[METADATA_GROUP]
    await driver.pause(4.0, 4.0)
    if replica.raft.leader != group.raft.replica:
        raise ViolationError(f"{away} never heard of {victim}'s new directory")


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", [1, 2])
def test_a_node_that_was_down_learns_of_a_replaced_leader(seed):
    scenario = the_one_that_was_away_hears_only_of_a_new_leader
    result = run_plan(seed, SimPlan(nodes=5, seconds=8, operations=100, scenario=scenario, features=()))
    assert result.violations == ()
