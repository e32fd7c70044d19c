"""Retried, requeued and dead messages: their memory, the work of one step, and sweeps."""

from random import Random

import pytest
from queue_large import HOUR, Unchecked, by_message, deep_size, failed_world, finish, run_ticks, sweep
from queue_random import KINDS, PARTITIONS, RandomRun
from queue_world import DEFAULT, QUEUE, SECOND, CheckedQueue, Client, copy_of, replay

from raftq.broker.queue import commands
from raftq.broker.queue.administration import legacy, operations
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.subscription_commands import (
    CLOSE,
    COUNT_DEAD,
    HAND_OVER,
    POLL,
    PURGE,
    PURGE_DEAD,
    REDRIVE,
    START,
    START_ANONYMOUS,
)
from raftq.broker.queue.consuming import settle
from raftq.broker.queue.producing import admit
from raftq.broker.queue.replies import DropWaits, Published, Subscribed, Unsubscribed
from raftq.broker.queue.state import operation_progress, retries
from raftq.broker.queue.structures import packed_rows
from raftq.errors import Busy, InvalidArgument, QueueFull, UnsupportedVersion
from raftq.log.machine import Meta


@pytest.fixture
def small_steps(monkeypatch):
    monkeypatch.setattr(operation_progress, "STEP_SPANS", 3)
    monkeypatch.setattr(packed_rows, "CHUNK_ROWS", 4)
    monkeypatch.setattr(retries, "BEHIND_SPANS", 1)


def reject_all(world):
    client = Client(world)
    for delivery in client.receive(1_000):
        client.nack(delivery, reject=True)


