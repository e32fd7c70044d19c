"""Client sessions, which make a client's commands safe to retry.

A session's id derives from the log position of its OPEN_SESSION, so it is unique. The client numbers its
commands. Each reply is stored while the client still wants it, and a duplicate number gets the stored reply.
After reconnecting, the client attaches with a higher attachment number, which fences its old connection.

Rules:
1. A command of an unknown session is rejected, because it may already have been applied.
2. A number below the lowest wanted is rejected for the same reason. One far above it is rejected because only
   `SESSION_REPLIES` replies are stored.
3. A session does not expire while it has deliveries in flight; those expire by their visibility deadlines.
4. From feature level 2, a full table evicts the least recently used session with nothing in flight.
"""

from typing import NamedTuple

from raftq.base.ids import RECOVERY_TERMS, Index, PartitionNumber, QueueId, SessionId, Term
from raftq.base.limits import MAX_COMMANDS, SESSION_REPLIES
from raftq.broker.queue.commands import CommandSender
from raftq.broker.queue.replies import StoredReply
from raftq.broker.queue.structures.table import IntegerTable
from raftq.errors import Busy, InvalidArgument, RaftqError, SessionExpired


class RequeueProgress(NamedTuple):
    """The progress of a RELEASE, which requeues a disconnected session's deliveries over several ticks.

    Commands already treat those deliveries as ended.
    """

    before: int
    """It requeues the session's deliveries below this id."""
    goodbye: bool
    """Whether the client closed cleanly, so that nothing counts as failed and the session ends."""
    blamed: int = 0
    """The last delivery whose oldest message has been counted as failed."""


class GuestIdentity(NamedTuple):
    """Identifies a guest session: the proxy of another group's session, in one partition that has moved here."""

    origin: int
    session: SessionId
    queue: QueueId
    partition: PartitionNumber


class Session:
    """One client's session in one group: its stored replies and its deliveries in flight."""

    __slots__ = (
        "attachment",
        "check_at",
        "digest",
        "guest",
        "held",
        "id",
        "owner",
        "replies",
        "requeueing",
        "stored",
        "used",
        "wanted",
    )

    def __init__(self, session: SessionId, used: int, check_at: int) -> None:
        self.id = session
        self.owner = 0
        """The user who opened or claimed it; 0 is none."""
        self.guest: GuestIdentity | None = None
        """Set if this is a proxy for another group's session; see `moving.guests`."""
        self.attachment = 0
        self.wanted = 0
        """The lowest command number whose reply the client still wants. No stored reply is below it."""
        self.used = used
        """The log time from which it counts as idle."""
        self.check_at = check_at
        """The log time of the next idle check."""
        self.replies: dict[int, tuple[int, StoredReply]] = {}
        """Kind and reply of each command, by number."""
        self.held = IntegerTable(1)
        """Its deliveries in flight, each with the `slot` of its subscription. Derived."""
        self.stored: dict[int, int] = {}
        """By `slot`, the number of its deliveries that `StoredDeliveries` indexes instead. Derived."""
        self.requeueing: RequeueProgress | None = None
        self.digest = b""

    @property
    def charged_user(self) -> int:
        """The user against whose quota it counts. A guest is free: its own group counts the real session."""
        return 0 if self.guest else self.owner

    @property
    def holds_any(self) -> bool:
        return bool(self.held or self.stored)

    def want(self, wanted: int) -> None:
        """Drop the stored replies below the number `wanted`, which the client has received."""
        if wanted > self.wanted:
            self.wanted = wanted
            for number in [number for number in self.replies if number < wanted]:
                del self.replies[number]

    def answer(self, number: int, kind: int) -> StoredReply | None:
        """Return the stored reply if this number has been applied, or an error if that was another kind of command."""
        known, reply = self.replies.get(number, (kind, None))
        if known == kind:
            return reply
        return InvalidArgument(f"session {self.id} used number {number} for another command before")


def session_id(index: Index, position: int) -> SessionId:
    """A unique id that ascends with the log position."""
    assert 0 <= position < MAX_COMMANDS, "an entry has fewer commands"
    return SessionId(index * MAX_COMMANDS + position)


def recovery_offset(term: Term) -> int:
    """Return what is added to session ids from feature level 3, because a forced recovery reuses log indexes."""
    return (term // RECOVERY_TERMS << 44) % (1 << 62)


def unknown_session(session: SessionId) -> SessionExpired:
    return SessionExpired(
        f"session {session} is not known (any more): it was idle for too long, or said goodbye. Whether "
        "its last commands were applied cannot be told; open a new session"
    )


def taken_over(session: Session, attachment: int) -> SessionExpired:
    return SessionExpired(
        f"session {session.id} is at attachment {session.attachment}, not {attachment}: another "
        "connection of this client took it over, or it must attach first"
    )


def out_of_window(session: Session, by: CommandSender) -> RaftqError | None:
    """The error for a command number outside the window of stored replies, if any."""
    if by.number < session.wanted:
        return SessionExpired(
            f"session {by.session} gave up number {by.number} before it arrived: it wants only replies "
            f"from {session.wanted} on"
        )
    wanted = max(session.wanted, by.wanted)
    if by.number >= wanted + SESSION_REPLIES:
        return Busy(
            f"session {by.session} asks number {by.number} while it still wants the reply to "
            f"{wanted}: at most {SESSION_REPLIES} are kept"
        )
    return None
