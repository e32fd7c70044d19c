"""raftq: a Raft-replicated log store with a queue layer. The public names, and nothing else.

A name is loaded when it is first asked for: whoever wants the command line, or one error, does not
wait for the whole client.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raftq.version import VERSION as __version__  # noqa: N811 - the name that Python gives it.

if TYPE_CHECKING:
    from raftq.client.answers import (
        DeadLetter,
        Outlook,
        PartitionDescription,
        QueueDescription,
        QueueSummary,
        Reason,
        Redriven,
        SubscriptionCounts,
    )
    from raftq.client.blocking import BlockingMessage, Client
    from raftq.client.client import AsyncClient
    from raftq.client.consumer import Consumer
    from raftq.client.leases import Lease
    from raftq.client.message import DeliveryReceipt, Message
    from raftq.client.producer import Producer
    from raftq.client.reader import Reader
    from raftq.client.receipts import PendingReceipt, Receipt, Receipts
    from raftq.client.stats import QueueStats, SubscriptionStats
    from raftq.client.tracing import enable_tracing, process_span
    from raftq.client.transaction import Transaction
    from raftq.client.users import AccessKey, Quota, SigningKey, Token
    from raftq.errors import (
        AccessDenied,
        AuthenticationFailed,
        Busy,
        CertificateExpired,
        ClusterMismatch,
        ConnectionFailed,
        Corrupted,
        CredentialsExpired,
        CrossGroupTransaction,
        InvalidArgument,
        InvalidQueueName,
        MessageTooLarge,
        MomentOutOfRange,
        NoQuorum,
        NotInstalled,
        OffsetOutOfRange,
        ProducerFenced,
        ProtocolError,
        QueueExists,
        QueueFull,
        QueueNotEmpty,
        QueueNotFound,
        RaftqError,
        ReplicaDamaged,
        SequenceGap,
        SessionExpired,
        StaleReceipt,
        StorageFull,
        Throttled,
        Timeout,
        TlsError,
        TransactionAborted,
        UnsupportedVersion,
    )
    from raftq.federation.blocking import FederatedClient
    from raftq.federation.client import AsyncFederatedClient
    from raftq.security.permissions import Grant, User
    from raftq.worker import Worker

__all__ = [
    "AccessDenied",
    "AccessKey",
    "AsyncClient",
    "AsyncFederatedClient",
    "AuthenticationFailed",
    "BlockingMessage",
    "Busy",
    "CertificateExpired",
    "Client",
    "ClusterMismatch",
    "ConnectionFailed",
    "Consumer",
    "Corrupted",
    "CredentialsExpired",
    "CrossGroupTransaction",
    "DeadLetter",
    "DeliveryReceipt",
    "FederatedClient",
    "Grant",
    "InvalidArgument",
    "InvalidQueueName",
    "Lease",
    "Message",
    "MessageTooLarge",
    "MomentOutOfRange",
    "NoQuorum",
    "NotInstalled",
    "OffsetOutOfRange",
    "Outlook",
    "PartitionDescription",
    "PendingReceipt",
    "Producer",
    "ProducerFenced",
    "ProtocolError",
    "QueueDescription",
    "QueueExists",
    "QueueFull",
    "QueueNotEmpty",
    "QueueNotFound",
    "QueueStats",
    "QueueSummary",
    "Quota",
    "RaftqError",
    "Reader",
    "Reason",
    "Receipt",
    "Receipts",
    "Redriven",
    "ReplicaDamaged",
    "SequenceGap",
    "SessionExpired",
    "SigningKey",
    "StaleReceipt",
    "StorageFull",
    "SubscriptionCounts",
    "SubscriptionStats",
    "Throttled",
    "Timeout",
    "TlsError",
    "Token",
    "Transaction",
    "TransactionAborted",
    "UnsupportedVersion",
    "User",
    "Worker",
    "__version__",
    "enable_tracing",
    "process_span",
]

_MODULES = {
    "raftq.client.answers": (
        "DeadLetter",
        "Outlook",
        "PartitionDescription",
        "QueueDescription",
        "QueueSummary",
        "Reason",
        "Redriven",
        "SubscriptionCounts",
    ),
    "raftq.client.blocking": ("BlockingMessage", "Client"),
    "raftq.client.consumer": ("Consumer",),
    "raftq.client.leases": ("Lease",),
    "raftq.client.producer": ("Producer",),
    "raftq.client.reader": ("Reader",),
    "raftq.client.transaction": ("Transaction",),
    "raftq.client.client": ("AsyncClient",),
    "raftq.client.message": (
        "DeliveryReceipt",
        "Message",
    ),
    "raftq.client.receipts": (
        "PendingReceipt",
        "Receipt",
        "Receipts",
    ),
    "raftq.client.stats": ("QueueStats", "SubscriptionStats"),
    "raftq.client.tracing": ("enable_tracing", "process_span"),
    "raftq.client.users": ("AccessKey", "Quota", "SigningKey", "Token"),
    "raftq.federation.blocking": ("FederatedClient",),
    "raftq.federation.client": ("AsyncFederatedClient",),
    "raftq.security.permissions": ("Grant", "User"),
    "raftq.worker": ("Worker",),
}
_PLACES = {name: module for module, names in _MODULES.items() for name in names}


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    # All names that no other module gives are errors.
    value = getattr(import_module(_PLACES.get(name, "raftq.errors")), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
