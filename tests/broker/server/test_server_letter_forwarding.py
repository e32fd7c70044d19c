"""Dead letters go to another queue: each exactly once, whoever dies on the way."""

from itertools import chain, repeat, takewhile

import pytest
from support.server_world import SECOND, ServerCluster

from raftq.base import batch
from raftq.base.batch import builder as batch_builder
from raftq.base.limits import MAX_HEADERS_BYTES
from raftq.base.placement.partitioner import partition_for
from raftq.base.wire import cbor, errors, requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue.commands.dead_letter_commands import DeadLetterShipment, encode_forward
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server import dead_letter_forwarder
from raftq.errors import Busy, InvalidArgument, QueueNotEmpty


def sentence(client, queue, bodies, *, partition=0, **options):
    """Messages that become dead letters at once, with all that are ready."""
    if bodies:
        client.publish(queue, bodies, partition=partition, **options)
    session = client.open_session(queue["partitions"][partition]["group"])
    found = client.receive(session, queue, partitions=(partition,))
    client.settle(session, queue, found, requests.NACK, reason="no use", reject=True)


def stored(client, queue, partition=0):
    """All messages of a partition: (body, key, headers, time)."""
    found = []
    for each in client.read(queue, partition=partition).batches:
        data = batch.Batch(each.data)
        found += zip(data.bodies(), data.keys(), data.headers(), data.times, strict=True)
    return found


def forwarded(world, *, without=None):
    """Wait until every group is led, by others than `without`, and has nothing left to forward."""

    def is_done():
        led = [
            group
            for name, node in world.nodes.items()
            for group in node.host.groups.values()
            if name != without
            if group.leading and isinstance(group.machine, QueueMachine)
        ]
        return len(led) == 3 and not any(group.machine.with_outgoing() for group in led)

    world.until(is_done, seconds=60)


def counts(client, queue, subscription="default"):
    """Of all partitions: dead letters, and what was discarded."""
    rows = client.control(do="describe_queue", name=queue["name"])["partitions"]
    found = [row["subscriptions"][subscription] for row in rows]
    return sum(each["dead"] for each in found), sum(each["discarded"] for each in found)


def test_dead_letters_arrive_as_they_were_with_where_they_come_from(world, client):
    graveyard = client.create("graveyard", partitions=2)
    queue = client.create("orders", partitions=3, dead_letter_queue="graveyard")
    options = {"keys": [b"k", None], "headers": [{"kind": "new"}, None], "times": [5, 6]}
    sentence(client, queue, [b"a", b"b"], partition=2, **options)
    forwarded(world)
    origin = {
        "raftq-dead-queue": "orders",
        "raftq-dead-subscription": "default",
        "raftq-dead-partition": 2,
        "raftq-dead-reason": "rejected",
        "raftq-dead-error": "no use",
        "raftq-dead-delivery-count": 1,
    }
    assert stored(client, graveyard) == [
        (b"a", b"k", {"kind": "new", **origin, "raftq-dead-offset": 0}, 5),
        (b"b", None, {**origin, "raftq-dead-offset": 1}, 6),
    ]
    assert counts(client, queue) == (0, 2)


def waiting(client, queue, subscription="default"):
    """Why letters wait, as the queue's description tells it."""
    (row,) = client.control(do="describe_queue", name=queue["name"])["partitions"]
    return row["not_forwarded"].get(subscription)


def redriven(client, queue):
    asked = {"name": queue["name"], "subscription": "default", "dry_run": False}
    return client.control(do="redrive", **asked)["redriven"]


def test_existing_dead_letters_are_forwarded_in_several_batches_and_in_order(world, client, monkeypatch):
    monkeypatch.setattr(dead_letter_forwarder, "_LETTERS_MAX", 4)
    monkeypatch.setattr(dead_letter_forwarder, "_BYTES_MAX", 1_000)
    end = client.create("order-end")
    queue = client.create("in-order")
    bodies = [b"%d" % number * (300 if number > 20 else 1) for number in range(30)]
    sentence(client, queue, bodies)
    assert counts(client, queue) == (30, 0)
    client.control(do="update_queue", name="in-order", config={"dead_letter_queue": "order-end"})
    forwarded(world)
    assert [row[0] for row in stored(client, end)] == bodies
    sizes = [len(batch.Batch(each.data).bodies()) for each in client.read(end).batches]
    assert (max(sizes), sizes[-3:]) == (4, [1, 1, 1])


