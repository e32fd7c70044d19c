"""A request that changes nothing writes nothing, and is never answered from stale metadata."""

import pytest
from support.secured_world import SecuredWorld, verifier
from support.server_world import RETRIABLE, ServerCluster

from raftq.base.wire import cbor
from raftq.base.wire.errors import NotLeader
from raftq.base.wire.frames import FrameKind
from raftq.broker.metadata import RegisterNode, encode
from raftq.broker.metadata.commands import KIND
from raftq.broker.server.routing.request import Request
from raftq.errors import InvalidArgument, QueueExists, QueueNotFound
from raftq.log.raft.entry import commands

MEMBER = {"name": "east", "id": "ab" * 16, "url": "raftq://east:7400", "draining": False}


def log_ends(world):
    return {
        (name, number): group.log.last_index
        for name, node in world.nodes.items()
        for number, group in node.host.groups.items()
    }


def send(wire, **fields):
    return wire.ask(FrameKind.CONTROL, cbor.encode(fields))


def test_repeated_and_refused_requests_write_to_no_log():
    with ServerCluster(groups=1) as world:
        wire = world.connect("n2")
        repeatable = [
            {"do": "create_queue", "name": "jobs", "config": {}},
            {"do": "create_queue", "name": "mail", "config": {"partitions": 2}},
            {"do": "update_queue", "name": "mail", "config": {"delivery_limit": 4}},
            {"do": "update_labels", "name": "mail", "changes": {"a": "b"}, "expected": {}},
            {"do": "subscribe", "name": "mail", "subscription": "billing", "start": "latest"},
            {"do": "unsubscribe", "name": "mail", "subscription": "gone"},
            {"do": "put_federation_cluster", **MEMBER},
            {"do": "remove_federation_cluster", "name": "west"},
            {"do": "configure_cluster", "max_moves": 3},
        ]
        for fields in repeatable:
            wire.control(**fields)
        del repeatable[1]
        world.run(1)
        before = log_ends(world)
        for fields in repeatable:
            wire.control(**fields)
        for error, fields in [
            (QueueExists, {"do": "create_queue", "name": "jobs", "config": {"partitions": 2}}),
            (InvalidArgument, {"do": "create_queue", "name": "x", "config": {"colocate_with": "y"}}),
            (QueueNotFound, {"do": "delete_queue", "name": "x", "force": True}),
            (InvalidArgument, {"do": "put_federation_cluster", **MEMBER, "name": "twice"}),
        ]:
            with pytest.raises(error):
                wire.control(**fields)
        node = world.nodes["n1"].metadata.machine.node("n1")
        report = encode(RegisterNode("n1", node.incarnation, node.host, node.port))
        answers = []
        body = memoryview(cbor.encode({"do": "propose_metadata", "command": report}))
        request = Request(FrameKind.CONTROL, body, lambda kind, _: answers.append(kind))
        world.machines["n1"].process.call(world.nodes["n1"].router.submit_internal, request)
        world.run(25)
        assert answers == [FrameKind.CONTROLLED]
        assert log_ends(world) == before


def test_repeated_grants_and_quotas_do_not_enter_the_metadata_log():
    with SecuredWorld("n1", groups=1) as world:
        admin = world.login()
        repeatable = [
            {"do": "create_user", "user": "ann", "verifier": verifier()},
            {"do": "grant", "user": "ann", "permissions": "send", "queues": "jobs"},
            {"do": "revoke", "user": "ann", "permissions": "receive", "queues": "mail"},
            {"do": "set_quota", "user": "ann", "connections": 5},
            {"do": "set_quota", "user": "admin"},
        ]
        for fields in repeatable:
            admin.control(**fields)
        world.run(1)
        log = world.group("n1", 0).log
        before = log.last_index
        for fields in repeatable:
            admin.control(**fields)
        assert log.last_index == before
        admin.control(do="set_quota", user="ann", connections=6)
        assert log.last_index == before + 1


def test_concurrent_creations_of_one_queue_write_one_command():
    with ServerCluster(groups=1) as world:
        wire = world.connect()
        wire.create("first")
        log = world.group(world.leader(0), 0).log
        start = log.last_index + 1
        asked = [send(wire, do="create_queue", name="jobs", config={}) for _ in range(20)]
        other = send(wire, do="create_queue", name="jobs", config={"partitions": 2})
        assert {cbor.decode(wire.reply(each)[1])["queue"]["id"] for each in asked} == {2}
        with pytest.raises(QueueExists):
            wire.reply(other)
        written = [
            cbor.decode(memoryview(command.header.removeprefix(KIND)))["do"]
            for entry in log.entries(start, log.last_index + 1, 1 << 20)
            for command in commands(entry)
        ]
        assert written == ["create_queue", "partition_ready"]


@pytest.mark.parametrize(
    "fields",
    [
        {"do": "create_queue", "name": "old", "config": {}},
        {"do": "update_queue", "name": "old", "config": {}},
        {"do": "update_labels", "name": "old", "changes": {"a": "b"}, "expected": {"a": "c"}},
        {"do": "delete_queue", "name": "new", "force": True},
    ],
    ids=lambda fields: fields["do"],
)
def test_a_replaced_leader_does_not_answer_from_its_own_copy(fields, monkeypatch):
    with ServerCluster(groups=1) as world:
        world.connect().create("old")
        stale = world.leader(0)
        others = [name for name in world.names if name != stale]
        cut_off, majority = world.connect(stale), world.connect(others[0])
        with monkeypatch.context() as paused:
            # It does not notice the partition until the request has arrived.
            group = world.group(stale, 0)
            paused.setattr(group, "_watch_role", lambda: None)
            paused.setattr(group, "iterate", lambda: setattr(group, "deadline", 1 << 62))
            world.isolate(stale)
            world.leader(0, among=others)
            majority.control(do="delete_queue", name="old", force=True)
            majority.create("new")
            assert group.leading
            asked = send(cut_off, **fields)
            world.run(0.05)
        group.deadline, group.is_scheduled = 0, False
        group.wake_for_maintenance()
        with pytest.raises((NotLeader, *RETRIABLE)):
            cut_off.reply(asked)
