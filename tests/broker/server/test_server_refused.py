"""A node that its cluster refuses knows nothing of it: it says so, and clients ask the others."""

from contextlib import contextmanager

import pytest
from support.server_world import CLIENT_PORT, NAMES, ServerCluster

from raftq.client.client import AsyncClient
from raftq.embedded.readiness import not_ready
from raftq.errors import Busy

QUEUES = [f"q{number}" for number in range(5)]


@contextmanager
def with_a_refused_node():
    """A cluster with queues, whose n3 lost its directory and was not replaced yet."""
    with ServerCluster() as world:
        for name in QUEUES:
            world.connect("n1").create(name)
        world.kill("n3")
        world.wipe("n3")
        world.start("n3")
        world.run(2)
        yield world


@pytest.fixture
def world():
    with with_a_refused_node() as world:
        yield world


@pytest.fixture(scope="module")
def shared_world():
    """For calls that are refused, and so change nothing."""
    with with_a_refused_node() as world:
        yield world


def test_every_client_sees_all_queues(world):
    found = []

    async def scenario(client):
        found.append(sorted(queue.name for queue in await client.list_queues()))

    for _ in range(12):
        world.carry_out(scenario)
    assert found == [QUEUES] * 12


def test_a_refused_node_gives_the_reason_in_its_readiness_and_its_log(caplog):
    with with_a_refused_node() as world:
        [reason] = not_ready(world.nodes["n3"])
    assert "wiped or replaced" in reason
    refusals = [each.msg for each in caplog.records if "wiped or replaced" in each.getMessage()]
    assert {"n1", "n2"} & {each["peer"] for each in refusals}, "only the other nodes log it"


def test_sends_wait_for_a_majority_without_it_and_are_delivered_once(world):
    client = AsyncClient(f"raftq://n1:{CLIENT_PORT}", outside=world.client_environment)
    spawn = world.client_process.spawn

    def finish(*tasks):
        world.until(lambda: all(task.done() for task in tasks), 60)
        for task in tasks:
            task.result()

    async def check(queue):
        stored = [message.body async for message in client.reader(queue, follow=False)]
        delivered = [message.body for message in await client.receive(queue, max_messages=10)]
        assert stored == delivered == [b"before", b"meanwhile"]

    finish(*(spawn(client.send(queue, b"before")) for queue in QUEUES))
    world.kill("n2")
    sends = [spawn(client.send(queue, b"meanwhile")) for queue in QUEUES]
    world.run(3.5)
    assert not any(send.done() for send in sends), "one node of three counted as a majority"
    world.start("n2")
    finish(*sends)
    finish(*(spawn(check(queue)) for queue in QUEUES))
    finish(spawn(client.close()))


ASKED = {
    "list_queues": lambda client: client.list_queues(),
    "create_queue": lambda client: client.create_queue("new"),
    "update_queue": lambda client: client.update_queue("q1", delivery_limit=3),
    "delete_queue": lambda client: client.delete_queue("q1"),
    "describe_queue": lambda client: client.describe_queue("q1"),
    "why": lambda client: client.why("q1"),
    "purge_queue": lambda client: client.purge_queue("q1"),
    "cursors": lambda client: client.cursors("q1"),
    "replace_node": lambda client: client.replace_node("n3"),
    "send": lambda client: client.send("q1", b"x"),
    "receive": lambda client: client.receive("q1"),
}


@pytest.mark.parametrize("name", ASKED)
def test_a_client_that_knows_only_a_refused_node_gets_the_cause_and_the_remedy(shared_world, name):
    async def alone():
        url = f"raftq://n3:{CLIENT_PORT}"
        async with AsyncClient(url, outside=shared_world.client_environment, timeout=2) as client:
            await ASKED[name](client)

    task = shared_world.client_process.spawn(alone())
    shared_world.until(task.done, 60)
    with pytest.raises(Busy, match=r"wiped or replaced.*raftq cluster replace n3"):
        task.result()


def test_a_refused_node_answers_a_status_request(world):
    status = world.connect("n3").try_control(do="status")
    assert (status["state"], status["queues"]) == ("empty", 0)
    assert [node["name"] for node in status["nodes"]] == list(NAMES)


def test_a_newly_admitted_node_is_busy_until_it_has_the_metadata(world):
    """Its copy of the metadata is empty until the first of it has arrived."""
    node, client = world.nodes["n3"], world.connect("n3")
    world.connect(world.leader(0)).try_control(do="replace_node", name="n3")
    world.until(lambda: node.metadata.machine is not None)
    assert not node.metadata.machine.version
    with pytest.raises(Busy):
        client.try_control(do="list_queues")
    assert len(world.connect("n3").control(do="list_queues")["queues"]) == len(QUEUES)
