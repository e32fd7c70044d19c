"""The dispatcher of CONTROL operations obeys their declarations, and responds exactly once."""

import asyncio
import gc
import weakref
from contextlib import suppress
from dataclasses import replace

import pytest
from support.server_world import ServerCluster

from raftq.base import levels
from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import FEATURE_LEVEL
from raftq.base.wire import operations as ops
from raftq.broker.metadata import DeleteQueue
from raftq.broker.queue import commands
from raftq.broker.server.routing.eager_tasks import EagerSignal
from raftq.errors import Busy, InvalidArgument, ProtocolError, QueueNotFound, RaftqError, UnsupportedVersion
from raftq.sim.environment.virtual_loop import SimulationError

DECLARED = ops.OPERATIONS | ops.NODE_OPERATIONS


def serve(monkeypatch, world, operation, handler):
    for node in world.nodes.values():
        monkeypatch.setitem(node.dispatcher.handlers, operation.name, (operation, handler))


def send(world, name, fields, *, node=None):
    """A node's own request; the list gets its reply or error."""
    results = []
    world.loop.call_soon(lambda: world.nodes[name].calls.send(fields, results.append, node=node))
    return results


def result(world, name, fields, *, node=None):
    results = send(world, name, fields, node=node)
    world.until(lambda: results)
    [only] = results
    return only


async def whereabouts(call, _fields):
    return {"node": call.context.config.name}


def test_a_node_serves_exactly_the_declared_operations(world):
    assert world.nodes["n1"].dispatcher.handlers.keys() == DECLARED.keys()


@pytest.mark.parametrize("operation", DECLARED.values(), ids=DECLARED)
def test_a_request_has_the_fields_that_its_executor_is_found_by(operation):
    required = operation.request.__required_keys__
    if operation.executor == "group leader":
        assert "group" in required
    elif operation.executor == "partition leader":
        ways = ({"name", "partition"}, {"queue", "partition"}, {"group", "header"})
        assert any(each <= required for each in ways)
    elif operation.executor != "metadata leader":
        assert not operation.linearizable, "only a leader can confirm its state"


def test_a_node_only_operation_is_refused_to_clients(world, client):
    with pytest.raises(ProtocolError, match="has_room"):
        client.control(do="has_room")
    assert isinstance(result(world, "n1", ops.HAS_ROOM(), node="n2"), dict)


def test_a_forwarded_client_operation_is_validated(world):
    world.leader(METADATA_GROUP)
    error = result(world, "n1", ops.Call(do="create_queue"), node="n2")
    assert isinstance(error, InvalidArgument)
    assert "needs name" in str(error)


def test_every_node_forwards_to_the_declared_executor(world, client, monkeypatch):
    group = client.create("routed")["partitions"][0]["group"]
    at = {"name": "routed", "partition": 0, "start": 0}
    for operation, fields, leads in (
        (ops.CLUSTER_PROGRESS, {}, METADATA_GROUP),
        (ops.OPEN_SESSION, {"group": group}, group),
        (ops.UNSETTLED, at, group),
        (ops.WHOAMI, {}, None),
    ):
        serve(monkeypatch, world, operation, whereabouts)
        for name in world.nodes:
            executor = name if leads is None else world.leader(leads)
            assert result(world, name, operation(**fields)) == {"node": executor}
    assert isinstance(result(world, "n1", ops.UNSETTLED(**at | {"partition": 1})), InvalidArgument)
    assert isinstance(result(world, "n1", ops.OPEN_SESSION(group=0)), InvalidArgument)


def test_a_missing_level_is_refused(world, client, monkeypatch):
    client.control(do="list_queues")
    future = replace(ops.CLUSTER_PROGRESS, needs=levels.Rule(FEATURE_LEVEL + 1, "flying"))
    serve(monkeypatch, world, future, whereabouts)
    with pytest.raises(UnsupportedVersion, match=r"flying needs feature level \d+; `raftq cluster status`"):
        client.try_control(do="cluster_progress")


def test_a_handler_starts_at_once_and_resumes_where_a_callback_would(world, client, monkeypatch):
    number = client.create("counted")["partitions"][0]["group"]
    node, header, order = world.nodes[world.leader(number)], commands.encode_open_session(), []

    async def handler(call, _fields):
        order.append("started")
        await call.propose(header)
        order.append("resumed")
        return {}

    def send_then_propose():
        node.calls.send(ops.OPEN_SESSION(group=number))
        order.append("sent")
        node.host.groups[number].propose(header, b"", lambda *_: order.append("next command"))

    serve(monkeypatch, world, ops.OPEN_SESSION, handler)
    world.loop.call_soon(send_then_propose)
    world.until(lambda: len(order) == 4)
    assert order == ["started", "sent", "resumed", "next command"]


