"""Goal: what was admitted is applied, and within the limits, however many commands are on their way.

Method: random commands on queues with options drawn at random. They are admitted at once, as a leader does, and
applied some time later, so that the admission has to foresee what the ones before them will do.
"""

from collections import deque
from random import Random

import pytest
from queue_world import QUEUE, SECOND, CheckedQueue, Client

from raftq.base.batch import encode, encode_stamp
from raftq.broker.queue import commands
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.core import encode_commit
from raftq.broker.queue.replies import Delivered
from raftq.errors import RaftqError
from raftq.log.machine import Admitted, Later, Meta

PARTITIONS = 2
STEPS = 400


def drawn_options(draw):
    """Some options that go together."""
    options = {"overflow": draw.choice(["reject", "drop_oldest", "dead_letter"])}
    options["ordering"] = draw.choice(["arrival", "key", "timestamp"])
    if options["ordering"] == "timestamp":
        options["reorder_window"] = draw.choice([1, 2, 5])
    else:
        options |= draw.choice([{}, {"priorities": 3}, {"delay": 1}])
    options |= draw.choice([{}, {"message_ttl": 5}, {"message_ttl": 40, "on_expiry": "discard"}])
    options |= draw.choice([{}, {"backoff": 3}])
    options |= draw.choice([{}, {"max_bytes": 300}, {"max_bytes": 3_000}])
    return options | draw.choice([{}, {"max_messages": 20}, {"max_messages": 60}])


class Pipeline:
    """One leader: commands enter its log when they are admitted, and are applied in that order."""

    def __init__(self, seed):
        self.draw = draw = Random(seed)
        self.world = CheckedQueue(
            partitions=PARTITIONS,
            delivery_limit=draw.choice([2, None]),
            visibility_timeout=5,
            dedup_window=30,
            **drawn_options(draw),
        )
        self.config, self.machine = self.world.config, self.world.machine
        self.clients = [Client(self.world) for _ in range(3)]
        for partition in range(PARTITIONS):
            self.world.operate(commands.encode_subscribe, partition=partition, subscription="billing")
        self.admission = self.machine.admission()
        self.now = self.world.now
        self.last = self.applied = self.world.index
        self.waiting = deque()
        self.held = []
        self.sequences = {}

    def propose(self, header, body=b"", rest=()):
        """What a leader does: it asks again when what the answer depends on has been applied."""
        verdict = self.admission.admit(header, body, self.last + 1, self.now, rest)
        while isinstance(verdict, Later):
            assert self.applied < verdict.index <= self.last
            self.apply_to(verdict.index)
            verdict = self.admission.admit(header, body, self.last + 1, self.now, rest)
        if isinstance(verdict, Admitted):
            self.last += 1
            together = [
                (verdict.header, body),
                *((stamped, batch) for stamped, (_, batch) in zip(verdict.rest, rest, strict=True)),
            ]
            self.waiting.append((self.last, self.now, together))
        return isinstance(verdict, Admitted)

    def apply_to(self, index):
        while self.waiting and self.waiting[0][0] <= index:
            self.applied, now, together = self.waiting.popleft()
            for position, (header, body) in enumerate(together):
                meta = Meta(self.applied, 1, now, position)
                reply = self.machine.apply(meta, header, body).reply
                assert not (body and isinstance(reply, RaftqError)), "a publish was admitted"
                if isinstance(reply, Delivered):
                    self.held += [each for result in reply.results for each in result.deliveries]
            self.admission.applied(self.applied)
            for partition in self.machine._state.partitions.values():
                messages = self.config.messages_share(partition.number)
                size = self.config.bytes_share(partition.number)
                assert not messages or partition.backlog.messages <= messages
                assert not size or partition.backlog.message_bytes <= size
        del self.held[:-20]

    def some_held(self):
        """Pieces of deliveries, which may have ended meanwhile."""
        chosen = self.draw.sample(self.held, min(2, len(self.held)))
        return [
            (each.queue, each.partition, each.subscription, each.delivery, start, stop)
            for each in chosen
            for start, stop, _ in each.ranges
            if self.draw.random() < 0.7
        ]

    def step(self):
        draw = self.draw
        self.now += draw.choice([0, 0, 1_000, SECOND // 2])
        actions = {self.publish: 35, self.receive: 25, self.settle: 20, self.commit: 12, self.operate: 12}
        draw.choices(list(actions), weights=list(actions.values()))[0]()
        if draw.random() < 0.25:
            self.apply_to(self.applied + draw.randrange(1, 12))

    def publish(self):
        draw = self.draw
        count, partition = draw.randrange(1, 9), draw.randrange(PARTITIONS)
        producer = draw.randrange(3)
        place = partition, producer
        wishes = {"keys": [draw.choice([None, b"a", b"b"]) for _ in range(count)]}
        if producer:
            wishes |= {"producer": producer, "sequence": self.sequences.get(place, 0)}
        if self.config.ordering == "timestamp":
            wishes["times"] = [self.now - draw.randrange(2 * SECOND) for _ in range(count)]
        elif draw.random() < 0.15:
            wishes["delay_us"] = draw.randrange(4 * SECOND)
        if self.config.priorities > 1:
            wishes["priorities"] = [draw.randrange(3) for _ in range(count)]
        bodies = [b"x" * draw.randrange(40) for _ in range(count)]
        if self.propose(b"\x01", encode(bodies, queue=QUEUE, partition=partition, **wishes)):
            self.sequences[place] = self.sequences.get(place, 0) + count

    def receive(self):
        draw = self.draw
        by, subscription = draw.choice(self.clients).by(), draw.choice(["default", "billing"])
        size = draw.choice([100, 10_000])
        taker = commands.DeliverRequest(*by, QUEUE, subscription, draw.randrange(1, 9), max_bytes=size)
        self.propose(commands.encode_deliver([taker]))

    def settle(self):
        items, by = self.some_held(), self.draw.choice(self.clients).by()
        if self.draw.random() < 0.5:
            self.propose(commands.encode_ack(by, items))
        else:
            delay, reject = self.draw.choice([0, SECOND]), self.draw.random() < 0.2
            self.propose(commands.encode_nack(by, items, delay_us=0 if reject else delay, reject=reject))

    def commit(self):
        draw = self.draw
        batches = [
            encode([b"t" * draw.randrange(30)], queue=QUEUE, partition=draw.randrange(PARTITIONS))
            for _ in range(draw.randrange(3))
        ]
        stamps = [encode_stamp(QUEUE, 0, 0, 1)] * len(batches)
        header = encode_commit(draw.choice(self.clients).by(), self.some_held(), stamps)
        self.propose(header, b"", [(b"\x01", batch) for batch in batches])

    def operate(self):
        draw, where = self.draw, {"queue": QUEUE, "partition": self.draw.randrange(PARTITIONS)}
        client = draw.choice(self.clients)
        self.propose(
            draw.choice(
                [
                    commands.encode_tick(),
                    commands.encode_tick(),
                    commands.encode_release(client.session, client.attachment, goodbye=False),
                    commands.encode_redrive(SESSIONLESS, **where),
                    commands.encode_purge(SESSIONLESS, **where),
                ]
            )
        )


@pytest.mark.campaign("first")
@pytest.mark.parametrize("first", range(0, 200, 5))
def test_every_admitted_command_is_applied(first):
    for seed in range(first, first + 5):
        pipeline = Pipeline(seed)
        for _ in range(STEPS):
            pipeline.step()
        pipeline.apply_to(pipeline.last)
