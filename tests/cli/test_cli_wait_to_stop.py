"""`raftq cluster wait-to-stop` on a simulated cluster."""

import asyncio

import pytest
from support.damaged_world import Damaged

from raftq import AsyncClient
from raftq.cli.cluster.planned_changes import POLL_SECONDS, SHUTDOWN_SECONDS, until_spared
from raftq.errors import RaftqError


def wait(world, name, deleted=()):
    """The task that waits to stop a node. The `deleted` hosts have no DNS name."""

    async def resolves(host):
        return host not in deleted

    def connect():
        url = ",".join(f"{each}:70" for each in world.names)
        return AsyncClient(url, outside=world.client_environment, timeout=5)

    async def start():
        return [asyncio.create_task(until_spared(name, connect, resolves, lambda _: None))]

    return world.call(start())[0]


def has_ended(world, task, seconds):
    world.run(seconds)
    return task.done() and task.result() is None


@pytest.fixture
def three():
    with Damaged() as world:
        yield world.prepare()


def restart(world, name):
    world.kill(name)
    world.start(name)


def test_nodes_wait_for_one_that_is_down_and_then_take_turns(three):
    three.kill("n1")
    waiting = {name: wait(three, name) for name in ("n2", "n3")}
    three.run(SHUTDOWN_SECONDS + 10)
    assert not any(task.done() for task in waiting.values())
    assert has_ended(three, wait(three, "n1"), 2)
    three.start("n1")
    three.run(10)
    [first] = [name for name, task in waiting.items() if has_ended(three, task, 0)]
    del waiting[first]
    restart(three, first)
    assert has_ended(three, *waiting.values(), 10)


@pytest.mark.parametrize("gap", [0, 1])
def test_of_two_nodes_in_a_healthy_cluster_only_one_may_stop(three, gap):
    tasks = [wait(three, "n2")]
    three.run(gap)
    tasks.append(wait(three, "n3"))
    three.run(10)
    assert sorted(has_ended(three, task, 0) for task in tasks) == [False, True]


def test_a_node_that_was_not_stopped_after_all_holds_no_other_back(three):
    assert has_ended(three, wait(three, "n2"), 1)
    assert has_ended(three, wait(three, "n3"), 65)


def test_all_nodes_may_stop_together(three):
    tasks = [wait(three, name) for name in three.names]
    three.run(5)
    assert all(has_ended(three, task, 0) for task in tasks)


def test_the_last_nodes_stop_once_the_others_are_deleted(three, monkeypatch):
    shutdown_seconds = 20
    monkeypatch.setattr("raftq.cli.cluster.planned_changes.SHUTDOWN_SECONDS", shutdown_seconds)
    three.kill("n1")
    third = wait(three, "n3", deleted={"n1"})
    assert not has_ended(three, third, shutdown_seconds + 10)
    second = wait(three, "n2", deleted={"n1"})
    assert not has_ended(three, third, shutdown_seconds - 10)
    assert has_ended(three, third, 20)
    assert has_ended(three, second, 0)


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
