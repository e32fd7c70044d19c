"""Temporary queues at the feature level of 0.9.0, by leases, locks and sweeps, and what the rise does to them."""

import itertools
import time
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from amqp.exceptions import ResourceLocked
from kombu import Connection, Exchange, Queue
from kombu_site import declare, drain, exists, expiry
from support.waiting import until

from raftq.base.reserved_names import OwnLabels
from raftq.contrib.kombu import declared_queues, last_release
from raftq.embedded import Node


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(data=tmp_path_factory.mktemp("kombu"), max_feature_level=9) as node:
        yield node


def test_only_abandoned_temporary_queues_expire(connect, node, prefix, monkeypatch):
    monkeypatch.setattr(declared_queues, "MAINTAIN_SECONDS", 0.05)
    with connect() as gone:
        declare(gone, "abandoned", expires=60)
        declare(gone, "exclusive", exclusive=True)
        declare(gone, "permanent")
    connect().Consumer([Queue("used", expires=60)], on_message=print).consume()
    monkeypatch.setattr(last_release, "time", SimpleNamespace(time=lambda: time.time() + 3600))
    with node.client() as client:

        def names():
            found = (each.name for each in client.list_queues())
            return {name.removeprefix(prefix) for name in found if name.startswith(prefix)}

        until(lambda: "abandoned" not in names())
        assert names() == {"kombu.topology", "permanent", "used"}


@pytest.fixture
def expire(connect, node, prefix, monkeypatch):
    """Return a function that lets weeks pass, and returns the queues that are left."""
    monkeypatch.setattr(declared_queues, "MAINTAIN_SECONDS", 0.05)
    weeks = itertools.count(1)

    def names():
        with node.client() as client:
            found = (each.name for each in client.list_queues())
            return {name.removeprefix(prefix) for name in found if name.startswith(prefix)}

    def expire():
        sweeper = connect().default_channel
        for _ in range(2):  # The round that deletes the first has ended before the second is gone.
            with connect() as gone:
                declare(gone, "abandoned", expires=60)
            ahead = 7 * 86_400 * next(weeks)
            monkeypatch.setattr(last_release, "time", SimpleNamespace(time=lambda ahead=ahead: time.time() + ahead))
            until(lambda: "abandoned" not in sweeper._tables().leases)  # A deletion ends with that.
        return names() - {"kombu.topology"}

    return expire


@pytest.mark.parametrize("lifetime", [{"expires": 60}, {"auto_delete": True}, {"exclusive": True}])
def test_no_declaration_makes_a_permanent_queue_temporary(connect, expire, lifetime):
    with connect() as publisher:
        declare(publisher, "jobs")
        publisher.Producer().publish("kept", routing_key="jobs")
    refusal = pytest.raises(ResourceLocked, match="permanent") if "exclusive" in lifetime else nullcontext()
    with connect() as other, refusal:
        declare(other, "jobs", **lifetime)
    assert expire() == {"jobs"}
    assert drain(declare(connect(), "jobs")) == ["kept"]


@pytest.mark.parametrize("lifetime", [{"expires": 60}, {"auto_delete": True}])
def test_no_declaration_brings_the_expiry_of_a_queue_forward(connect, expire, lifetime):
    with connect() as first:
        declare(first, "jobs", expires=60 * 86_400)
    with connect() as other:
        other.Consumer([Queue("jobs", **lifetime)], on_message=print).consume()
    assert expire() == {"jobs"}


@pytest.mark.parametrize("later", [{}, {"expires": 60 * 86_400}])
def test_a_connection_lengthens_the_life_of_a_queue_that_it_has_declared(connect, expire, later):
    with connect() as gone:
        for lifetime in ({"expires": 60}, later, {"expires": 60}):
            declare(gone, "jobs", **lifetime)
    assert expire() == {"jobs"}


@pytest.fixture
def maintain(monkeypatch):
    """Return a function that runs a connection's round of maintenance, with its clock this many minutes ahead."""

    def maintain(connection, minutes):
        monkeypatch.setattr(last_release, "time", SimpleNamespace(time=lambda: time.time() + 60 * minutes))
        broker = connection.default_channel._broker
        broker.run(broker.queues.maintain_once())

    return maintain


def test_a_clock_that_is_ahead_deletes_no_queue_of_a_live_owner(connect, node, prefix, maintain):
    owner, other = connect(), connect()
    declare(owner, "q", exclusive=True)
    for minute in range(30):
        maintain(owner, minute)
        maintain(other, minute + 600)
    assert exists(node, f"{prefix}q")
    for minute in range(30, 50):
        maintain(other, minute)
    assert not exists(node, f"{prefix}q")


def test_getting_postpones_the_expiry_without_a_declaration(connect, node, prefix, maintain):
    with connect() as gone:
        declare(gone, "q", expires=3600)
    other = connect()
    for minute in range(0, 200, 5):
        maintain(other, minute)
        if minute == 50:
            with connect() as brief:
                Queue("q")(brief).get()
        if minute == 110:
            assert exists(node, f"{prefix}q")
    assert not exists(node, f"{prefix}q")


@pytest.mark.parametrize("lifetime", [{"expires": 60}, {"auto_delete": True}])
def test_a_queue_outlives_a_consumer_that_has_not_declared_it(connect, node, prefix, maintain, lifetime):
    with connect() as gone:
        declare(gone, "q", **lifetime)
    other = connect()
    with connect() as consumer:
        consumer.Consumer([Queue("q", no_declare=True)], on_message=print).consume()
        for minute in range(3000, 3020):
            maintain(consumer, minute)
            maintain(other, minute)
    for minute in range(3020, 3024):
        maintain(other, minute)
    assert exists(node, f"{prefix}q")


