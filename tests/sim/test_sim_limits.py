"""Fairness, delivery limits and pauses hold under load, faults and moves."""

import random
import re
from fractions import Fraction

import pytest

from raftq.broker.queue.moving import loading
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.fair_state import KeyRates
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Throttle
from raftq.sim.checks.limit_model import RateLimit, RateWindows
from raftq.sim.simulation import simulate
from raftq.sim.workloads import queue_plans

pytestmark = pytest.mark.simulation
SEEDS_MAX = 20


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 61))
def test_a_run_with_limits_is_clean(seed):
    result = simulate(seed, seconds=10, operations=600, faults=2, moves=bool(seed % 2), limits=True)
    assert result.violations == ()
    assert result.counters["limit ok"]
    assert result.counters["policy ok"]


def wrap(monkeypatch, owner, name, wrapper):
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: wrapper(original, *arguments))


def is_found(violation, **options):
    runs = (
        simulate(seed, seconds=10, operations=1_000, faults=0, limits=True, **options) for seed in range(1, SEEDS_MAX)
    )
    return any(re.search(violation, " ".join(run.violations)) for run in runs)


def ignoring(**changes):
    return lambda original, owner, limits: original(owner, limits._replace(**changes))


BUGS = {
    "during a pause": (Throttle, "configure", ignoring(is_paused=False)),
    "default has .* in flight": (Throttle, "room", lambda original, self, _: original(self, 0)),
    "whose key has": (FairQueue, "configure", ignoring(is_fair=False)),
    "no timer will wake it": (QueueGroupState, "watch_limits", lambda *_: None),
    "key .* deliveries in": (KeyRates, "spend", lambda original, self, key, _: original(self, key, 0)),
}


@pytest.mark.soak
@pytest.mark.parametrize("violation", BUGS)
def test_each_rule_finds_its_bug(monkeypatch, violation):
    wrap(monkeypatch, *BUGS[violation])
    assert is_found(violation)


@pytest.mark.soak
def test_a_policy_that_the_state_machine_ignores_is_found(monkeypatch):
    monkeypatch.setattr(Partition, "limits_for", lambda partition, _subscription: partition.limits)
    assert is_found("during a pause|default has .* in flight|default had .* deliveries in")


@pytest.mark.soak
def test_a_bucket_that_refills_in_a_move_is_found(monkeypatch):
    def refill(original, state, transit, now):
        effects = original(state, transit, now)
        for subscription in state.partitions[transit.queue, transit.number].subscriptions.values():
            if subscription.throttle is not None:
                subscription.throttle.full_at = 0
        return effects

    wrap(monkeypatch, loading, "install", refill)
    monkeypatch.setattr(queue_plans, "_LIMITS", {"delivery_rate": (5,)})
    assert is_found("default had .* deliveries in", moves=True)


@pytest.mark.parametrize("seed", range(20))
def test_one_window_stands_for_all(seed):
    choose, pace = random.Random(seed), RateLimit(Fraction(7, 3), 4)
    windows, times = RateWindows(pace), [10**15]
    while windows.add(times[-1]):
        assert not exceeds(times, pace)
        times.append(times[-1] + choose.randrange(800_000))
    assert exceeds(times, pace)


def exceeds(times, pace):
    return any(
        len(times) - first > pace.burst + pace.per_second * (times[-1] - start) / 1_000_000
        for first, start in enumerate(times)
    )
