"""Goal: the simulator's judge of the queue machine sees every kind of unlawful answer.

Method: the real machine is driven, and the judge is told each command with its answer. Everything lawful
passes; then one answer is changed, as a machine with a bug would have given it.
"""

from types import SimpleNamespace

import pytest
from queue_world import NOON, QUEUE, SECOND, CheckedQueue, Client

from raftq.base.batch import dedup_hash
from raftq.broker.queue.administration import tick
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_activate_level, encode_redrive, encode_tick
from raftq.broker.queue.commands.offset_commands import encode_cancel, encode_set_cursor
from raftq.broker.queue.commands.subscription_commands import REDRIVE, Sweep, encode_sweep
from raftq.broker.queue.consuming import session_commands
from raftq.broker.queue.replies import Delivered, Delivery, Range, Settled
from raftq.broker.queue.structures.ranges import union
from raftq.log.machine import Meta
from raftq.sim.checks import status_checks
from raftq.sim.checks.queue_model import QueueModel
from raftq.sim.checks.replicated_log import ViolationError


class Watched(CheckedQueue):
    """Tells the judge, who is shown another answer where there is a `lie`."""

    def __init__(self, **options):
        self.model, self.lie = QueueModel(), None
        super().__init__(**options)

    def apply(self, header, body=b"", *, position=0):
        reply = super().apply(header, body, position=position)
        lie, self.lie = self.lie, None
        told = lie(reply) if lie is not None else reply
        self.model.command(Meta(self.index, 1, self.now, position), header, body, told)
        self.model.after_entry(self.machine, Meta(self.index, 1, self.now, position), self.now)
        return reply

    def tick(self, seconds=0):
        self.now += seconds * SECOND
        return self.apply(encode_tick())

    def finish(self):
        self.model.finish(self.machine.describe(QUEUE, 0))


def handing_out(*ranges, number=99, deadline=NOON + 100 * SECOND):
    """Another delivery in the place of what the taker got."""

    def lie(reply):
        result = reply.results[0]
        delivery = Delivery(number, QUEUE, 0, "default", deadline, tuple(Range(*r) for r in ranges))
        return Delivered((result._replace(deliveries=(delivery,)),))

    return lie


def test_a_valid_message_history_passes():
    world = Watched(ordering="key", dedup_window=60, visibility_timeout=10)
    one, two = Client(world), Client(world)
    world.publish(bodies=[b"a", b"b", b"c", b"d"], keys=[b"k", b"l", b"k", None])
    first = one.take(2)
    one.nack(first, (0, 1), delay_us=SECOND)
    world.tick(2)
    for client in (two, one):
        for delivery in client.receive(10):
            client.ack(delivery)
    world.tick(20)
    for delivery in two.receive(10):
        two.ack(delivery)
    world.finish()


def out_twice(world, client):
    client.take(2)
    world.lie = handing_out((1, 2, 2))
    client.receive(5)


def out_after_it_was_settled(world, client):
    client.ack(client.take(2))
    world.lie = handing_out((0, 1, 2))
    client.receive(5)


def out_with_a_wrong_count(world, client):
    client.nack(client.take(2))
    world.lie = handing_out((0, 1, 1))
    client.receive(5)


def out_before_it_may_be_tried_again(world, client):
    client.nack(client.take(1), delay_us=10 * SECOND)
    world.lie = handing_out((0, 1, 2))
    client.receive(5)


def another_sessions_delivery(world, client):
    taken, other = client.take(1), Client(world)
    world.lie = handing_out((0, 1, 1), number=taken.delivery)
    other.receive(5)


def refused_what_it_holds(world, client):
    taken = client.take(1)
    world.lie = lambda _: Settled(((QUEUE, 0, taken.delivery, 0, 1),))
    client.ack(taken)


def settled_what_it_lost(world, client):
    taken = client.take(1)
    client.nack(taken)
    world.lie = lambda _: Settled(())
    client.ack(taken)


def stored_elsewhere(world, client):
    world.lie = lambda reply: reply._replace(base_offset=7)
    world.publish(1)


def ended_without_a_reason(world, client):
    client.ack(client.take(10))
    world.model.partitions[QUEUE, 0].subscriptions["default"].messages[1].ended = ""
    world.finish()


UNLAWFUL = {
    "while delivery": out_twice,
    "after it was settled": out_after_it_was_settled,
    "with delivery count 1 after 1": out_with_a_wrong_count,
    "us too early": out_before_it_may_be_tried_again,
    "was given to session": another_sessions_delivery,
    "failed to settle offset": refused_what_it_holds,
    "settled offset 0, which it does not hold": settled_what_it_lost,
    "got the reply": stored_elsewhere,
    "ended without a reason": ended_without_a_reason,
}


@pytest.mark.parametrize("said", UNLAWFUL)
def test_an_unlawful_answer_is_seen(said):
    world = Watched(visibility_timeout=10)
    client = Client(world)
    world.publish(3)
    with pytest.raises(ViolationError, match=said):
        UNLAWFUL[said](world, client)