@pytest.mark.usefixtures("small_steps")
class TestSweeps:
    def test_need_level_3(self):
        assert isinstance(sweep(CheckedQueue(), PURGE), UnsupportedVersion)

    def test_a_purge_leaves_later_messages(self):
        world = failed_world(delay_us=HOUR)
        assert not sweep(world, PURGE).is_done
        world.publish(5)
        assert finish(world, PURGE) == 20
        assert (world.stats().ready, world.stats().delayed, world.stats().discarded) == (5, 0, 20)

    def test_a_redrive_takes_a_message_once_although_it_fails_again(self):
        world = failed_world(reject=True)
        while not (reply := sweep(world, REDRIVE)).is_done:
            world.publish(1)
            reject_all(world)
            world.tick(0.01)
        assert reply.counts == {"rejected": 20}

    def test_a_purge_of_dead_letters_leaves_those_that_die_later(self):
        world = failed_world(reject=True)
        assert finish(world, REDRIVE, request=1, ranges=((30, 99),)) == 5
        sweep(world, PURGE_DEAD)
        world.now += 1
        reject_all(world)
        assert finish(world, PURGE_DEAD) == 15
        assert [letter.offset for letter in world.dead()] == [30, 32, 34, 36, 38]

    def test_filters_and_dry_runs(self):
        world = failed_world(reject=True)
        ranges = ((33, 99), (2, 7), (4, 9))
        assert finish(world, COUNT_DEAD, request=1, ranges=ranges) == 7
        assert finish(world, REDRIVE, request=2, reason="expired") == 0
        assert finish(world, REDRIVE, request=3, reason="rejected", ranges=ranges) == 7
        assert (world.stats().ready, world.stats().dead) == (7, 13)

    def test_continue_without_their_caller_and_from_a_snapshot(self):
        world = failed_world(reject=True)
        sweep(world, REDRIVE)
        world.machine = copy_of(world.machine)
        world.change_leader(SECOND)
        run_ticks(world)
        assert world.stats().ready == 20

    def test_a_new_call_after_an_abandoned_one_does_its_own_work(self):
        world = failed_world(delay_us=HOUR)
        sweep(world, PURGE, request=1)
        run_ticks(world)
        world.publish(5)
        world.tick(2)
        assert finish(world, PURGE, request=2) == 5
        assert finish(world, PURGE, request=1) == 20

    @pytest.mark.parametrize("last_phase", [POLL, HAND_OVER])
    def test_an_anonymous_purge_takes_over_the_total_and_does_its_own_work(self, last_phase):
        world = failed_world(delay_us=HOUR)
        sweep(world, PURGE, START_ANONYMOUS, request=1)
        world.tick(0.01)
        sweep(world, PURGE, last_phase, request=1)
        world.publish(5)
        sweep(world, PURGE, START_ANONYMOUS, request=2)
        assert finish(world, PURGE, request=2) == 25
        assert world.stats().ready == 0

    @pytest.mark.parametrize(("pause", "dead"), [(0.1, 1), (2, 0)])
    def test_an_anonymous_redrive_goes_on_only_just_after_its_handover(self, pause, dead):
        world = failed_world(reject=True)
        sweep(world, REDRIVE, START_ANONYMOUS, request=1)
        sweep(world, REDRIVE, HAND_OVER, request=1)
        reject_all(world)
        world.tick(pause)
        sweep(world, REDRIVE, START_ANONYMOUS, request=2)
        assert finish(world, REDRIVE, request=2) == 21 - dead
        assert world.stats().dead == dead

    @pytest.mark.parametrize("start", [START, START_ANONYMOUS])
    def test_a_concurrent_call_is_not_a_retry(self, start):
        world = failed_world(delay_us=HOUR)
        sweep(world, PURGE, start, request=1)
        world.publish(5)
        sweep(world, PURGE, start, request=2)
        first, second = finish(world, PURGE, request=1), finish(world, PURGE, request=2)
        assert first <= 20
        assert first + second == 25

    def test_a_delayed_command_starts_nothing(self):
        world = failed_world(delay_us=HOUR)
        finish(world, PURGE)
        world.publish(5)
        sweep(world, PURGE, START)
        assert sweep(world, PURGE, POLL, request=8).counts is None
        run_ticks(world)
        assert world.stats().ready == 5

    def test_too_many_at_once_are_refused(self):
        world = failed_world(reject=True)
        replies = [sweep(world, COUNT_DEAD, request=number) for number in range(1, 18)]
        assert [isinstance(reply, Busy) for reply in replies] == [False] * 16 + [True]
        run_ticks(world)
        assert finish(world, COUNT_DEAD, request=99) == 20

    def test_a_redrive_that_does_not_fit_changes_nothing(self):
        world = failed_world(options={"max_messages": 40}, reject=True)
        world.publish(21)
        assert isinstance(finish(world, REDRIVE), QueueFull)
        assert world.stats().dead == 20
        assert finish(world, REDRIVE, request=8, ranges=((0, 38),)) == 19

    def test_a_redrive_stops_when_publishes_have_taken_its_room(self):
        world = failed_world(options={"max_messages": 40}, reject=True)
        while not sweep(world, REDRIVE).counts:
            pass
        run_ticks(world)
        redriven = world.stats().ready
        world.publish(40 - redriven)
        assert f"after redriving {redriven} messages" in str(finish(world, REDRIVE))
        assert world.partition().messages == 40

    def test_deleting_a_subscription(self):
        world = failed_world(delay_us=HOUR)
        world.subscribe("other", "latest")
        assert isinstance(world.operate(commands.encode_unsubscribe), Busy)
        last = world.operate(commands.encode_unsubscribe, subscription="other")
        assert isinstance(last, InvalidArgument)
        run_ticks(world)
        assert [each.name for each in world.partition().subscriptions] == ["other"]
        assert world.machine.deleted_with(QUEUE) == {"unsubscribed": 20}
        assert world.operate(commands.encode_unsubscribe) == Unsubscribed()

    def test_deleting_a_queue_dead_letters_its_messages(self):
        world = failed_world(delay_us=HOUR)
        drop = commands.encode_drop(QUEUE, 0, force=True, forward=True)
        assert (world.apply(drop), world.stats().dead) == (DropWaits(20), 0)
        run_ticks(world)
        assert [letter.reason for letter in world.dead()] == ["queue_deleted"] * 20

    def test_a_log_discards_below_its_floor(self):
        world = failed_world(options={"retain": "log"}, delay_us=HOUR)
        assert world.expire((0, 20)).messages < 10
        world.expire((0, 30))
        run_ticks(world)
        assert (world.stats().discarded, world.stats().delayed) == (15, 5)

    @pytest.mark.parametrize("options", [{}, {"priorities": 3}, {"retain": "log"}], ids=str)
    @pytest.mark.parametrize("nack", [{"reject": True}, {"delay_us": HOUR}], ids=str)
    def test_a_new_subscription_gets_the_same_backlog(self, options, nack, monkeypatch):
        world, twin = (failed_world(options=options, **nack) for _ in range(2))
        for each in (world, twin):
            each.publish(3, delay_us=HOUR)
            each.publish(2)
        twin.subscribe("late")
        monkeypatch.setattr(operations, "MAX_SUBSCRIBE_RANGES", 4)
        for _ in range(2):
            assert isinstance(world.subscribe("late"), Busy)
        run_ticks(world)
        assert world.subscribe("late") == Subscribed(0)
        assert world.partition()[:-1] == twin.partition()[:-1]
        taken = [Client(each).take(99, subscription="late").ranges for each in (world, twin)]
        assert taken[0] == taken[1]

    def test_an_sqs_queue_takes_back_its_dead_letters(self):
        world = failed_world(options={"delivery_limit": 1})
        assert world.stats().dead == 20
        world.update(semantics="sqs", delivery_limit=None)
        run_ticks(world)
        assert (world.stats().dead, world.stats().ready) == (0, 20)


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.soak] * (seed > 2)) for seed in range(4 * len(KINDS))]
)
def test_a_sweep_ends_like_the_single_command(seed):
    run, draw = RandomRun(seed), Random(seed)
    world = run.world
    world.apply(encode_activate_level(3))
    for request in range(1, 7):
        for _ in range(25):
            run.step()
        world.now += 1_000
        run_ticks(world)
        twin = copy_of(world.machine)
        where = {"partition": draw.randrange(PARTITIONS), "subscription": DEFAULT}
        action = (PURGE, REDRIVE, PURGE_DEAD)[request % 3]
        options = {} if action == REDRIVE else {"dead": action == PURGE_DEAD}
        encoder = commands.encode_redrive if action == REDRIVE else commands.encode_purge
        header = encoder(SESSIONLESS, queue=QUEUE, **where, **options)
        expected = replay(twin, Meta(1, 1, world.now, 0), header, b"").reply
        while not isinstance(reply := sweep(world, action, request=request, **where), Exception):
            if reply.is_done:
                assert sum(reply.counts.values()) == expected.count
                break
            world.tick(0.000_001)
        else:
            assert type(reply) is type(expected)
        sweep(world, action, CLOSE, request=request, **where)
        span = (QUEUE, where["partition"], 0, 1 << 40)
        assert by_message(world.machine.standings(*span)) == by_message(twin.standings(*span))


