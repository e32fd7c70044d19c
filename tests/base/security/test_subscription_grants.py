"""A user with a grant on `orders~billing` only: every operation and frame, and the grant's life."""

import asyncio
from contextlib import suppress

import msgspec
import pytest
from support.secured_world import SecuredWorld, verifier
from support.server_world import NAMES, bodies_of, receive_request

from raftq import AccessDenied, Grant, InvalidArgument, RaftqError, User
from raftq.base import batch
from raftq.base.security.account_rows import Account
from raftq.base.security.permissions import check_revocable, make_grants
from raftq.base.wire import operations as ops
from raftq.base.wire import read_requests, requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.server.access.guard import CHECKS
from raftq.broker.server.subscriptions.filter_checks import label_with_name

VERDICTS = {
    ("receive", "own"): """subscribe lease settle_leases pass_letters dead_letters why largest_keys message_states
        list_consumers""",
    ("manage", "own"): """seek
        update_policy update_subscription unsubscribe purge_leases purge_queue purge_dead redrive skip redeliver""",
    ("receive", "any"): "dead_letter_sources release_imported",
    ("manage", "any"): "holds_batch",
    ("either", "own"): "subscription_filter subscription_policy",
    ("either", "own or default"): "describe_queue",
    ("either", "any"): """metadata status node_memory node_usage federation federation_names list_schedules
        queue_departure list_queues queue_names queue_stats open_session attach close_session
        standby_queues renew_queue
        whoami create_token list_tokens revoke_token""",
    ("neither", "any"): """put_federation_queue close_queue unsettled undelivered set_hold remove_hold
        subscribe_partition create_queue update_queue update_labels delete_queue message_details
        unreported_deaths report_deaths announce_death deleted_keys
        find_original trim cancel message_status await_messages read_key delete_key skipped_offsets
        removed_offsets offsets_at cursors commit_cursor drop_cursor open_producer wait_for_room
        find_schedule put_schedule member_encryption set_password wake read_keys message_kinds complete_from""",
}
"""By the permission that allows an operation, and the subscription that it may name."""


def verdict_of(operation):
    if operation.permission in {"admin", "audit", "registry"}:
        return "neither", "any"
    found = [verdict for verdict, names in VERDICTS.items() if operation.name in names.split()]
    assert len(found) == 1, f"decide whether a subscription's grant allows {operation.name}"
    return found[0]


@pytest.fixture(scope="module")
def world():
    with SecuredWorld(groups=1) as world:
        world.orders = create_topic(world, "orders")
        for permission in ("receive", "manage"):
            world.add_user(permission, **{permission: "orders*~billing"})
        yield world
        assert world.failures == []


def create_topic(world, name):
    admin = world.login()
    queue = admin.create(name)
    for each in ("billing", "shipping"):
        admin.control(do="subscribe", name=name, subscription=each, start="earliest")
    admin.publish(queue, [b"order"])
    return queue


def is_allowed(attempt, *arguments, **fields):
    """Whether a request passes the guard. Its handler may still refuse the sample values."""
    try:
        attempt(*arguments, **fields)
    except RaftqError as error:
        return not isinstance(error, AccessDenied)
    return True


def sample_request(operation, queue):
    def sample(key, field):
        if field.shape == "integer":
            return {"queue": queue["id"], "group": 1}.get(key, field.low)
        if field.low == field.high == 32:
            return "0" * 32  # A cluster's id.
        shapes = {"boolean": False, "map": {}, "pairs": [[0, 0]], "start": "earliest"}
        shapes["bytes"] = b"x" * (field.low or 1)
        return verifier() if key == "verifier" else shapes.get(field.shape, queue["name"])

    fields = {key: sample(key, it) for key, it in operation.fields.items() if it.required}
    return fields | {"do": operation.name}


