"""Seeded runs on queues ordered by key, in which many messages fail."""

from random import Random

from queue_random import RandomRun
from queue_world import QUEUE, SECOND, CheckedQueue, Client

from raftq.broker.queue import commands
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.offset_commands import encode_cancel

KINDS = ({}, {"priorities": 3}, {"backoff": 3}, {"message_ttl": 60}, {"semantics": "sqs"})


class KeyedRun(RandomRun):
    """One partition. The seed chooses its options and the number of keys."""

    def __init__(self, seed, level, kind=CheckedQueue):
        self.random, self.keys = Random(seed), (2, 7, 60)[seed % 3]
        self.world = kind(configure=False)
        if level > 1:
            self.world.apply(encode_activate_level(level))
        options = KINDS[seed % (len(KINDS) - (level < 3))]
        self.world.configure(ordering="key", delivery_limit=4, visibility_timeout=20, **options)
        self.clients, self.held = [Client(self.world) for _ in range(2)], []

    def step(self):
        actions = {
            self.publish: 12,
            self.receive: 25,
            self.ack: 8,
            self.fail: 25,
            self.pass_time: 8,
            self.redrive: 4,
            self.cancel: 4,
        }
        self.random.choices(list(actions), weights=list(actions.values()))[0]()

    def publish(self):
        draw, now = self.random, self.world.now
        count = draw.randrange(1, 16)
        keys = [b"%d" % draw.randrange(self.keys) for _ in range(count)]
        options = {"keys": sorted(keys) if draw.random() < 0.5 else keys}
        if self.world.config.priorities > 1:
            options["priorities"] = [draw.randrange(3) for _ in range(count)]
        if draw.random() < 0.2:
            options["expire"] = [draw.choice([0, now + 30 * SECOND]) for _ in range(count)]
        if draw.random() < 0.15:
            options["delay_us"] = draw.randrange(20 * SECOND)
        self.world.publish(count, **options)

    def receive(self):
        client = self.random.choice(self.clients)
        self.held += [(client, each) for each in client.receive(self.random.choice([1, 4, 30]))]

    def part(self):
        client, delivery = self.held.pop(self.random.randrange(len(self.held)))
        if self.random.random() < 0.6:
            return client, (delivery,)
        self.held.append((client, delivery))
        start, stop, _ = self.random.choice(delivery.ranges)
        start = self.random.randrange(start, stop)
        return client, (delivery, (start, self.random.randrange(start, stop) + 1))

    def ack(self):
        if self.held:
            client, part = self.part()
            client.ack(*part)

    def fail(self):
        if self.held:
            client, part = self.part()
            client.nack(*part, **self.random.choice([{}, {"delay_us": 9 * SECOND}, {"reject": True}]))

    def pass_time(self):
        self.world.tick(self.random.choice([0, 1, 5, 12]))

    def redrive(self):
        self.world.operate(commands.encode_redrive)

    def cancel(self):
        start = self.random.randrange(self.world.partition().next_offset + 1)
        where = {"queue": QUEUE, "partition": 0, "offsets": range(start, start + 4)}
        self.world.apply(encode_cancel(SESSIONLESS, **where))


def keyed_log(seed, level, steps, kind=CheckedQueue):
    run = KeyedRun(seed, level, kind)
    for _ in range(steps):
        run.step()
    return run.world.log


def observed(machine):
    """What queries report about the queue."""
    stats = machine.describe(QUEUE, 0)
    standings = machine.standings(QUEUE, 0, 0, stats.next_offset)
    return stats, standings, machine.has_ready(QUEUE, "default")
