"""Large deliveries with mixed priorities: level 3 takes and acknowledges them in bulk, with the same results."""

import sys
from random import Random

import pytest
from queue_large import Unchecked, most_calls_in_a_step
from queue_world import QUEUE, SECOND, CheckedQueue, Client, all_bytes, copy_of, offsets, replay

from raftq.broker.queue.commands import encode_ack
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.ordering.priorities import PriorityQueue, PriorityScheduler
from raftq.broker.queue.ordering.traits import MessageTraits
from raftq.broker.queue.structures import chunks
from raftq.broker.queue.structures.chunks import read_bytes
from raftq.broker.queue.structures.message_bytes import MessageBytes
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import MessageSpan
from raftq.errors import InvalidArgument


def world_at(level, **options):
    world = CheckedQueue(priorities=5, **options)
    world.apply(encode_activate_level(level))
    return world


def messages_of(delivery):
    return [(at, count) for start, stop, count in delivery.ranges for at in range(start, stop)]


def run(level, seed):
    """What a consumer sees in a seeded run, and the world after it."""
    draw = Random(seed)
    world = world_at(level, partitions=draw.choice([1, 2]), delivery_limit=0)
    client, seen = Client(world), []
    for _ in range(12):
        count = draw.choice([40, 300])
        weights = draw.choice([[1] * 5, [90, 0, 1, 0, 9], [0, 0, 0, 0, 1]])
        world.publish(
            bodies=draw.choices([b"x" * 7, b"x" * draw.choice([7, 30])], k=count),
            priorities=draw.choices(range(5), weights, k=count),
            partition=draw.randrange(world.partitions),
        )
        limits = {"max_bytes": draw.choice([700, 2_000, 1 << 20])}
        for delivery in client.receive(draw.choice([5, 33, 150, 400]), **limits):
            seen.append(messages_of(delivery))
            singles = [(at, at + 1) for at, _ in seen[-1]]
            draw.shuffle(singles)
            how = draw.choice(["ranges", "ranges", "singles", "halves", "twice", "nack one"])
            if how == "nack one":
                client.nack(delivery, singles[0])
            elif how == "halves":
                client.ack(delivery, *singles[: len(singles) // 2 + 1])
            elif how == "twice":
                singles[0] = singles[-1]
            reply = client.ack(delivery, *(() if how == "ranges" else singles))
            seen.append(sorted(offsets(*[stale[3:] for stale in reply.stale])))
            seen.append(world.machine.describe(QUEUE, delivery.partition))
    return seen, world


@pytest.mark.parametrize("seed", range(5))
def test_level_3_delivers_and_settles_the_same_messages_as_level_2(seed):
    seen, world = run(3, seed)
    assert seen == run(2, seed)[0]
    # One replica never builds spans, and another is restored before every command.
    lazy, restored = QueueMachine(), QueueMachine()
    for line in world.log:
        restored = copy_of(restored)
        assert replay(lazy, *line) == replay(restored, *line)
    assert all_bytes(lazy) == all_bytes(restored) == all_bytes(world.machine)


def test_a_delivery_of_mixed_priorities_costs_few_calls(monkeypatch):
    world = world_at(3)
    client = Client(world)
    world.publish(5_000, priorities=Random(1).choices(range(5), k=5_000))
    delivery = client.take(1_000)
    assert client.ack(delivery).stale == ()
    assert len(delivery.ranges) > 700
    machine, calls = QueueMachine(), []
    for line in world.log[:-2]:
        replay(machine, *line)
    built = []
    monkeypatch.setattr("raftq.broker.queue.state.deliveries.as_spans", built.append)
    sys.setprofile(lambda _frame, event, _argument: calls.append(event))
    try:
        for line in world.log[-2:]:
            replay(machine, *line)
    finally:
        sys.setprofile(None)
    assert calls.count("call") < 400
    assert not built


def ready_queue_run(seed, *, is_stepped):
    """What a ready queue returns in a seeded run, message by message."""
    draw, traits = Random(seed), MessageTraits(keys=False, levels=True, times=False)
    traits.is_stepped = is_stepped
    ready, end, delayed, gone = PriorityQueue(traits, 3), 0, [], []
    for _ in range(200):
        action, spans = draw.choice("ppddwtthxxrrs"), []
        if action in "pd":
            start, end = end, end + draw.choice([1, 2, 9, 30])
            weights = draw.choice([[1, 1, 1], [20, 1, 0]])
            traits.levels.append(draw.choices(range(3), weights, k=end - start))
            ready.publish(start, end) if action == "p" else delayed.append((start, end))
        elif action == "w":
            ready.wake(delayed[::2])
            del delayed[::2]
        elif action == "t":
            ready.take(draw.choice([1, 4, 25]), spans)
        elif action == "h":
            if head := ready.head():
                ready.take_head(head.start + 1)
                spans = [head._replace(stop=head.start + 1)]
        elif action == "x":
            start = draw.randrange(end + 1)
            spans = ready.withdraw(start, start + draw.choice([1, 3, 20]))
        elif action == "r":
            for at, count in gone[-6:]:
                ready.revive(MessageSpan(at, at + 1, count + at % 2, 0, ()))
            del gone[-6:]
        else:
            encoded, ready = ready.encoded(), PriorityQueue(traits, 3)
            chunks.run(ready.restore(encoded, ()))
        found = [(at, span[2]) for span in spans for at in range(*span[:2])]
        gone += found
        yield found, ready.messages, ready.oldest()


@pytest.mark.parametrize("seed", range(6))
def test_mixed_spans_change_no_decision(seed):
    stepped, plain = (list(ready_queue_run(seed, is_stepped=each)) for each in (True, False))
    assert stepped == plain


@pytest.mark.parametrize("is_restored", [False, True])
def test_delays_and_subscriptions_do_not_visit_a_backlog_of_mixed_priorities(is_restored):
    def steps(world):
        yield world.publish(1, delay_us=SECOND)
        yield world.publish(1)
        yield world.subscribe("late")
        yield world.tick(2)
        yield Client(world).take(10)

    def work(messages):
        world, priorities = Unchecked(priorities=5), Random(1).choices(range(5), k=messages)
        world.apply(encode_activate_level(3))
        world.publish(messages, priorities=priorities, delay_us=SECOND)
        world.publish(messages, priorities=priorities)
        if is_restored:
            world.machine = copy_of(world.machine)
            world.admission = world.machine.admission()
        calls = most_calls_in_a_step(steps(world))
        assert world.stats(subscription="late").ready == 2 * messages + 2
        return calls

    assert work(4_000) < 1.5 * work(500)


def test_the_scheduler_shares_in_bulk_as_it_does_one_by_one():
    draw = Random(1)
    bulk, single = PriorityScheduler(), PriorityScheduler()
    for _ in range(300):
        available = draw.choices([0, 1, 3, 40, 900], k=draw.randint(1, 10))
        count, taken = draw.choice([1, 9, 10, 11, 300]), [0] * len(available)
        for _ in range(min(count, sum(available))):
            ready = [level for level, most in enumerate(available) if taken[level] < most]
            level, _ = single.choose(ready)
            single.took(level, 1, ready)
            taken[level] += 1
        assert bulk.share(count, available) == taken
        assert (bulk.higher, bulk.turn) == (single.higher, single.turn)


@pytest.mark.parametrize("seed", range(4))
def test_ranges_are_added_and_measured_in_bulk_as_one_by_one(seed):
    draw = Random(seed)
    sizes, bulk, single = MessageBytes(), RangeSet(), RangeSet()
    while sizes.end_offset < 6_000:
        count = draw.choice([1, 7, 900])
        sizes.extend([count], [count * 9 + draw.choice([0, 0, 5])])
    edges = sorted(draw.sample(range(6_000), 4_000))
    parts = draw.choices(range(6), [1, 3, 50, 50, 50, 50], k=len(edges) - 1)
    for part in draw.sample(range(6), 6):
        starts = [edges[at] for at, each in enumerate(parts) if each == part]
        stops = [edges[at + 1] for at, each in enumerate(parts) if each == part]
        before, captured = bulk.encoded(), bulk.chunks()
        bulk.add_all(starts, stops)
        for each in zip(starts, stops, strict=True):
            single.add(*each)
        assert (list(bulk), bulk.count()) == (list(single), single.count())
        assert sizes.total_sorted(starts, stops) == sum(map(sizes.between, starts, stops))
        assert tuple(b"".join(read_bytes(each)) for each in captured) == before
    with pytest.raises(AssertionError, match="added twice"):
        bulk.add_all(edges[:40:2], edges[1:40:2])


@pytest.mark.parametrize(
    "odd",
    [
        (1, 0, "a", 7, 1 << 40, (1 << 40) + 1),
        (2, 0, "a", 7, 1, 2),
        (1, 1, "a", 7, 1, 2),
        (1, 0, "b", 7, 1, 2),
        (1, 0, "a", 7 + (1 << 32), 1, 2),
        (1, 0, "a", 7, 2, 2),
        (1, 0, "a", 7, 2, (1 << 62) + 1),
    ],
)
def test_many_items_are_decoded_and_checked_like_few(odd):
    items = [(1, 0, "a", 7, at, at + 1) for at in range(40)]
    items[33] = odd
    header = encode_ack((1, 0, 1, 1), items)
    if odd[4] < odd[5] <= 1 << 62:
        assert decode(header).items == items
    else:
        with pytest.raises(InvalidArgument, match="empty, too high"):
            decode(header)