@pytest.mark.parametrize("permission", ["receive", "manage"])
def test_every_operation_has_its_verdict(world, permission):
    user, found, expected = world.login(permission, world.leader(1)), {}, {}
    for name, operation in ops.OPERATIONS.items():
        needed, scope = verdict_of(operation)
        field = operation.fields.get("subscription")
        for subscription in ("billing", "shipping", "default", None) if field else (None,):
            request = sample_request(operation, world.orders)
            if field:
                request["subscription"] = subscription
            if field and field.required and subscription is None:
                with pytest.raises(InvalidArgument, match="needs subscription"):
                    user.try_control(**request)
                continue
            ops.check_request(request)
            found[name, subscription] = is_allowed(user.control, **request)
            is_in_scope = scope == "any" or subscription == "billing"
            is_in_scope |= scope == "own or default" and subscription != "shipping"
            expected[name, subscription] = needed in {permission, "either"} and is_in_scope
    assert found == expected
    left = world.call(lambda admin: admin.describe_queue("orders")).subscriptions
    assert left["shipping"].ready == left["default"].ready == 1


@pytest.mark.parametrize("node", NAMES)
def test_using_the_own_subscription_opens_no_other_frame(world, node):
    queue, user = create_topic(world, f"orders-{node}"), world.login("receive", node)
    session, number = user.open_session(1), queue["id"]
    held = user.receive(session, queue, subscription="billing")
    assert bodies_of(held) == [b"order"]
    items, data = tuple(held.items()), batch.encode([b"x"], queue=number, partition=0)

    def commit(*names, batches=()):
        acks = tuple(requests.SubscriptionAcks(number, name, items) for name in names)
        request = requests.Commit(1, session.id, session.attachment, 9, 0, acks, batches, ())
        return FrameKind.COMMIT, requests.encode_commit(request)

    def frames_of(name):
        receive = receive_request(session, queue)._replace(subscription=name)
        settle = requests.Settle(1, session.id, 0, 5, 0, number, name, requests.ACK, items)
        return [
            (FrameKind.RECEIVE, requests.encode_receive(receive)),
            (FrameKind.RECEIVE, requests.encode_receive(receive._replace(notify_only=True))),
            (FrameKind.SETTLE, requests.encode_settle(settle)),
            commit("billing", name),
        ]

    refused = [
        (FrameKind.PUBLISH, requests.encode_publish(requests.Publish(2, 0, data))),
        (FrameKind.READ, read_requests.encode_read(read_requests.ReadRequest(number, 0, 0, 100, 0))),
        commit("billing", batches=(data,)),
        *(frame for name in ("shipping", "default", "", "new", "*") for frame in frames_of(name)),
    ]
    assert {kind for kind, _ in refused} == set(CHECKS) - {FrameKind.CONTROL}
    assert [kind for kind, parts in refused if is_allowed(user.answer, kind, *parts)] == []
    manager = world.login("manage", node)
    for kind, parts in frames_of("billing"):
        with pytest.raises(AccessDenied, match=f"receive --queues 'orders-{node}~billing'"):
            manager.answer(kind, *parts)
    kind, parts = commit("billing")
    user.answer(kind, *parts)
    left = world.call(lambda admin: admin.describe_queue(queue["name"])).subscriptions
    assert {name: it.depth for name, it in left.items()} == {"billing": 0, "default": 1, "shipping": 1}


def test_a_subscriber_is_not_advised_to_get_all_of_another_queue(world):
    create_topic(world, "payments")
    with pytest.raises(AccessDenied, match=r"no permission on queue 'payments'.*--queues 'payments~SUBSCRIPTION'"):
        world.login("receive").control(do="describe_queue", name="payments")


@pytest.mark.parametrize("node", NAMES)
def test_a_subscriber_sees_no_other_filter_or_count(world, node):
    name = f"orders-seen-{node}"

    async def fill(admin):
        await admin.create_queue(name)
        await admin.subscribe(name, "billing", filter={"tenant": "own"})
        await admin.subscribe(name, "shipping", filter={"tenant": "secret"}, max_in_flight=3)
        for tenant in ("own", "secret"):
            await admin.send(name, b"x", headers={"tenant": tenant})

    world.call(fill)
    user = world.login("receive", node)
    [stats] = user.control(do="queue_stats", name=name)["queues"]
    assert {each: row["ready"] for each, row in stats["subscriptions"].items()} == {"billing": 1}
    for fields in ({}, {"subscription": "default"}, {"subscription": "billing"}):
        described = user.control(do="describe_queue", name=name, **fields)
        assert list(described["filters"]) == list(described["lags"]) == ["billing"]
        assert {*described["outlooks"], *described.get("policies", ())} <= {"billing"}
        counts = [item for row in described["partitions"] for item in row["subscriptions"].items()]
        assert [each for each, row in counts if any(row.values())] == ["billing"]
        # Consumers learn in this way that there are others, to which dead letters may be returned.
        assert {each for each, _ in counts} == ({"billing"} if fields else {"billing", "~"})
    world.add_user(f"sender-{node}", send=name)
    assert len(world.call(lambda sender: sender.describe_queue(name), f"sender-{node}").filters) == 2


