"""The fixtures, embedded nodes and clients while freezegun or time-machine controls the clock."""

import time
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta

import freezegun
import pytest
import time_machine

import raftq
from raftq.base.env.clock import RealClock, mocked_offset
from raftq.base.env.tls import certificates
from raftq.embedded import Node
from raftq.embedded.testing import ControlledCluster

PAST, FUTURE = datetime(2001, 1, 1, tzinfo=UTC), datetime(2099, 1, 1, tzinfo=UTC)
FREEZERS = {"freezegun": freezegun.freeze_time, "time-machine": time_machine.travel}


@pytest.fixture(params=FREEZERS)
def freeze(request):
    return FREEZERS[request.param]


def bodies(client, queue, count):
    found = []
    while len(found) < count:
        messages = client.receive(queue, max_messages=10, wait=60)
        assert messages
        client.ack(messages)
        found += [each.body for each in messages]
    return sorted(found + [each.body for each in client.receive(queue, wait=0.05)])


@pytest.mark.parametrize("moment", [PAST, FUTURE])
def test_the_real_clock_goes_on(freeze, moment):
    clock = RealClock()
    wall, monotonic = clock.wall(), clock.monotonic()
    assert mocked_offset() == 0
    with freeze(moment, tick=False):
        time.sleep(0.002)
        assert 0 < clock.wall() - wall < 100e6
        assert 0 < clock.monotonic() - monotonic < 100e6
        assert abs(clock.wall() + mocked_offset() - moment.timestamp() * 1e6) < 100e6


@pytest.mark.cluster
@pytest.mark.parametrize(("moment", "tick", "is_frozen_first"), [(PAST, False, True), (FUTURE, True, False)])
def test_only_advance_moves_the_cluster(freeze, moment, tick, is_frozen_first, tmp_path):
    with ExitStack() as frozen, ExitStack() as running:
        if is_frozen_first:
            frozen.enter_context(freeze(moment, tick=tick))
        cluster = running.enter_context(ControlledCluster(data=tmp_path))
        client = running.enter_context(cluster.client())
        client.create_queue("q")
        client.send("q", b"before", ttl="1h")
        if not is_frozen_first:
            frozen.enter_context(freeze(moment, tick=tick))
        assert abs(cluster.now() - moment) < timedelta(minutes=2)
        client.send("q", b"delay", delay="1h")
        client.send("q", b"at", deliver_at=datetime.now(UTC) + timedelta(hours=1))
        client.send("q", b"later", deliver_at=cluster.now() + timedelta(hours=3))
        client.send("q", b"expired", delay="30m", ttl="40m")
        assert bodies(client, "q", 1) == [b"before"]
        cluster.kill_leader("q")
        cluster.advance("2h")
        assert bodies(client, "q", 2) == [b"at", b"delay"]
        frozen.close()
        client.send("q", b"thawed")
        assert bodies(client, "q", 1) == [b"thawed"]
        cluster.advance("2h")
        assert bodies(client, "q", 1) == [b"later"]


@pytest.mark.cluster
def test_a_node_with_tls_runs_and_timeouts_end(freeze, tmp_path):
    certificates.create(tls := tmp_path / "tls", ["127.0.0.1"], 90)
    files = {"tls_cert": tls / "node.pem", "tls_key": tls / "node.key", "tls_ca": tls / "ca.pem"}
    with freeze(PAST, tick=False), Node(data=tmp_path / "data", **files) as node:
        node.ready()
        with node.client() as client:
            client.create_queue("q")
            assert client.receive("q", wait=0.05) == []
        node.kill()
        with closing(node.client(timeout=0.2)) as client, pytest.raises(raftq.ConnectionFailed):
            client.send("q", b"")


@pytest.mark.cluster
def test_a_handler_sees_the_frozen_time(freeze, tmp_path):
    seen = []

    def handle(_):
        seen.append(time.time())
        worker.stop()

    with Node(data=tmp_path) as node, node.client() as client, freeze(PAST, tick=False):
        client.create_queue("q")
        client.send("q", b"")
        worker = raftq.Worker(handle, "q", url=node.url)
        worker.run()
    assert seen == [PAST.timestamp()]
