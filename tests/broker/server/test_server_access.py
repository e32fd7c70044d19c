"""Logins, revocation, stale nodes, quotas, the audit trail and usage."""

import asyncio
import hmac
from contextlib import suppress

import pytest
from support.lost_majority import Offline
from support.secured_world import PASSWORD, SecuredWorld, verifier
from support.server_world import NAMES, SECOND, bodies_of
from support.stopped_cluster import stored_entries

from raftq import AccessDenied, AuthenticationFailed, Busy, Quota, RaftqError, Throttled
from raftq.base.jumps import FIRST_FLOOR
from raftq.base.wire import handshake, read_requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.metadata import MetadataMachine
from raftq.client.producing.send_queue import SendQueue


@pytest.fixture
def world():
    with SecuredWorld(groups=1) as world:
        world.queue = world.login().create("orders")
        world.add_user("shop", send="orders*", receive="orders*")
        yield world
        assert world.failures == []


def name_of(world, user="admin", **options):
    return world.call(lambda client: client.whoami(), user, **options).name


def anonymous_hello(world, node):
    """The error with which the node refuses it, or None."""
    wire = world.connect(node, greet=False)
    heard = wire.ask(FrameKind.HELLO, handshake.encode_hello(handshake.Hello((1,), (), "test")))
    world.until(lambda: heard or wire.lost)
    return wire.last_words


def test_there_is_no_open_window_before_the_cluster_forms():
    with SecuredWorld(start=False) as world:
        for name in NAMES:
            world.start(name)
            assert isinstance(anonymous_hello(world, name), AuthenticationFailed)
        assert name_of(world) == "admin"


def test_bad_credentials_fail_promptly(world):
    began, errors = world.loop.now, []
    for user in ("shop", "unknown", None):
        with pytest.raises(AuthenticationFailed) as refusal:
            name_of(world, user, password=user and "wrong")
        errors.append(str(refusal.value))
    assert errors[0] == errors[1]
    assert "RAFTQ_PASSWORD" in errors[2]
    assert world.loop.now - began < SECOND


@pytest.mark.parametrize("how", ["revoke", "delete", "password", "token", "expiry"])
def test_revocation_ends_a_long_poll_within_two_seconds(world, how):
    async def scenario(admin):
        token = await admin.create_token("shop", expires_in=2 if how == "expiry" else None)
        options = {"token": token.secret} if how in {"token", "expiry"} else {}
        async with world.client("shop", **options) as shop:
            polling = asyncio.ensure_future(shop.receive("orders", wait=20))
            await asyncio.sleep(1)
            assert not polling.done()
            await {
                "revoke": lambda: admin.revoke("shop", ["receive"]),
                "delete": lambda: admin.delete_user("shop"),
                "password": lambda: admin.set_password("shop", "another"),
                "token": lambda: admin.revoke_token(token.id),
                "expiry": lambda: asyncio.sleep(1),
            }[how]()
            with pytest.raises(AccessDenied if how == "revoke" else AuthenticationFailed):
                await asyncio.wait_for(polling, 2)

    world.call(scenario)


def test_a_token_cannot_create_credentials_and_only_admin_acts_as_others(world):
    token = world.call(lambda shop: shop.create_token(), "shop")
    foreign = world.call(lambda admin: admin.create_token())
    assert token.secret not in repr(token)
    assert [each.id for each in world.call(lambda shop: shop.list_tokens(), "shop")] == [token.id]
    for work in (
        lambda shop: shop.create_token(),
        lambda shop: shop.set_password("shop", "x"),
        lambda shop: shop.revoke_token(foreign.id),
    ):
        with pytest.raises(AccessDenied):
            world.call(work, token=token.secret)
    with pytest.raises(AccessDenied):
        name_of(world, "shop", act_as="admin")
    with pytest.raises(AccessDenied, match="'shop'"):
        world.call(lambda client: client.list_users(), act_as="shop")


