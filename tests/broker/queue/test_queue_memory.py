"""What a backlog and deliveries cost in memory, as README and docs say.

Method: the same number of messages or deliveries twice, and the difference of what Python has allocated.
"""

import gc
import tracemalloc
from statistics import median

from queue_world import NOON, QUEUE

from raftq.base.batch import encode, encode_stamp
from raftq.broker.queue import commands
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.log.machine import Meta

BATCH = 1_000


class Bare:
    """A machine without the checks of a world, which would remember everything."""

    def __init__(self, priorities=1):
        self.machine = QueueMachine()
        self.index = 0
        config = QueueConfig.from_user({"priorities": priorities})
        self.apply(commands.encode_configure(QUEUE, 0, 1, config))
        self.session = self.apply(commands.encode_open_session()).session
        levels = [position % priorities for position in range(BATCH)] if priorities > 1 else None
        self.body = encode([b"x" * 100] * BATCH, queue=QUEUE, partition=0, priorities=levels)
        self.offset = self.number = 0

    def apply(self, header, body=b""):
        self.index += 1
        return self.machine.apply(Meta(self.index, 1, NOON + self.index, 0), header, body).reply

    def publish(self, batches):
        for _ in range(batches):
            self.apply(encode_stamp(QUEUE, 0, self.offset, BATCH), self.body)
            self.offset += BATCH

    def receive(self, deliveries):
        """Each of one message."""
        for _ in range(deliveries):
            self.number += 1
            taker = commands.DeliverRequest(self.session, 0, self.number, self.number, QUEUE, "default", 1)
            self.apply(commands.encode_deliver([taker]))


def cost(act, count):
    """Bytes that each of `count` costs, behind the first ones."""
    tracemalloc.start()
    try:
        act(count)
        gc.collect()
        before, _ = tracemalloc.get_traced_memory()
        act(count)
        gc.collect()
        return (tracemalloc.get_traced_memory()[0] - before) / count
    finally:
        tracemalloc.stop()


def test_a_ready_message_costs_less_than_a_byte():
    """With some brokers memory grows with the backlog."""
    assert cost(Bare().publish, 500) / BATCH < 1


def test_a_ready_message_costs_its_priority_and_no_more_however_they_alternate():
    bare = Bare(priorities=5)
    assert cost(bare.publish, 500) / BATCH < 2


def test_all_messages_enter_and_leave_a_subscription_together_however_their_priorities_alternate():
    """Each by itself would take its group for seconds."""
    bare = Bare(priorities=5)
    bare.publish(50)
    names = iter(("first", "second", "third", "fourth", "fifth", "sixth"))

    def subscribe(_):
        where = {"queue": QUEUE, "partition": 0, "subscription": next(names)}
        bare.apply(commands.encode_subscribe(SESSIONLESS, **where))

    # One measurement can include an allocation of another thread, or of the interpreter's own tables.
    assert median(cost(subscribe, 1) for _ in range(3)) < bare.offset
    line = bare.machine._state.partitions[QUEUE, 0].subscriptions["second"].ready_queue
    # Up to where the last level begins they are single ones.
    assert [span[:2] for span in line.withdraw(0, bare.offset)][4:] == [(4, bare.offset)]


def test_a_level_without_messages_is_not_searched_for_any():
    """Each acknowledgement asks for the oldest one that is needed."""
    bare = Bare(priorities=5)
    bare.body = encode([b"x"] * BATCH, queue=QUEUE, partition=0, priority=3)
    bare.publish(3)
    levels = bare.machine._state.partitions[QUEUE, 0].subscriptions["default"].ready_queue._fifos
    end = 3 * BATCH
    assert [(level.first, level.last) for level in levels] == [(0 if level == 3 else end, end) for level in range(5)]


def test_a_delivery_of_one_range_costs_at_most_200_bytes():
    bare = Bare()
    bare.publish(40)
    assert cost(bare.receive, 3_000) <= 200
