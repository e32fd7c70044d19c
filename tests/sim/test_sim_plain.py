"""Plain programs lose nothing through outages and absences, and their check finds defaults that give messages up."""

import asyncio
import re
from dataclasses import replace

import pytest

from raftq.base import retry_defaults
from raftq.base.limits import LOWEST_LIVE_LEVEL, SECOND
from raftq.log.host.tuning import DEFAULT_TUNING
from raftq.sim.checks.coverage import ON_A_COPY, PLAIN, UPGRADE, CoveragePair
from raftq.sim.checks.plain_results import ProgramResults, SentMessages
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.deployment.setup import OPEN, ClusterSetup, draw_setup
from raftq.sim.environment.entropy import generator
from raftq.sim.feature_mix import WORKLOAD_TURNS, FeatureMix, draw_feature_mix
from raftq.sim.run import SimPlan, run_plan, simulation, violations_of, wait_until
from raftq.sim.workloads.plain import PlainLoad
from raftq.sim.workloads.side_load import watched

pytestmark = pytest.mark.simulation

SECONDS = 40
OLD_LEVEL = ClusterSetup(level=LOWEST_LIVE_LEVEL)


def run_alone(*, setup=OPEN, stretch=1, seconds=SECONDS):
    """Run only the programs, on one node without faults. Return their counters, and what the check has found."""
    with simulation(1, table=False) as loop:
        tuning = replace(DEFAULT_TUNING, expire_us=stretch * SECOND)
        cluster = SimCluster(loop, 1, nodes=1, clients=0, groups=1, tuning=tuning, setup=setup)
        cluster.start()
        load = PlainLoad(cluster, generator(1, "plain"), stretch=stretch)

        async def run():
            await load.start()
            await asyncio.sleep(seconds)
            load.stop()
            await load.check()

        running = watched(loop.create_task(run()))
        found = violations_of(loop, lambda: wait_until(loop, "the programs", 2 * seconds + 200, running.done))
        return load.counters, "; ".join(found)


def losers_in(found):
    return set(re.findall(r"plain\.(\S+) has never processed", found))


def test_the_programs_get_everything_through_outages_and_absences():
    counters, found = run_alone()
    assert found == ""
    assert min(counters[each] for each in ("database outages", "consumer absences", "plain messages failed")) > 3


@pytest.mark.soak
def test_the_programs_get_everything_through_outages_of_many_minutes():
    counters, found = run_alone(stretch=400, seconds=3_600)
    assert found == ""
    assert counters["plain messages failed"] > 50


def test_five_attempts_without_a_pause_are_found_to_give_up_messages_and_to_reorder_keys(monkeypatch):
    """A stored queue that has no options for its retries gets those."""
    monkeypatch.setattr(retry_defaults, "with_defaults", lambda options, _level: options)
    _, found = run_alone()
    assert losers_in(found) >= {"orders", "mails"}
    assert "plain.accounts has processed a key out of order" in found


def test_a_retention_that_spares_nothing_is_found(monkeypatch):
    """That of the last release's level does so."""
    monkeypatch.setattr(PlainLoad, "_has_newest_level", lambda _: True)
    _, found = run_alone(setup=OLD_LEVEL)
    assert losers_in(found) == {"events", "events~billing"}


@pytest.mark.parametrize(
    ("processed", "expected"),
    [
        ("a1 b1 a1 unconfirmed a2", ["it has counted b'a1' twice"]),
        ("b1 a1 a2", []),
        ("a2 b1 a1", ["it has processed a key out of order: b'a2' before b'a1'"]),
        ("a1 a2", ["it has never processed 1 of 3 confirmed messages, first b'b1'"]),
    ],
)
def test_results_are_judged_by_the_confirmed_messages(processed, expected):
    sent = SentMessages()
    for body in b"a1", b"b1", b"a2":
        sent.confirmed(body, key=body[:1])
    results = ProgramResults("it", sent, is_ordered=True, is_pass=True)
    for body in processed.encode().split():
        results.processed(body)
    assert list(results.violations()) == expected


def test_a_campaign_has_the_programs_with_every_workload_action_and_setup():
    mixes = {seed: mix for seed in range(1, 201) if (mix := draw_feature_mix(seed)).has_plain_programs}
    assert {each.workload for each in mixes.values()} == set(WORKLOAD_TURNS)
    for action in ON_A_COPY:
        setups = [draw_setup(seed) for seed, each in mixes.items() if each.action == action]
        assert len({(each.has_users, each.needs_upgrade) for each in setups}) == 4


@pytest.mark.campaign("action")
@pytest.mark.parametrize("action", ON_A_COPY)
def test_their_queues_survive_an_upgrade_and_a_copy(action):
    mix = FeatureMix(None, action, has_plain_programs=True)
    setup = OLD_LEVEL._replace(has_users=True)
    result = run_plan(1, SimPlan(nodes=1, seconds=12, operations=20, faults=0, setup=setup, mix=mix))
    assert result.violations == ()
    assert {CoveragePair(PLAIN, UPGRADE), CoveragePair(PLAIN, action)} <= result.pairs