def test_an_isolated_node_serves_only_the_status(world):
    node = world.leader(0)
    shop = world.login("shop", node)
    world.isolate(node)
    world.run(1.75)
    with pytest.raises(Busy, match="cannot check permissions"):
        shop.try_control(do="list_queues")
    assert world.login(node=node).ping()
    world.fabric.heal()
    assert shop.control(do="list_queues")["queues"]


def test_a_node_that_missed_the_first_user_is_not_open():
    with SecuredWorld(secured=False, groups=1) as world:
        leader = world.leader(0)
        lagging = next(name for name in NAMES if name != leader)
        world.group(lagging, 0).step = lambda _message: None
        before = world.connect(lagging)
        world.connect(leader).control(do="create_user", user="admin", verifier=verifier())
        assert not world.nodes[lagging].metadata.machine.is_secured
        with pytest.raises(Busy):
            before.try_control(do="log_files")
        world.kill(lagging)
        world.isolate(lagging)
        world.start(lagging)
        assert isinstance(anonymous_hello(world, lagging), Busy)
        world.fabric.heal()
        assert name_of(world, node=lagging) == "admin"


def test_securing_needs_every_node():
    with SecuredWorld(secured=False, groups=1) as world:
        world.kill("n3")
        with pytest.raises(Busy, match="n3"):
            world.call(lambda client: client.create_user("admin", PASSWORD), timeout=3)
        assert name_of(world) is None


def test_the_admin_password_changes_only_with_the_reset_flag(world):
    for reset, valid, invalid in ((False, PASSWORD, "new"), (True, "new", PASSWORD)):
        world.settings = {"admin_verifier": verifier("new"), "reset_admin_password": reset}
        world.kill("n2")
        world.start("n2")
        world.run(3)
        assert name_of(world, password=valid) == "admin"
        with pytest.raises(AuthenticationFailed):
            name_of(world, password=invalid)


def test_access_keys_survive_a_replaced_node_and_their_secret_is_in_no_log(world):
    key = world.call(lambda admin: admin.create_access_key("shop"), node="n1")
    world.kill("n1")
    world.wipe("n1")
    world.settings = {}
    world.start("n1")
    world.run(3)
    with pytest.raises(Busy):
        world.connect("n1").try_control(do="list_queues")
    world.login(node="n2").control(do="replace_node", name="n1")
    world.run(5)
    scope = {"date": "20300101", "region": "us-east-1", "service": "sqs"}
    expected = f"AWS4{key.secret}".encode()
    for part in (*scope.values(), "aws4_request"):
        expected = hmac.digest(expected, part.encode(), "sha256")
    assert world.login().control(do="signing_key", id=key.id, **scope)["key"] == expected

    node = world.nodes["n1"]
    snapshot = b"".join(node.metadata.machine.snapshot())
    for secret in (key.secret.encode(), PASSWORD.encode(), *node.access.master_keys._keys.values()):
        assert secret not in snapshot
    with pytest.raises(RaftqError, match="not a log file"):
        world.login().control(do="log_read", file="master-keys", position=0, length=100)
    restored = MetadataMachine(node.identity.cluster, node.identity.first_members())
    restored.restore(iter([snapshot]))
    assert restored.directory.accounts == node.metadata.machine.directory.accounts
    assert (restored.is_secured, restored.digest()) == (True, node.metadata.machine.digest())
    world.call(lambda admin: admin.delete_user("shop"))
    assert world.call(lambda admin: admin.signing_key(key.id, **scope)) is None


@pytest.mark.parametrize(
    "quota", [{"user": "shop", "messages_per_second": 100}, {"queue": "orders", "bytes_per_second": 10_400}]
)
def test_a_rate_holds_across_nodes_and_the_client_waits(world, quota):
    world.call(lambda admin: admin.set_quota(**quota))
    assert world.call(lambda admin: admin.list_quotas()) == [Quota(**quota)]
    wires, sent = [world.login("shop", name) for name in NAMES], 0
    end = world.loop.now + 10 * SECOND
    while world.loop.now < end:
        for wire in wires:
            with suppress(Throttled):
                sent += wire.publish(world.queue, [bytes(100)] * 20).count
        world.run(0.1)
    assert 900 <= sent <= 1_300

    async def send(shop):
        return [(await shop.send_many("orders", [bytes(100)] * 50))[0].offset for _ in range(8)]

    assert world.call(send, "shop") == list(range(sent, sent + 400, 50))
    assert 2.5 * SECOND < world.loop.now - end < 6 * SECOND


