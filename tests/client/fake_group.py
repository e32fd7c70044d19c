"""One group of the fake cluster: the real queue machine, applied at once."""

from collections import defaultdict
from dataclasses import dataclass

from raftq.base import batch
from raftq.base.wire import read_requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue import commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.log.machine import Admitted, DuplicateOf, Meta

K = FrameKind


class FakeGroup:
    """One group: its machine, and the batches of its log."""

    def __init__(self, cluster, number, leader):
        self.cluster = cluster
        self.number = number
        self.leader = leader
        self.machine = QueueMachine()
        self.admission = self.machine.admission()
        self.index = 0
        self.published = 0
        self.log = defaultdict(list)
        self.watches = []
        self.applied = []
        self.machine.apply(Meta(0, 1, cluster.clock.wall(), 0), encode_activate_level(), b"")

    def apply(self, header, body=b"", rest=()):
        """Admit and apply one command, and those that enter with it; its reply, or the error."""
        now = self.cluster.clock.wall()
        deadline = self.machine.next_deadline()
        if deadline is not None and deadline <= now:
            self.index += 1
            self.machine.apply(Meta(self.index, 1, now, 0), self.machine.tick_command(), b"")
        verdict = self.admission.admit(header, body, self.index + 1, now, rest)
        if isinstance(verdict, DuplicateOf):
            return verdict.reply
        if not isinstance(verdict, Admitted):
            return verdict
        self.index += 1
        replies = []
        bodies = [body, *(body for _, body in rest)]
        for position, command in enumerate(zip([verdict.header, *verdict.rest], bodies, strict=True)):
            meta = Meta(self.index, 1, now, position)
            replies.append(self.machine.apply(meta, *command).reply)
            self.keep(*command, now)
        self.admission.applied(self.index)
        self.cluster.loop.call_soon(self.look)
        return replies[0]

    def keep(self, header, body, now):
        self.applied.append(header[0])
        if header[0] == batch.PUBLISH:
            stamp = batch.read_stamp(header)
            self.published += stamp.count
            self.log[stamp.queue, stamp.partition].append(
                read_requests.StoredBatch(stamp.partition, stamp.base_offset, now, bytes(body))
            )

    def look(self):
        """Serve the credit, and then answer the watches that have something to take."""
        for watch in sorted(self.watches, key=lambda each: each[0].notify_only):
            wanted, answer, _ = watch
            if self.machine.has_ready(wanted.queue, wanted.subscription):
                self.drop(watch)
                answer(K.READY)

    def drop(self, watch):
        if watch in self.watches:
            self.watches.remove(watch)
            watch[2].cancel()

    def tick(self):
        """Let log time pass."""
        self.apply(commands.encode_release(1, 0, goodbye=True))


@dataclass
class FakeQueue:
    name: str
    id: int
    groups: tuple
    config: QueueConfig

    def as_map(self):
        return {
            "name": self.name,
            "id": self.id,
            "config": self.config.to_map(),
            "state": "active",
            "partitions": [{"partition": number, "group": group} for number, group in enumerate(self.groups)],
        }