@pytest.mark.parametrize(
    ("retain", "fields", "said"),
    [
        (False, {"released": 3}, "keep_from and end are out of order"),
        (True, {"needed_from": 1}, "keep_from and end are out of order"),
        (False, {"needed_from": 3}, "needs a message below"),
        (False, {"passed": 5}, "passed and end are out of order"),
        (False, {"log_start": 4}, "disagrees with the option"),
        (False, {"annulled": union([(4, 5)])}, "a later message"),
        (False, {"released": 2, "deleted_in_use": union([(1, 2)])}, "still has a record"),
        (False, {"lost": union([(2, 3)])}, "is_folded is unset"),
        (False, {"folded": union([(2, 3)])}, "is_folded is unset"),
        (True, {"removed": union([(2, 3)])}, "removed_bytes"),
    ],
)
def test_a_broken_offset_line_is_seen(retain, fields, said):
    world = Watched(retain="log") if retain else Watched()
    client = Client(world)
    world.publish(4)
    client.ack(client.take(2))
    for name, value in fields.items():
        setattr(world.machine.partition_state(QUEUE, 0).bounds, name, value)
    with pytest.raises(ViolationError, match=said):
        world.model.after_entry(world.machine, Meta(world.index, 1, world.now, 0), world.now)


def test_a_key_with_two_consumers_is_seen():
    world = Watched(ordering="key")
    one, two = Client(world), Client(world)
    world.publish(bodies=[b"a", b"b"], keys=[b"k", b"k"])
    one.take(1)
    world.lie = handing_out((1, 2, 1))
    with pytest.raises(ViolationError, match="while offset 0 of its key"):
        two.receive(1)


def test_a_key_out_of_order_is_seen_when_the_earlier_one_comes():
    world = Watched(ordering="key")
    client = Client(world)
    world.publish(bodies=[b"a", b"b"], keys=[b"k", b"k"])
    world.lie = handing_out((1, 2, 1), deadline=NOON + SECOND)
    client.receive(1)
    world.tick(2)
    world.lie = handing_out((0, 1, 1), number=100)
    with pytest.raises(ViolationError, match="after offset 1"):
        client.receive(1)


def test_a_delayed_message_that_comes_early_or_stays_is_seen():
    world = Watched()
    client = Client(world)
    world.publish(1, delay_us=SECOND)
    world.lie = handing_out((0, 1, 1))
    with pytest.raises(ViolationError, match="too early"):
        client.receive(1)
    world = Watched()
    client = Client(world)
    world.publish(1, delay_us=SECOND)
    world.now += 2 * SECOND
    world.publish(1)
    world.now += SECOND
    with pytest.raises(ViolationError, match="still delayed"):
        world.publish(1)


def test_a_message_may_stay_while_entries_take_long():
    """A tick may stand behind commands of which each waits until another is applied."""
    world = Watched()
    world.publish(1, delay_us=SECOND)

    def look(tenth, took):
        now = NOON + tenth * SECOND // 10
        world.model.after_entry(world.machine, Meta(world.index + tenth, 1, now, 0), now + took)

    look(5, took=2_000)
    for tenth in range(6, 30):
        look(tenth, took=300_000)
    for tenth in range(30, 36):
        look(tenth, took=2_000)
    with pytest.raises(ViolationError, match="still delayed"):
        look(36, took=2_000)


def test_an_expired_message_may_be_delivered_only_after_its_redrive():
    worlds = [Watched(message_ttl=1) for _ in range(2)]
    for world in worlds:
        world.apply(encode_activate_level(3))
        world.publish(1)
        world.tick(2)
    redriven, expired = worlds
    redriven.apply(encode_sweep(Sweep(QUEUE, 0, "default", 7, REDRIVE)))
    assert Client(redriven).take().ranges == (Range(0, 1, 1),)
    client = Client(expired)
    expired.lie = handing_out((0, 1, 1))
    with pytest.raises(ViolationError, match="after a tick expired it"):
        client.receive()


def test_an_id_that_is_handed_out_twice_is_seen():
    world = Watched(dedup_window=60)
    client = Client(world)
    world.publish(1, dedup_hashes=[dedup_hash(b"i")])
    world.publish(1, dedup_hashes=[dedup_hash(b"i")])
    world.lie = handing_out((0, 2, 1))
    with pytest.raises(ViolationError, match="it is a duplicate"):
        client.receive(2)


def test_a_message_that_outlives_its_time_is_seen():
    world = Watched(message_ttl=1)
    client = Client(world)
    world.publish(1)
    world.tick(2)
    world.lie = handing_out((0, 1, 1))
    with pytest.raises(ViolationError, match="a tick expired it"):
        client.receive(1)


def test_a_cancelled_message_that_comes_and_a_wrong_sum_are_seen():
    world = Watched()
    client = Client(world)
    world.publish(2, delay_us=SECOND)
    world.lie = lambda reply: reply._replace(count=0)
    with pytest.raises(ViolationError, match="were cancelled"):
        world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[0]))
    world = Watched()
    client = Client(world)
    world.publish(2, delay_us=SECOND)
    world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[0]))
    world.tick(2)
    world.lie = handing_out((0, 1, 1))
    with pytest.raises(ViolationError, match="it is cancelled"):
        client.receive(1)


