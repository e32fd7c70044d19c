"""A full disk refuses every message. Celery's workers must still start, to consume the backlog that fills it."""

import time
from types import SimpleNamespace

import pytest
from celery_brokers import Broker
from celery_pools import on_pools
from celery_site import Site
from kombu import Queue
from support.waiting import until

from raftq.base.env.disk import RealDisk
from raftq.base.limits import DISK_RESERVE_BYTES
from raftq.contrib.kombu import declared_queues, last_release
from raftq.contrib.kombu.topology import Topology
from raftq.embedded import Node


@pytest.fixture
def node(tmp_path, request):
    with Node(data=tmp_path / "data", max_feature_level=getattr(request, "param", None)) as node:
        yield node


@pytest.fixture
def disk(node):
    """Fill the disk with `fill()`, and give it space with `free()`."""

    def wait_until(*, is_full):
        with node.client() as client:
            names = [each.name for each in client.list_queues()]
            until(lambda: all(is_full == any(each.code == "disk_full" for each in client.why(name)) for name in names))

    def fill():
        patch.setattr(RealDisk, "free_bytes", lambda _: DISK_RESERVE_BYTES - 1)
        wait_until(is_full=True)

    with pytest.MonkeyPatch.context() as patch:
        yield SimpleNamespace(fill=fill, free=patch.undo)


@pytest.fixture
def site(node, tmp_path, pool):
    with Site(Broker(node.url, "t."), tmp_path, pool) as site:
        yield site


@pytest.mark.cluster
@on_pools(default=["prefork"])
def test_a_worker_starts_on_a_full_disk_and_is_bound_once_there_is_space(site, node, disk):
    app = site.configure({"x-dead-letter-exchange": ""}, has_broadcast=True)
    dead_letter = site.dead_letters()
    site.send("record", "backlog")
    with site.broker.connect() as connection, node.client() as client:
        connection.Producer().publish("rejected", routing_key="t.jobs", priority=9)
        [rejected] = client.receive("t.t.jobs")
        rejected.nack(reject=True)
        until(lambda: client.describe_queue("t.kombu.dead-letters").ready)
    disk.fill()
    site.worker("-E", mingle=True)
    assert until(lambda: site.events("done")) == ["done-backlog"]
    disk.free()
    until(lambda: app.control.ping(timeout=5, limit=1))
    site.send("record", "broadcast", exchange="t.all", routing_key="")
    until(lambda: site.events("done-broadcast"))
    assert dead_letter().payload == "rejected"


@pytest.mark.cluster
@pytest.mark.parametrize("node", [9], indirect=True)
def test_no_queue_expires_while_its_owner_cannot_renew_it(node, disk, monkeypatch):
    broker = Broker(node.url, "t.")
    with broker.connect() as owner, broker.connect() as other:
        queue = Queue("replies", expires=60)(owner.default_channel)
        queue.declare()
        owner.Producer().publish("kept", routing_key="replies")
        disk.fill()
        reads = []
        read = Topology.read
        monkeypatch.setattr(Topology, "read", lambda topology: reads.append(1) or read(topology))
        monkeypatch.setattr(declared_queues, "MAINTAIN_SECONDS", 0.05)
        monkeypatch.setattr(last_release, "time", SimpleNamespace(time=lambda: time.time() + 3600))
        other.connect()
        with node.client() as client:
            until(
                lambda: (
                    len(reads) > 5 * last_release.EXPIRED_ROUNDS
                    or "t.replies" not in [each.name for each in client.list_queues()]
                )
            )
        assert queue.get().payload == "kept"


@pytest.mark.cluster
@pytest.mark.parametrize("node", [9, None], indirect=True)
@pytest.mark.parametrize("declares", [False, True])
def test_a_temporary_queue_is_drained_although_its_expiry_cannot_be_postponed(node, disk, monkeypatch, declares):
    broker = Broker(node.url, "t.")
    with broker.connect() as publisher:
        queue = Queue("jobs", expires=3600)
        publisher.Producer().publish("backlog", routing_key="jobs", declare=[queue])
    disk.fill()
    monkeypatch.setattr(last_release, "time", SimpleNamespace(time=lambda: time.time() + 600))
    with broker.connect() as consumer:
        if declares:
            queue(consumer.default_channel).declare()
        assert queue(consumer.default_channel).get().payload == "backlog"


@pytest.mark.cluster
@on_pools(default=["prefork"])
def test_a_task_that_cannot_publish_does_not_use_up_its_delivery_limit(site, disk):
    app = site.configure({"x-delivery-limit": 1}, options={"timeout": 3})
    record = app.tasks["record"]
    (record.si("first") | record.si("second")).apply_async()
    disk.fill()
    worker = site.worker()
    until(lambda: worker.log().count("could not publish") >= 2)
    disk.free()
    until(lambda: site.events("done-second"))
