"""Slow nodes and a starved client. The fake nodes report no progress, like released ones."""

import pytest
from fake_server import K, run

from raftq.base.wire import cbor
from raftq.base.wire.progress import decode_progress
from raftq.client.transport.timeouts import MEMORY_SECONDS, AdaptiveTimeouts, RecentPeak
from raftq.client.transport.watchdog import Stopwatch, Watchdog
from raftq.errors import ProtocolError
from raftq.sim.environment.slow_link import SimSlowLink


def test_a_slow_commit_is_not_uploaded_again():
    async def scenario(cluster):
        cluster.create_queue("orders")
        cluster.n1.delay[K.PUBLISH] = 20
        async with cluster.client() as client:
            await client.send("orders", b"x")
        assert cluster.n1.heard.count(K.PUBLISH) == 1

    run(scenario)


def test_the_wait_for_a_response_grows_after_an_attempt_that_did_not_help():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send_many("orders", [b"x"] * 3)
            cluster.n1.delay[K.RECEIVE] = 8
            for _ in range(3):
                assert len(await client.receive("orders", max_messages=1)) == 1
        assert cluster.n1.heard.count(K.RECEIVE) == 4, "only the first attempt was given up"

    run(scenario)


def test_an_upload_reaches_nodes_that_report_no_progress():
    async def scenario(cluster):
        cluster.create_queue("orders")
        line = SimSlowLink(delay_us=1_000, bytes_per_second=500_000, buffer_bytes=16_384)
        for node in cluster.nodes:
            cluster.fabric.lines["client1", node] = line
        async with cluster.client() as client:
            await client.send("orders", bytes(1_000_000))
            began = cluster.loop.time()
            await client.send("orders", bytes(1_000_000))
            assert cluster.loop.time() - began < 2.2, "the second is not interrupted"
        assert len(cluster.bodies("orders")) == 2

    run(scenario, nodes=3)


def connected(patience, now):
    patience.round_trip(now, "n1:7400", 0.001)
    return Watchdog(patience, Stopwatch(), "n1:7400", "n1")


def seconds_until_dead(patience, now, *, alert_after=None):
    watchdog, ticks = connected(patience, now), 1
    while not watchdog.is_dead_after(now + ticks * 0.125, 0.125):
        ticks += 1
        if alert_after == ticks * 0.125:
            patience.alerted(now + alert_after)
    if alert_after and alert_after > ticks * 0.125:
        patience.alerted(now + alert_after)
    return ticks * 0.125


def test_one_pause_that_an_idle_connection_outlasts_does_not_delay_the_next_failover():
    patience = AdaptiveTimeouts()
    idle = connected(patience, 0)
    assert not any(idle.is_dead_after(now, 1.0) for now in (1, 2, 3))
    idle.heard(4)
    assert seconds_until_dead(patience, 10) == 0.5


@pytest.mark.parametrize(
    ("alert_after", "waits"), [(None, [0.5, 0.5, 1.25, 3.5]), (0.25, [0.5] * 4), (0.75, [0.5] * 4)]
)
def test_silences_stretch_the_wait_unless_other_nodes_report_them(alert_after, waits):
    patience = AdaptiveTimeouts()
    starts = range(0, 40, 10)
    assert [seconds_until_dead(patience, at, alert_after=alert_after) for at in starts] == waits


def test_a_peak_falls_as_its_values_are_forgotten():
    peak = RecentPeak()
    for now, value in [(0, 2.0), (1, 5.0), (10, 3.0)]:
        peak.add(now, value)
    assert [peak.get(MEMORY_SECONDS + late) for late in (0, 1, 10)] == [5.0, 3.0, 0.0]


@pytest.mark.parametrize(("late", "is_starved"), [(0.002, False), (0.09, True), (2.0, True)])
def test_late_timers_show_a_starved_process(late, is_starved):
    patience = AdaptiveTimeouts()
    watchdog = connected(patience, 0)
    for tick in range(10):
        watchdog.ticked(tick, 0.12, late=late)
    assert ("this client's process is starved" in patience.explain(10)) == is_starved
    assert patience.explain(20) == ""


@pytest.mark.parametrize("fields", [{}, {"received": "1", "slow": []}, {"received": 1, "slow": [1]}])
def test_a_malformed_progress_report_is_refused(fields):
    with pytest.raises(ProtocolError, match="progress report"):
        decode_progress(cbor.encode(fields))


def test_a_replaced_leader_is_waited_for_only_if_it_keeps_returning():
    patience = AdaptiveTimeouts()
    silences = patience.silences("n1")
    for now in (1, 2, 3):
        silences.add(now, 0.75, was_given_up=False)
    patience.replaced("n1")
    assert silences.longest(3) == 0.75
    silences.add(6, 2.25, was_given_up=True)
    patience.replaced("n1")
    assert silences.longest(6) == 0


@pytest.mark.parametrize(
    ("steps", "allowed"), [([0.1, 0.9, 1.0, 1.0], 3.0), ([0.1, 0.1, 0.1, 3.0], 0.0), ([1.0, 1.0], 0.0)]
)
def test_only_a_login_that_stays_slow_earns_its_node_patience(steps, allowed):
    patience = AdaptiveTimeouts()
    Watchdog(patience, Stopwatch(), "n1:7400", "n1").greeted(10.0, steps)
    patience.alerted(11.0)
    silences = patience.silences("n1")
    assert patience.silence_allowed(12.0, "n1:7400", silences) == allowed


@pytest.mark.parametrize(("slow", "uploads"), [("n1", 1), ("n3", 2)])
def test_a_forwarded_batch_waits_longer_only_if_its_own_node_was_slow(monkeypatch, slow, uploads):
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send("orders", b"x")
            router = client._router
            connections = {f"n{group}": await router.to_leader(group, 1) for group in (1, 3)}
            connections[slow].watchdog.responses.add(cluster.loop.time(), 20.0)
            monkeypatch.setattr(router, "open_to", lambda _: None)  # As if n1 did not lead.
            cluster.n1.delay[K.PUBLISH] = 8
            await client.send("orders", b"y")
        assert sum(node.heard.count(K.PUBLISH) for node in cluster.nodes.values()) == 1 + uploads

    run(scenario, nodes=3, groups=3)
