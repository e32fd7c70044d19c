"""Publishes that travel in company are answered as if each had come alone."""

import asyncio

import pytest
from support.server_world import QUIET, ServerCluster, read_bodies

from raftq.base.wire.errors import decode_error
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.requests import decode_published
from raftq.broker.server.handlers.publish import CoalescedPublishes
from raftq.errors import (
    InvalidArgument,
    MessageTooLarge,
    ProducerFenced,
    QueueFull,
    QueueNotFound,
    RaftqError,
    SequenceGap,
    Timeout,
)

PUBLISHERS = 20
EVEN = QUIET._replace(micros_max=QUIET.micros_min)
"""What is sent together arrives together."""


@pytest.fixture
def companies(monkeypatch):
    """How many came together to each entry."""
    sizes = []
    enter = CoalescedPublishes.enter

    def noted(self, *arguments):
        sizes.append(len(self))
        return enter(self, *arguments)

    monkeypatch.setattr(CoalescedPublishes, "enter", noted)
    return sizes


@pytest.fixture
def world(companies):
    with ServerCluster(groups=1) as world:
        yield world
        assert world.failures == []


def answered(world, asked):
    """What each of them heard: what was published, or the error."""
    world.until(lambda: all(asked))
    heard = [one for (one,) in asked]
    return [
        decode_error(memoryview(body)) if kind == FrameKind.ERROR else decode_published(body) for kind, body in heard
    ]


def known_producers(client, queue, count=PUBLISHERS, **options):
    """Their first batches are judged alone: nobody knows them yet."""
    for producer in range(1, count + 1):
        client.publish(queue, [b"first"], producer=producer, **options)


def test_concurrent_publishes_are_coalesced_and_get_their_own_responses(world, companies):
    queue = world.connect("n1").create("q", partitions=1)
    clients = [world.connect(world.leader(1)) for _ in range(PUBLISHERS)]
    known_producers(clients[0], queue)
    companies.clear()
    asked = [
        client.ask_publish(queue, [b"%d" % number] * 2, producer=number, sequence=1)
        for number, client in enumerate(clients, 1)
    ]
    found = answered(world, asked)
    assert max(companies) > PUBLISHERS // 2
    assert len({reply.index for reply in found}) <= len(companies)
    bodies = read_bodies(clients[0].read(queue))
    for number, reply in enumerate(found, 1):
        assert (reply.count, reply.duplicate) == (2, False)
        assert bodies[reply.base_offset : reply.base_offset + 2] == [b"%d" % number] * 2
    world.until(lambda: world.digests_agree(1))


def test_each_reason_is_told_to_the_one_it_concerns(world, companies):
    client = world.connect(world.leader(1))
    queue = client.create("q", partitions=1, max_message_bytes=50)
    full = client.create("full", partitions=1, max_messages=1)
    known_producers(client, queue, 6)
    known_producers(client, full, 1)
    gone = client.create("gone", partitions=1)
    client.control(do="delete_queue", name="gone", force=True)
    companies.clear()
    new, again, gap, fenced, long, no_room, nowhere = answered(
        world,
        [
            client.ask_publish(queue, [b"new"], producer=1, sequence=1),
            client.ask_publish(queue, [b"first"], producer=2, sequence=0),
            client.ask_publish(queue, [b"gap"], producer=3, sequence=7),
            client.ask_publish(queue, [b"epoch"], producer=4, sequence=1, epoch=9),
            client.ask_publish(queue, [b"x" * 51], producer=5, sequence=1),
            client.ask_publish(full, [b"x"], producer=1, sequence=1),
            client.ask_publish(gone, [b"x"], producer=1, sequence=0),
        ],
    )
    assert max(companies) > 1
    assert (new.base_offset, new.duplicate) == (6, False)
    assert (again.base_offset, again.duplicate) == (1, True)
    assert isinstance(gap, SequenceGap)
    assert isinstance(fenced, RaftqError)
    assert not isinstance(fenced, ProducerFenced), "a newer epoch is not known, not fenced"
    assert isinstance(long, MessageTooLarge)
    assert isinstance(no_room, QueueFull)
    assert "'full'" in str(no_room), "queues have names"
    assert isinstance(nowhere, QueueNotFound)
    assert read_bodies(client.read(queue)) == [*[b"first"] * 6, b"new"]


def test_options_in_headers_are_coalesced_and_refused_only_where_unsupported(world, companies):
    client = world.connect(world.leader(1))
    ranked = client.create("ranked", partitions=1, priorities=10)
    timed = client.create("timed", partitions=1, ordering="timestamp", reorder_window=1)
    options = [{"priority": 4}, {"delay_us": 10**9}, {"ttl_us": 10**9}]
    for queue in ranked, timed:
        known_producers(client, queue, len(options))
    companies.clear()
    asked = [
        client.ask_publish(queue, [b"x"], producer=producer, sequence=1, **each)
        for queue in (ranked, timed)
        for producer, each in enumerate(options, 1)
    ]
    *accepted, with_priority, with_delay, with_ttl = answered(world, asked)
    assert sum(companies) == len(asked)
    assert [reply.base_offset for reply in (*accepted, with_ttl)] == [3, 4, 5, 3]
    assert isinstance(with_priority, InvalidArgument)
    assert isinstance(with_delay, InvalidArgument)
    world.until(lambda: world.digests_agree(1))


