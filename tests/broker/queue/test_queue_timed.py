"""Large numbers of leased, delayed, expiring and timestamp-ordered messages: results, work and memory."""

import gc
import sys
from itertools import count
from random import Random
from types import FunctionType, ModuleType

import pytest
from queue_random import RandomRun
from queue_world import DEFAULT, NOON, QUEUE, SECOND, CheckedQueue, Client, copy_of, offsets, replay

from raftq.base.batch import encode, encode_stamp
from raftq.broker.queue import commands
from raftq.broker.queue.administration import operations, tick
from raftq.broker.queue.commands import lease_commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.consuming import checked_sources, session_commands
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.producing import admit
from raftq.broker.queue.state import deliveries
from raftq.broker.queue.structures import packed_rows
from raftq.errors import Busy, InvalidArgument, QueueFull, SessionExpired, TransactionAborted
from raftq.log.machine import Meta

HOUR = 3_600 * SECOND


def store_everything(patch):
    patch.setattr(packed_rows, "CHUNK_ROWS", 8)
    patch.setattr(deliveries, "CROWDED", 0)
    patch.setattr(deliveries, "LOOSE_ROWS", 2)
    patch.setattr(deliveries, "LOOSE_SPANS", 2)


@pytest.fixture
def small_steps(monkeypatch):
    store_everything(monkeypatch)
    monkeypatch.setattr(tick, "STEP_WORK", 4)
    monkeypatch.setattr(session_commands, "REQUEUE_WORK", 2)
    monkeypatch.setattr(operations, "SORTED_AT_ONCE", 2)
    monkeypatch.setattr(checked_sources, "EXPIRED_SPANS_MAX", 3)


def world_with(**options):
    world = CheckedQueue(**options)
    world.apply(encode_activate_level(3))
    return world


def lease_command(messages, seconds, request, queue=QUEUE):
    take = lease_commands.TakeLeases(queue, DEFAULT, messages, seconds * SECOND, request, b"k" * 16)
    return lease_commands.encode_take(take)


def catch_up(world):
    ticks = 0
    while (due := world.machine.next_deadline()) is not None and due <= world.now:
        world.tick()
        ticks += 1
    return ticks


class LeasingRun(RandomRun):
    """Adds leases. Their ids repeat, so that some requests are retries."""

    def __init__(self, seed, *, is_sqs=False):
        super().__init__(seed)
        self.world.apply(encode_activate_level(3))
        if is_sqs:
            self.world.update(semantics="sqs", message_ttl=60)
        self.leases = []

    def step(self):
        draw = self.random
        if draw.random() < 0.1:
            take = lease_command(draw.randint(1, 6), draw.choice([0, 2, 30]), b"%d" % draw.randrange(9))
            self.leases += getattr(self.world.apply(take), "leases", ())
        elif self.leases and draw.random() < 0.1:
            actions = [lease_commands.ACK, lease_commands.PURGE, 0, 9 * SECOND]
            chosen = draw.choices(self.leases[-12:], k=2)
            changes = tuple(lease_commands.LeaseChange(*each[:3], draw.choice(actions)) for each in chosen)
            self.world.apply(lease_commands.encode_settle(lease_commands.SettleLeases(QUEUE, DEFAULT, changes)))
        else:
            super().step()


def results(log):
    """Without leader changes, which postpone stored deliveries only when they would expire."""
    machine = QueueMachine()
    for meta, header, body in log:
        if body is not None:
            applied = machine.apply(meta, header, body)
            places = [each[:2] for each in machine.partitions()]
            standings = [machine.standings(*where, 0, 1 << 40) for where in places]
            yield repr(applied.reply), applied.effects, standings, machine.next_deadline()


@pytest.mark.parametrize("seed", range(2))
def test_storing_deliveries_changes_no_result(seed, monkeypatch):
    run = LeasingRun(seed, is_sqs=seed == 0)
    for _ in range(120):
        run.step()
    expected = list(results(run.world.log))
    store_everything(monkeypatch)
    assert list(results(run.world.log)) == expected


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("seed", range(2))
def test_a_replica_restored_between_steps_does_the_same(seed):
    run, copy = LeasingRun(seed, is_sqs=seed == 1), None
    for step in range(120):
        if step % 10 == 0:
            copy = copy_of(run.world.machine)
        done = len(run.world.log)
        run.step()
        for line in run.world.log[done:]:
            replay(copy, *line)
        assert copy.digest() == run.world.machine.digest()
        assert copy.next_deadline() == run.world.machine.next_deadline()


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("options", [{}, {"priorities": 2}, {"ordering": "key"}])
def test_a_message_whose_expiry_was_postponed_is_not_delivered(options):
    world = world_with(on_expiry="discard", **options)
    world.publish(40, expire=[0 if at % 4 == 3 else world.now + 99 - at for at in range(40)])
    world.tick(1)
    assert world.stats().discarded < 5
    client, received = Client(world), []
    while world.stats().ready:
        for delivery in client.receive(40):
            received += offsets(*delivery.ranges)
            client.ack(delivery)
    assert received == list(range(3, 40, 4))


