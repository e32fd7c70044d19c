"""A group whose backlogs exceed every bound on the work of a command."""

from queue_world import DEFAULT, QUEUE, SECOND, CheckedQueue, Client, check_invariants, copy_of, offsets

from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.queue.administration import operations, tick
from raftq.broker.queue.commands import subscription_commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.consuming import checked_sources, fairness, overflow, session_commands
from raftq.broker.queue.ordering import fair, key_fifos, message_groups, per_key, traits
from raftq.broker.queue.state import operation_progress, retries
from raftq.broker.queue.structures import packed_rows
from raftq.errors import Busy, RaftqError
from raftq.log.machine import Meta

TRUE_DEPTH = 70_000
SHRUNK_DEPTH = 40
DAY = 86_400
_BATCH = 2_000

KINDS = {
    "plain": {},
    "key": {"ordering": "key"},
    "priorities": {"priorities": 3},
    "key-priorities": {"ordering": "key", "priorities": 3},
    "fair": {"fair": True},
    "fair-key": {"fair": True, "ordering": "key"},
    "key-limit": {"max_in_flight_per_key": 1},
    "timestamp": {"ordering": "timestamp", "reorder_window": 1},
    "sqs": {"semantics": "sqs"},
    "sqs-fifo": {"semantics": "sqs", "ordering": "key"},
}


def shrink_bounds(monkeypatch):
    for module, name, value in (
        (per_key, "WINDOW", 8),
        (per_key, "_LOOK_AHEAD", 4),
        (per_key, "DEEP", 4),
        (traits, "SCAN_WORK", 4),
        (key_fifos, "LOOSE_MESSAGES", 4),
        (key_fifos, "LOOSE_MAX", 16),
        (message_groups, "FILL_WINDOW", 4),
        (fair, "_BACKLOG", 4),
        (fair, "_MANY_KEYS", 8),
        (fair, "_INDEXED_PER_WORK", 1),
        (fairness, "CONVERTED_BACK", 4),
        (checked_sources, "EXPIRED_SPANS_MAX", 3),
        (checked_sources, "DEAD_SPANS_MAX", 3),
        (overflow, "EVICTED_SPANS", 3),
        (session_commands, "REQUEUE_WORK", 4),
        (tick, "STEP_WORK", 16),
        (retries, "BEHIND_SPANS", 2),
        (operation_progress, "STEP_SPANS", 6),
        (operations, "SORTED_AT_ONCE", 2),
        (operations, "MAX_SUBSCRIBE_RANGES", 4),
        (packed_rows, "CHUNK_ROWS", 8),
    ):
        monkeypatch.setattr(module, name, value)


class DeepWorld(CheckedQueue):
    """While it is small, every command is checked, and repeated by a replica that is often restored."""

    def __init__(self, kind="plain", *, level=FEATURE_LEVEL, **options):
        super().__init__(configure=False)
        self.sent = 0
        self._replica = copy_of(self.machine)
        self.apply(encode_activate_level(level))
        self.configure(**{"visibility_timeout": 3_600} | KINDS[kind] | options)
        self.client = Client(self)

    def apply(self, header, body=b"", *, position=0):
        meta = Meta(self.index + (not position), 1, self.now, position)
        if self.sent > 10 * SHRUNK_DEPTH:
            self.index = meta.index
            reply = self.machine.apply(meta, header, body).reply
            self.admission.applied(self.index)
            return reply
        if self.index % 7 == 0 and not position:
            self._replica = copy_of(self.machine)
        self._replica.apply(meta, header, body)
        reply = super().apply(header, body, position=position)
        assert self._replica.digest() == self.machine.digest()
        return reply

    def send(self, count=1, **columns):
        """Return the offsets. A column is a function of the offset; by default, neighbours differ in all."""
        columns.setdefault("keys", lambda offset: b"%d" % offset)
        if self.config.priorities > 1:
            columns.setdefault("priorities", lambda offset: offset % 2)
        if self.config.ordering == "timestamp":
            columns.setdefault("times", self.scattered(0))
        sent = range(self.sent, self.sent + count)
        self.sent += count
        for first in range(0, count, _BATCH):
            batch = sent[first : first + _BATCH]
            values = {name: list(map(of, batch)) for name, of in columns.items()}
            reply = self.publish(len(batch), **values)
            assert not isinstance(reply, RaftqError), reply
            self.wait()
        if self.config.ordering == "timestamp":
            self.wait(2)
        return list(sent)

    def scattered(self, seconds, *, every=1):
        """A column of distinct times about that far ahead, in no order. Only one in `every` has a time."""
        first = self.now + seconds * SECOND
        return lambda offset: 0 if offset % every else first + offset * 7_919 % 200_003

    def wait(self, seconds=0):
        """Let time pass, and finish all work that is due."""
        self.now += seconds * SECOND
        while (due := self.machine.next_deadline()) is not None and due <= self.now + 1:
            self.tick(1 / SECOND)

    def deliveries(self, subscription=DEFAULT, *, size=_BATCH):
        """Receive as a waiting consumer would, for as long as the leader would try."""
        self.wait()
        while self.machine.has_ready(QUEUE, subscription):
            yield from self.client.receive(size, subscription=subscription)
            self.wait()

    def next_offset(self):
        (offset,) = offsets(*next(self.deliveries(size=1)).ranges)
        return offset

    def consume(self, subscription=DEFAULT):
        """Acknowledge all that can be received; return the offsets in the order of delivery."""
        received = []
        for delivery in self.deliveries(subscription):
            received += offsets(*delivery.ranges)
            self.client.ack(delivery)
        check_invariants(self.machine)
        return received

    def fail(self, delivery, **options):
        """Nack each message on its own."""
        singles = [(offset, offset + 1) for offset in offsets(*delivery.ranges)]
        self.client.nack(delivery, *singles, **options)

    def fail_all(self, **options):
        for delivery in list(self.deliveries()):
            self.fail(delivery, **options)

    def join(self, name, start="earliest"):
        """Subscribe, and return the final reply."""
        if isinstance(self.subscribe(name, start), Busy):
            self.wait()
        return self.subscribe(name, start)

    def sweep(self, action):
        """Purge or redrive; return the number of messages, or the error."""
        command = subscription_commands.Sweep(QUEUE, 0, DEFAULT, request=self.index, action=action)
        while not isinstance(reply := self.apply(subscription_commands.encode_sweep(command)), RaftqError):
            if reply.is_done:
                return sum(reply.counts.values())
            self.wait()
        return reply
