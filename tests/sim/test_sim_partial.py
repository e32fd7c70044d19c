"""Goal: a partly connected group of five has a leader that stays within two seconds.

Method: three nodes see each other, the fourth sees only the second and the fifth only the third, while
clients see everybody. From two seconds after the cut no group that could be served changes its leader,
and publishes go on.
"""

import pytest

from raftq.sim.simulation import SimPlan, run_plan

SEEDS = range(1, 5)
STABLE_SECONDS = 2.0
WATCH_SECONDS = 4.0

pytestmark = pytest.mark.simulation


def leaders(driver):
    """The newest leader of each group, with its term."""
    found = {}
    for name, node in driver.cluster.servers.items():
        for group, replica in node.host.groups.items():
            if replica.leading:
                found[group] = max(found.get(group, (0, "")), (replica.raft.term, name))
    return found


def served(driver, links):
    """The groups of which some node sees a majority, itself included, that sees it."""
    found = set()
    for group in next(iter(driver.cluster.servers.values())).metadata.machine.groups():
        nodes = list(group.nodes.values())
        for one in nodes:
            seen = sum(one == other or {one, other} in links for other in nodes)
            if seen > len(nodes) // 2:
                found.add(group.group)
    return found


def partly_connected(changes):
    async def scenario(driver):
        await driver.leader()
        await driver.pause(2.0, 2.5)
        one, two, three, four, five = driver.others()
        driver.cut(four, [one, three, five])
        driver.cut(five, [one, two])
        links = [{one, two}, {one, three}, {two, three}, {four, two}, {five, three}]
        await driver.pause(STABLE_SECONDS, STABLE_SECONDS)
        first = leaders(driver)
        wanted = served(driver, links)
        for _ in range(round(WATCH_SECONDS / 0.05)):
            await driver.pause(0.05, 0.05)
            now = leaders(driver)
            changes.extend(
                (group, first.get(group), now.get(group))
                for group in sorted(wanted)
                if group not in first or first[group] != now.get(group)
            )
        driver.heal()

    return scenario


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", SEEDS)
def test_a_partly_connected_group_settles_within_two_seconds(seed):
    changes = []
    result = run_plan(seed, SimPlan(nodes=5, seconds=10, operations=600, scenario=partly_connected(changes)))
    assert result.violations == ()
    assert changes == []
    assert result.counters["acknowledged"] > 90
