"""Permissions and ownership, on every path that a request can take."""

import msgspec
import pytest
from support.secured_world import SecuredWorld, verifier
from support.server_world import NAMES, bodies_of, receive_request

from raftq import AccessDenied, InvalidArgument, ProtocolError, QueueNotFound
from raftq.base import batch
from raftq.base.batch.conditions import AppendCondition
from raftq.base.schedule_records import ScheduleRecord, key_of
from raftq.base.wire import frames as connection
from raftq.base.wire import operations as ops
from raftq.base.wire import read_requests, requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.access.guard import CHECKS

FOR_EVERY_USER = {
    "attach",
    "close_session",
    "list_queues",
    "list_schedules",
    "queue_names",
    "federation_names",
    "open_session",
    "revoke_token",
    "standby_queues",
    "status",
    "node_memory",
    "node_usage",
    "whoami",
}
"""They filter their response or check ownership."""


@pytest.fixture(scope="module")
def world():
    with SecuredWorld(groups=1) as world:
        world.secret = world.login().create("secret")
        world.add_user("nobody")
        world.add_user("auditor", audit="*")
        for name in ("alice", "bob"):
            world.add_user(name, send="shop*", receive="shop*", manage="shop*")
        yield world
        assert world.failures == []


def commit(session, acks=(), batches=(), conditions=()):
    return requests.encode_commit(requests.Commit(1, session.id, session.attachment, 9, 0, acks, batches, conditions))


def test_every_frame_kind_has_a_check():
    harmless = {FrameKind.PING, FrameKind.PONG, FrameKind.CANCEL, FrameKind.GOODBYE}
    assert set(CHECKS) == connection.SERVER_ACCEPTS[connection.OPEN] - harmless
    assert connection.SERVER_ACCEPTS[connection.GREETING] == {FrameKind.HELLO}


@pytest.mark.parametrize("node", NAMES)
def test_every_data_frame_is_denied_without_a_grant(world, node):
    alice, queue = world.login("alice", node), world.secret["id"]
    session, items = alice.open_session(1), (requests.SettleItem(0, 1, 0, 1),)
    plain, coalesced = (batch.encode([b"x"], queue=queue, partition=0, producer=n) for n in (0, 7))
    receive = receive_request(session, world.secret)
    settle = requests.Settle(1, session.id, 0, 1, 0, queue, "default", requests.ACK, items)
    frames = [
        (FrameKind.PUBLISH, requests.encode_publish(requests.Publish(2, 0, plain))),
        (FrameKind.PUBLISH, requests.encode_publish(requests.Publish(2, 0, coalesced))),
        (FrameKind.RECEIVE, requests.encode_receive(receive)),
        (FrameKind.RECEIVE, requests.encode_receive(receive._replace(notify_only=True))),
        (FrameKind.SETTLE, requests.encode_settle(settle)),
        (FrameKind.READ, read_requests.encode_read(read_requests.ReadRequest(queue, 0, 0, 100, 0))),
        (FrameKind.COMMIT, commit(session, batches=(plain,))),
        (FrameKind.COMMIT, commit(session, conditions=(AppendCondition(queue, 0, 5, ()),))),
        (FrameKind.COMMIT, commit(session, acks=(requests.SubscriptionAcks(queue, "default", items),))),
    ]
    assert {kind for kind, _ in frames} == set(CHECKS) - {FrameKind.CONTROL}
    for kind, parts in frames:
        with pytest.raises(AccessDenied) as refusal:
            alice.answer(kind, *parts)
        assert "secret" not in str(refusal.value)
    assert world.login().read(world.secret).end_offset == 0


@pytest.mark.parametrize("name", sorted(ops.OPERATIONS.keys() - FOR_EVERY_USER))
def test_every_operation_is_denied_without_a_grant(world, name):
    def sample(key, field):
        if field.shape == "integer":
            return world.secret["id"] if key == "queue" else field.low
        shapes = {"boolean": False, "map": {}, "pairs": [[0, 0]], "start": "earliest", "bytes": b"x" * (field.low or 1)}
        if field.low == field.high == 32:
            return "0" * 32  # A cluster's id.
        return verifier() if key == "verifier" else shapes.get(field.shape, "secret")

    fields = {key: sample(key, field) for key, field in ops.OPERATIONS[name].fields.items()}
    with pytest.raises(AccessDenied):
        world.login("nobody").try_control(do=name, **fields)


