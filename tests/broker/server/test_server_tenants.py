"""One user cannot use up what others need."""

import asyncio
import random
from contextlib import suppress

import pytest
from support.secured_world import SecuredWorld
from support.server_world import NAMES, SECOND

from raftq import AccessDenied, InvalidArgument, QueueFull, Quota, Throttled
from raftq.embedded.admin_port import NodeCollector


@pytest.fixture
def world():
    with SecuredWorld(groups=1) as world:
        for name in ("ann", "bob"):
            world.add_user(name, **dict.fromkeys(("send", "receive", "manage"), f"{name}-*"))
        yield world


def limit(world, user, **limits):
    world.call(lambda admin: admin.set_quota(user, **limits))
    world.run(1)


def create(wire, name, **config):
    return wire.control(do="create_queue", name=name, config=config)["queue"]


def accepted(attempt, tries):
    count = 0
    for number in range(1, tries + 1):
        with suppress(Throttled):
            attempt(number)
            count += 1
    return count


def open_producer(wire, queue, number):
    fields = {"queue": queue["id"], "partition": 0, "epoch": 0}
    return wire.control(do="open_producer", producer=number, opener=number + 1, **fields)


def test_limits_are_listed_lifted_and_only_for_users(world):
    limits = {"queues": 1, "stored_bytes": 2, "producers": 3, "sessions": 4}
    limit(world, "bob", **limits)
    assert world.call(lambda admin: admin.list_quotas()) == [Quota("bob", **limits)]
    create(world.login("bob"), "bob-jobs")
    with pytest.raises(InvalidArgument, match="max_bytes"):
        world.call(lambda admin: admin.set_quota(queue="bob-jobs", stored_bytes="1MB"))
    limit(world, "bob", **dict.fromkeys(limits))
    assert world.call(lambda admin: admin.list_quotas()) == []


def test_a_quota_keeps_the_limits_that_are_left_out(world):
    create(world.login("bob"), "bob-jobs")
    world.call(lambda admin: admin.set_quota(queue="bob-jobs", connections=7))
    limit(world, "bob", queues=3, stored_bytes="1kB", sessions=9)
    limit(world, "bob", messages_per_second=5, sessions=0)
    with pytest.raises(InvalidArgument, match="no limit to change"):
        limit(world, "bob")
    assert world.call(lambda admin: admin.list_quotas()) == [
        Quota(queue="bob-jobs", connections=7),
        Quota("bob", messages_per_second=5, queues=3, stored_bytes=1_000),
    ]


def test_queues_count_against_their_creator_until_either_is_deleted(world):
    limit(world, "bob", queues=2)
    for number, node in enumerate(NAMES[:2]):
        assert create(world.login("bob", node), f"bob-{number}")["creator"] == "bob"
    began = world.loop.now
    with pytest.raises(Throttled, match=r"quota of 2;.* --queues`$"):
        world.call(lambda bob: bob.create_queue("bob-2"), "bob")
    assert world.loop.now - began < 2_000_000
    assert world.call(lambda bob: bob.create_queue("bob-0"), "bob").creator == "bob"
    assert world.call(lambda admin: admin.create_queue("bob-0")).creator == "bob"
    world.call(lambda bob: bob.delete_queue("bob-0"), "bob")
    create(world.login("bob"), "bob-2")
    world.call(lambda admin: admin.delete_user("bob"))
    assert [each.creator for each in world.call(lambda admin: admin.list_queues())] == [None] * 2


@pytest.mark.parametrize(
    ("table", "size", "config", "shares"),
    [
        ("queue_lifecycle.MAX_QUEUES", 10, {}, [4, 2]),
        ("queue_lifecycle.MAX_ALL_PARTITIONS", 18, {"partitions": 2}, [4, 2]),
        ("accounts.MAX_GROUPS", 6, {"dedicated": True}, [2, 1]),
    ],
)
def test_no_user_fills_a_table_of_the_metadata(world, monkeypatch, table, size, config, shares):
    monkeypatch.setattr(f"raftq.broker.metadata.{table}", size)
    for user, share in zip(("bob", "ann"), shares, strict=True):
        wire = world.login(user)
        assert accepted(lambda n, w=wire, u=user: create(w, f"{u}-{n}", **config), 5) == share