@pytest.mark.parametrize("permission", ["receive", "manage"])
def test_no_reply_names_another_subscription(world, permission):
    queue = create_topic(world, f"orders-named-{permission}")
    admin, user = world.login(), world.login(permission, world.leader(1))
    admin.control(do="update_queue", name=queue["name"], config={"max_messages": 1})
    admin.receive(admin.open_session(1), queue, subscription="shipping")
    replies = {}
    for name, operation in ops.OPERATIONS.items():
        request = sample_request(operation, queue)
        for fields in ({"subscription": "billing"}, {}) if "subscription" in operation.fields else ({},):
            if name != "unsubscribe" and verdict_of(operation)[0] in {permission, "either"}:
                try:
                    replies[name, bool(fields)] = user.try_control(**request | fields)
                except RaftqError as error:
                    replies[name, bool(fields)] = error
    assert "billing" in repr(replies["describe_queue", False])
    assert {name: reply for name, reply in replies.items() if "shipping" in repr(reply)} == {}


def test_why_names_no_other_subscription(world):
    async def fill(admin):
        await admin.create_queue("orders-why", retain="log", retain_seconds=1, max_messages=1)
        await admin.subscribe("orders-why", "shipping")
        await admin.unsubscribe("orders-why", "default")
        await admin.send("orders-why", b"order")

    world.call(fill)
    user, request = world.login("receive"), ops.WHY(name="orders-why", subscription="billing")
    with pytest.raises(InvalidArgument, match=r"has no subscription 'billing'$"):
        user.try_control(**request)
    world.login().control(do="subscribe", name="orders-why", subscription="billing", start="latest")
    world.run(10)
    whole = {each["code"] for each in world.login().control(**request)["reasons"] if "shipping" in each["text"]}
    assert whole == {"queue_full", "beyond_retention"}
    own = repr(world.login("receive").control(**request))
    assert "another subscription fills" in own
    assert "shipping" not in own


def test_at_level_9_the_other_names_are_listed_as_by_the_last_release():
    with SecuredWorld(groups=1, max_feature_level=9) as world:
        create_topic(world, "orders")
        world.add_user("billing", receive="orders~billing")
        [row] = world.login("billing").control(do="describe_queue", name="orders")["partitions"]
    assert set(row["subscriptions"]) == {"billing", "default", "shipping"}


def test_a_service_causes_no_denial(world):
    world.add_user("service", receive="sales~billing", manage="sales~billing")
    world.login().create("sales")
    world.call(lambda admin: admin.send_many("sales", [b"x"] * 5))
    own = {"subscription": "billing"}

    async def serve(client):
        assert [each.name for each in await client.list_queues()] == ["sales"]
        await client.subscribe("sales", **own)
        await client.nack(await client.receive("sales", max_messages=1, **own), reject=True)
        assert [each.body for each in await client.dead_letters("sales", **own)] == [b"x"]
        assert (await client.redrive("sales", **own)).count == 1
        [lease] = await client.lease("sales", max_messages=1, **own)
        await client.ack_leases("sales", [lease.handle], **own)
        with suppress(TimeoutError):
            async with asyncio.timeout(5), client.consumer("sales", **own) as consumer:
                async for message in consumer:
                    await client.ack(message)
        return (await client.describe_queue("sales")).subscriptions

    left = world.call(serve, "service")
    assert {name: each.depth for name, each in left.items()} == {"billing": 0}
    outcomes = {each["outcome"] for each in world.records("__audit") if each.get("user") == "service"}
    assert outcomes == {"ok"}


