"""A prediction is exactly what applying then replies, changes nothing, and is made only where certain."""

from collections import Counter
from dataclasses import fields
from random import Random

import pytest
from queue_world import DEFAULT, QUEUE, SECOND, CheckedQueue, Client, items_of

from raftq.base.batch import encode
from raftq.base.limits import FEATURE_LEVEL, SESSION_REPLIES
from raftq.broker.queue import commands, prediction
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.config import _PREDICTABLE_OPTIONS, QueueConfig
from raftq.broker.queue.consuming import checked_sources, deliver
from raftq.broker.queue.replies import Delivered, Settled
from raftq.log.machine import Admitted, Meta

TASK_QUEUE = {"priorities": 3, "dedup_window": 60}


def publish(world, count=1, *, size=10, partition=0, **options):
    body = encode([b"x" * size] * count, queue=QUEUE, partition=partition, **options)
    verdict = world.admit(body)
    assert isinstance(verdict, Admitted)
    return verdict.header, body


def taker(client, messages=1, *, by=None, **options):
    return commands.DeliverRequest(*(by or client.by()), QUEUE, DEFAULT, messages, **options)


def deliver_to(*takers):
    return commands.encode_deliver(takers), b""


def ack(client, delivery, by=None):
    return commands.encode_ack(by or client.by(), items_of(delivery)), b""


def run(world, *entry):
    """Predict and apply one entry, and compare; returns the prediction and the replies."""
    world.index += 1
    meta, machine = Meta(world.index, 1, world.now, 0), world.machine
    before = b"".join(machine.snapshot()) if world.index < 60 else None
    predicted = machine.predict(meta, entry)
    assert before is None or b"".join(machine.snapshot()) == before
    replies, _ = machine.apply_all(meta, entry)
    world.admission.applied(world.index)
    for guess, reply in zip(predicted or replies, replies, strict=True):
        assert guess is None or guess == reply
    return predicted, replies


@pytest.mark.parametrize("partitions", [1, 3])
def test_a_job_and_the_ack_of_the_last_one_are_predicted(partitions):
    world = CheckedQueue(partitions=partitions)
    worker, other = Client(world), Client(world)
    predicted, replies = run(world, publish(world), deliver_to(taker(worker)))
    assert predicted == replies
    (delivery,) = replies[-1].results[0].deliveries
    entry = (ack(worker, delivery), publish(world, partition=partitions - 1), deliver_to(taker(other)))
    predicted, replies = run(world, *entry)
    assert predicted == [None, *replies[1:]]


def test_an_ack_and_a_delivery_from_a_backlog_are_predicted():
    world = CheckedQueue()
    world.publish(100)
    worker = Client(world)
    predicted, replies = run(world, ack(worker, worker.take(1)), deliver_to(taker(worker)))
    assert predicted == replies
    assert predicted[0] == Settled(())


@pytest.mark.parametrize(
    "options",
    [
        {"ordering": "key"}, {"ordering": "timestamp"}, {"delay": 1}, {"message_ttl": 5},
        {"max_messages": 9}, {"max_bytes": 9_000_000}, {"encrypted": True}, {"fair": True},
        {"priorities": 2, "delivery_rate": 5}, {"priorities": 2, "max_in_flight": 5},
    ],
    ids=str,
)  # fmt: skip
def test_other_options_are_not_predicted(options):
    world = CheckedQueue(configure=False)
    world.apply(encode_activate_level(FEATURE_LEVEL))
    world.configure(**options)
    world.publish()
    assert run(world, deliver_to(taker(Client(world))))[0] is None
    assert run(world, publish(world))[0] is None


@pytest.mark.parametrize("priority", [0, 1, 2, 200])
def test_a_lone_job_of_any_priority_is_predicted(priority):
    world = CheckedQueue(**TASK_QUEUE)
    job = publish(world, priority=priority)
    predicted, replies = run(world, job, deliver_to(taker(Client(world), 10)))
    assert predicted == replies


def test_a_choice_between_priorities_is_not_predicted():
    world = CheckedQueue(**TASK_QUEUE)
    worker = Client(world)
    jobs = [publish(world, priority=priority) for priority in (0, 2)]
    assert run(world, *jobs, deliver_to(taker(worker)))[0] is None
    # The first job still waits, and has a lower priority than the new one.
    assert run(world, publish(world, priority=1), deliver_to(taker(worker)))[0] is None


def test_a_job_that_may_be_a_duplicate_is_not_predicted():
    world = CheckedQueue(**TASK_QUEUE)
    worker = Client(world)
    for _ in range(2):
        job = publish(world, dedup_hashes=[b"same" * 4])
        assert run(world, job, deliver_to(taker(worker)))[0] is None