def test_where_nothing_is_left_to_forward_nothing_runs(world, client):
    client.create("quiet-end")
    queue = client.create("quiet", dead_letter_queue="quiet-end")
    sentence(client, queue, [b"a"])
    forwarded(world)
    world.run(0.1)
    for node in world.nodes.values():
        for carriers in node.dead_letter_forwarder._forwarders.values():
            assert all(carrier.task.done() for carrier in carriers.values())


def test_letters_wait_for_a_queue_that_is_missing(world, client):
    client.create("missing")
    queue = client.create("hopeful", dead_letter_queue="missing")
    client.control(do="delete_queue", name="missing", force=False)
    sentence(client, queue, [b"a", b"b"])
    world.run(1)
    assert "not forwarded to missing: queue 'missing' does not exist" in waiting(client, queue)
    assert counts(client, queue) == (2, 0)
    assert redriven(client, queue) == 2
    world.run(2)
    assert waiting(client, queue) is None
    sentence(client, queue, [])
    again = client.create("missing")
    forwarded(world)
    assert [row[0] for row in stored(client, again)] == [b"a", b"b"]


def test_letters_wait_for_room_and_can_be_redriven_meanwhile(world, client):
    end = client.create("narrow", max_messages=2)
    queue = client.create("broad", dead_letter_queue="narrow")
    sentence(client, queue, [b"a"])
    forwarded(world)
    sentence(client, queue, [b"b", b"c", b"d"])
    for _ in range(3):
        world.run(5)
        assert "holds 2 of 2 messages" in waiting(client, queue)
        assert counts(client, queue) == (2, 2)
    assert redriven(client, queue) == 2
    sentence(client, queue, [])
    client.control(do="purge_queue", name="narrow")
    forwarded(world)
    assert [row[0] for row in stored(client, end)] == [b"a", b"b", b"c", b"d"]
    assert waiting(client, queue) is None


def test_letters_on_their_way_to_a_queue_that_is_deleted_come_back(world, client):
    gone = client.create("gone")
    queue = client.create("unlucky")
    sentence(client, queue, [b"a", b"b"])
    group = queue["partitions"][0]["group"]
    source = (queue["id"], 0, "default")
    header = encode_forward(*source, DeadLetterShipment(gone["id"], 0, 0), [(0, 2)])
    client.control(do="delete_queue", name="gone", force=True)
    world.run(1)  # Until nothing changes any more.
    world.group(world.leader(group), group).propose(header, b"", lambda *_: None)
    world.run(0.1)
    assert redriven(client, queue) == 0
    client.create("anything")  # Queues have changed: there may be something to do.
    forwarded(world)
    assert redriven(client, queue) == 2


def test_a_letter_with_full_or_unreadable_headers_is_forwarded(world, client, monkeypatch):
    end = client.create("patient-end")
    queue = client.create("patient", dead_letter_queue="patient-end")
    full = {"x": b"x" * (MAX_HEADERS_BYTES - 10)}
    sentence(client, queue, [b"full"], headers=[full])
    forwarded(world)
    with monkeypatch.context() as patched:
        patched.setattr(batch_builder, "encode_headers", lambda _: b"\xff")
        client.publish(queue, [b"unreadable", b"unreadable"], headers=[{}, {}])
    sentence(client, queue, [b"good"], headers=[{"kind": "new"}])
    forwarded(world)
    (one, *two, last) = stored(client, end)
    assert one[2] == full
    assert [each[2]["raftq-dead-offset"] for each in two] == [1, 2]
    assert (last[0], last[2]["kind"]) == (b"good", "new")


def test_dead_letter_queues_can_be_chained_but_not_in_a_cycle(world, client):
    last = client.create("third")
    second = client.create("second", dead_letter_queue="third")
    first = client.create("first", dead_letter_queue="second")
    sentence(client, first, [b"a"], headers=[{"kind": "new"}])
    forwarded(world)
    sentence(client, second, [])
    forwarded(world)
    ((_, _, headers, _),) = stored(client, last)
    assert (headers["kind"], headers["raftq-dead-queue"]) == ("new", "second")
    for name, to in (("third", "first"), ("first", "first"), ("first", "nobody")):
        with pytest.raises(InvalidArgument, match="dead_letter_queue="):
            client.try_control(do="update_queue", name=name, config={"dead_letter_queue": to})


STEPS = 24
"""Half a millisecond each: forwarding takes about ten."""

FAULTS = {
    "killed": (ServerCluster.kill, ServerCluster.start),
    "paused": (lambda world, name: world.machines[name].pause(), lambda world, name: world.machines[name].resume()),
    "cut off": (ServerCluster.isolate, lambda world, _: world.fabric.heal()),
}
"""What befalls a leader, and what ends it; the last two go on where they were, as if they still led."""