def test_a_producers_batches_keep_their_order_whatever_their_way(world, companies):
    client = world.connect(world.leader(1))
    queue = client.create("q", partitions=1)
    wishes = [{}, {"keys": [b"k"]}, {"headers": [{"a": 1}]}, {"priorities": [0]}, {}]
    asked = [client.ask_publish(queue, [b"%d" % at], producer=7, sequence=at, **wishes[at % 5]) for at in range(60)]
    found = answered(world, asked)
    assert [reply.base_offset for reply in found] == list(range(60))
    assert read_bodies(client.read(queue)) == [b"%d" % at for at in range(60)]
    assert companies


def test_a_disconnected_publishers_batch_is_kept_and_delays_no_other(world, companies):
    leader = world.leader(1)
    queue = world.connect(leader).create("q", partitions=1)
    staying, leaving = world.connect(leader), world.connect(leader)
    known_producers(staying, queue, 2)
    world.fabric.set_latency(EVEN)
    leaving.ask_publish(queue, [b"last words"], producer=1, sequence=1)
    asked = staying.ask_publish(queue, [b"here"], producer=2, sequence=1)
    world.until(lambda: 2 in companies)
    leaving.transport.abort()
    (reply,) = answered(world, [asked])
    assert not reply.duplicate
    assert sorted(read_bodies(staying.read(queue))[2:]) == [b"here", b"last words"]


def test_a_lost_leadership_is_told_to_all_members(world, companies):
    """Goal: what may still commit is never called refused, and nobody waits for ever."""
    leader = world.leader(1)
    client = world.connect(leader)
    queue = client.create("q", partitions=1)
    known_producers(client, queue)
    companies.clear()
    world.isolate(leader)
    asked = [client.ask_publish(queue, [b"x"], producer=number, sequence=1) for number in range(1, PUBLISHERS + 1)]
    world.until(lambda: sum(companies) == PUBLISHERS)
    assert not any(asked)
    errors = answered(world, asked)
    assert {(type(error).__name__, error.outcome) for error in errors} == {("ConnectionFailed", "unknown")}


def test_a_failed_write_to_one_publisher_does_not_block_coalesced_responses(world, companies):
    leader = world.leader(1)
    clients = [world.connect(leader) for _ in range(3)]
    queue = clients[0].create("q", partitions=1)
    known_producers(clients[0], queue, 3)
    broken = list(world.nodes[leader].listener.connections.values())[-3]

    def fail(_vectors):
        raise MemoryError

    broken._transport.writelines = fail
    world.fabric.set_latency(EVEN)
    asked = [client.ask_publish(queue, [b"x"], producer=number, sequence=1) for number, client in enumerate(clients, 1)]
    world.until(lambda: asked[1] and asked[2])
    world.until(lambda: clients[0].lost)
    assert max(companies) == 3


def test_a_publish_that_must_wait_is_not_kept_waiting_by_company(world):
    """To a full ring whose message is held nothing can be said until nothing is in flight; what came later waits."""
    leader = world.leader(1)
    client, other = world.connect(leader), world.connect(leader)
    ring = client.create("ring", partitions=1, max_messages=1, overflow="drop_oldest")
    queue = client.create("q", partitions=1)
    known_producers(client, queue)
    client.publish(ring, [b"held"])
    assert client.receive(client.open_session(1), ring).deliveries

    async def stream(connection, producer):
        await asyncio.sleep(0.0002 * producer)  # So that there is always something in flight.
        for sequence in range(1, 200):
            connection.ask_publish(queue, [b"x"], producer=producer, sequence=sequence)
            await asyncio.sleep(0.002)

    streams = [stream(world.connect(leader), producer) for producer in range(1, 11)]
    tasks = [world.loop.create_task(each) for each in streams]
    world.run(0.05)
    waiting = [client.ask_publish(ring, [b"no room"]), other.ask_publish(queue, [b"behind it"])]
    world.until(lambda: all(waiting), 0.1)
    assert not any(task.done() for task in tasks)
    full, behind_it = answered(world, waiting)
    assert isinstance(full, QueueFull)
    assert behind_it.count == 1
    world.until(lambda: all(task.done() for task in tasks))


def test_only_the_publish_past_its_deadline_times_out(world, monkeypatch):
    leader = world.leader(1)
    client = world.connect(leader)
    queue = client.create("q", partitions=1)
    known_producers(client, queue, 2)
    group = world.nodes[leader].host.groups[1]
    with monkeypatch.context() as patch:
        patch.setattr(group, "_is_append_due", lambda now: False)
        early = client.ask_publish(queue, [b"x"], producer=1, sequence=1, timeout_ms=150)
        world.run(0.1)
        later = client.ask_publish(queue, [b"x"], producer=2, sequence=1, timeout_ms=150)
        world.run(0.1)
        assert early
        assert not later
    error, published = answered(world, [early, later])
    assert isinstance(error, Timeout)
    assert error.outcome == "not_applied"
    assert published.base_offset == 2