def cancel(world, *offsets):
    return world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=list(offsets)))


@pytest.mark.parametrize("count", [0, 1, 2])
def test_a_cancel_of_ready_messages_must_take_exactly_those_that_wait(count):
    world = Watched()
    world.apply(encode_activate_level())
    world.publish(2)
    client = Client(world)
    client.take(1)
    header = encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=[0, 1], ready=True)
    world.lie = lambda reply: reply._replace(count=count)
    if count != 1:
        with pytest.raises(ViolationError, match="were cancelled"):
            world.apply(header)
        return
    world.apply(header)
    world.lie = handing_out((1, 2, 1))
    with pytest.raises(ViolationError, match="it is cancelled"):
        client.receive(1)


@pytest.fixture
def behind(monkeypatch):
    """Three messages are due, and a tick has woken only the first."""
    monkeypatch.setattr(tick, "STEP_WORK", 2)
    world = Watched()
    world.apply(encode_activate_level(3))
    for seconds in 1, 2, 3:
        world.publish(1, delay_us=seconds * SECOND)
    world.tick(4)
    return world


def test_a_due_message_can_be_cancelled_until_a_tick_reaches_it(behind):
    assert cancel(behind, 0, 1, 2).count == 2
    behind.tick()
    assert cancel(behind, 0, 1, 2).count == 2
    client = Client(behind)
    client.ack(client.take(1))
    behind.finish()


def test_delivering_what_was_cancelled_between_two_ticks_is_seen(behind):
    cancel(behind, 0, 1, 2)
    client = Client(behind)
    client.take(1)
    behind.lie = handing_out((2, 3, 1))
    with pytest.raises(ViolationError, match="it is cancelled"):
        client.receive(1)


def test_cancelling_a_due_message_after_the_last_tick_is_seen(behind):
    behind.tick()
    behind.tick()
    behind.lie = lambda reply: reply._replace(count=1)
    with pytest.raises(ViolationError, match="were cancelled"):
        cancel(behind, 2)


@pytest.mark.parametrize("behind_by", [0, 2 * SECOND])
def test_the_model_of_a_partition_that_moves_between_two_ticks_stays_behind(behind, behind_by):
    partition = behind.model.partitions[QUEUE, 0]
    partition.shift(0, behind.now - behind_by)
    partition.note_next_timer(behind.now - SECOND)
    assert partition.may_be_scheduled(2)
    partition.ticked = behind.now
    partition.note_next_timer(None)
    assert not partition.may_be_scheduled(2)


def test_too_many_messages_and_a_needless_refusal_are_seen():
    world = Watched(max_messages=3)
    world.publish(3)
    stats = world.machine.describe(QUEUE, 0)
    world.model.refused((QUEUE, 0), since=world.now, sent=4)
    with pytest.raises(ViolationError, match="its limit is 3"):
        world.model._check_limits((QUEUE, 0), stats._replace(messages=4), world.now)
    client = Client(world)
    client.ack(client.take(3))
    world.tick(1)
    with pytest.raises(ViolationError, match="refused messages"):
        world.model.refused((QUEUE, 0), since=world.now, sent=4)


def test_a_cursor_that_falls_back_is_seen():
    world = Watched()
    world.publish(3)
    world.apply(encode_set_cursor(SESSIONLESS, queue=QUEUE, partition=0, cursor="reader", offset=2))
    back = SimpleNamespace(cursors=lambda *_: {"reader": 1})
    world.model._moved[QUEUE, 0] = True
    with pytest.raises(ViolationError, match="moved back from 2 to 1"):
        world.model.after_entry(back, Meta(world.index, 1, world.now, 0))


def test_dead_letters_may_live_again():
    world = Watched(delivery_limit=1, visibility_timeout=10)
    client = Client(world)
    world.publish(1)
    client.nack(client.take(1))
    assert world.operate(encode_redrive).count == 1
    client.ack(client.take(1))
    world.finish()


def test_a_takers_answer_may_be_repeated():
    world = Watched()
    client = Client(world)
    world.publish(1)
    taken = client.take(1, wanted=1)
    assert client.take(1, number=client.number, wanted=1) == taken


def test_a_released_message_may_be_in_flight_only_while_a_step_is_pending(monkeypatch):
    monkeypatch.setattr(session_commands, "REQUEUE_WORK", 1)
    monkeypatch.setattr(status_checks, "_EVERY_ENTRIES", 1)
    world = Watched()
    world.apply(encode_activate_level(3))
    world.publish(2)
    client = Client(world)
    client.take(1)
    client.take(1)
    assert client.release().messages == 1
    check = status_checks.StatusCheck()
    check.after_entry(world.machine, world.model.partitions)
    check.finish()
    monkeypatch.setattr(type(world.machine), "next_deadline", lambda _: None)
    check.after_entry(world.machine, world.model.partitions)
    with pytest.raises(ViolationError, match="offset 1 cannot have"):
        check.finish()