@pytest.mark.usefixtures("small_steps")
def test_a_queue_with_many_timers_does_not_hold_up_another():
    world = world_with()
    world.publish(40, due=[world.now + 1 + at for at in range(40)])
    world.configure(queue=2)
    world.publish(queue=2, delay_us=SECOND)
    world.tick(1)
    assert world.stats().delayed > 30
    assert world.stats(queue=2).ready == 1


@pytest.mark.usefixtures("small_steps")
def test_many_queues_with_timers_do_not_hold_up_another():
    world, busy = world_with(), range(2, 7)
    for queue in busy:
        world.configure(queue=queue)
        world.publish(100, queue=queue, due=[world.now + 1 + at for at in range(100)])
    world.publish(delay_us=SECOND)
    world.tick(1)
    while not world.stats().ready:
        world.tick()
    assert sum(world.stats(queue=queue).delayed for queue in busy) > 300


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("goodbye", [False, True])
def test_a_release_ends_all_deliveries_at_once_and_requeues_them_in_steps(goodbye):
    world = world_with(delivery_limit=1, visibility_timeout=1)
    world.publish(30)
    client = Client(world)
    taken = [client.take(10) for _ in range(3)]
    client.ack(taken[0], *[(at, at + 1) for at in (1, 3, 5, 7)])
    client.release(goodbye=goodbye)
    assert world.stats().in_flight > 20
    if goodbye:
        assert isinstance(client.ack(taken[2]), SessionExpired)
    else:
        assert client.attach().held == ()
        assert client.ack(taken[2]).stale
        assert isinstance(client.commit(taken[2]), TransactionAborted)
    world.tick(5)  # Their deadlines no longer matter.
    assert catch_up(world) > 1
    assert [letter.offset for letter in world.dead()] == ([] if goodbye else [0, 10, 20])
    assert world.stats().in_flight == 0
    assert world.machine.session_exists(client.session) != goodbye


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("ending", ["timeout", "release", "subscribe"])
def test_timestamp_order_survives_postponed_steps(ending):
    world = world_with(ordering="timestamp", reorder_window=1, visibility_timeout=5)
    order = Random(1).sample(range(30), 30)
    world.publish(30, times=[world.now + order.index(at) for at in range(30)])
    world.tick(2)
    catch_up(world)
    first, second, name = Client(world), Client(world), DEFAULT
    first.take(20)
    if ending == "timeout":
        world.tick(6)
    elif ending == "release":
        first.release(goodbye=True)
    else:
        world.subscribe(name := "late")
    received = []
    while len(received) < 30:
        for delivery in second.receive(3, subscription=name):
            received += offsets(*delivery.ranges)
        world.tick()
    assert received == order


@pytest.mark.usefixtures("small_steps")
def test_a_leader_change_postpones_stored_leases_once():
    world = world_with()
    world.publish(6)
    world.apply(lease_command(6, 10, b"first"))
    world.change_leader(12 * SECOND)
    world.tick(4)
    catch_up(world)
    assert world.stats().in_flight == 6
    world.change_leader(2 * SECOND)
    catch_up(world)
    assert world.stats().in_flight == 0


def test_the_limits_refuse_and_lose_nothing(monkeypatch):
    monkeypatch.setattr(admit, "MAX_TIMED_SPANS", 10)
    monkeypatch.setattr(checked_sources, "MAX_IN_FLIGHT_MESSAGES", 3)
    monkeypatch.setattr(operations, "MAX_SUBSCRIBE_RANGES", 4)
    world = world_with(max_messages=100)
    world.publish(20, due=[at % 2 * (world.now + 1 + at) for at in range(20)])
    assert isinstance(world.publish(), QueueFull)
    assert isinstance(world.subscribe("late"), InvalidArgument)
    assert world.subscribe("late", "latest").start == 20
    client = Client(world)
    delivery = client.take(3)
    assert isinstance(client.receive(), Busy)
    assert isinstance(world.apply(lease_command(1, 10, b"first")), Busy)
    client.ack(delivery)
    world.tick(1)
    assert world.publish().base_offset == 20
    assert len(offsets(*client.take(100).ranges)) == 18


