"""Acknowledgement levels, as Kafka's `acks`: a proposal can complete before a majority has its command.

    TAKEN     the command is in the leader's log, perhaps not on its disk
    SYNCED    it is on the leader's disk
    APPLIED   it is committed and applied (the default)

After TAKEN or SYNCED the command can still be lost with its leader. The proposer gets only the log
position, not the state machine's reply, and is not notified again.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from raftq.base.ids import Index, Micros, Term
from raftq.base.observability.logs import logger

_log = logger("raftq.host")

TAKEN: Final = 0
SYNCED: Final = 1
APPLIED: Final = 2


class LogPosition(NamedTuple):
    """The entry that holds a command."""

    index: Index  # type: ignore[assignment]  # Hides the unused tuple.index.
    term: Term
    chain: bytes
    log_time: Micros


Done = Callable[[object, LogPosition | None], None]
"""A proposer's callback: (reply or RaftqError, position or None). Runs exactly once, on the loop."""

Propose = Callable[[bytes, Done], None]
"""Proposes a command of the replica itself. It has no body and is accepted on a nearly full disk."""


class PreparedResponse(Protocol):
    """An encoded response that was computed before the commit (`predicted.py`).

    Preparing it has had no effect on its request.
    """

    def send(self) -> None:
        """Respond to the request. The bytes may stay in a buffer until `flush`."""
        ...

    def flush(self) -> None:
        """Write the buffer to the socket."""
        ...


def respond(done: Done, reply: object, position: LogPosition | None) -> None:
    """Call `done`. An exception there is the proposer's bug, and must not stop the group."""
    try:
        done(reply, position)
    except Exception:
        _log.exception("proposal callback failed")


class _Once:
    """A proposer's callback that passes on only the first result."""

    __slots__ = ("_done",)

    def __init__(self, done: Done) -> None:
        self._done: Done | None = done

    def __call__(self, reply: object, position: LogPosition | None) -> None:
        done, self._done = self._done, None
        if done is not None:
            respond(done, reply, position)


class EarlyAcks:
    """Completes one group's proposals whose acknowledgement level is TAKEN or SYNCED.

    `pending.py` also tracks them like any other, which covers a lost leadership and a commit that comes first.
    """

    def __init__(self) -> None:
        self.last_index = Index(0)
        """This leader's last entry with such a proposal."""
        self._taken: list[tuple[Done, int]] = []
        self._unsynced: deque[tuple[LogPosition, Done]] = deque()

    def promise(self, done: Done, when: int) -> Done:
        """Register a proposal of the next entry, and return a `done` that fires only once."""
        once = _Once(done)
        self._taken.append((once, when))
        return once

    def entered(self, position: LogPosition) -> None:
        """Note that the registered proposals were appended at `position`, and complete the TAKEN ones."""
        if not self._taken:
            return
        taken, self._taken = self._taken, []
        self.last_index = position.index
        for done, when in taken:
            if when == TAKEN:
                done(None, position)
            else:
                self._unsynced.append((position, done))

    def synced(self, index: Index, term: Term) -> None:
        """Complete the SYNCED proposals of this term up to `index`, which the leader has synced."""
        while self._unsynced and self._unsynced[0][0].index <= index:
            position, done = self._unsynced.popleft()
            if position.term == term:
                done(None, position)

    def fail(self) -> None:
        """Forget all proposals, because this replica no longer leads."""
        self.last_index = Index(0)
        self._taken.clear()
        self._unsynced.clear()