def test_a_share_of_the_former_limit_grows_with_the_feature_level(world, monkeypatch):
    monkeypatch.setattr("raftq.broker.metadata.queue_lifecycle.FORMER_MAX_QUEUES", 4)
    monkeypatch.setattr("raftq.broker.metadata.queue_lifecycle.MAX_QUEUES", 10)
    bob = world.login("bob")
    assert accepted(lambda number: create(bob, f"bob-{number}"), 5) == 4


def test_one_call_deletes_a_user_with_many_queues(world, monkeypatch):
    monkeypatch.setattr("raftq.broker.metadata.queue_lifecycle.FORMER_MAX_QUEUES", 4)
    monkeypatch.setattr("raftq.broker.metadata.accounts.FORGOTTEN_AT_ONCE", 2)
    bob = world.login("bob")
    for number in range(5):
        create(bob, f"bob-{number}")
    follower = next(name for name in NAMES if name != world.leader(0))
    world.login(node=follower).control(do="delete_user", user="bob")
    machine = world.group(world.leader(0), 0).machine
    assert "bob" not in machine.directory.accounts
    assert {each.creator for each in machine.queues()} == {""}


def test_growth_counts_against_the_share_of_partitions(world, monkeypatch):
    monkeypatch.setattr("raftq.broker.metadata.queue_lifecycle.MAX_ALL_PARTITIONS", 10)
    create(world.login("bob"), "bob-jobs")
    with pytest.raises(Throttled, match="partitions"):
        world.call(lambda bob: bob.update_queue("bob-jobs", partitions=5), "bob")
    assert world.call(lambda bob: bob.update_queue("bob-jobs", partitions=4), "bob").partitions == 4


def test_no_user_fills_the_federation_registry(world, monkeypatch):
    monkeypatch.setattr("raftq.broker.metadata.federation_registry.MAX_QUEUES", 4)
    cluster = {"name": "west", "id": "0" * 32, "url": "raftq://n1:1", "draining": False}
    world.login().control(do="put_federation_cluster", **cluster)
    bob, layout = world.login("bob", "n2"), {"parts": {"west": 1}, "slots": ["west"]}

    def put(number):
        bob.control(do="put_federation_queue", name=f"bob-{number}", revision=0, layout=layout)

    assert accepted(put, 4) == 2


def test_no_user_takes_all_connections_of_a_node(world, monkeypatch):
    monkeypatch.setattr("raftq.broker.server.access.quotas.connection_limit", lambda *_, **__: 6)
    world.run(1)
    for _ in range(3):
        world.login("bob")
    with pytest.raises(Throttled, match="default share"):
        world.call(lambda bob: bob.whoami(), "bob", node="n1", timeout=1)
    assert refusals(world, "n1")["quota"] > 0
    world.login("ann")
    limit(world, "bob", connections=4)
    world.login("bob")


def test_producer_and_session_quotas_survive_a_change_of_leader(world):
    limit(world, "bob", producers=2, sessions=3)
    leader = world.leader(1)
    other = next(name for name in NAMES if name != leader)
    bob = world.login("bob", other)
    queue = create(bob, "bob-jobs")
    assert accepted(lambda n: open_producer(bob, queue, n), 4) == 2
    assert accepted(lambda _: bob.control(do="open_session", group=1), 4) == 3
    world.kill(leader)
    world.run(3)
    assert accepted(lambda n: open_producer(bob, queue, n), 4) == 2
    assert accepted(lambda _: bob.control(do="open_session", group=1), 1) == 0
    world.login("ann", other).control(do="open_session", group=1)
    world.call(lambda client: client.send("bob-jobs", b"unnamed"), "bob")