@pytest.mark.parametrize("node", NAMES)
def test_a_worker_is_given_no_offsets_that_it_may_not_read(world, node):
    name = create_topic(world, f"orders-busy-{node}")["name"]
    request = ops.MESSAGE_STATES(name=name, subscription="billing", partition=0, start=0, skipping=False)
    assert world.login("admin", node).control(**request)["ranges"]
    assert not world.login("receive", node).control(**request)["ranges"]


def test_narrowing_keeps_the_subscription_and_revoking_ends_its_waiting_receive(world):
    queue, admin = create_topic(world, "narrow"), world.login()
    world.add_user("narrowed", receive="narrow")
    world.call(lambda client: client.grant("narrowed", ["receive"], "narrow~billing"))
    user = world.login("narrowed")
    session = user.open_session(1)
    assert user.read(queue).batches
    world.call(lambda it: it.revoke("narrowed", ["receive"], "narrow", keep_subscriptions=True))
    world.run(2)
    assert not is_allowed(user.read, queue)
    assert bodies_of(user.receive(session, queue, subscription="billing")) == [b"order"]
    waiting = user.ask_receive(session, queue, subscription="billing", wait_us=20_000_000)
    world.call(lambda client: client.revoke("narrowed", ["receive"], "narrow"))
    world.run(2)
    admin.publish(queue, [b"late"])
    assert bodies_of(user.delivered(waiting)) == []
    assert not is_allowed(user.receive, session, queue, subscription="billing")


@pytest.mark.parametrize("way", ["grant", "restore"])
def test_a_valid_grant_is_stored_by_a_request_or_a_restore(way):
    with SecuredWorld("n1", groups=1) as world:
        world.add_user("billing", receive="orders")
        admin = world.login()
        for user, permission in ("billing", "send"), ("missing", "receive"):
            with pytest.raises(InvalidArgument):
                admin.control(do="grant", user=user, permissions=permission, queues="orders~billing")
        world.call(lambda it: it.revoke("billing", ["receive"], "orders", keep_subscriptions=True))
        world.call(lambda it: it.revoke("billing", ["receive"], "orders~billing"))
        if way == "grant":
            world.add_user("new", receive="orders~billing")
        else:
            account = Account("new", 1, verifier(), (("receive", "orders~billing"),))
            saved = {"account": account, "tokens": [], "access_keys": [], "quota": None}
            data = msgspec.json.encode(saved | {"master_keys": {}})
            admin.control(do="restore_user", user="new", data=data)
        assert world.call(lambda it: it.whoami(), "new").may("receive", "orders", "billing")


@pytest.mark.parametrize(
    ("pattern", "allowed"),
    [
        ("orders", ["billing", "mail", None]),
        ("orders~*", ["billing", "mail"]),
        ("*~b*", ["billing"]),
        ("*ing", []),
        ("orders*billing", []),
        ("order~billing", []),
    ],
)
def test_each_side_of_a_pattern_is_matched_separately(pattern, allowed):
    user = User("u", tuple(make_grants(["receive"], pattern)))
    assert [it for it in ("billing", "mail", None) if user.may("receive", "orders", it)] == allowed
    assert user.sees("orders") == bool(allowed)
    assert not user.sees("__audit")
    assert not user.may("receive", "__audit", "billing")


@pytest.mark.parametrize("pattern", ["~", "a~", "~b", "a~b~c", "a~[b]", "__audit~b", "a~" + "b" * 82])
def test_a_malformed_pattern_is_refused(pattern):
    with pytest.raises(InvalidArgument, match="pattern"):
        make_grants(["receive"], pattern)


@pytest.mark.parametrize(("held", "revoked"), [("a", "a~b"), ("a", "a~*"), ("a~*", "a~b"), ("*~b", "a")])
def test_a_revocation_that_would_leave_access_is_refused(held, revoked):
    with pytest.raises(InvalidArgument, match="nothing was revoked"):
        check_revocable(User("u", (Grant("receive", held),)), [Grant("receive", revoked)])