def test_an_option_is_predictable_only_if_it_is_listed():
    for each in fields(QueueConfig):
        config = QueueConfig(**{each.name: object()})
        assert config.is_predictable == (each.name in _PREDICTABLE_OPTIONS)
    assert {each.name for each in fields(QueueConfig)} >= _PREDICTABLE_OPTIONS


def test_other_commands_and_repeated_requests_are_not_predicted():
    world = CheckedQueue()
    world.publish(10)
    worker = Client(world)
    first = taker(worker)
    assert run(world, deliver_to(first))[0] is not None
    assert run(world, deliver_to(first))[0] is None
    assert run(world, (commands.encode_tick(), b""), deliver_to(taker(worker)))[0] is None
    assert run(world, publish(world, delay_us=SECOND), deliver_to(taker(worker)))[0] is None
    worker.nack(worker.take(1))
    assert run(world, deliver_to(taker(worker)))[0] is None


class RandomEntries:
    """Entries that are mostly predictable, between commands that disturb the state."""

    def __init__(self, seed, config):
        self.random = Random(seed)
        self.world = CheckedQueue(partitions=1 + seed % 3, visibility_timeout=20, **config)
        self.priorities = config.get("priorities", 1)
        if seed % 2:
            self.world.apply(encode_activate_level(FEATURE_LEVEL))
        self.clients = [Client(self.world) for _ in range(3)]
        self.held = []

    def by(self, client):
        """Now and then a repeated, late or far too high number, or an old attachment."""
        session, attachment, number, _ = client.by()
        wanted = max(number - self.random.choice((0, 2, 2, 5)), 0)
        if self.random.random() < 0.1:
            number = max(number + self.random.choice((-1, -2, -6, SESSION_REPLIES)), 0)
        is_old = attachment and self.random.random() < 0.03
        return session, attachment - is_old, number, min(wanted, number)

    def entry(self):
        random, world, entry = self.random, self.world, []
        partitions = range(world.partitions)
        for _ in range(random.choice((0, 1, 1, 2))):
            options = random.choice([{}] * 20 + [{"delay_us": SECOND}, {"ttl_us": 3 * SECOND}])
            count, size = random.choice((1, 1, 2, 5)), random.choice((0, 10, 300))
            if self.priorities > 1:
                count = random.choice((1, 1, 1, count))
                options = {**options, "priority": random.randrange(self.priorities)}
                if random.random() < 0.1:
                    options["dedup_hashes"] = [b"%16d" % random.randrange(5) for _ in range(count)]
            partition = random.choice(partitions)
            entry.append(publish(world, count, size=size, partition=partition, **options))
        takers = random.choices(self.clients, k=random.choice((1, 1, 2)))
        for _ in range(random.choice((0, 1, 1, 2)) if self.held else 0):
            delivery = random.choice(self.held[-4:])
            start, stop, _ = delivery.ranges[0]
            part = (delivery, (start, random.choice((start + 1, stop, stop, stop + 1))))
            client = random.choice((takers[0], *self.clients))
            entry.insert(random.randint(0, len(entry)), ack(client, part, self.by(client)))
        return [*entry, deliver_to(*map(self.taker, takers))]

    def taker(self, client):
        random = self.random
        return taker(
            client,
            random.choice((1, 1, 2, 8)),
            by=self.by(client),
            max_bytes=random.choice((1, 20, 301, 700, *[1 << 20] * 6)),
            visibility_us=random.choice((0, 60 * SECOND)),
            partitions=random.choice([()] * 5 + [(0,), (1, 2)]),
        )

    def disturb(self):
        random, world, client = self.random, self.world, self.random.choice(self.clients)
        kind = random.randrange(40)
        if kind == 0 and self.held:
            client.nack(random.choice(self.held[-4:]))
        elif kind == 1:
            world.now += random.choice((1, 4, 15)) * SECOND
            world.apply(commands.encode_tick())
        elif kind == 2:
            client.attach()
        elif kind == 3:
            world.operate(commands.encode_purge)
        elif kind == 4:
            client.release()
        elif kind < (9 if self.priorities == 1 else 25):  # Only a lone job is predicted.
            while isinstance(found := client.receive(100), list) and found:
                for delivery in found:
                    client.ack(delivery)


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(each, marks=pytest.mark.soak) for each in range(4, 60))])
@pytest.mark.parametrize("config", [{}, TASK_QUEUE], ids=["plain", "tasks"])
def test_random_entries_are_predicted_exactly_or_not_at_all(seed, config, monkeypatch):
    for module in (deliver, checked_sources, prediction) if seed % 5 == 3 else ():
        monkeypatch.setattr(module, "MAX_IN_FLIGHT_MESSAGES", 20)
    entries, seen = RandomEntries(seed, config), Counter()
    for _ in range(250):
        entries.disturb()
        predicted, replies = run(entries.world, *entries.entry())
        entries.held += [each for result in replies[-1].results for each in result.deliveries]
        seen.update(map(type, predicted or ()))
    assert seen[Delivered]
