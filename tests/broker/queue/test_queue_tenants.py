"""From feature level 3, each user has a share of a group's named producers and sessions."""

import random
from collections import Counter

import pytest
from queue_world import QUEUE, CheckedQueue, Client, all_bytes, copy_of

from raftq.base.limits import PRODUCER_EXPIRES_US, SECOND
from raftq.base.security.permissions import NODE_USER
from raftq.broker.queue import commands
from raftq.broker.queue.commands.core import Tenant, encode_activate_level, encode_open_as
from raftq.broker.queue.replies import ProducerOpened, SessionOpened
from raftq.errors import Busy, Throttled, UnsupportedVersion

ANN, BOB, EVE = 2, 3, 4


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr("raftq.broker.queue.administration.owners.MAX_PRODUCERS", 8)
    monkeypatch.setattr("raftq.broker.queue.consuming.session_commands.MAX_SESSIONS", 8)
    monkeypatch.setattr("raftq.broker.queue.state.tenants.MAX_NODE_PRODUCERS", 2)
    world = CheckedQueue()
    world.apply(encode_activate_level(3))
    return world


def opening(number, *tenant, epoch=0):
    header = commands.encode_open_producer(QUEUE, 0, number, epoch=epoch, opener=1_000 + epoch)
    return encode_open_as(Tenant(*tenant), header) if tenant else header


def session(*tenant):
    return encode_open_as(Tenant(*tenant), commands.encode_open_session())


def opened(world, headers):
    return sum(isinstance(world.apply(each), ProducerOpened | SessionOpened) for each in headers)


def test_a_users_session_needs_feature_level_3():
    world = CheckedQueue()
    world.apply(encode_activate_level(2))
    assert isinstance(world.admission.admit(session(ANN), b"", 9, world.now), UnsupportedVersion)


def test_by_default_a_user_takes_half_of_what_others_leave(world):
    for user, share in ((BOB, 4), (EVE, 2), (ANN, 1)):
        assert opened(world, [opening(10 * user + n, user) for n in range(9)]) == share
        assert opened(world, [session(user)] * 9) == share
    assert isinstance(world.apply(opening(99, BOB)), Throttled)
    assert world.apply(opening(10 * BOB, BOB, epoch=1)).opened  # A known name needs no room.


@pytest.mark.parametrize("quota", [1, 7])
def test_a_quota_replaces_the_default_share(world, quota):
    assert opened(world, [opening(n, BOB, quota) for n in range(1, 10)]) == quota
    assert opened(world, [session(BOB, quota)] * 9) == quota


def test_the_nodes_producers_have_room_of_their_own(world):
    assert opened(world, [opening(100, NODE_USER)]) == 1
    assert opened(world, [opening(n) for n in range(1, 12)]) == 8
    assert opened(world, [opening(n, NODE_USER) for n in (101, 102)]) == 1


def test_a_deleted_users_producers_give_way_only_when_room_is_needed(world):
    for number in range(1, 9):
        world.now += 1
        world.apply(opening(number, BOB, 8))
    world.publish(producer=8, epoch=8)
    assert isinstance(world.apply(opening(20, ANN)), Busy)
    assert opened(world, [opening(n, ANN, 0, (BOB,)) for n in range(20, 29)]) == 4
    owners = world.machine.owners
    assert [owners.producer(QUEUE, 0, n) for n in range(1, 9)] == [0] * 4 + [BOB] * 4
    assert world.apply(opening(8, EVE, 0, (BOB,), epoch=8)).last_sequence == 0
    assert owners.producer(QUEUE, 0, 8) == EVE


def test_a_deleted_users_sessions_give_way(world):
    opened(world, [session(BOB, 8)] * 8)
    assert opened(world, [session(ANN, 0, (BOB,))] * 9) == 4
    assert world.machine.sessions() == 8


def test_at_the_limit_an_idle_session_is_replaced_but_not_one_with_messages(world):
    world.publish()
    holder = Client(world)
    holder.session = world.apply(session(BOB, 2)).session
    holder.receive()
    idle = world.apply(session(BOB, 2)).session
    assert isinstance(world.apply(session(BOB, 2)), Throttled)
    world.now += 61 * SECOND
    assert opened(world, [session(BOB, 2)] * 2) == 1
    assert world.machine.session_exists(holder.session)
    assert not world.machine.session_exists(idle)


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(4))
def test_a_restored_replica_decides_alike(world, seed):
    chance = random.Random(seed)
    for _ in range(150):
        user = chance.choice((ANN, BOB, EVE, NODE_USER))
        tenant = (user, chance.choice((0, 2, 8)), (EVE,) if user != EVE else ())
        header = chance.choice(
            (
                session(*tenant),
                opening(chance.randrange(1, 20), *tenant, epoch=chance.randrange(3)),
                commands.encode_tick(),
            )
        )
        world.now += chance.choices((0, 40 * SECOND, PRODUCER_EXPIRES_US), (20, 20, 1))[0]
        restored = copy_of(world.machine)
        world.apply(header)
        restored.apply(*world.log[-1])
        assert all_bytes(restored) == all_bytes(world.machine)
        state = world.machine._state
        owners = Counter(each.owner for each in state.sessions.values())
        assert all(state.session_holdings.count(each) == owners[each] for each in (ANN, BOB, EVE))
