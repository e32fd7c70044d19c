"""`raftq cluster wait-to-stop` on a simulated cluster."""

import asyncio

import pytest
from test_server_dead_groups import Damaged

from raftq import AsyncClient
from raftq.cli.cluster.stopping import POLL_SECONDS, until_spared
from raftq.errors import RaftqError

pytestmark = pytest.mark.slow


def wait(world, name):
    """The task that waits to stop a node."""

    def connect():
        url = ",".join(f"{each}:70" for each in world.names)
        return AsyncClient(url, outside=world.client_environment, timeout=5)

    async def start():
        return [asyncio.create_task(until_spared(name, connect, lambda _: None))]

    return world.call(start())[0]


def has_ended(world, task, seconds):
    world.run(seconds)
    return task.done() and task.result() is None


@pytest.fixture
def three():
    with Damaged() as world:
        yield world.prepare()


def test_nodes_wait_for_one_that_is_down_and_then_take_turns(three):
    assert has_ended(three, wait(three, "n2"), 1)
    three.kill("n1")
    second, third = wait(three, "n2"), wait(three, "n3")
    assert not has_ended(three, third, 12)
    assert has_ended(three, wait(three, "n1"), 2)
    three.start("n1")
    assert has_ended(three, third, 2 * POLL_SECONDS)
    assert not has_ended(three, second, 19)
    assert has_ended(three, second, 15)


def test_a_node_waits_for_a_replica_that_cannot_vote_but_not_for_a_lost_quorum(three):
    three.group("n1", 1).quarantine("test")
    waiting = wait(three, "n3")
    assert not has_ended(three, waiting, 1)
    three.group("n2", 1).quarantine("test")
    assert has_ended(three, waiting, 2 * POLL_SECONDS)


def test_the_wait_fails_when_the_cluster_is_gone(three):
    three.kill("n1")
    waiting = wait(three, "n3")
    assert not has_ended(three, waiting, 3)
    three.kill("n2")
    three.run(20)
    assert isinstance(waiting.exception(), RaftqError)


@pytest.mark.parametrize("names", [["n1"], ["n1", "n2"]])
def test_a_cluster_that_can_spare_no_node_holds_none_back(names):
    with Damaged(*names) as world:
        assert has_ended(world, wait(world.prepare(), "n1"), 1)
