"""The exception hierarchy, and the table that maps wire codes to classes.

Rules:

1. Every error that a user can get derives from `RaftqError` and is defined here, with a `code`
   (sent over the wire, and never changed), `retriable` (whether the same call may succeed later)
   and a default `outcome`.
2. `outcome` is ``"not_applied"`` if the request had no effect and will have none, or ``"unknown"``
   if it may have had one. Clients decide whether to retry by the instance's value.
3. A message says what happened, to which queue, and what to do next. Tokens and the passwords of
   URLs are masked in it, because it may quote a misplaced argument. Its words are for people:
   code that must tell two errors of one class apart tests their `reason`.
4. Where a built-in fits (TimeoutError, ConnectionError, ValueError), the class derives from it too.
5. A docstring's first line is the default message, so a state machine may store it in a reply.

`docs/reference/errors.md` is generated from this file.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, ClassVar, Final, Literal

from raftq.base.redaction import redact

Outcome = Literal["not_applied", "unknown"]

Reason = Literal[
    "already_settled",
    "certificate_dates",
    "cluster_limit",
    "lost_history",
    "missing",
    "moved",
    "moving",
    "no_subscription",
    "node_removed",
    "not_colocated",
    "not_encrypted",
    "not_written_yet",
    "store_unreachable",
    "too_slow",
    "unknown_operation",
    "would_expire",
]

REASONS: Final[Mapping[Reason, str]] = {
    "already_settled": "The message was settled in another way, and the first settlement of a delivery stands.",
    "certificate_dates": "A TLS certificate has expired, or is not valid yet.",
    "cluster_limit": "The cluster has as many queues, partitions, groups or nodes as it can have.",
    "lost_history": "The position is in a time that a restore, a promotion or a recovery has lost.",
    "missing": "No queue has this name.",
    "moved": "The queue has moved to another cluster.",
    "moving": "A partition of the queue is changing groups or clusters.",
    "no_subscription": "The subscription was never created, was deleted or has expired.",
    "node_removed": "The node was removed from its cluster.",
    "not_colocated": "The queue exists, but is no longer in the groups of the one that it was created beside.",
    "not_encrypted": "A message was plain text, and the queue's encryption has been switched on.",
    "not_written_yet": "The offset is beyond the end of the log.",
    "store_unreachable": "The object store cannot be reached.",
    "too_slow": "The node has closed a connection whose handshake or frame was not finished in time.",
    "unknown_operation": "The node has no operation of this name.",
    "would_expire": "Unfinished messages have expired since the backup, so its restore needs `if_expired`.",
}
"""What each reason means. They are sent over the wire, and never changed."""

RETRY_SOON_SECONDS = 0.1
"""The `retry_after` of a call whose work continues in steps."""


class RaftqError(Exception):
    """The base class of all raftq errors.

    Args:
        message: What happened; by default the first line of the class's docstring.
        outcome: "not_applied" if the request had no effect and will have none, or "unknown".
        retry_after: Seconds to wait before a retry; 0.0 if waiting would not help.
        failed: The receipts or positions of the items that failed, in a call with several.
        reason: A fixed word that tells this case from others of its class, such as "moved"; otherwise None.
    """

    code: ClassVar[int] = 1
    retriable: ClassVar[bool] = False
    default_outcome: ClassVar[Outcome] = "not_applied"
    reason: Reason | None = None
    by_position: Mapping[int, Any] = MappingProxyType({})
    """Internal: after `send_many`, the receipts of stored messages, and the known errors of others."""

    def __init__(
        self,
        message: str = "",
        *,
        outcome: Outcome | None = None,
        retry_after: float = 0.0,
        failed: tuple[Any, ...] = (),
        reason: Reason | None = None,
    ) -> None:
        message = message or (type(self).__doc__ or "").partition("\n")[0]
        super().__init__(redact(message) if isinstance(message, str) else message)
        self.outcome: Outcome = outcome or self.default_outcome
        self.retry_after = retry_after
        self.failed = failed
        if reason is not None:
            self.reason = reason


class QueueNotFound(RaftqError):
    """No queue of this name exists; create it first, or check the spelling."""

    code = 10


class QueueExists(RaftqError):
    """A queue of this name exists with another configuration; use update_queue to change it."""

    code = 11


class QueueNotEmpty(RaftqError):
    """The queue still holds messages; drain it, or delete it with force=True."""

    code = 12


class QueueFull(RaftqError):
    """The messages do not fit the queue's size limits; consume messages, or raise the limit."""

    code = 13
    retriable = True


class InvalidQueueName(RaftqError, ValueError):
    """A queue name is 1 to 80 of A-Z a-z 0-9 . _ - and starts neither with '.' nor with '__'."""

    # The metadata state machine uses the docstring as its reply, so it must not change.
    code = 14


class InvalidArgument(RaftqError, ValueError):
    """An argument is invalid; the message names it and the allowed values."""

    code = 15


class MessageTooLarge(RaftqError, ValueError):
    """A message is over the queue's max_message_bytes; store it elsewhere and send a reference."""

    code = 16


class StaleReceipt(RaftqError):
    """The delivery has ended (it expired, or was settled or requeued); nothing changed."""

    code = 20


class ProducerFenced(RaftqError):
    """A newer producer has been opened under this name; this one must stop."""

    code = 21


class SequenceGap(RaftqError):
    """A producer skipped a sequence number; reopen the producer."""

    code = 22