def test_a_user_sees_only_the_schedules_of_queues_that_it_has_a_grant_on(world):
    world.login().create("shop-ticks")
    record = msgspec.json.encode(ScheduleRecord(key_of("shop-ticks", "daily")))
    world.login().control(do="put_schedule", name="shop-ticks", declared=record, record=record)
    for user, expected in ("alice", 1), ("nobody", 0):
        assert len(world.login(user).control(do="list_schedules", after_key="")["records"]) == expected
    world.login().control(do="delete_queue", name="shop-ticks", force=True)


def test_a_user_sees_only_the_standby_queues_that_it_has_a_grant_on(world):
    origin = {"source": "0" * 32, "source_queue": 1, "run": 1}
    world.login().control(do="create_standby", name="shop-copy", config={}, **origin)
    for user, expected in ("alice", ["shop-copy"]), ("nobody", []):
        page = world.login(user).control(do="standby_queues", after=-1, fresh=True)
        assert [each["name"] for each in page["queues"]] == expected
    world.login().control(do="delete_queue", name="shop-copy", force=True)


def test_not_even_an_administrator_reaches_node_operations(world):
    admin = world.login()
    for name in ops.NODE_OPERATIONS:
        with pytest.raises(ProtocolError, match="no operation"):
            admin.try_control(do=name)


def test_responses_name_only_visible_queues(world):
    admin, alice = world.login(), world.login("alice")
    alice.create("shop")
    hidden = admin.create("hidden")
    for _ in range(6):
        admin.publish(hidden, [b"x"] * 100)
        world.run(0.5)
    assert "hidden" in str(admin.control(do="status"))
    for name, operation in ops.OPERATIONS.items():
        if operation.permission == "authenticated" and not any(
            field.required for field in ops.OPERATIONS[name].fields.values()
        ):
            assert "hidden" not in str(alice.control(do=name)), name
    assert "shop" in str(alice.control(do="list_queues"))
    with pytest.raises(AccessDenied):
        alice.control(do="metadata", queue="missing")
    with pytest.raises(QueueNotFound):
        alice.control(do="metadata", queue="shop-missing")


@pytest.mark.parametrize("option", ["dead_letter_queue", "colocate_with"])
def test_a_configuration_cannot_name_a_forbidden_queue(world, option):
    alice = world.login("alice")
    alice.create("shop")
    for operation, name in (("create_queue", "shop2"), ("update_queue", "shop")):
        with pytest.raises(AccessDenied, match="secret"):
            alice.control(do=operation, name=name, config={option: "secret"})


def test_dead_letters_are_forwarded(world):
    async def scenario(client):
        await client.create_queue("shop-dead")
        await client.create_queue("shop-work", dead_letter_queue="shop-dead")
        await client.send("shop-work", b"poison")
        await client.nack(await client.receive("shop-work"), reject=True)
        return await client.receive("shop-dead", wait=10)

    assert [message.body for message in world.call(scenario, "alice")] == [b"poison"]


@pytest.mark.parametrize("node", NAMES)
def test_sessions_receipts_and_producers_belong_to_their_user(world, node):
    alice, bob = world.login("alice"), world.login("bob", node)
    queue = alice.create(f"shop-{node}")
    opening = {"do": "open_producer", "queue": queue["id"], "partition": 0, "producer": 5}
    epoch = alice.control(**opening, epoch=0, opener=1)["epoch"]
    alice.publish(queue, [b"mine"], producer=6)
    hers, his = alice.open_session(1), bob.open_session(1)
    held = alice.receive(hers, queue)
    acks = (requests.SubscriptionAcks(queue["id"], "default", tuple(held.items())),)
    for attempt in (
        lambda: bob.control(do="attach", group=1, session=hers.id, attachment=9, last_seen=0),
        lambda: bob.control(do="close_session", group=1, session=hers.id, attachment=9),
        lambda: bob.receive(hers, queue),
        lambda: bob.settle(hers, queue, held),
        lambda: bob.settle(his, queue, held),
        lambda: bob.answer(FrameKind.COMMIT, *commit(his, acks)),
        lambda: bob.control(**opening, epoch=epoch, opener=2),
        lambda: bob.publish(queue, [b"x"], producer=5, epoch=epoch),
        lambda: bob.publish(queue, [b"x"], producer=6, sequence=1),
    ):
        with pytest.raises(AccessDenied, match="another user"):
            attempt()
    assert (bodies_of(held), alice.settle(hers, queue, held)) == ([b"mine"], ())
    assert alice.publish(queue, [b"x"], producer=5, epoch=epoch).base_offset == 1
    restored = QueueMachine()
    restored.restore(world.group(world.leader(1), 1).machine.snapshot())
    assert restored.owners.session(hers.id) == restored.owners.producer(queue["id"], 0, 5) > 0


