"""A node's metrics of its process and its clients' requests."""

import sys

import pytest
from scraping import Scraper
from support.server_world import ServerCluster

from raftq.broker.server.handlers.publish import CoalescedPublishes
from raftq.embedded import admin_port
from raftq.errors import ProtocolError, QueueNotFound


@pytest.fixture
def world():
    with ServerCluster(groups=1) as world:
        world.queue = world.connect().create("jobs")
        world.run(1)
        yield world


def scrape(world):
    scraper = Scraper(world)
    task = world.client_process.spawn(scraper.scrape())
    world.until(task.done)
    task.result()
    return scraper


def connect(world, where):
    leader = world.leader(1)
    follower = next(name for name in world.names if name != leader)
    return world.connect(leader if where == "leader" else follower)


@pytest.mark.parametrize("where", ["leader", "follower"])
def test_a_publish_counts_once_on_every_path(world, where, monkeypatch):
    coalesced, join = [], CoalescedPublishes.join
    monkeypatch.setattr(CoalescedPublishes, "join", lambda *arguments: coalesced.append(join(*arguments)))
    client = connect(world, where)
    opened = client.control(do="open_producer", queue=world.queue["id"], partition=0, producer=7, epoch=0, opener=1)
    first = opened["last_sequence"] + 1
    client.publish(world.queue, [b"x" * 10_000])
    # The repetition is coalesced, and then starts over as an ordinary request.
    for sequence in (first, first + 1, first + 1):
        client.publish(world.queue, [b"x"], producer=7, epoch=opened["epoch"], sequence=sequence)
    assert len(coalesced) == (3 if where == "leader" else 0)
    scraper = scrape(world)
    assert sorted(scraper.values("requests_total", operation="publish")) == [0, 0, 4]
    assert scraper.total("request_duration_seconds_count", operation="publish") == 4
    assert 0 < scraper.total("request_duration_seconds_sum", operation="publish") < 1
    assert scraper.total("requests_total", operation="create_queue") >= 1
    for node in world.nodes.values():
        assert not any(each._arrivals for each in node.listener.connections.values())


@pytest.mark.parametrize("where", ["leader", "follower"])
def test_long_polls_are_counted_but_not_timed(world, where):
    client = connect(world, where)
    session = client.open_session(1)
    for wait_us in (0, 2_000_000):
        client.receive(session, world.queue, wait_us=wait_us)
        client.read(world.queue, wait_us=wait_us)
    scraper = scrape(world)
    for operation in ("receive", "read"):
        assert scraper.total("requests_total", operation=operation) == 2
        assert scraper.total("request_duration_seconds_count", operation=operation) == 1
        assert scraper.total("request_duration_seconds_sum", operation=operation) < 1


def test_errors_count_once_and_clients_cannot_invent_labels(world):
    client = connect(world, "follower")
    with pytest.raises(QueueNotFound):
        client.publish({"id": 999}, [b"x"])
    with pytest.raises(QueueNotFound):
        client.control(do="metadata", queue="missing")
    for name in ("invented", "another"):
        with pytest.raises(ProtocolError):
            client.control(do=name)
    scraper = scrape(world)
    assert scraper.total("request_errors_total", operation="publish", error="QueueNotFound") == 1
    assert scraper.total("request_errors_total", operation="metadata", error="QueueNotFound") == 1
    assert scraper.total("request_errors_total", operation="control", error="ProtocolError") == 2
    assert "invented" not in "".join(scraper.texts)


@pytest.mark.skipif(sys.platform != "linux", reason="the process metrics come from /proc")
@pytest.mark.parametrize(("limit", "exported"), [(None, float("inf")), (2**29, 2**29)])
def test_the_process_and_its_memory_limit_are_exported(monkeypatch, limit, exported):
    monkeypatch.setattr(admin_port, "memory_limit", lambda: limit)
    with ServerCluster("n1") as world:
        scraper = scrape(world)
    assert scraper.values("container_memory_limit_bytes") == [exported]
    values = {sample.name: sample.value for sample in scraper.samples}
    for name in ("cpu_seconds_total", "resident_memory_bytes", "open_fds", "start_time_seconds"):
        assert values[f"process_{name}"] > 0
    assert values["process_max_fds"] > values["process_open_fds"]
