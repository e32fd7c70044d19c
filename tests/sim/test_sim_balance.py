"""Goal: to even out who leads costs clients nothing that they notice, and no message, whatever happens just then.

Method: one node is made the leader of everything again and again, and gives some of it away as soon as it
is calm, which is after a fifth of a second here. In the second story somebody fails in that very moment.
"""

import dataclasses
import random

import pytest
from sim_stopwatch import Stopwatch

from raftq.broker.server.controller import leader_balance as balance
from raftq.log.host import Group
from raftq.sim.deployment.cluster import draw_tuning
from raftq.sim.run import SimPlan, run_plan

GROUPS = (1, 2)
ROUNDS = 6
SEEDS = (19, 21)

pytestmark = pytest.mark.simulation


def plan(seed, scenario, **options):
    tuning = dataclasses.replace(draw_tuning(random.Random(seed)), calm_us=200_000)
    # Each round has transfers to the keeper, a transfer back, and perhaps an election.
    return SimPlan(nodes=3, groups=len(GROUPS), terms=6 * ROUNDS, scenario=scenario, tuning=tuning, **options)


async def gathered(driver):
    """The node that leads everything now; after a failure that may take a few wishes."""
    keeper = driver.choose.choice(driver.others())
    for _ in range(100):
        if {driver.cluster.leader(group) for group in GROUPS} == {keeper}:
            return keeper
        for node in driver.others(keeper):
            driver.transfer(node, keeper)
        await driver.pause(0.05, 0.05)
    raise AssertionError(f"{keeper} does not come to lead everything")


async def taker(driver, keeper):
    """Who is the first to take a group from it, as soon as that is decided."""
    for _ in range(3_000):
        for group in GROUPS:
            heir = driver.cluster.replicas(group)[keeper].leader_node
            if heir not in {keeper, None}:
                return heir
        await driver.pause(0.001, 0.001)
    raise AssertionError(f"{keeper} gave nothing away")


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", SEEDS)
def test_clients_hardly_notice(monkeypatch, seed):
    watch = Stopwatch(monkeypatch)

    async def scenario(driver):
        await driver.leader()
        await driver.pause(1.0, 1.5)
        watch.hurt_at = driver.cluster.loop.now
        for _ in range(ROUNDS):
            await taker(driver, await gathered(driver))
            await driver.pause(0.2, 0.3)
        watch.healed_at = driver.cluster.loop.now

    monkeypatch.setattr(balance, "RECOVERY_CALMS", 1)
    result = run_plan(seed, plan(seed, scenario, seconds=7, operations=1_000, features=()))
    assert result.violations == ()
    assert watch.errors == []
    assert watch.longest() < 50


async def somebody_fails_just_then(driver):
    await driver.leader()
    await driver.pause(1.0, 1.5)
    for _ in range(ROUNDS):
        giver = await gathered(driver)
        heir = await taker(driver, giver)
        await driver.pause(0.0, 0.01)
        node, other = driver.choose.choice([(giver, heir), (heir, giver)])
        what = driver.choose.randrange(5)
        if what == 0:
            driver.cut(node, driver.others(node))
        elif what == 1:
            driver.kill(node)
        elif what == 2:
            driver.power_loss(node)
        elif what == 3:
            driver.stall(node, 0.4, times=10)
        else:
            driver.reset(node, [other])
        await driver.pause(0.3, 1.0)
        if what in {1, 2}:
            driver.restart(node)
        driver.heal()
        await driver.pause(0.3, 0.5)


@pytest.mark.soak
@pytest.mark.parametrize("seed", SEEDS)
def test_a_failure_just_then_loses_nothing(monkeypatch, seed):
    """`test_sim_planned_stop.py` has a shorter run with failures during leadership transfers."""
    monkeypatch.setattr(balance, "RECOVERY_CALMS", 1)
    result = run_plan(seed, plan(seed, somebody_fails_just_then, seconds=14))
    assert result.violations == ()
    assert result.counters["acknowledged"] > 300


def test_a_node_that_dies_during_a_transfer_does_nothing_more(monkeypatch):
    iterate = Group.iterate
    iterated = set()
    monkeypatch.setattr(Group, "iterate", lambda group: iterated.add(group) or iterate(group))

    async def scenario(driver):
        await driver.pause(1.0, 1.1)
        old = await driver.leader(1)
        replica = driver.cluster.replicas(1)[old]
        driver.transfer(old, driver.others(old)[0])
        driver.kill(old)
        iterated.clear()
        await driver.pause(2.0, 2.0)
        assert iterated
        assert replica not in iterated
        driver.restart(old)

    assert run_plan(1, plan(1, scenario, operations=20)).violations == ()