@pytest.mark.parametrize("node", NAMES)
def test_an_unnamed_producer_keeps_its_user_under_a_new_leader(node):
    with SecuredWorld(groups=1) as world:
        for name in ("alice", "bob"):
            world.add_user(name, send="*", receive="*", manage="*")
        queue = world.login().create("shared")
        world.login("alice", node).publish(queue, [b"first"], producer=6)
        former = world.leader(1)
        world.kill(former)
        world.run(5)
        alice, bob = (world.login(name, world.leader(1)) for name in ("alice", "bob"))
        opening = {"do": "open_producer", "queue": queue["id"], "partition": 0, "producer": 6}
        with pytest.raises(AccessDenied, match="another user"):
            bob.publish(queue, [b"his"], producer=6, sequence=1)
        with pytest.raises(AccessDenied, match="another user"):
            bob.control(**opening, epoch=0, opener=6)
        assert alice.publish(queue, [b"first"], producer=6).duplicate
        assert alice.publish(queue, [b"second"], producer=6, sequence=1).base_offset == 1
        assert alice.control(**opening, epoch=0, opener=6)["last_sequence"] == 1


def test_system_queues_are_read_only_and_need_audit(world):
    world.add_user("wide", send="*", receive="*", manage="*")
    admin = world.login()
    [trail] = admin.control(do="metadata", queue="__audit")["queues"]
    assert world.login("auditor").read(trail).batches
    for attempt in (
        lambda: world.login("wide").read(trail),
        lambda: world.login("wide").control(do="log_extent", group=1),
        lambda: admin.publish(trail, [b"forged"]),
        lambda: admin.control(do="purge_queue", name="__audit"),
        lambda: admin.control(do="delete_queue", name="__audit", force=True),
        lambda: admin.control(do="update_queue", name="__audit", config={"protected": False}),
    ):
        with pytest.raises(AccessDenied):
            attempt()


def test_a_revocation_that_would_have_no_effect_is_refused(world):
    with pytest.raises(InvalidArgument, match="includes"):
        world.call(lambda admin: admin.revoke("alice", ["send"], queues="shop-1"))


def test_the_last_administrator_stays(world):
    for work in (lambda c: c.delete_user("admin"), lambda c: c.revoke("admin", ["admin"])):
        with pytest.raises(InvalidArgument, match="last administrator"):
            world.call(work)


def test_leases_are_kept_apart_and_counted(world):
    alice, bob = world.login("alice"), world.login("bob", "n2")
    queue = alice.create("shop-leased")
    alice.publish(queue, [b"x"])
    take = {"do": "lease", "group": 1, "queue": queue["id"], "subscription": "default"}
    take |= {"max_messages": 1, "request_id": "same"}
    held = requests.decode_delivered(memoryview(alice.control(**take)["delivered"]))
    assert not bob.control(**take)["leases"]
    with pytest.raises(AccessDenied):
        bob.settle(bob.open_session(1), queue, held)
    rows = [row for row in world.records("__usage") if row["queue"] == "shop-leased"]
    assert sum(row["received"] for row in rows) == 1


@pytest.mark.parametrize("node", NAMES)
def test_an_error_that_quotes_the_request_names_no_hidden_queue(world, node):
    alice, text = world.login("alice", node), f"queue {world.secret['id']}"
    alice.create("shop")
    with pytest.raises(InvalidArgument, match=text):
        alice.control(do="update_queue", name="shop", config={text: 1})


def test_an_administrator_cleans_up_after_consumers_of_the_trail(world):
    async def consume(client):
        await client.subscribe("__audit", "export")
        messages = await client.receive("__audit", subscription="export", max_messages=1)
        await client.nack(messages, reject=True)

    world.call(consume, "auditor")
    admin, fields = world.login(), {"name": "__audit", "subscription": "export"}
    for operation in ("purge_dead", "unsubscribe"):
        with pytest.raises(AccessDenied):
            world.login("auditor").control(do=operation, **fields)
    assert admin.control(do="purge_dead", **fields) == {"purged": 1}
    admin.control(do="unsubscribe", **fields)
    assert world.records("__audit")[0]["action"] == "secure_cluster"