def test_a_subscriber_creates_its_subscription_with_a_filter(world):
    world.login().create("orders-filtered")
    world.call(lambda it: it.subscribe("orders-filtered", "billing", filter={"to": "a"}), "receive")
    headers = [{"to": "b"}, {"to": "a"}]
    world.call(lambda admin: admin.send_many("orders-filtered", [b"b", b"a"], headers=headers))
    received = world.call(lambda it: it.receive("orders-filtered", subscription="billing"), "receive")
    assert [each.body for each in received] == [b"a"]


@pytest.mark.parametrize("node", NAMES)
def test_a_subscriber_does_not_bring_back_a_subscription_that_had_a_filter(world, node):
    name, own = f"orders-ended-{node}", {"to": "a"}
    world.login().create(name)
    world.call(lambda admin: admin.subscribe(name, "billing", filter=own))
    for declared in (None, own):
        world.call(lambda it, declared=declared: it.subscribe(name, "billing", filter=declared), "receive")
    world.call(lambda admin: admin.unsubscribe(name, "billing"))

    user = world.login("receive", node)
    for chosen in ({"start": "earliest"}, {"start": "latest", "filter": '{"to":["b"]}'}):
        with pytest.raises(AccessDenied, match=f"had a filter.*queue subscribe {name} billing"):
            user.control(do="subscribe", name=name, subscription="billing", **chosen)
    assert list(world.call(lambda admin: admin.describe_queue(name)).subscriptions) == ["default"]

    world.add_user(f"owner-{node}", receive=f"{name}~billing", manage=f"{name}~billing")
    world.add_user(f"reader-{node}", receive=name)
    for allowed in (f"owner-{node}", f"reader-{node}"):
        world.call(lambda it: it.subscribe(name, "billing"), allowed)
        world.call(lambda admin: admin.unsubscribe(name, "billing"))


@pytest.mark.parametrize("level", [9, 10])
def test_a_grant_on_a_filtered_subscription_ends_with_its_queue(level):
    with SecuredWorld("n1", groups=1, max_feature_level=level) as world:
        world.login().create("orders")
        world.add_user("partner", receive="orders~partner")
        world.add_user("service", receive="orders~service")
        world.add_user("owner", receive="orders~partner", manage="orders~partner")
        world.call(lambda admin: admin.subscribe("orders", "partner", filter={"to": "a"}))
        world.call(lambda admin: admin.subscribe("orders", "service"))
        world.call(lambda admin: admin.delete_queue("orders"))
        world.login().create("orders")
        assert is_allowed(world.call, lambda it: it.subscribe("orders", "partner"), "partner") is (level == 9)
        world.call(lambda it: it.subscribe("orders", "service"), "service")
        world.call(lambda it: it.subscribe("orders", "partner"), "owner")


@pytest.mark.parametrize("level", [9, 10])
@pytest.mark.parametrize("successor", ["queue", "copy of a new queue", "copy of the same queue", "granted again"])
def test_a_grant_on_a_deleted_standby_ends_unless_its_successor_knows_the_filter(level, successor):
    with SecuredWorld("n1", groups=1, max_feature_level=level) as world:
        admin = world.login()

        def copy(config):
            admin.control(do="create_standby", name="orders", config=config, source="1" * 32, source_queue=1, run=1)
            world.run(3)

        world.add_user("partner", receive="orders~partner")
        world.add_user("service", receive="orders~service")
        plain = {"partitions": 1}
        filtered = label_with_name(plain, "partner")
        for config in (filtered, plain):  # The second deletion must not forget the first.
            copy(config)
            world.call(lambda it: it.delete_queue("orders", force=True))
        if successor == "granted again":
            world.call(lambda it: it.grant("partner", ["receive"], queues="orders~partner"))
        if successor.startswith("copy"):
            copy(filtered if successor == "copy of the same queue" else plain)
            admin.control(do="promote_queues", patterns="orders", force=True)
        else:
            admin.create("orders")
        world.run(3)
        is_kept = level == 9 or successor in {"copy of the same queue", "granted again"}
        assert world.call(lambda it: it.whoami(), "partner").may("receive", "orders", "partner") is is_kept
        world.call(lambda it: it.subscribe("orders", "service"), "service")
