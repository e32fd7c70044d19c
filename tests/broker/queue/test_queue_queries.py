"""What a description says of who has what, and of what happens next by itself."""

from queue_world import NOON, QUEUE, SECOND, CheckedQueue, Client

from raftq.broker.queue.administration.message_status import statuses
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.offset_commands import encode_cancel, encode_set_cursor
from raftq.broker.queue.structures.ranges import RangeSet


def status(world):
    (found,) = world.partition().statuses
    return found


def test_an_empty_queue_waits_for_nothing():
    assert status(CheckedQueue()) == (None, None, None, (), None, "")


def test_the_lowest_ready_message_is_named():
    world = CheckedQueue()
    world.publish(9)
    assert status(world).first_ready == 0
    client = Client(world)
    delivery = client.take(5)
    assert status(world).first_ready == 5
    client.nack(delivery, (2, 3))
    assert status(world).first_ready == 2


def test_status_lists_holders_by_message_count_with_their_earliest_deadlines():
    world = CheckedQueue()
    world.publish(9)
    few, many = Client(world), Client(world)
    few.take(2)
    world.now += SECOND
    many.take(3)
    world.now += SECOND
    many.take(4)
    found = status(world)
    assert found.next_expiry == NOON + 30 * SECOND
    assert found.holders == ((many.session, 7, NOON + 31 * SECOND), (few.session, 2, NOON + 30 * SECOND))


def test_status_gives_the_next_due_time_of_delayed_messages():
    world = CheckedQueue()
    world.publish(3)
    client = Client(world)
    delivery = client.take(3)
    client.nack(delivery, (0, 1), delay_us=60 * SECOND)
    client.nack(delivery, (1, 2), delay_us=20 * SECOND)
    assert status(world).next_due == NOON + 20 * SECOND
    world.tick(21)
    assert status(world).next_due == NOON + 60 * SECOND


def test_a_cursor_moves_on_alone_until_it_is_dropped():
    world = CheckedQueue()
    world.publish(9)

    def after(offset):
        where = {"queue": QUEUE, "partition": 0, "cursor": "audit"}
        world.apply(encode_set_cursor(SESSIONLESS, **where, offset=offset))
        return world.machine.cursors(QUEUE, 0)

    assert [after(offset) for offset in (5, 2, 7)] == [{"audit": 5}, {"audit": 5}, {"audit": 7}]
    assert after(None) == {}
    assert after(2) == {"audit": 2}


def test_messages_have_the_same_statuses_together_as_alone():
    world = CheckedQueue()
    world.publish(12)
    client = Client(world)
    first = client.take(6)
    client.take(3)
    client.ack(first, (0, 2))
    client.nack(first, (3, 5), delay_us=60 * SECOND)
    partition = world.machine.partition_state(QUEUE, 0)
    (subscription,) = partition.subscriptions.values()
    alone = [statuses(partition, subscription, [offset])[0] for offset in range(13)]
    states = ["acked"] * 2 + ["in_flight"] + ["delayed"] * 2 + ["in_flight"] * 4 + ["ready"] * 3 + ["unknown"]
    assert [each.state for each in alone] == states
    for offsets in list(range(13)), [12, 8, 1, 2, 8, 4, 5, 6, 10]:
        assert statuses(partition, subscription, offsets) == [alone[offset] for offset in offsets]


def test_the_status_of_a_scheduled_message_does_not_walk_the_cancels_in_its_batch(monkeypatch):
    world = CheckedQueue()
    world.publish(200, due=[NOON + 60 * SECOND] * 200)
    world.apply(encode_cancel(SESSIONLESS, queue=QUEUE, partition=0, offsets=range(0, 200, 2)))
    partition = world.machine.partition_state(QUEUE, 0)
    (subscription,) = partition.subscriptions.values()
    searched = []
    missing = RangeSet.missing

    def record(ranges, start, stop):
        searched.append(stop - start)
        return missing(ranges, start, stop)

    monkeypatch.setattr(RangeSet, "missing", record)
    assert [each.state for each in statuses(partition, subscription, [100, 103])] == ["discarded", "delayed"]
    assert max(searched) == 1