def test_concurrent_changes_of_one_quota_both_take_effect(world):
    async def change(admin):
        await admin.set_quota("shop", sessions=7, producers=3)
        await asyncio.gather(admin.set_quota("shop", connections=5), admin.set_quota("shop", queues=9, producers=None))
        return await admin.list_quotas()

    [quota] = world.call(change)
    assert (quota.connections, quota.queues, quota.producers, quota.sessions) == (5, 9, None, 7)


@pytest.mark.parametrize("paused_seconds", [0, 0.4, 3])
def test_a_flood_through_one_node_leaves_the_others_a_part_of_the_rate(world, paused_seconds):
    """A node that is paused gets its peers' reports late or never, so the nodes' balances differ afterwards."""
    world.call(lambda admin: admin.set_quota("shop", messages_per_second=90))
    steady = world.leader(1)
    paused = next(name for name in NAMES if name not in (steady, world.leader(0)))
    wires = {name: world.login("shop", name) for name in (steady, paused)}

    def flood(seconds, *nodes):
        sent = dict.fromkeys(nodes, 0)
        end = world.loop.now + seconds * SECOND
        while world.loop.now < end:
            for node in nodes:
                with suppress(Throttled):
                    sent[node] += wires[node].publish(world.queue, [b"x"] * 5).count
            world.run(0.02)
        return list(sent.values())

    flood(2, steady)
    world.machines[paused].pause()
    flood(paused_seconds, steady)
    world.machines[paused].resume()
    flood(3, steady, paused)
    sent = flood(8, steady, paused)
    assert min(sent) >= 8 * 25, "each of three nodes gets nearly a third"
    assert sum(sent) <= 8 * 95


def test_creating_a_user_without_a_password_again_reports_its_grants(world):
    """Scripts repeat the call at every deploy."""

    async def create_twice(admin):
        assert not (await admin.create_user("service")).grants
        await admin.grant("service", ["send"], "*")
        return await admin.create_user("service")

    assert world.call(create_twice).grants == (("send", "*"),)


@pytest.mark.parametrize("subject", [{"user": "shop"}, {"queue": "orders"}])
def test_a_connection_quota(world, subject):
    world.call(lambda admin: admin.set_quota(**subject, connections=1))
    wires = [world.login("shop", name) for name in NAMES]
    for wire in wires:
        wire.read(world.queue)
    with pytest.raises(Throttled, match="1 connections") as refusal:
        world.call(lambda shop: shop.send("orders", b"x"), "shop", timeout=2)
    assert refusal.value.retry_after > 0
    for wire in wires:
        wire.transport.close()
    assert world.call(lambda shop: shop.send("orders", b"x"), "shop").offset == 0


def test_usage_counts_each_message_once(world):
    for number, node in enumerate(NAMES, 1):
        shop = world.login("shop", node)
        for _retry in range(2):
            shop.publish(world.queue, [bytes(100)] * 10, producer=number)
    assert len(bodies_of(shop.receive(shop.open_session(1), world.queue, max_messages=15))) == 15
    records = world.records("__usage")
    assert {(each["user"], each["queue"], each["minute"] % 60) for each in records} == {("shop", "orders", 0)}
    expected = {"sent": 30, "sent_bytes": 30 * 104, "received": 15, "received_bytes": 15 * 104}
    assert {name: sum(each[name] for each in records) for name in expected} == expected


