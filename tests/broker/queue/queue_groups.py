"""Groups of two replicas each, and the commands that move partitions between them."""

from collections import defaultdict

from queue_world import NAMES, NOON, copy_of, with_ready

from raftq.base.batch import PUBLISH, read_stamp
from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.queue import commands
from raftq.broker.queue.commands import move_commands
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving import pieces, state_stream
from raftq.broker.queue.replies import MoveStep
from raftq.broker.queue.state.transit import VERIFIED
from raftq.errors import RaftqError
from raftq.log.machine import Admitted, DuplicateOf, Meta


class Clock:
    now = NOON


class Group:
    """A leader and a follower that must agree. Its log time is `skew` ahead of the clock."""

    def __init__(self, origin=1, clock=None, *, skew=0, index=0, level=FEATURE_LEVEL):
        self.origin, self.clock, self.skew, self.index = origin, clock or Clock(), skew, index
        self.machine, self.follower = QueueMachine(queue_names=NAMES.get), QueueMachine()
        self.admission = self.machine.admission()
        self.stored = defaultdict(list)
        """The batches in its log, by queue, partition and arrival."""
        self._snapshot = None
        self.send(encode_activate_level(level))

    @property
    def now(self):
        return self.clock.now + self.skew

    @property
    def state(self):
        return self.machine._state

    def send(self, header, body=b"", rest=()):
        """The reply to a proposal, or its refusal."""
        verdict = self.admission.admit(header, body, self.index + 1, self.now, rest)
        if isinstance(verdict, DuplicateOf):
            assert verdict.index <= self.index, "the retry would wait for another entry"
            return verdict.reply
        if not isinstance(verdict, Admitted):
            assert isinstance(verdict, RaftqError), verdict
            return verdict
        self.index += 1
        entry = [(verdict.header, body), *zip(verdict.rest, [each for _, each in rest], strict=True)]
        meta, before = Meta(self.index, 1, self.now, 0), with_ready(self.machine)
        replies, effects = self.machine.apply_all(meta, entry)
        assert with_ready(self.machine) - before <= set(effects), "a receive would not be woken"
        assert _agreed(self.follower.apply_all(meta, entry)[0][0]) == _agreed(replies[0])
        self.admission.applied(self.index)
        for stamp, data in entry:
            if stamp[0] == PUBLISH:
                self._store(read_stamp(stamp), data)
        return replies[0]

    def _store(self, stamp, data):
        log = self.stored[stamp.queue, stamp.partition, stamp.arrival]
        assert not log or log[-1][1] <= stamp.base_offset, "offsets ascend within an arrival"
        copied = pieces.CopiedBatch(stamp.base_offset, self.now, bytes(data))
        log.append((copied, stamp.base_offset + stamp.count))

    def tick(self):
        return self.send(commands.encode_tick())

    def change_leader(self, gap):
        self.index += 1
        for machine in self.machine, self.follower:
            machine.leader_changed(Meta(self.index, 1, self.now, 0), gap)
        self.admission = self.machine.admission()

    def restart(self):
        """The leader restores a snapshot and becomes the follower. It begins another, which ends next time."""
        digest = self.machine.digest()
        if self._snapshot:
            then, slices = self._snapshot
            earlier = QueueMachine()
            earlier.restore(slices)
            assert earlier.digest() == then, "a snapshot in progress has changed"
        self.machine, self.follower = self.follower, copy_of(self.machine)
        assert self.machine.digest() == self.follower.digest() == digest
        self.admission = self.machine.admission()
        self._snapshot = digest, self.machine.snapshot()


def _agreed(reply):
    return repr(reply._replace(is_loaded=False) if isinstance(reply, MoveStep) else reply)


class Transfer:
    """One partition's move. With another `queue` at the target, the groups are in different clusters."""

    def __init__(self, number, source, target, queue, *, partition=0, new_queue=None):
        self.source, self.target = source, target
        self.queue, self.new_queue, self.partition = queue, new_queue or queue, partition
        self.number = number
        self.sent = []
        """(group, arguments of `send`) of every command, for sending again."""

    def command(self, group, action, **fields):
        queue = self.queue if group is self.source else self.new_queue
        is_external = self.queue != self.new_queue
        step = move_commands.Move(action, queue, self.partition, self.number, is_external, **fields)
        return move_commands.encode_move(step)

    def send(self, group, action, body=b"", rest=(), **fields):
        arguments = self.command(group, action, **fields), body, rest
        self.sent.append((group, arguments))
        return group.send(*arguments)

    @property
    def shift(self):
        return self.target.skew - self.source.skew

    @property
    def export(self):
        return self.source.machine.transit(self.queue, self.partition).export

    @property
    def transit(self):
        return self.target.machine.transit(self.new_queue, self.partition)

    def begin(self):
        return self.send(self.target, move_commands.BEGIN)

    def fence(self):
        return self.send(self.source, move_commands.FENCE, origin=self.source.origin)

    def uncopied(self):
        """(batch, the offset after it) of those that the target lacks."""
        key = (self.queue, self.partition)
        partition = self.source.state.partitions.get(key) or self.export.partition
        log = self.source.stored[*key, partition.arrival]
        return [each for each in log if each[0].base_offset >= self.transit.copied]

    def copy(self, batches=None):
        batches = self.uncopied() if batches is None else batches
        if batches:
            piece = pieces.decode(pieces.encode([each for each, _ in batches]), self.partition)
            rest = pieces.as_commands(piece, self.new_queue, self.transit.arrival, self.shift)
            assert self.send(self.target, move_commands.BATCHES, rest=rest).phase

    def encoded_state(self):
        return b"".join(state_stream.encode(self.export))

    def state_steps(self, data, stream=1, size=1 << 18):
        """Send the state, and pause after each command."""
        for at in range(0, len(data), size):
            yield self.send(self.target, move_commands.STATE, data[at : at + size], stream=stream, position=at)

    def load(self, stream=1):
        return self.send(self.target, move_commands.LOAD, stream=stream, shift=self.shift)

    def verify(self, stream=1):
        return self.send(self.target, move_commands.VERIFY, stream=stream, shift=self.shift)

    def prepare(self):
        """All steps before the decision."""
        self.begin()
        self.fence()
        self.copy()
        list(self.state_steps(self.encoded_state()))
        assert self.verify().phase == VERIFIED
        return self

    def activate(self):
        return self.send(self.target, move_commands.ACTIVATE)

    def depart(self):
        destination = "" if self.queue == self.new_queue else "elsewhere"
        return self.send(self.source, move_commands.DEPART, destination=destination)

    def abort(self):
        return self.send(self.target, move_commands.ABORT)

    def unfence(self):
        return self.send(self.source, move_commands.UNFENCE)

    def run(self):
        self.prepare().activate()
        self.depart()
