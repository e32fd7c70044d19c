"""What `Node.leave()` and `Node.unavailable_queues()` do in a simulated cluster, where waiting costs nothing."""

import asyncio
from contextlib import contextmanager

import pytest
from support.growing_world import Growing
from support.waiting import until_async

import raftq
from raftq.embedded import node as leaving
from raftq.embedded.questions import answer
from raftq.embedded.readiness import not_ready

pytestmark = pytest.mark.simulation

QUEUES = [f"queue-{number}" for number in range(6)]


class SimulatedRuntime:
    """What a departure needs of a node's runtime."""

    def __init__(self, world, name):
        self._world = world
        self._name = name
        self._node = world.nodes[name]

    async def ask(self, question):
        return await answer(self._node, question)

    async def failed(self):
        await until_async(lambda: self._node.stopped, seconds=None)
        [failure] = [each for each in self._world.failures if repr(self._name) in str(each)]
        return failure


class LeavingCluster(Growing):
    def leave(self, name, seconds=100):
        """Start the departure of a node. The task's result is its error, or None."""

        async def depart():
            try:
                await leaving.NodeDeparture(name, SimulatedRuntime(self, name), lambda: False).run(seconds)
            except raftq.RaftqError as error:
                return error
            return None

        return self.machines[name].process.spawn(depart())

    def result_of(self, task):
        self.until(task.done, 120)
        return task.result()

    def call_on(self, name, coroutine):
        return self.call(coroutine, self.machines[name].process)

    def check_queues(self):
        for queue in QUEUES:
            self.call(self.client.send(queue, b"new"))
            [first] = self.call(self.client.receive(queue, max_messages=1, wait=30))
            assert first.body == b"kept"


@contextmanager
def grown(*joining):
    """Yield three nodes and the joined ones, which have replicas. Each queue has a message."""
    with LeavingCluster() as world:
        world.client = world.client_process.call(lambda: raftq.AsyncClient("raftq://n1:70,n2:70,n3:70"))
        world.admin = world.client.cluster
        world.grow(*joining)
        for queue in QUEUES:
            world.call(world.client.create_queue(queue))
            world.call(world.client.send(queue, b"kept"))
        placement = world.call(world.client.status())["placement"]
        assert {name for row in placement if row["group"] for name in row["nodes"]} >= set(joining)
        yield world


def test_only_one_of_two_leaves_if_three_must_remain():
    with grown("n4") as world:
        departures = {name: world.leave(name) for name in ("n1", "n4")}
        errors = {name: world.result_of(task) for name, task in departures.items()}
        [refusal] = filter(None, errors.values())
        assert isinstance(refusal, raftq.InvalidArgument)
        assert "2 node(s) would remain" in str(refusal)
        for name, error in errors.items():
            assert world.nodes[name].stopped == (error is None)
        world.check_queues()


def test_a_leave_is_refused_interrupted_and_finished():
    with grown("n4", "n5") as world:
        world.kill("n2")
        refusal = world.result_of(world.leave("n4"))
        assert isinstance(refusal, raftq.NoQuorum)
        assert "cannot reach n2" in str(refusal)
        assert refusal.outcome == "not_applied"
        with pytest.raises(raftq.InvalidArgument, match="not being drained"):
            world.call(world.admin.wait("n4"))

        world.call(world.admin.remove("n4"))  # It cannot finish while n2 is down.
        timeout = world.result_of(world.leave("n4", seconds=2))
        assert isinstance(timeout, raftq.Timeout)
        assert "has not left within 2 s" in str(timeout)
        interrupted = world.leave("n4")
        world.run(0.5)
        interrupted.cancel()
        world.until(interrupted.cancelled)
        assert not world.nodes["n4"].stopped

        world.start("n2")
        assert world.result_of(world.leave("n4")) is None
        world.check_queues()


def test_a_ready_node_names_exactly_the_queues_that_refuse_sends():
    async def refusing_queues():
        async with raftq.AsyncClient("raftq://n1:70", timeout=5) as client:
            results = await asyncio.gather(*(client.send(queue, b"x") for queue in QUEUES), return_exceptions=True)
        return [queue for queue, result in zip(QUEUES, results, strict=True) if isinstance(result, raftq.RaftqError)]

    with grown("n4", "n5") as world:
        for name in "n4", "n5":
            world.call_on(name, world.nodes[name].stop())
        refusing = world.call(refusing_queues())
        assert 0 < len(refusing) < len(QUEUES)
        node = world.nodes["n1"]
        world.until(lambda: not_ready(node) == [], 60)
        world.call_on("n1", until_async(lambda: answer(node, "unavailable_queues"), holds=refusing.__eq__))
