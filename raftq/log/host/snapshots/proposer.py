"""Proposes the commands of truncation and expiry, and tracks which of them are in flight.

A refused command is only logged. The next round finds the same work again, from a newer state.
"""

from collections.abc import Iterator
from typing import Literal

from raftq.base.observability.logs import logger
from raftq.log.host.proposals.acks import Propose
from raftq.log.host.view import ReplicaView

_log = logger("raftq.host")

Purpose = Literal["release", "expire", "expire by size", "expire by stored size"]
"""What a command is for, as the log message spells it: "release" is a truncation."""


class RetentionProposer:
    """Proposes one replica's truncation and expiry commands, and tracks those in flight by their purpose."""

    def __init__(self, group: ReplicaView, propose: Propose) -> None:
        self._group = group
        self._propose = propose
        self._in_flight: set[Purpose] = set()

    def is_in_flight(self, what: Purpose) -> bool:
        return what in self._in_flight

    def propose(self, command: bytes, what: Purpose) -> None:
        self._in_flight.add(what)

        def done(reply: object, _position: object) -> None:
            self._in_flight.discard(what)
            if isinstance(reply, Exception):
                _log.info(f"{what} refused", group=self._group.group, reason=str(reply))

        self._propose(command, done)

    def propose_and_wait(self, command: bytes, what: Purpose) -> Iterator[int]:
        """Yield empty steps of a compaction pass until the command is applied or refused.

        The wait ends early if the log cannot write. The command may then be waiting for the very
        space that the rest of the pass would free.
        """
        self.propose(command, what)
        while what in self._in_flight and not self._group.log.shortage:
            yield 0