def test_the_trail_has_acts_and_refusals_across_a_leader_change(world):
    leader = world.leader(1)
    shop = world.login("shop", next(name for name in NAMES if name != leader))
    world.run(1)
    for attempt in range(130):
        if attempt == 10:
            world.kill(leader)
        with pytest.raises(AccessDenied):
            shop.control(do="purge_queue", name="orders")
    with pytest.raises(AuthenticationFailed):
        name_of(world, "shop", password="wrong")
    records = world.records("__audit")
    assert {(each.get("user"), each["action"], each["outcome"]) for each in records} >= {
        ("admin", "create_queue", "ok"),
        ("admin", "create_user", "ok"),
        ("admin", "grant", "ok"),
        ("shop", "login", "denied"),
    }
    refusals = [each.get("count", 1) for each in records if each["action"] == "purge_queue"]
    assert len(refusals) < sum(refusals) == 130
    assert verifier() not in str(records)


def test_the_trail_has_the_deletion_of_a_key_but_not_the_key(world):
    admin = world.login()
    admin.create("people", retain="log", index_keys=True)
    request = {"name": "people", "partition": 0, "key": b"ada", "key_hash": 9, "before": 5}
    admin.control(do="delete_key", **request)
    with pytest.raises(AccessDenied):
        world.login("shop").control(do="delete_key", **request)
    records = [each for each in world.records("__audit") if each["action"] == "delete_key"]
    assert sorted(each["outcome"] for each in records) == ["denied", "ok"]
    for record in records:
        assert record["details"] == {"name": "people", "partition": 0, "before": 5}


def test_the_trail_is_bounded_by_its_retention(world):
    admin = world.login()
    admin.control(do="update_queue", name="__audit", config={"retain_bytes": 2_000})
    for _ in range(40):
        admin.control(do="grant", user="shop", permissions="send", queues="orders")
    world.run(60)
    assert 0 < len(world.records("__audit")) < 20


def test_a_consumer_stops_when_its_permission_is_revoked(world):
    async def scenario(shop):
        await shop.send_many("orders", [b"x"] * 3)
        async with world.client() as admin, shop.consumer("orders", reconnect=True) as consumer:
            async for message in consumer:
                await admin.revoke("shop", ["receive"])
                await asyncio.sleep(0.5)
                await message.ack()

    began = world.loop.now
    with pytest.raises(AccessDenied):
        world.call(scenario, "shop")
    assert world.loop.now - began < 2 * SECOND
    world.run(2)  # What a failed client held is requeued after a second.
    [partition] = world.call(lambda admin: admin.describe_queue("orders")).partitions
    assert (partition.subscriptions["default"].ready, partition.subscriptions["default"].settled) == (3, 0)


@pytest.mark.parametrize("message", [None, "", "n,,", "n,,n=\0,r=a", "p=x,,n=a,r=b", "n,,n=admin,r=a"])
def test_a_malformed_login_is_refused(world, message):
    wire = world.connect(greet=False)
    hello = handshake.Hello((1,), (handshake.LOGIN,), "test", scram=message)
    while not wire.lost:
        heard = wire.ask(FrameKind.HELLO, handshake.encode_hello(hello))
        world.until(lambda heard=heard: heard or wire.lost)
    assert isinstance(wire.last_words, AuthenticationFailed)


def test_a_log_export_is_recorded_once(world):
    admin = world.login()
    for _ in range(3):
        admin.control(do="log_entries", group=1, first=1)
    assert [each["action"] for each in world.records("__audit")].count("log_entries") == 1


def test_a_cluster_recovered_from_one_node_stays_secured(world):
    world.run(1)
    for name in NAMES:
        world.kill(name)
    Offline(world, "n1").decide([0, 1])
    world.settings = {}
    world.start("n1")
    assert isinstance(anonymous_hello(world, "n1"), AuthenticationFailed | Busy)
    assert world.call(lambda shop: shop.send("orders", b"x"), "shop").offset > FIRST_FLOOR