@pytest.mark.parametrize("waits", [False, True])
def test_only_a_queue_that_is_missing_at_once_is_looked_for_on_the_leader(world, monkeypatch, waits):
    leader, asked = world.leader(METADATA_GROUP), []
    other = next(name for name in world.nodes if name != leader)

    async def missing(call, _fields):
        asked.append(call.context.config.name)
        if waits:
            await asyncio.sleep(0)
        raise QueueNotFound("no such queue")

    serve(monkeypatch, world, ops.WHOAMI, missing)
    assert isinstance(result(world, other, ops.WHOAMI()), QueueNotFound)
    assert asked == ([other] if waits else [other, leader])


def test_a_handler_with_a_bug_is_answered_and_reported(monkeypatch):
    async def broken(_call, _fields):
        await asyncio.sleep(0.01)
        raise KeyError("a bug")

    with ServerCluster("n1") as world:
        serve(monkeypatch, world, ops.WHOAMI, broken)
        results = send(world, "n1", ops.WHOAMI())
        with pytest.raises(SimulationError, match="whoami failed"):
            world.run(1)
    [error] = results
    assert (type(error), error.outcome) == (RaftqError, "unknown")
    assert "internal error: KeyError" in str(error)


@pytest.mark.parametrize("closes_itself", [False, True])
def test_a_handler_is_cancelled_and_answered_when_its_node_stops(monkeypatch, closes_itself):
    ended = []

    async def endless(_call, _fields):
        try:
            await asyncio.sleep(0.01)
            if closes_itself:
                world.nodes["n1"].close()
            await asyncio.sleep(3600)
        finally:
            ended.append(True)

    with ServerCluster("n1") as world:
        serve(monkeypatch, world, ops.WHOAMI, endless)
        results = send(world, "n1", ops.WHOAMI())
        world.run(1)
        world.nodes["n1"].close()
        assert ended == [True]
        world.run(4000)
    [error] = results
    assert (type(error), error.outcome) == (Busy, "unknown")


@pytest.mark.parametrize(
    "fields",
    [
        ops.CREATE_QUEUE(name="q", config={"no_such_option": 1}),
        ops.SETTLE_LEASES(group=1, queue=1, subscription="default", leases=b"half a row"),
        ops.COMMIT_STANDBYS(run=1, generation=1, cut_at=1, ends={"no id": [0]}),
    ],
    ids=lambda fields: fields["do"],
)
def test_an_invalid_request_is_refused_also_without_a_leader(fields):
    with ServerCluster() as world:
        client = world.connect("n1")
        client.create("first")
        world.kill("n2")
        world.kill("n3")
        world.run(5)
        with pytest.raises(InvalidArgument, match=r"no_such_option|rows of|queue ids"):
            client.try_control(**fields)


def test_a_response_that_arrives_during_a_stall_is_in_time(monkeypatch):
    async def after_a_second(call, _fields):
        due = EagerSignal(loop=call.context.loop)
        call.context.loop.call_later(1, due.set, {"room": True})
        return await due

    with ServerCluster("n1") as world:
        serve(monkeypatch, world, ops.HAS_ROOM, after_a_second)
        machine = world.machines["n1"]
        task = machine.process.spawn(world.nodes["n1"].calls.call(ops.HAS_ROOM()))
        world.run(0.5)
        machine.pause()
        world.run(60)
        machine.resume()
        world.until(task.done)
        assert task.result() == {"room": True}


class Payload:
    """Stands for the data of a request."""


async def refused_by_the_group(call, _payload):
    await call.propose(commands.encode_attach(1 << 40, 1, 0))


async def refused_by_the_metadata(call, _payload):
    await call.change(DeleteQueue(name="missing", force=False))


async def refused_in_a_part(call, _payload):
    await call.cluster.gather([ops.OPEN_SESSION(group=0)])


async def refused_elsewhere_and_handled(call, _payload):
    with suppress(InvalidArgument):
        await call.cluster.call(ops.OPEN_SESSION(group=0))
    raise Busy


@pytest.mark.parametrize(
    "step", [refused_by_the_group, refused_by_the_metadata, refused_in_a_part, refused_elsewhere_and_handled]
)
def test_a_failed_request_is_freed_without_the_garbage_collector(monkeypatch, step):
    """A server collects so rarely that thousands of large requests would pile up."""
    payloads = []

    async def handler(call, _fields):
        payload = Payload()
        payloads.append(weakref.ref(payload))
        await step(call, payload)

    with ServerCluster("n1") as world:
        world.leader(1)
        serve(monkeypatch, world, ops.OPEN_SESSION, handler)
        monkeypatch.setattr(gc, "collect", lambda *_: 0)
        assert isinstance(result(world, "n1", ops.OPEN_SESSION(group=1)), RaftqError)
        assert [each() for each in payloads] == [None]


def test_the_last_release_finds_no_old_clients(world):
    node = world.nodes["n1"]
    for request in ops.OLD_CONSUMERS(queue=1), ops.NODE_OLD_RECEIVERS(id=1):
        replies = []
        node.calls.send(request, replies.append, node="n2")
        world.until(lambda replies=replies: replies)
        assert replies == [{"count": 0}]
    assert world.connect().control(do="old_receivers", id=1) == {"count": 0}