@pytest.mark.soak_cases("orders-paused-some steps", "graveyard-killed-some steps", "graveyard-cut off-some steps")
@pytest.mark.campaign("stride")
@pytest.mark.parametrize("stride", [3, 1], ids=["some steps", "every step"])
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("whose", ["orders", "graveyard"])
def test_leader_faults_neither_lose_nor_duplicate_dead_letters(whose, fault, stride):
    """Goal: every step may be a leader's last. Method: letters, and a little later each time a fault."""
    befall, end = FAULTS[fault]
    with ServerCluster(seed=7) as world:
        client = world.connect("n1")
        graveyard = client.create("graveyard", partitions=1)
        queue = client.create("orders", partitions=1, dead_letter_queue="graveyard")
        groups = {each["name"]: each["partitions"][0]["group"] for each in (queue, graveyard)}
        assert groups["orders"] != groups["graveyard"]
        sent = []
        for step in range(0, STEPS, stride):
            victim = world.leader(groups[whose])
            client = world.connect(next(name for name in world.names if name != victim))
            bodies = [b"%d/%d" % (step, number) for number in range(3)]
            sentence(client, queue, bodies)
            world.run(step / 2_000)
            befall(world, victim)
            forwarded(world, without=victim)
            end(world, victim)
            world.run(1)
            world.until(lambda: world.digests_agree(groups["orders"]))
            forwarded(world)
            sent += bodies
            assert [row[0] for row in stored(client, graveyard)] == sent
            assert counts(client, queue) == (0, len(sent))
        assert world.failures == []


def test_a_letter_stays_until_a_quorum_of_the_other_queue_has_it(monkeypatch):
    publish = dead_letter_forwarder._SubscriptionForwarder._publish

    async def publish_to_stalled_followers(*arguments):
        for name in world.names:
            if not world.group(name, target).leading:
                world.machines[name].disk.stall(2 * SECOND, path_contains=f"group-{target}/")
        return await publish(*arguments)

    monkeypatch.setattr(dead_letter_forwarder._SubscriptionForwarder, "_publish", publish_to_stalled_followers)
    with ServerCluster() as world:
        client = world.connect()
        graveyard = client.create("graveyard", partitions=1, acks="leader")
        queue = client.create("orders", partitions=1, dead_letter_queue="graveyard")
        target = graveyard["partitions"][0]["group"]
        assert target != queue["partitions"][0]["group"]
        sentence(client, queue, [b"letter"])
        world.run(1)
        assert counts(client, queue) == (1, 0)
        forwarded(world)
        assert [row[0] for row in stored(client, graveyard)] == [b"letter"]


def test_letters_are_here_or_there_when_forwarding_ends():
    """Goal: what did not arrive comes back, and does not arrive later. Method: the other queue's leader falls
    silent at every step, the option is taken back, and the leader wakes up again.
    """
    with ServerCluster(seed=7) as world:
        client = world.connect("n1")
        graveyard = client.create("graveyard")
        queue = client.create("orders")
        change = {"do": "update_queue", "name": "orders"}
        places = set()
        # Only the earliest pause can overtake the first letter, so it is repeated until it does.
        for step in chain(range(STEPS), takewhile(lambda _: 0 not in places, repeat(0, 50))):
            victim = world.leader(graveyard["partitions"][0]["group"])
            client = world.connect(next(name for name in world.names if name != victim))
            client.control(**change, config={"dead_letter_queue": "graveyard"})
            before = len(stored(client, graveyard))
            sentence(client, queue, [b"1", b"2"])
            world.run(step / 2_000)
            world.machines[victim].pause()
            client.control(**change, config={"dead_letter_queue": None})
            forwarded(world, without=victim)
            world.machines[victim].resume()
            world.run(1)
            arrived = [row[0] for row in stored(client, graveyard)][before:]
            asked = {"name": "orders", "subscription": "default"}
            letters = client.control(do="dead_letters", limit=9, **asked)["letters"]
            left = [batch.Batch(each["batch"]).bodies()[each["position"]] for each in letters]
            assert arrived + left == [b"1", b"2"], step
            places.add(len(arrived))
            client.control(do="purge_dead", **asked)
        assert places >= {0, 2}