def test_a_recovery_that_loses_all_users_admits_nobody_until_there_is_a_password(world):
    world.run(1)
    for name in NAMES:
        world.kill(name)
    offline = Offline(world, "n1")
    for path, position, entry in list(stored_entries(offline.disk, "group-0")):
        if b"admin" in bytes(entry.vectors[0]):
            offline.disk.zero(path, position + 40, position + 56)
    assert "all users are lost" in offline.holdings()[0].problems[-1]
    offline.decide([0, 1], accepts_loss=True)
    with_password, world.settings = world.settings, {}
    world.start("n1")
    world.run(5)
    assert isinstance(anonymous_hello(world, "n1"), AuthenticationFailed)
    assert "--admin-password-file" in world.nodes["n1"].access.not_ready()[0]
    world.kill("n1")
    world.settings = with_password
    world.start("n1")
    world.run(5)
    assert world.login().control(do="whoami")["name"] == "admin"
    assert "users-lost" not in offline.disk.names("")


def test_a_long_poll_ends_when_another_request_notices_the_revocation_first(world, monkeypatch):
    shop = world.login("shop")
    read = read_requests.ReadRequest(world.queue["id"], 0, 0, 100, 20 * SECOND)
    heard = shop.ask(FrameKind.READ, *read_requests.encode_read(read))
    with monkeypatch.context() as patch:
        patch.setattr(world.nodes["n1"].access, "_review", lambda: True)
        world.login().control(do="revoke", user="shop", permissions="receive", queues="*")
        world.run(0.5)
        assert shop.control(do="whoami")["grants"] == [["send", "orders*"]]
    assert not heard
    world.run(1)
    assert heard


@pytest.mark.parametrize("days", [365, -365])
@pytest.mark.parametrize("is_leader", [True, False], ids=["metadata leader", "follower"])
def test_one_wrong_clock_deletes_no_token_and_sets_no_expiry(world, days, is_leader):
    """Creating a token deletes the expired ones, of its own user and of others."""
    before = [world.call(lambda admin, n=name: admin.create_token(n, expires_in="90d")) for name in ("admin", "shop")]
    wrong = next(name for name in NAMES if (name == world.leader(0)) == is_leader)
    world.machines[wrong].clock.jump_wall(days * 86_400 * SECOND)
    world.run(35)  # A node ignores a shorter jump.
    fields = {"id": "rqt_" + "1" * 16, "verifier": verifier(), "expires_in": 3_600 * SECOND}
    created = world.login(node=wrong).control(do="create_token", **fields)
    assert created["expires_at"] - world.client_environment.clock.wall() == pytest.approx(3_600 * SECOND, abs=SECOND)
    right = next(name for name in NAMES if name != wrong)
    assert [name_of(world, token=token.secret, node=right) for token in before] == ["admin", "shop"]


def test_a_token_is_accepted_with_a_line_break_or_an_empty_password(world):
    secret = world.call(lambda shop: shop.create_token(), "shop").secret
    assert name_of(world, token=secret + "\n") == "shop"
    assert name_of(world, secret, password="") == "shop"


def test_a_token_given_as_the_user_name_stays_out_of_the_trail(world):
    token = world.call(lambda shop: shop.create_token(), "shop")
    with pytest.raises(AuthenticationFailed):
        name_of(world, token.secret)
    logins = [each["user"] for each in world.records("__audit") if each["action"] == "login"]
    assert set(logins) == {token.id}


@pytest.mark.parametrize("killed", [False, True])
def test_a_throttled_producer_does_not_resend_its_whole_window(world, monkeypatch, killed):
    world.call(lambda admin: admin.set_quota(queue="orders", bytes_per_second=1_000_000))
    sent, send, leader = [], SendQueue._send, world.leader(1)

    def counted(outbox, batch, connection):
        sent.append(batch.sequence)
        if killed and len(sent) == 30:
            world.loop.call_soon(world.kill, leader)
        return send(outbox, batch, connection)

    monkeypatch.setattr(SendQueue, "_send", counted)
    receipts = world.call(lambda shop: shop.send_many("orders", [bytes(270_000)] * 20), "shop")
    assert [receipt.offset for receipt in receipts] == list(range(20))
    assert 30 < len(sent) < 80