@pytest.mark.usefixtures("small_steps")
def test_overdue_retries_wake_together_and_none_early():
    world, draw = CheckedQueue(visibility_timeout=600), Random(1)
    world.apply(encode_activate_level(3))
    world.publish(30)
    client, delays = Client(world), draw.sample(range(1, 31), 30)
    delivery = client.take(30)
    for offset, delay in enumerate(delays):
        client.nack(delivery, (offset, offset + 1), delay_us=delay * SECOND)
    for seconds in (10, 20, 30):
        world.tick(10)
        woken = [at for each in client.take(30).ranges for at in range(*each[:2])]
        assert woken == [at for at, delay in enumerate(delays) if seconds - 10 < delay <= seconds]


def test_publishes_are_refused_at_the_limit_and_nacks_never(monkeypatch):
    monkeypatch.setattr(admit, "MAX_FAILED_SPANS", 10)
    world = failed_world(reject=True)
    assert world.stats().dead == 20
    refusal = world.publish(1)
    assert isinstance(refusal, QueueFull)
    assert "20 dead letters" in str(refusal)
    assert finish(world, REDRIVE, ranges=((0, 22),)) == 11
    assert isinstance(world.publish(1), Published)


def test_a_retry_with_its_own_delay_and_error_takes_at_most_64_bytes():
    world, draw = Unchecked(), Random(1)
    client, sizes = Client(world), []
    for _ in range(10):
        world.publish(1_000)
        delivery = client.take(1_000)
        singles = [(at, at + 1) for at in range(*delivery.ranges[0][:2])]
        client.ack(delivery, *singles[1::2])
        for part in singles[::2]:
            reason, delay = f"order {part[0]}: connection refused", draw.randrange(HOUR, 2 * HOUR)
            client.nack(delivery, part, reason=reason, delay_us=delay)
        sizes.append(deep_size(world.machine.partitions_of(QUEUE)[0]))
    # Chunks that are still open add a varying constant.
    assert (min(sizes[-3:]) - min(sizes[:3])) / 3_500 <= 64


