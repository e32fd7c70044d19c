"""Publishes with a delay, time to live or priority leave the same bytes in runs as one by one."""

from collections import Counter
from random import Random

import pytest
from queue_world import DEFAULT, QUEUE, SECOND, CheckedQueue, Client, all_bytes, items_of, replay

from raftq.base.batch import encode
from raftq.broker.queue import commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.ordering.priorities import PriorityFifo
from raftq.broker.queue.producing import delivery_options
from raftq.log.machine import Admitted, Meta, one_by_one

QUEUES = (
    {},
    {"priorities": 10, "dedup_window": 60},
    {"priorities": 3, "message_ttl": 20},
    {"priorities": 3, "delay": 2},
    {"retain_seconds": 3_600},
    {"retain_seconds": 5, "retain_bytes": 3_000, "priorities": 2},
    {"max_in_flight": 20, "priorities": 4, "message_ttl": 5, "delay": 2},
)
SMALL_LIMITS = {
    "raftq.broker.queue.structures.schedule._CLEARED_MIN": 16,
    "raftq.broker.queue.producing.delivery_options._SCANNED_MIN": 4,
    "raftq.broker.queue.structures.packed_rows.CHUNK_ROWS": 16,
    "raftq.broker.queue.structures.message_bytes.THINNED_MARKS": 16,
    "raftq.broker.queue.structures.message_bytes.STRETCH_BYTES": 200,
}


class Traffic:
    """Random entries: publishes, and what finishes their messages out of order."""

    def __init__(self, world, draw):
        self.world = world
        self.draw = draw
        self.client = Client(world)
        self.sequences = Counter()
        self.deliveries = []

    def publish(self, share):
        draw, world = self.draw, self.world
        producer, count = draw.randint(1, 6), draw.choice([1, 1, 1, 3])
        options = {
            name: draw.randint(1, draw.choice([1, 3 * SECOND, 60 * SECOND]))
            for name in ("delay_us", "ttl_us")
            if draw.random() < share
        }
        if world.config.priorities > 1:
            options["priority"] = draw.randrange(12) if draw.random() < share else 4
        bodies = [bytes(draw.randrange(40))] * count
        sender = {"producer": producer, "sequence": self.sequences[producer]}
        self.sequences[producer] += count
        body = encode(bodies, queue=QUEUE, partition=0, **sender, **options)
        verdict = world.admit(body)
        assert isinstance(verdict, Admitted)
        return verdict.header, body

    def other_command(self):
        draw, by = self.draw, self.client.by()
        kind = draw.random()
        if kind < 0.3:
            return commands.encode_tick()
        if kind < 0.34:
            encoder = draw.choice([commands.encode_subscribe, commands.encode_unsubscribe])
            name = draw.choice([DEFAULT, "other"])
            return encoder(by, queue=QUEUE, partition=0, subscription=name)
        if kind < 0.37:
            return commands.encode_purge(by, queue=QUEUE, partition=0, subscription=DEFAULT)
        if kind < 0.7 and self.deliveries:
            delivery = self.deliveries.pop(draw.randrange(len(self.deliveries)))
            encoder = commands.encode_ack if draw.random() < 0.8 else commands.encode_nack
            return encoder(by, items_of(delivery))
        return commands.encode_deliver([commands.DeliverRequest(*by, QUEUE, DEFAULT, draw.randint(1, 40))])

    def entry(self):
        share = self.draw.choice([0, 0.3, 0.6, 1])
        publishes = [self.publish(share) for _ in range(self.draw.randrange(25))]
        return publishes + [(self.other_command(), b"") for _ in range(self.draw.randrange(4))]

    def note(self, replies):
        for reply in replies:
            for result in getattr(reply, "results", ()):
                self.deliveries += result.deliveries


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("options", QUEUES, ids=str)
def test_runs_leave_the_same_snapshots_as_single_publishes(options, seed, monkeypatch):
    for name, value in SMALL_LIMITS.items():
        monkeypatch.setattr(name, value)
    run_lengths = []
    apply_together = delivery_options.apply_together

    def counted(state, partition, batches, now):
        run_lengths.append(len(batches))
        apply_together(state, partition, batches, now)

    monkeypatch.setattr(delivery_options, "apply_together", counted)
    draw = Random(seed)
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level())
    world.configure(**options)
    traffic = Traffic(world, draw)
    fast = QueueMachine()
    for line in world.log:
        replay(fast, *line)
    for number in range(1, 101):
        entry = traffic.entry()
        world.index += 1
        meta = Meta(world.index, 1, world.now, 0)
        with monkeypatch.context() as slow:
            slow.setattr(PriorityFifo, "publish_others", PriorityFifo.publish)
            replies, effects = one_by_one(world.machine.apply, meta, entry)
        fast_replies, fast_effects = fast.apply_all(meta, entry)
        assert repr(fast_replies) == repr(replies)
        assert set(fast_effects) == set(effects)
        assert fast.next_deadline() == world.machine.next_deadline()
        if number % 4 == 0:  # A snapshot empties buffers, which should also last across entries.
            assert fast.digest() == world.machine.digest()
            assert all_bytes(fast) == all_bytes(world.machine)
        traffic.note(replies)
        world.admission.applied(world.index)
        world.now += draw.randrange(SECOND)
    assert max(run_lengths) > 5
