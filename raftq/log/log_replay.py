"""Applies entries to a private state machine, as a node does, but runs none of the effects.

A replay must make exactly the calls that the node made, or it reaches a state that never existed.
So it refuses a gap in the indexes, an entry whose bodies were compacted, and a feature level that it does
not know. It also passes on each new leader's no-op entry, with which the state machine
extends deadlines by the gap in log time.
"""

from collections.abc import Iterator
from typing import Generic, NamedTuple, TypeVar

from raftq.base.ids import Index, Micros
from raftq.errors import Corrupted, UnsupportedVersion
from raftq.log.machine import Applied, Buffer, Machine, Meta, UnknownLevel
from raftq.log.raft.entry import COMMANDS, NOOP, Entry, commands, is_whole

AnyMachine = TypeVar("AnyMachine", bound=Machine[object])


class AppliedCommand(NamedTuple):
    """One applied command, or a new leader's no-op, which has an empty header."""

    meta: Meta
    header: bytes
    body: Buffer
    applied: Applied[object, object]
    gap: int = 0
    """For a no-op, the log time since the entry before it."""


class Replay(Generic[AnyMachine]):
    """A state machine as of the entry at `index`."""

    def __init__(self, machine: AnyMachine, index: Index, log_time: Micros) -> None:
        """`machine` is either new, with an `index` of 0, or restored from the snapshot at `index`."""
        self.machine = machine
        self.index = index
        self.log_time = log_time

    def apply(self, entry: Entry) -> None:
        """Apply the next entry.

        Raises: Corrupted if it is another one, or its bodies were compacted; UnsupportedVersion.
        """
        for _ in self.steps(entry):
            pass

    def steps(self, entry: Entry) -> Iterator[AppliedCommand]:
        """Like `apply`, but yields after each command, so that the state can be queried.

        The caller must take every step. Only then do `index` and `log_time` advance.
        """
        if entry.index != self.index + 1:
            raise Corrupted(f"entry {self.index + 1} is missing or damaged")
        if not is_whole(entry):
            raise Corrupted(f"bodies of entry {entry.index} were removed")
        if entry.kind == COMMANDS:
            for position, (header, body) in enumerate(commands(entry)):
                # This runs for every command of a log, so the records are built without keywords.
                meta = Meta(entry.index, entry.term, entry.log_time, position)
                applied = self.machine.apply(meta, header, body)
                if type(applied.reply) is UnknownLevel:
                    raise UnsupportedVersion(f"cannot replay entry {entry.index}: {applied.reply}")
                yield AppliedCommand(meta, header, body, applied)
        elif entry.kind == NOOP:
            gap = Micros(max(entry.log_time - self.log_time, 0))
            meta = Meta(index=entry.index, term=entry.term, log_time=entry.log_time, position=0)
            self.machine.leader_changed(meta, gap)
            yield AppliedCommand(meta, header=b"", body=b"", applied=Applied(None), gap=gap)
        self.index = entry.index
        self.log_time = entry.log_time