def test_a_full_producer_table_spares_dead_letters_and_frees_a_deleted_user(world, monkeypatch):
    monkeypatch.setattr("raftq.broker.queue.administration.owners.MAX_PRODUCERS", 4)
    limit(world, "bob", producers=4)
    bob = world.login("bob")
    queue = create(bob, "bob-jobs")
    assert accepted(lambda n: open_producer(bob, queue, n), 4) == 4

    async def expire(ann):
        await ann.create_queue("ann-dead")
        await ann.create_queue("ann-jobs", dead_letter_queue="ann-dead", message_ttl=0.1)
        await ann.send("ann-jobs", b"expires")
        await asyncio.sleep(2)
        return (await ann.describe_queue("ann-dead")).ready

    async def send(ann):
        async with ann.producer("ann-dead", name="billing") as producer:
            await producer.send(b"x")

    assert world.call(expire, "ann") == 1
    world.call(lambda admin: admin.delete_user("bob"))
    world.call(send, "ann")


def test_one_users_forwarding_leaves_room_for_that_of_others(world, monkeypatch):
    monkeypatch.setattr("raftq.broker.queue.state.tenants.MAX_NODE_PRODUCERS", 4)

    async def churn(client):
        user = (await client.whoami()).name
        await client.create_queue(f"{user}-dead")
        for name in (f"{user}-{number}" for number in range(4)):
            await client.create_queue(name, dead_letter_queue=f"{user}-dead", message_ttl=0.1)
            await client.send(name, b"expires")
            await asyncio.sleep(1.5)
        assert "default share" in (await client.why(name))[0].text
        return (await client.describe_queue(f"{user}-dead")).ready

    assert [world.call(churn, user) for user in ("bob", "ann")] == [2, 1]


def test_the_creator_takes_a_producer_name_from_a_sender_but_not_its_sequence(world):
    world.add_user("eve", send="ann-*")
    world.add_user("ops", send="ann-*", receive="ann-*")
    ann, eve, ops = world.login("ann"), world.login("eve", "n2"), world.login("ops")
    queue = create(ann, "ann-jobs")
    epoch = open_producer(eve, queue, 5)["epoch"]
    eve.publish(queue, [b"first"], producer=5, epoch=epoch)
    open_producer(ops, queue, 6)
    for wire, number in ((ops, 5), (ann, 6)):
        with pytest.raises(AccessDenied, match="another user"):
            open_producer(wire, queue, number)
    fields = {"queue": queue["id"], "partition": 0, "producer": 5, "epoch": epoch, "opener": 99}
    taken = ann.control(do="open_producer", **fields)
    assert (taken["opened"], taken["last_sequence"]) == (True, -1)
    assert ann.publish(queue, [b"second"], producer=5, epoch=taken["epoch"]).base_offset == 1
    with pytest.raises(AccessDenied, match="another user"):
        open_producer(eve, queue, 5)


@pytest.mark.parametrize("kept_as", ["backlog", "dead letters", "log"])
def test_stored_bytes_are_limited_across_nodes_and_queues(world, kept_as):
    limit(world, "bob", stored_bytes=10_000)
    options = {"dead letters": {"message_ttl": 0.1}, "log": {"retain_seconds": 3_600}}
    for name in ("bob-a", "bob-b"):
        world.call(lambda c, n=name: c.create_queue(n, **options.get(kept_as, {})), "bob")
    wires = [world.login("admin", node) for node in NAMES]
    queues = [wires[0].control(do="metadata", queue=n)["queues"][0] for n in ("bob-a", "bob-b")]

    def send(number):
        world.run(0.3)
        wires[number % 3].publish(queues[number % 2], [bytes(1_000)])

    async def drain(bob):
        for name in ("bob-a", "bob-b"):
            await bob.purge_queue(name)
            await bob.purge_dead(name)

    assert 9 <= accepted(send, 20) <= 11
    wires[0].publish(create(world.login("ann"), "ann-jobs"), [bytes(20_000)])
    world.call(drain, "bob")
    world.run(1)
    assert accepted(send, 3) == (0 if kept_as == "log" else 3)