@pytest.mark.parametrize("fair", [False, True])
def test_a_partition_that_must_wait_holds_up_no_other(monkeypatch, fair):
    monkeypatch.setattr(checked_sources, "MAX_IN_FLIGHT_MESSAGES", 3)
    for level in 9, 10:
        world = CheckedQueue(partitions=2, configure=False)
        world.apply(encode_activate_level(level))
        world.configure(fair=fair)
        world.publish(10, partition=0, keys=[b"%d" % key for key in range(10)])
        client = Client(world)
        assert client.take(3).partition == 0
        world.publish(1, partition=1)
        assert client.take(1).partition == 1
        world.publish(1, partition=1)
        received = client.receive(1)
        if level == 9:
            assert isinstance(received, Busy)
        else:
            assert [each.partition for each in received] == [1]
            assert isinstance(client.receive(1), Busy)


class Backlog:
    """A state machine with messages of one kind, without the checks of `CheckedQueue`."""

    def __init__(self, kind):
        self.kind, self.machine, self.draw = kind, QueueMachine(), Random(1)
        self.index, self.now, self.offset = 0, NOON, 0
        options = {
            "timestamp": {"ordering": "timestamp", "reorder_window": 3_600},
            "sqs": {"semantics": "sqs", "message_ttl": 600},
        }.get(kind, {})
        self.apply(encode_activate_level(3))
        self.apply(commands.encode_configure(QUEUE, 0, 1, QueueConfig.from_user(options)))
        self.session = self.apply(commands.encode_open_session()).session

    def apply(self, header, body=b""):
        self.index += 1
        return self.machine.apply(Meta(self.index, 1, self.now, 0), header, body).reply

    def grow(self, thousands):
        for _ in range(thousands):
            times = [self.now + self.draw.randrange(1, HOUR // 2) for _ in range(1_000)]
            name = {"delayed": "due", "expiring": "expire", "timestamp": "times"}.get(self.kind)
            body = encode([b""] * 1_000, queue=QUEUE, partition=0, **({name: times} if name else {}))
            self.apply(encode_stamp(QUEUE, 0, self.offset, 1_000), body)
            if self.kind in {"leased", "sqs"}:
                self.apply(lease_command(1_000, 3_600, b"%d" % self.index))
            elif self.kind == "in_flight":
                numbers = range(self.offset + 1, self.offset + 1_001)
                takers = [commands.DeliverRequest(self.session, 0, n, n, QUEUE, DEFAULT, 1) for n in numbers]
                for at in range(0, 1_000, 250):
                    self.apply(commands.encode_deliver(takers[at : at + 250]))
            self.offset += 1_000

    def size(self):
        seen, left, total = set(), [self.machine], 0
        while left:
            each = left.pop()
            if id(each) not in seen and not isinstance(each, type | ModuleType | FunctionType):
                seen.add(id(each))
                total += sys.getsizeof(each)
                left += gc.get_referents(each)
        return total


def calls(act):
    """The number of Python function calls."""
    counter = count()
    sys.setprofile(lambda _frame, event, _argument: event == "call" and next(counter))
    try:
        act()
    finally:
        sys.setprofile(None)
    return next(counter)


@pytest.mark.parametrize("kind", ["leased", "sqs", "in_flight", "delayed", "expiring", "timestamp"])
def test_a_message_takes_under_64_bytes_and_no_step_visits_them_all(kind, monkeypatch):
    monkeypatch.setattr(deliveries, "LOOSE_ROWS", 64)
    monkeypatch.setattr(deliveries, "CROWDED", 16)
    monkeypatch.setattr(tick, "STEP_WORK", 40)
    monkeypatch.setattr(session_commands, "REQUEUE_WORK", 40)
    backlog = Backlog(kind)
    backlog.grow(4)
    before = backlog.size()
    backlog.grow(12)
    assert (backlog.size() - before) / 12_000 < 64
    machine = backlog.machine
    backlog.now += 2 * HOUR
    for act in (
        lambda: list(machine.snapshot()),
        machine.digest,
        lambda: machine.describe(QUEUE, 0),
        lambda: machine.standings(QUEUE, 0, 5_000, 5_010),
        lambda: machine.leader_changed(Meta(backlog.index, 2, backlog.now, 0), 1),
        lambda: backlog.apply(commands.encode_tick()),
        lambda: backlog.apply(commands.encode_release(backlog.session, 0, goodbye=True)),
    ):
        assert calls(act) < 8_000