def test_deleting_a_queue_forwards_its_messages_to_the_dead_letter_queue(world, client):
    """Ready, delayed, in somebody's hands, or dead already: whoever deletes it by force loses nothing."""
    kept = client.create("kept")
    queue = client.create("given-up", partitions=2, dead_letter_queue="kept")
    sentence(client, queue, [b"dead"])
    client.publish(queue, [b"in hand"])
    session = client.open_session(queue["partitions"][0]["group"])
    assert len(client.receive(session, queue, partitions=(0,)).deliveries) == 1
    client.publish(queue, [b"later"], delay_us=3_600_000_000)
    client.publish(queue, [b"ready"], partition=1)
    client.control(do="delete_queue", name="given-up", force=True)
    world.until(lambda: all(n.metadata.machine.queue_by_name("given-up") is None for n in world.nodes.values()))
    found = {body: headers["raftq-dead-reason"] for body, _, headers, _ in stored(client, kept)}
    assert found == {
        b"dead": "rejected",
        b"in hand": "queue_deleted",
        b"later": "queue_deleted",
        b"ready": "queue_deleted",
    }


def test_what_a_queue_holds_is_not_lost_because_its_dead_letter_queue_is_missing(world, client):
    client.create("short-lived")
    queue = client.create("left-alone", dead_letter_queue="short-lived")
    client.publish(queue, [b"x"])
    client.control(do="delete_queue", name="short-lived", force=True)
    with pytest.raises(InvalidArgument, match="create it again"):
        client.try_control(do="delete_queue", name="left-alone", force=True)
    client.control(do="update_queue", name="left-alone", config={"dead_letter_queue": None})
    client.control(do="delete_queue", name="left-alone", force=True)


def test_a_forced_delete_waits_for_room_and_says_so(world, client):
    small = client.create("small", max_messages=1)
    queue = client.create("much", dead_letter_queue="small")
    client.publish(queue, [b"a", b"b"])
    with pytest.raises(Busy, match="raftq dead purge much"):
        client.try_control(do="delete_queue", name="much", force=True)
    (reason, *_) = client.control(do="why", name="much", subscription="default")["reasons"]
    assert (reason["code"], reason["facts"]["dead"]) == ("deleting", 1)
    client.control(do="delete_queue", name="small", force=True)
    world.run(3)
    assert world.nodes["n1"].metadata.machine.queue_by_name("much") is not None
    small = client.create("small")
    world.until(lambda: world.nodes["n1"].metadata.machine.queue_by_name("much") is None, 60)
    assert [body for body, *_ in stored(client, small)] == [b"b"]


def test_encrypted_letters_are_read_where_they_arrive(world):
    """Nodes have no key: they forward what they cannot read."""
    key = b"k" * 32

    async def scenario(client):
        await client.create_queue("sealed-end", encrypted=True)
        with pytest.raises(InvalidArgument, match="both be encrypted, or neither"):
            await client.create_queue("open", dead_letter_queue="sealed-end")
        await client.create_queue("sealed", encrypted=True, dead_letter_queue="sealed-end")
        await client.send("sealed", b"secret")
        (message,) = await client.receive("sealed", wait=5.0)
        await message.nack(reject=True, reason="no use")
        (letter,) = await client.receive("sealed-end", wait=5.0)
        assert (letter.body, letter.headers["raftq-dead-queue"]) == (b"secret", "sealed")
        await letter.nack(reject=True)
        (letter,) = await client.dead_letters("sealed-end")
        assert letter.body == b"secret"

    world.carry_out(scenario, encryption_keys={"sealed": key, "sealed-end": b"e" * 32})


def test_letters_wait_while_nobody_knows_whether_their_queue_stays(world, client):
    """Somebody asks for the other queue to go, which is refused, because it is not empty."""
    kept = client.create("nearly-gone")
    client.publish(kept, [b"old"])
    queue = client.create("given-up-too", dead_letter_queue="nearly-gone")
    client.publish(queue, [b"x"])
    asked = world.connect("n2")
    heard = asked.ask(FrameKind.CONTROL, cbor.encode({"do": "delete_queue", "name": "nearly-gone", "force": False}))
    client.control(do="delete_queue", name="given-up-too", force=True)
    world.until(lambda: heard)
    assert isinstance(errors.decode_error(heard[0][1]), QueueNotEmpty)
    world.until(lambda: world.nodes["n1"].metadata.machine.queue_by_name("given-up-too") is None)
    assert [body for body, *_ in stored(client, kept)] == [b"old", b"x"]


def test_an_ordered_dead_letter_queue_has_each_key_in_its_own_partition(world, client):
    graveyard = client.create("ordered-graveyard", partitions=3, ordering="key")
    queue = client.create("keyed-orders", dead_letter_queue="ordered-graveyard")
    keys = [b"%d" % (number % 6) for number in range(18)]
    bodies = [b"%d" % number for number in range(18)]
    sentence(client, queue, bodies, keys=keys)
    forwarded(world)
    for partition in range(3):
        expected = [each for each in zip(bodies, keys, strict=True) if partition_for(each[1], 3) == partition]
        assert [each[:2] for each in stored(client, graveyard, partition)] == expected
