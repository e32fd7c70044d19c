"""At feature level 2, full tables of producers and sessions evict instead of refusing."""

import random

import pytest
from queue_world import NOON, QUEUE, CheckedQueue, Client, all_bytes, copy_of, replay

from raftq.base.batch import encode
from raftq.base.limits import UNNAMED_PRODUCER_EXPIRES_US
from raftq.broker.queue.commands import core as commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.replies import Published
from raftq.errors import Busy, SessionExpired
from raftq.log.machine import Admitted, DuplicateOf, Later


@pytest.fixture(autouse=True)
def small_tables(monkeypatch):
    monkeypatch.setattr("raftq.broker.queue.state.group.MAX_UNNAMED_PRODUCERS", 3)
    monkeypatch.setattr("raftq.broker.queue.administration.owners.MAX_PRODUCERS", 3)
    monkeypatch.setattr("raftq.broker.queue.consuming.session_commands.MAX_SESSIONS", 3)


def activated(world):
    world.apply(encode_activate_level(2))
    return world


def send(world, producer, **options):
    world.now += 1
    return world.publish(producer=producer, **{"times": world.now, **options})


def opening(producer, opener):
    return commands.encode_open_producer(QUEUE, 0, producer, epoch=0, opener=opener)


def test_activation_unblocks_a_table_that_filled_at_level_1():
    world = CheckedQueue()
    for producer in range(1, 4):
        send(world, producer, times=NOON)
    assert isinstance(world.apply(opening(4, opener=4)), Busy)
    activated(world)
    assert all(isinstance(send(world, producer), Published) for producer in range(4, 20))
    assert isinstance(send(world, 1, times=NOON), DuplicateOf)


def test_commands_wait_behind_an_activation():
    world = CheckedQueue()
    body = encode([b"x"], queue=QUEUE, partition=0)
    assert isinstance(world.admission.admit(encode_activate_level(2), b"", 9, NOON), Admitted)
    assert world.admit(body, index=9) == Later(9)
    world.admission.applied(9)
    assert isinstance(world.admit(body, index=10), Admitted)


def test_departed_clients_displace_neither_active_nor_named_producers():
    world = activated(CheckedQueue())
    epoch = world.apply(opening(1, opener=99)).epoch
    for sequence in range(20):
        assert isinstance(send(world, 2, sequence=sequence), Published)
        assert isinstance(send(world, 100 + sequence), Published)
        assert world.apply(opening(200 + sequence, opener=200 + sequence)).opened
    assert world.partition().producers == 4
    assert isinstance(send(world, 1, epoch=epoch), Published)


@pytest.mark.parametrize("time", [0, NOON, 2 * NOON])
def test_the_retry_of_an_evicted_producer_is_refused_whatever_its_clock(time):
    world = activated(CheckedQueue())
    for producer in range(1, 5):
        send(world, producer, times=time)
    world.now += UNNAMED_PRODUCER_EXPIRES_US
    refusal = send(world, 1, times=time)
    assert not isinstance(refusal, Published), "the retry was stored again"
    assert (type(refusal), refusal.outcome) == (SessionExpired, "unknown")
    world.now += UNNAMED_PRODUCER_EXPIRES_US
    assert isinstance(send(world, 9, times=time), Published)


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(3))
def test_no_retry_is_stored_twice_and_restored_replicas_evict_alike(seed):
    choose, world = random.Random(seed), activated(CheckedQueue(partitions=2))
    stored, follower = [], copy_of(world.machine)
    for step in range(1, 200):
        world.log.clear()
        world.now += choose.randrange(2)
        batch = {"producer": step, "partition": choose.randrange(2), "sequence": 0}
        if stored and choose.randrange(2):
            last = choose.choice(stored[-4:])
            batch = last | {"sequence": last["sequence"] + 1}
        batch["times"] = world.now + choose.randrange(-3, 3)
        if isinstance(world.publish(**batch), Published):
            stored.append(batch)
        assert not isinstance(world.publish(**choose.choice(stored[-9:])), Published)
        for meta, header, body in world.log:
            follower.apply_all(meta, [(header, body)])
        assert all_bytes(follower) == all_bytes(world.machine)
        if not step % 5:
            follower = copy_of(follower)
    assert len(stored) > 50


def test_abandoned_sessions_make_room_and_those_with_deliveries_stay():
    world = activated(CheckedQueue())
    world.publish(5)
    holder, idle = Client(world), Client(world)
    delivery = holder.take(1)
    for _ in range(10):
        world.now += 1
        follower = copy_of(world.machine)
        Client(world)
        replay(follower, *world.log[-1])
        assert follower.digest() == world.machine.digest()
    assert world.machine.sessions() == 3
    assert isinstance(idle.receive(), SessionExpired)
    holder.ack(delivery)
    assert world.stats().settled == 1


def test_a_session_is_refused_only_when_all_others_hold_deliveries():
    world = activated(CheckedQueue())
    world.publish(5)
    for _ in range(3):
        Client(world).take(1)
    assert isinstance(world.apply(commands.encode_open_session()), Busy)