def test_removed_messages_count_against_no_limit_on_stored_bytes(world):
    limit(world, "bob", stored_bytes=10_000)
    world.call(lambda bob: bob.create_queue("bob-log", index_keys=True, keep_last=1), "bob")
    wire = world.login("bob")
    queue = wire.control(do="metadata", queue="bob-log")["queues"][0]

    def overwrite(_):
        world.run(1)
        wire.publish(queue, [bytes(1_000)], keys=[b"key"])

    assert accepted(overwrite, 15) == 15


def test_large_removed_messages_beside_small_ones_count_against_no_limit(world):
    limit(world, "bob", stored_bytes=10_000)
    world.call(lambda bob: bob.create_queue("bob-log", index_keys=True, keep_last=1), "bob")
    wire = world.login("bob")
    queue = wire.control(do="metadata", queue="bob-log")["queues"][0]

    def send(large_key, small_key):
        world.run(1)
        wire.publish(queue, [bytes(2_000), b""], keys=[large_key, small_key])

    assert accepted(lambda number: send(b"busy", b"%d" % number), 15) == 15
    assert 3 <= accepted(lambda number: send(b"new %d" % number, b"0"), 8) <= 7


def test_dead_letters_move_between_the_queues_of_a_user_who_is_at_the_limit(world):
    limit(world, "bob", stored_bytes=1_000)

    async def expire(bob):
        await bob.create_queue("bob-dead")
        await bob.create_queue("bob-jobs", dead_letter_queue="bob-dead", message_ttl=1)
        await bob.send("bob-jobs", bytes(2_000))
        await asyncio.sleep(3)
        return (await bob.describe_queue("bob-dead")).ready

    assert world.call(expire, "bob") == 1


def test_a_burst_does_not_outrun_the_limit_on_stored_bytes(world):
    limit(world, "bob", stored_bytes=10_000)
    bob = world.login("bob")
    queue = create(bob, "bob-jobs")
    assert 5 <= accepted(lambda _: bob.publish(queue, [bytes(1_000)]), 40) <= 10


def backlog_of(world, name):
    return world.call(lambda admin: admin.describe_queue(name)).ready


def test_compressed_messages_do_not_outrun_the_limit_on_stored_bytes(world):
    limit(world, "bob", stored_bytes=100_000)

    async def fill(bob):
        await bob.create_queue("bob-jobs", compression="zstd")
        with suppress(Throttled):
            for _ in range(40):
                await bob.send("bob-jobs", bytes(20_000))

    world.call(fill, "bob", timeout=2)
    assert backlog_of(world, "bob-jobs") == 5


@pytest.mark.parametrize("size", [1_000, 10_000], ids=["coalesced", "routed"])
def test_sends_that_wait_for_their_commit_count_as_stored(world, size):
    limit(world, "bob", stored_bytes=10 * size)
    bob = world.login("bob", world.leader(1))
    queue = create(bob, "bob-jobs")
    for name in NAMES:
        world.machines[name].disk.stall(3 * SECOND, path_contains="group-1")
    for _ in range(60):
        bob.ask_publish(queue, [bytes(size)])
        world.run(0.05)
    world.run(3)
    assert backlog_of(world, "bob-jobs") == 10


@pytest.mark.parametrize("ending", ["response", "refusal", "closed connection", "killed leader"])
def test_a_send_stops_counting_however_it_ends(world, ending):
    limit(world, "bob", stored_bytes=1_000)
    leader = world.leader(1)
    bob = world.login("bob", next(name for name in NAMES if name != leader))
    queue = create(bob, "bob-jobs", max_message_bytes=1_024 if ending == "refusal" else 4_096)
    for name in NAMES:
        world.machines[name].disk.stall(SECOND, path_contains="group-1")
    bob.ask_publish(queue, [bytes(2_000)])
    world.run(0.1)
    if ending == "closed connection":
        bob.transport.close()
    elif ending == "killed leader":
        world.kill(leader)
    world.run(5)
    for name in world.nodes:
        world.call(lambda bob: bob.purge_queue("bob-jobs"), "bob", node=name)
        world.run(1)
        assert world.login("bob", name).publish(queue, [b"small"]).count == 1