class CrossGroupTransaction(RaftqError):
    """The queues of this transaction are in different groups; create them with colocate_with."""

    code = 23


class TransactionAborted(RaftqError):
    """No part of the transaction was applied; receive again and retry."""

    code = 24
    retriable = True


class SessionExpired(RaftqError):
    """The session was unknown or expired when the command arrived; earlier outcomes are unknown."""

    code = 25
    default_outcome = "unknown"


class OffsetOutOfRange(RaftqError, LookupError):
    """The offset is outside the retained log, or in lost history; start from 'earliest' or 'latest'."""

    code = 26


class MomentOutOfRange(RaftqError, LookupError):
    """The time or index is outside the retained log; the message gives the available range."""

    code = 27


class MoveFailed(RaftqError):
    """A partition was not moved, and stays in service in its group; the message gives the reason."""

    code = 28


class QueueInStandby(RaftqError):
    """The queue is a standby copy; use the primary, or run `raftq queue promote`."""

    code = 29


class NoQuorum(RaftqError):
    """A majority of the group's replicas cannot be reached; bring nodes back, then retry."""

    code = 30
    retriable = True
    default_outcome = "unknown"


class Timeout(RaftqError, TimeoutError):
    """The call took longer than its time limit; raise timeout=, or see `raftq cluster status`."""

    code = 31
    retriable = True
    default_outcome = "unknown"


class ConnectionFailed(RaftqError, ConnectionError):
    """No node could be reached; check the addresses, and that a node is running there."""

    code = 32
    retriable = True


class Busy(RaftqError):
    """Other requests or changes are in progress; slow down and retry after `retry_after` seconds."""

    code = 33
    retriable = True


class Throttled(RaftqError):
    """A quota is exceeded; retry after `retry_after` seconds."""

    code = 34
    retriable = True


class AuthenticationFailed(RaftqError):
    """The credentials are missing or wrong, or the token was revoked or has expired."""

    code = 40


class CredentialsExpired(AuthenticationFailed):
    """A token file or `credentials` function that worked before no longer does; renew what it gives."""

    code = 49
    retriable = True


class AccessDenied(RaftqError):
    """The user lacks a permission (see `raftq user grant`), or the client lacks the queue's encryption key."""

    code = 41


class ProtocolError(RaftqError):
    """The other side violated the protocol; check that it runs a compatible version of raftq."""

    code = 42


class UnsupportedVersion(ProtocolError):
    """No common protocol version; upgrade the older side."""

    code = 43


class TlsError(ConnectionFailed):
    """The TLS handshake failed; check the CA file, the host name and the certificate's expiry date."""

    code = 45
    retriable = False


class CertificateExpired(TlsError):
    """A node that this client reached before has an expired or not yet valid certificate; renew it."""

    code = 54
    retriable = True


class NotInstalled(RaftqError, ImportError):
    """An optional dependency is missing; the message says how to install it. Spark raises `SparkUnavailableError`."""

    code = 44


class StorageFull(RaftqError):
    """The disk is full; free some space. Publishes are refused, while acks, deletes and reads work."""

    code = 50
    retriable = True


class ReplicaDamaged(RaftqError):
    """This replica is damaged and serves only verified data; other replicas are unaffected."""

    code = 51
    retriable = True


class Corrupted(RaftqError):
    """Stored or received bytes fail their checksum."""

    code = 52


class ClusterMismatch(RaftqError):
    """This node or data directory belongs to another cluster, or to another list of members."""

    code = 53


class Conflict(RaftqError):
    """A condition of an append failed, and nothing was stored; read again and retry.

    Attributes:
        log: The name of the log.
        partition: The number of the partition.
        next_offset: The partition's next offset.
        versions: The current version of each key in `expected_versions`.
    """

    code = 60
    log: str = ""
    partition: int = 0
    next_offset: int = 0
    versions: Mapping[bytes, int | None] = MappingProxyType({})


class InvalidCall(InvalidArgument, TypeError):
    """The arguments do not fit the task's signature, or would not arrive as they are; nothing was enqueued."""

    code = 61


class JobNotFound(RaftqError, LookupError):
    """No job has this id, or raftq no longer has its outcome; see keep_result and results_ttl."""

    code = 62


class JobFailed(RaftqError):
    """The job is dead or was discarded, or its return value could not be stored.

    Attributes:
        job_id: The id of the job.
        reason: Such as "delivery_limit", "rejected", "cancelled", "expired" or "unstorable_result".
        error: The type and text of its last exception; empty if it had none.
        traceback: That exception's traceback, if the task has `keep_result`.
    """

    code = 63
    job_id: str = ""
    reason: str = ""  # type: ignore[assignment]  # A job has reasons of its own.
    error: str = ""
    traceback: str = ""


def _tree(base: type[RaftqError]) -> list[type[RaftqError]]:
    found = [base]
    for child in base.__subclasses__():
        found += _tree(child)
    return found


TABLE: dict[int, type[RaftqError]] = {error.code: error for error in _tree(RaftqError)}
"""Every error class by its code, for turning an ERROR frame into an exception."""

assert len(TABLE) == len(_tree(RaftqError)), "two errors share a code"


def from_code(code: int, message: str, *, outcome: Outcome | None = None, retry_after: float = 0.0) -> RaftqError:
    """The error that a peer named by `code`; an unknown code becomes a plain RaftqError."""
    return TABLE.get(code, RaftqError)(message, outcome=outcome, retry_after=retry_after)
