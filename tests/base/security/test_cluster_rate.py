"""Nodes that share a rate stay within it together, whatever their batches."""

import random

import pytest

from raftq.base.limits import SECOND
from raftq.base.security.user_limits import ClusterRate

RATE = 100
STEP = SECOND // 100
STEPS_PER_REPORT = 25


@pytest.mark.parametrize("seed", range(8))
def test_greedy_nodes_use_the_rate_and_each_gets_its_share(seed):
    chance = random.Random(seed)
    nodes = chance.choice([2, 3, 7])
    largest = chance.choice([1, 10, 300])
    rates = [ClusterRate(RATE, now=0) for _ in range(nodes)]
    rates[0].deduct(60 * RATE, now=0)  # Its balance has drifted from the others'.
    sent = [0] * nodes
    unreported = [0] * nodes
    seconds = 60
    for step in range(seconds * SECOND // STEP):
        now = step * STEP
        for node, rate in enumerate(rates):
            if not rate.wait(now):
                amount = chance.randint(1, largest)
                rate.spend(amount, now, nodes=nodes)
                sent[node] += amount
                unreported[node] += amount
            if (step + node) % STEPS_PER_REPORT == 0:
                for peer in rates:
                    if peer is not rate:
                        peer.deduct(unreported[node], now)
                unreported[node] = 0
    burst = nodes * (RATE + largest)
    assert RATE * seconds * 0.95 <= sum(sent) <= RATE * seconds + burst
    assert min(sent) >= RATE * seconds / nodes * 0.95


def test_a_node_that_sends_alone_waits_for_its_debt():
    rate = ClusterRate(RATE, now=0)
    rate.spend(3 * RATE - 1, now=0, nodes=3)
    assert rate.wait(0) == 2


def test_a_refund_gives_the_share_back():
    rate = ClusterRate(RATE, now=0)
    rate.deduct(10 * RATE, now=0)
    rate.spend(RATE, now=0, nodes=3)
    assert rate.wait(0) == 3
    rate.spend(-RATE, now=0, nodes=3)
    assert rate.wait(0) == 0
