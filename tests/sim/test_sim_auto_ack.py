"""A consumer with `auto_ack` yields every message once, although its acks lose their responses for long."""

import pytest

from raftq.client.consuming.settle import Settling
from raftq.client.transport.retry import Reconnector
from raftq.sim.simulation import SimPlan, run_plan
from raftq.sim.workloads.auto_acking import OUTAGES, AutoAckLoad

pytestmark = pytest.mark.simulation


async def outages_and_a_failover(driver):
    load = AutoAckLoad(driver.cluster, driver.choose)
    await load.start()
    await driver.pause(5.0, 10.0)
    victim = driver.choose.choice(driver.nodes)
    driver.kill(victim)
    await driver.pause(2.0, 5.0)
    driver.restart(victim)
    await driver.pause(2.0, 5.0)
    load.stop()
    await load.check()
    assert load.counters[OUTAGES]


PLAN = SimPlan(nodes=3, groups=2, seconds=5, operations=20, scenario=outages_and_a_failover)


@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 12))])
def test_every_message_is_yielded_once(seed):
    assert run_plan(seed, PLAN).violations == ()


def test_an_ack_that_starts_over_is_found(monkeypatch):
    ack = Settling.ack

    async def start_over(settling, messages, renewal=None):
        if renewal is None:
            return await ack(settling, messages)
        reconnector = Reconnector(settling._sessions._router.outside, "q", enabled=True)
        return await reconnector.run(lambda: ack(settling, messages))

    monkeypatch.setattr(Settling, "ack", start_over)
    found = (" ".join(run_plan(seed, PLAN).violations) for seed in range(1, 10))
    assert any("auto_ack never yielded" in each for each in found)
