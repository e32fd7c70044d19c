"""A hand-written client that stays in its first group, and the moves that happen to it."""

from contextlib import contextmanager

from support.server_moves import held_at_fence
from support.server_world import bodies_of

from raftq.base import batch
from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind


def start_move(wire, queue, partition, group):
    reply = wire.control(do="move_partition", name=queue["name"], partition=partition, group=group)
    return reply["move"]["move"]


def finish(wire, number):
    for _ in range(500):
        moves = wire.control(do="partition_moves")["moves"]
        if any(each["move"] == number and each["finished"] for each in moves):
            wire.world.run(0.2)  # Followers learn of the last entries.
            return
        wire.world.run(0.02)
    raise AssertionError(f"move {number} did not finish")


def move(wire, queue, group, partition=0):
    finish(wire, start_move(wire, queue, partition, group))


@contextmanager
def fenced(wire, queue, group, partition=0, *, cancel=False):
    """The partition is fenced during the block, and the move then ends."""
    with held_at_fence() as hold:
        number = start_move(wire, queue, partition, group)
        wire.world.until(lambda: hold.is_fenced)
        wire.world.run(0.1)
        yield
        if cancel:
            wire.control(do="end_move", move=number, switch=False)
    finish(wire, number)


class Caller:
    """One session in the first group of two of a new queue's four partitions."""

    def __init__(self, wire, name, **config):
        self.wire = wire
        self.queue = queue = wire.create(name, partitions=4, **config)
        homes = [each["group"] for each in queue["partitions"]]
        assert set(homes) == {1, 2, 3}
        self.home = next(group for group in homes if homes.count(group) > 1)
        self.moving, self.staying = [at for at, group in enumerate(homes) if group == self.home][:2]
        self.other, self.third = sorted({1, 2, 3} - {self.home})
        self.session = wire.open_session(self.home)

    def move(self, group, wire=None):
        move(wire or self.wire, self.queue, group, self.moving)

    def fenced(self, wire=None, *, cancel=False):
        return fenced(wire or self.wire, self.queue, self.other, self.moving, cancel=cancel)

    def publish(self, *bodies, partition=None):
        self.wire.publish(self.queue, bodies, partition=self.moving if partition is None else partition)

    def receive(self, **changes):
        return self.wire.receive(self.session, self.queue, **self._wanting(changes))

    def ask_receive(self, **changes):
        return self.wire.ask_receive(self.session, self.queue, **self._wanting(changes))

    def _wanting(self, changes):
        """Without a placement, a receive names its two partitions, and so follows them."""
        return changes if "placement" in changes else {"partitions": (self.moving, self.staying), **changes}

    def bodies(self, **changes):
        return sorted(bodies_of(self.receive(**changes)))

    def hold_both(self):
        """One delivery from each of its two partitions."""
        self.publish(b"moving")
        self.publish(b"staying", partition=self.staying)
        delivered = self.receive()
        assert len(delivered.deliveries) == 2
        return delivered

    def ask_settle(self, delivered, action=requests.ACK, **changes):
        session = self.session
        settle = requests.Settle(
            session.group, session.id, session.attachment, session.number, 0, self.queue["id"],
            "default", action, tuple(delivered.items()),
        )._replace(**changes)  # fmt: skip
        session.number += 1
        return self.wire.ask(FrameKind.SETTLE, *requests.encode_settle(settle))

    def stale(self, heard):
        return requests.decode_settled(self.wire.reply(heard)[1]).stale

    def settle(self, delivered, action=requests.ACK, **changes):
        return self.stale(self.ask_settle(delivered, action, **changes))

    def ask_commit(self, delivered, *outputs, **changes):
        """`outputs` are pairs of a queue and a partition, which get one message each."""
        session = self.session
        acks = (requests.SubscriptionAcks(self.queue["id"], "default", tuple(delivered.items())),) if delivered else ()
        batches = tuple(batch.encode([b"out"], queue=queue["id"], partition=at) for queue, at in outputs)
        commit = requests.Commit(
            session.group, session.id, session.attachment, session.number, 0, acks, batches
        )._replace(**changes)
        session.number += 1
        return self.wire.ask(FrameKind.COMMIT, *requests.encode_commit(commit))

    def committed(self, heard):
        return requests.decode_committed(self.wire.reply(heard)[1])

    def commit(self, delivered, *outputs, **changes):
        return self.committed(self.ask_commit(delivered, *outputs, **changes))

    def again(self):
        """Make the next request a retry of the last one."""
        self.session.number -= 1
        return self

    def reconnect(self, wire):
        session, self.wire = self.session, wire
        session.attachment += 1
        fields = {"group": session.group, "session": session.id, "attachment": session.attachment}
        wire.control(do="attach", **fields, last_seen=0)

    def counts(self):
        """Messages that are ready and in flight."""
        world, found = self.wire.world, []
        for group in 1, 2, 3:
            replicas = [world.group(name, group) for name in world.nodes]
            machine = max(replicas, key=lambda each: each.applied_index).machine
            found += [each.subscriptions["default"] for each in machine.partitions_of(self.queue["id"])]
        ready = sum(each.ready_queue.messages for each in found)
        return ready, sum(each.in_flight_messages for each in found)
