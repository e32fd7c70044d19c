"""Seeded level-1 runs with large, scattered deliveries, reduced to a fingerprint.

As a program it prints the fingerprints of the seeds from its first to its second argument. It also
runs against release 0.1.0, which is where the expected values come from.
"""

import sys
from random import Random

from xxhash import xxh3_64

from raftq.base.batch import encode
from raftq.broker.queue import commands
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.log.machine import Meta

SECOND = 1_000_000
KINDS = (
    {"ordering": "key"},
    {"priorities": 5},
    {},
    {"ordering": "key", "priorities": 3},
    {"ordering": "key", "max_bytes": 1 << 30, "backoff": 1},
    {"priorities": 3, "max_bytes": 1 << 30, "message_ttl": 9},
    {"ordering": "timestamp", "reorder_window": 2},
)


class ScatteredRun:
    def __init__(self, seed):
        self.draw = draw = Random(seed)
        self.machine, self.hasher = QueueMachine(), xxh3_64()
        self.index, self.now, self.held = 0, 1_760_000_000 * SECOND, []
        self.kind, self.partitions = KINDS[seed % len(KINDS)], draw.choice([1, 1, 2])
        self.subscriptions = draw.choice([["default"], ["default"], ["default", "other"]])
        options = {"delivery_limit": 2, "visibility_timeout": 4, "dedup_window": 5, **self.kind}
        config = QueueConfig.from_user({"partitions": self.partitions, **options})
        for partition in range(self.partitions):
            self.apply(commands.encode_configure(1, partition, 1, config))
            where = {"queue": 1, "partition": partition, "subscription": self.subscriptions[-1]}
            self.apply(commands.encode_subscribe(SESSIONLESS, **where))
        self.session = self.apply(commands.encode_open_session()).session

    def note(self, value):
        self.hasher.update(repr(value).encode())

    def apply(self, header, body=b""):
        self.index += 1
        applied = self.machine.apply(Meta(self.index, 1, self.now, 0), header, body)
        self.note([tuple(effect) for effect in applied.effects])
        self.note((self.machine.has_ready(1, "default"), self.machine.next_deadline()))
        return applied.reply

    def by(self):
        return self.session, 0, self.index, self.index

    def publish(self):
        draw, options = self.draw, {}
        count = draw.choice([3, 60, 400, 1_300])

        def column(values):
            return draw.choices(values, k=count)

        options["keys"] = [b"%d" % key for key in column(range(draw.choice([2, 300, 10**9])))]
        if "priorities" in self.kind:
            options["priorities"] = column(range(draw.choice([1, 2, 6])))
        if "reorder_window" in self.kind:
            options["times"] = column(range(self.now - SECOND, self.now, SECOND // 9))
        elif draw.random() < (0.15 if self.kind else 0.8):
            options["due"] = column(range(0, 3 * SECOND, draw.choice([1, SECOND])))
        if draw.random() < 0.2:
            options["dedup_hashes"] = [b"%16d" % each for each in column(range(20_000))]
        bodies = column(draw.choice([[b""], [b"", b"x" * 9], [b"x" * 20]]))
        body = encode(bodies, queue=1, partition=draw.randrange(self.partitions), **options)
        admitted = self.machine.admission().admit(b"\x01", body, self.index + 1, self.now)
        self.note(self.apply(admitted.header, body)[:4])

    def receive(self):
        choice = self.draw.choice
        wanted = (choice(self.subscriptions), choice([1, 30, 500, 1_500]))
        taker = commands.DeliverRequest(*self.by(), 1, *wanted, max_bytes=choice([9, 900, 10**6, 10**6]))
        (result,) = self.apply(commands.encode_deliver([taker])).results
        for each in result.deliveries:
            self.note([tuple(part) for part in each.ranges])
            where = (1, each.partition, each.subscription, each.delivery)
            self.held.append([(*where, start, stop) for start, stop, _ in each.ranges])

    def settle(self):
        draw = self.draw
        if not self.held:
            return
        items = self.held.pop(draw.randrange(len(self.held)))
        if draw.random() < 0.3:
            self.held.append(items)
            items = draw.sample(items, len(items) // 2 + 1)
        if draw.random() < 0.3:
            *where, start, stop = draw.choice(items)
            items = [(*where, start, stop + 2), *items]
        if draw.random() < 0.85:
            header = commands.encode_ack(self.by(), items)
        else:
            header = commands.encode_nack(self.by(), items[:20], reject=draw.random() < 0.3)
        self.note(self.apply(header).stale)

    def tick(self):
        self.now += self.draw.choice([SECOND // 10, SECOND, 3 * SECOND])
        self.apply(commands.encode_tick())

    def operate(self):
        encoder = self.draw.choice([commands.encode_purge, commands.encode_redrive])
        self.apply(encoder(SESSIONLESS, queue=1, partition=0, subscription="default"))

    def snapshot(self):
        data = b"".join(self.machine.snapshot())
        self.hasher.update(data + self.machine.digest())
        if self.draw.random() < 0.3:
            self.machine.restore(iter([data]))


def fingerprint(seed):
    """A hash of all replies, effects, snapshots and digests of one run."""
    run = ScatteredRun(seed)
    steps = [run.publish, run.receive, run.settle, run.tick, run.operate, run.snapshot]
    for step in run.draw.choices(steps, weights=[6, 14, 14, 4, 1, 3], k=100):
        step()
    run.snapshot()
    return run.hasher.hexdigest()


if __name__ == "__main__":
    for SEED in range(int(sys.argv[1]), int(sys.argv[2])):
        print(SEED, fingerprint(SEED))