@pytest.mark.parametrize("down_seconds", [1, 1.7, 2.4])
def test_a_restarted_node_learns_at_once_who_is_at_the_limit(world, down_seconds):
    limit(world, "bob", stored_bytes=1_000)
    bob = world.login("bob")
    queue = create(bob, "bob-jobs")
    bob.publish(queue, [bytes(1_000)])
    restarted = next(name for name in NAMES if name not in (world.leader(0), world.leader(1)))
    world.kill(restarted)
    world.run(down_seconds)
    world.start(restarted)
    world.until(lambda: len(world.nodes[restarted].host.links.up()) == 2)
    world.run(0.5)
    bob = world.login("bob", restarted)
    assert accepted(lambda _: bob.publish(queue, [bytes(100)]), 3) == 0


def test_a_dead_letter_that_replaces_another_counts_with_its_own_size(world):
    limit(world, "bob", stored_bytes=10_000)

    async def replace_large_by_small(bob):
        await bob.create_queue("bob-jobs")
        await bob.send("bob-jobs", b"small")
        small = await bob.receive("bob-jobs")
        await bob.send("bob-jobs", bytes(20_000))
        await bob.nack(await bob.receive("bob-jobs"), reject=True)
        await asyncio.sleep(1)
        await bob.purge_dead("bob-jobs")
        await bob.nack(small, reject=True)
        assert (await bob.describe_queue("bob-jobs")).dead == 1
        return await bob.send("bob-jobs", b"fits")

    assert world.call(replace_large_by_small, "bob", timeout=3).offset == 2


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 11))])
def test_limits_hold_and_replicas_agree_while_nodes_crash(world, monkeypatch, seed):
    monkeypatch.setattr("raftq.broker.queue.administration.owners.MAX_PRODUCERS", 8)
    chance, created, opened = random.Random(seed), {"ann": 0, "bob": 0}, {"ann": 0, "bob": 0}
    for user in created:
        limit(world, user, queues=3)
        create(world.login(user), f"{user}-jobs")

    async def take(client, user, number):
        with suppress(Throttled):
            await client.create_queue(f"{user}-{number}")
            created[user] += 1
        with suppress(Throttled):
            async with client.producer(f"{user}-jobs", name=str(number)) as producer:
                await producer.send(b"x")
            opened[user] += 1

    for number in range(5):
        for user in created:
            victim = chance.choice(NAMES)
            world.loop.call_later(chance.random() / 100, world.kill, victim)
            world.call(lambda client, u=user, n=number: take(client, u, n), user)
            world.run(0.1)
            world.start(victim)
            world.run(1)
    assert created == {"ann": 2, "bob": 2}
    assert opened == {"ann": 3, "bob": 3}
    world.until(lambda: world.digests_agree(0) and world.digests_agree(1))


def refusals(world, node):
    families = {each.name: each for each in NodeCollector(world.nodes[node]).collect()}
    samples = families["raftq_requests_refused"].samples
    return {each.labels["reason"]: each.value for each in samples}


def test_refusals_are_counted_by_the_node_that_was_asked(world):
    limit(world, "bob", queues=1)
    bob = world.login("bob", "n2")
    queue = create(bob, "bob-jobs", max_messages=1)
    bob.publish(queue, [b"x"])
    for refused in (
        lambda: create(bob, "ann-jobs"),
        lambda: create(bob, "bob-more"),
        lambda: bob.publish(queue, [b"x"]),
    ):
        with pytest.raises((AccessDenied, Throttled, QueueFull)):
            refused()
    for node in NAMES:
        counts = refusals(world, node)
        assert [counts[each] for each in ("permission", "quota", "limit")] == [node == "n2"] * 3