def test_an_owner_whose_lock_has_lapsed_leaves_nothing_to_its_successor_and_takes_nothing(connect, node, prefix):
    paused, publisher = connect(), connect().Producer()
    declare(paused, "q", Exchange("x"), "old", exclusive=True)
    publisher.publish("stale", routing_key="q")
    with node.client() as client:
        client.delete_queue(f"{prefix}kombu.lock.q", force=True)
    queue = declare(connect(), "q", Exchange("x"), "new", exclusive=True)
    for key in ("old", "new"):
        publisher.publish(key, exchange="x", routing_key=key)
    paused.release()
    assert drain(queue) == ["new"]


def test_a_refused_declaration_does_not_keep_a_queue_from_expiring(connect, monkeypatch):
    with connect() as gone:
        declare(gone, "q", expires=60)
    channel = connect().default_channel
    leases = dict(channel._tables().leases)
    monkeypatch.setattr(last_release, "time", SimpleNamespace(time=lambda: time.time() + 400))
    with pytest.raises(ResourceLocked, match="shared"):
        declare(connect(), "q", exclusive=True)
    assert channel._tables().leases == leases


def test_an_auto_delete_queue_expires_soon_after_it_was_consumed(connect, expire):
    with connect() as gone:
        gone.Consumer([Queue("replies", auto_delete=True, expires=60 * 86_400)], on_message=print).consume()
    assert expire() == set()


@pytest.mark.parametrize("creator", ["kombu", "raftq"])
def test_a_stray_lease_ends_no_permanent_queue(connect, node, prefix, expire, creator):
    """Release 0.8.0 begins one with any temporary declaration, and `raftq queue delete` leaves one behind."""
    with connect() as gone, node.client() as client:
        if creator == "kombu":
            declare(gone, "jobs")
        else:
            client.create_queue(f"{prefix}jobs")
    connect().default_channel._write("lease", "jobs", time.time() + 600)
    with connect() as other, pytest.raises(ResourceLocked, match="permanent"):
        declare(other, "jobs", exclusive=True)
    assert expire() == {"jobs"}


@pytest.mark.parametrize("is_of_release_0_8_0", [False, True])
def test_an_exclusive_queue_is_emptied_for_its_next_owner(connect, node, prefix, is_of_release_0_8_0):
    crashed = connect()
    declare(crashed, "q", exclusive=True).channel.Producer().publish("stale", routing_key="q")
    crashed.transport._broker._abort()
    with node.client() as client:
        if is_of_release_0_8_0:
            client.update_queue(f"{prefix}q", labels=OwnLabels({"kombu-declared": "true"}))
        until(lambda: not client.describe_queue(f"{prefix}kombu.lock.q").outlook.waiting_consumers)
    assert drain(declare(connect(), "q", exclusive=True)) == []


def test_a_queue_stays_permanent_although_its_first_declaration_is_renewed(connect, expire):
    with connect() as old:
        declare(old, "jobs", auto_delete=True)
        with connect() as new:
            declare(new, "jobs")
        declare(old, "jobs", auto_delete=True)
    assert expire() == {"jobs"}


def test_a_queue_that_cannot_be_deleted_keeps_no_other_from_expiring(connect, node, prefix, expire):
    protected = {f"protected{number}" for number in range(10)}
    with connect() as gone, node.client() as client:
        for name in protected:
            declare(gone, name, expires=60)
            client.update_queue(prefix + name, protected=True)
    assert expire() == protected


def test_an_exclusive_queue_is_locked(connect):
    declare(connect(), "q", exclusive=True)
    with pytest.raises(ResourceLocked):
        declare(connect(), "q")


@pytest.mark.parametrize("trigger", ["sweep", "declaration"])
def test_the_rise_replaces_leases_with_the_expiry_of_the_cluster(tmp_path, monkeypatch, trigger):
    monkeypatch.setattr(last_release, "LEVEL_SECONDS", 0)
    with Node(data=tmp_path, max_feature_level=9):
        pass
    expected = {"permanent": None, "kept": None, "expiring": 3600, "unconsumed": 86_400, "consumed": 300}
    expected |= {"owned": 300, "kombu.lock.owned": 300, "protected": None}
    with Node(data=tmp_path) as node, Connection(node.url) as owner, node.client() as client:
        with Connection(node.url) as gone:
            declare(gone, "protected", expires=60)
            client.update_queue("protected", protected=True)
            declare(gone, "permanent")
            declare(gone, "kept", expires=60)
            declare(gone, "kept")
            declare(gone, "expiring", expires=3600)
            declare(gone, "unconsumed", auto_delete=True)
            gone.Consumer([Queue("consumed", auto_delete=True)], on_message=print).consume()
        declare(owner, "owned", exclusive=True)
        assert not any(expiry(node, name) for name in expected)
        client.cluster.raise_level()
        with Connection(node.url) as other:
            if trigger == "sweep":
                broker = owner.default_channel._broker
                broker.run(broker.queues.maintain_once())
            else:
                declare(other, "unrelated")
            until(lambda: not other.default_channel._tables().leases)
            assert {name: expiry(node, name) for name in expected} == expected
            with pytest.raises(ResourceLocked):
                declare(other, "owned", exclusive=True)
