"""A node that its cluster refuses knows nothing of it: it says so, and clients ask the others."""

from contextlib import contextmanager

import pytest
from support.server_world import CLIENT_PORT, NAMES, World

from raftq.client.client import AsyncClient
from raftq.errors import Busy

QUEUES = [f"q{number}" for number in range(5)]


@contextmanager
def with_a_refused_node():
    """A cluster with queues, whose n3 lost its directory and was not replaced yet."""
    with World() as world:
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
def test_who_can_ask_no_other_node_is_told_why_and_what_to_do(shared_world, name):
    async def alone():
        url = f"raftq://n3:{CLIENT_PORT}"
        async with AsyncClient(url, outside=shared_world.client_environment, timeout=2) as client:
            await ASKED[name](client)

    task = shared_world.client_process.spawn(alone())
    shared_world.until(task.done, 60)
    with pytest.raises(Busy, match=r"wiped or replaced.*raftq cluster replace n3"):
        task.result()


def test_its_status_is_answered(world):
    status = world.connect("n3").try_control(do="status")
    assert (status["state"], status["queues"]) == ("empty", 0)
    assert [node["name"] for node in status["nodes"]] == list(NAMES)


def test_one_that_was_just_taken_in_does_not_say_that_nothing_is_there(world):
    """Its copy of the metadata is empty until the first of it has arrived."""
    node, client = world.nodes["n3"], world.connect("n3")
    world.connect(world.leader(0)).try_control(do="replace_node", name="n3")
    world.until(lambda: node.metadata.machine is not None)
    assert not node.metadata.machine.version
    with pytest.raises(Busy):
        client.try_control(do="list_queues")
    assert len(world.connect("n3").control(do="list_queues")["queues"]) == len(QUEUES)
