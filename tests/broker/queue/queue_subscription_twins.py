"""Seeded runs in which each subscription has a twin: a queue that is sent only its own messages."""

from random import Random

import pytest
from queue_filtered import filter_command, send, standings, topic
from queue_world import SECOND, Client, copy_of, offsets

from raftq.broker.queue import commands
from raftq.broker.queue.replies import FilterSet

KINDS = (
    {},
    {"retain": "log", "index_keys": True},
    {"ordering": "key"},
    {"ordering": "key", "priorities": 3},
    {"ordering": "key", "fair": True},
    {"ordering": "key", "semantics": "sqs"},
    {"semantics": "sqs", "message_ttl": 60},
    {"fair": True, "max_in_flight_per_key": 2},
    {"priorities": 3},
    {"ordering": "timestamp", "reorder_window": 2},
    {"delay": 2},
    {"delay": 2, "ordering": "key"},
    {"message_ttl": 5},
    {"message_ttl": 5, "on_expiry": "discard"},
    {"backoff": 0.5},
    {"backoff": 0.5, "ordering": "key"},
    {"max_in_flight": 3},
    {"delivery_rate": 2},
    {"max_messages": 9},
    {"max_messages": 9, "overflow": "drop_oldest"},
    {"max_bytes": 200, "overflow": "dead_letter"},
    {"compression": "zstd"},
)


def seeds(usual, *, soak):
    more = [pytest.param(seed, marks=pytest.mark.soak) for seed in range(usual, soak)]
    return [*range(usual), *more]


class Twin:
    """An unfiltered queue for the subscription whose name lists the types that it wants."""

    def __init__(self, name, options):
        self.name = name
        self.types = name
        self.world = topic({name: None}, **options)
        self.client = Client(self.world)
        self.originals = []
        """The offset of each of its messages in the filtered queue."""


class Run:
    def __init__(self, seed):
        self.draw = Random(seed)
        kind = KINDS[seed % len(KINDS)]
        options = {"delivery_limit": 2, "visibility_timeout": 4, "dedup_window": 9} | kind
        # Subscriptions share a size limit, which separate twins cannot.
        names = ["ab"] if kind.keys() & {"max_messages", "max_bytes"} else ["ab", "b", "c"]
        self.world = topic({name: {"type": list(name)} for name in names}, **options)
        self.client = Client(self.world)
        self.twins = [Twin(name, options) for name in names]
        self.duplicates = set()

    def step(self):
        weights = {self.publish: 5, self.consume: 6, self.wait: 2, self.operate: 1, self.restart: 1}
        (action,) = self.draw.choices(list(weights), list(weights.values()))
        action()
        for twin in self.twins:
            expected = dict.fromkeys(range(self.world.partition().next_offset), ("discarded", "filtered"))
            expected |= dict.fromkeys(self.duplicates, ("discarded", "repeated"))
            expected |= zip(twin.originals, standings(twin.world, twin.name).values(), strict=True)
            assert standings(self.world, twin.name) == expected

    def change_filter(self):
        twin = self.draw.choice(self.twins)
        others = [each for each in ("a", "ab", "b", "c", "bcd") if each != twin.types]
        twin.types = self.draw.choice(others)
        command = filter_command(self.world, twin.name, {"type": list(twin.types)})
        assert self.world.apply(command) == FilterSet()

    def columns(self, count):
        config, now = self.world.config, self.world.now
        choices = {"keys": [b"k", b"l", b"m"], "times": [now, now - SECOND, now - 3 * SECOND]}
        if config.priorities > 1:
            choices["priorities"] = range(3)
        if config.delay_us:
            choices["due"] = [0, now + 5 * SECOND]
        if self.draw.random() < 0.2:
            choices["expire"] = [0, now - SECOND, now + 3 * SECOND]
        return {name: self.draw.choices(values, k=count) for name, values in choices.items()}

    def publish(self):
        types = self.draw.choices("abcd", k=self.draw.choice([1, 1, 3, 14]))
        columns = self.columns(len(types))
        options = {"compression": self.world.config.compression}
        if self.draw.random() < 0.2 and not self.world.config.is_bounded:
            options["dedup_hashes"] = [b"%16d" % self.draw.randrange(12) for _ in types]
        reply = send(self.world, types, **columns, **options)
        is_stored = not isinstance(reply, Exception)
        repeated = dict(reply.repeated) if is_stored else {}
        self.duplicates.update(reply.base_offset + at for at in repeated)
        for twin in self.twins:
            wanted = [at for at, each in enumerate(types) if each in twin.types and at not in repeated]
            if not wanted:
                assert is_stored
                continue
            own = {name: [values[at] for at in wanted] for name, values in columns.items()}
            assert type(send(twin.world, [types[at] for at in wanted], **own)) is type(reply)
            if is_stored:
                twin.originals += [reply.base_offset + at for at in wanted]

    def consume(self):
        twin = self.draw.choice(self.twins)
        count = self.draw.choice([1, 3, 100])
        if self.world.config.ordering == "key" and self.world.config.priorities > 1:
            count = 1_000  # Adjacent messages of a key share a turn, so gaps shift the turns of priorities.
        ours = self.client.receive(count, subscription=twin.name)
        theirs = twin.client.receive(count, subscription=twin.name)
        for delivery, copy in zip(ours, theirs, strict=True):
            assert offsets(*delivery.ranges) == [twin.originals[at] for at in offsets(*copy.ranges)]
            outcome = self.draw.choice(["ack", "ack", "nack", "reject", "hold"])
            for client, held in (self.client, delivery), (twin.client, copy):
                if outcome == "ack":
                    client.ack(held)
                elif outcome != "hold":
                    ranges = sorted(held.ranges)
                    if held is copy or self.world.config.is_sqs_fifo:
                        # Without a filter, a key's later ranges would not count as failures.
                        # Message groups take turns by when they were freed, which depends on the ranges.
                        ranges = [(ranges[0].start, ranges[-1].stop)]
                    client.nack(held, *ranges, reject=outcome == "reject")

    def wait(self):
        seconds = self.draw.choice([1, 3, 7])
        for each in self, *self.twins:
            each.world.tick(seconds)

    def operate(self):
        twin = self.draw.choice(self.twins)
        encoder = self.draw.choice([commands.encode_purge, commands.encode_redrive])
        others = [each for each in self.twins if each is not twin]
        if any(self.world.stats(subscription=each.name).in_flight for each in others):
            encoder = commands.encode_purge  # A redrive ends a message's expiry in every subscription.
        for each in self, twin:
            each.world.operate(encoder, subscription=twin.name)

    def restart(self):
        copy = copy_of(self.world.machine)
        assert copy.digest() == self.world.machine.digest()
        self.world.machine = copy
        self.world.admission = copy.admission()