@pytest.mark.parametrize("nack", [{"reject": True}, {"delay_us": 60 * SECOND}], ids=str)
def test_no_step_or_query_reads_all_rows(nack, monkeypatch):
    monkeypatch.setattr(operation_progress, "STEP_SPANS", 100)
    monkeypatch.setattr(packed_rows, "CHUNK_ROWS", 16)
    options = {"max_bytes": 120_000, "overflow": "drop_oldest"}
    world = failed_world(12_000, kind=Unchecked, options=options, **nack)
    world.subscribe("other", "latest")
    chunks, unpacked = set(), packed_rows._unpacked
    monkeypatch.setattr(packed_rows, "_unpacked", lambda data: chunks.add(data) or unpacked(data))

    def bounded(function, *arguments, **keywords):
        chunks.clear()
        result = function(*arguments, **keywords)
        assert len(chunks) < 6_000 // 16 // 4
        return result

    machine = world.machine
    bounded(lambda: list(copy_of(machine).snapshot()) and machine.digest())
    bounded(machine.describe, QUEUE, 0)
    bounded(machine.standings, QUEUE, 0, 9_000, 9_010)
    bounded(machine.dead_letters, QUEUE, 0, DEFAULT, after_offset=9_000)
    for _ in range(3):
        assert isinstance(bounded(world.publish, 6_000), Published)
    bounded(world.tick, 61)
    for action in (COUNT_DEAD, PURGE, PURGE_DEAD):
        while not bounded(sweep, world, action, request=1 + action).is_done:
            bounded(world.tick)
    assert world.stats().ready + world.stats().delayed + world.stats().dead == 0


@pytest.mark.parametrize("other_fails", [False, True])
def test_overflow_skips_retries_that_another_subscription_has_ready(other_fails, monkeypatch):
    world = Unchecked(max_messages=400, overflow="drop_oldest")
    world.subscribe("other")
    world.publish(400)
    client = Client(world)
    for name, delay in [(DEFAULT, HOUR), ("other", SECOND)][: 1 + other_fails]:
        singles = [(at, at + 1) for at in range(300)]
        client.nack(client.take(300, subscription=name), *singles, delay_us=delay)
    world.tick(2)
    read, bounds = [], retries.bounds
    monkeypatch.setattr(retries, "bounds", lambda row: read.append(row) or bounds(row))
    for _ in range(2):
        read.clear()
        assert isinstance(world.publish(10), Published)
        assert len(read) < 10
        world.machine = copy_of(world.machine)
        world.admission = world.machine.admission()
    world.tick(3_600)
    world.publish(1)
    assert Client(world).take(1).ranges[0].start == 1


@pytest.mark.parametrize("ordering", ["arrival", "key"])
def test_a_message_that_arrives_expired_needs_no_tick(ordering):
    world = CheckedQueue(ordering=ordering)
    world.apply(encode_activate_level(3))
    world.publish(3, keys=[b"k"] * 3, expire=[world.now - 1, world.now + HOUR, world.now - 1])
    assert [part[:2] for part in Client(world).take().ranges] == [(1, 2)]
    assert [(each.offset, each.reason) for each in world.dead()] == [(0, "expired"), (2, "expired")]


def test_retries_wake_together_below_level_3(monkeypatch):
    monkeypatch.setattr(legacy, "TICK_WORK", 300)
    world = Unchecked(backoff=60, partitions=2)
    client = Client(world)
    for partition in range(2):
        world.publish(200, partition=partition)
        client.nack(client.take(200), *[(at, at + 1) for at in range(200)])
    subscriptions = [each.subscriptions[DEFAULT] for each in world.machine.partitions_of(QUEUE)]
    dues = sorted(due for each in subscriptions for due, _ in each.delayed)
    calls, discard = [], packed_rows.PackedRows.discard
    monkeypatch.setattr(packed_rows.PackedRows, "discard", lambda *both: calls.append(1) or discard(*both))
    world.tick(60)
    assert sorted(due for each in subscriptions for due, _ in each.delayed) == dues[300:]
    assert len(calls) == 4


def test_an_ack_splits_a_span_in_one_pass(monkeypatch):
    world = CheckedQueue()
    world.publish(100)
    client = Client(world)
    delivery, cuts, cut = client.take(100), [], settle.cut
    monkeypatch.setattr(settle, "cut", lambda *some: cuts.append(some) or cut(*some))
    reply = client.ack(delivery, *[(at, at + 1) for at in range(0, 98, 2)], (99, 102))
    assert (len(cuts), world.stats().in_flight) == (1, 50)
    assert [each[3:] for each in reply[0]] == [(100, 102)]
