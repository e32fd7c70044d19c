"""Large queue states, the sweeps over them, and measures of their size and work."""

import gc
import sys

from queue_world import DEFAULT, QUEUE, SECOND, CheckedQueue, Client

from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.commands.subscription_commands import CLOSE, START, Sweep, encode_sweep
from raftq.log.machine import Meta

HOUR = 3_600 * SECOND


class Unchecked(CheckedQueue):
    """For large states, whose invariants take too long to check after every command."""

    def apply(self, header, body=b"", *, position=0):
        self.index += 1
        self.now += 400
        reply = self.machine.apply(Meta(self.index, 1, self.now, position), header, body).reply
        self.admission.applied(self.index)
        return reply


def failed_world(messages=40, *, kind=CheckedQueue, options=None, **nack):
    """Every second message is nacked, and the others are acknowledged."""
    world = kind(**options or {})
    world.apply(encode_activate_level(3))
    for start in range(0, messages, 1_000):
        world.publish(min(messages - start, 1_000))
    client = Client(world)
    while deliveries := client.receive(200):
        (delivery,) = deliveries
        singles = [(at, at + 1) for start, stop, _ in delivery.ranges for at in range(start, stop)]
        client.ack(delivery, *singles[1::2])
        client.nack(delivery, *singles[::2], reason="the database is down", **nack)
    return world


def sweep(world, action, phase=START, *, request=7, subscription=DEFAULT, partition=0, **options):
    world.now += 1
    command = Sweep(QUEUE, partition, subscription, request, action, phase, **options)
    return world.apply(encode_sweep(command))


def finish(world, action, **options):
    """Poll until the sweep has ended, close it, and return its total or its error."""
    while not isinstance(reply := sweep(world, action, **options), Exception) and not reply.is_done:
        world.tick(0.02)
    sweep(world, action, CLOSE, **options)
    return reply if isinstance(reply, Exception) else sum(reply.counts.values())


def run_ticks(world):
    while (due := world.machine.next_deadline()) is not None and due <= world.now + 1_000:
        world.tick(0.001)


def by_message(standings):
    return {
        (name, offset): each[2:]
        for name, found in standings.items()
        for each in found
        for offset in range(each.start, each.stop)
    }


def deep_size(root):
    seen, pending, size = set(), [root], 0
    while pending:
        each = pending.pop()
        if id(each) not in seen and not callable(each):
            seen.add(id(each))
            size += sys.getsizeof(each)
            pending += gc.get_referents(each)
    return size


def most_calls_in_a_step(steps):
    calls = most = 0

    def count(*_):
        nonlocal calls
        calls += 1

    sys.setprofile(count)
    try:
        for _ in steps:
            most, calls = max(most, calls), 0
    finally:
        sys.setprofile(None)
    return max(most, calls)
