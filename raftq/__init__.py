"""raftq: a Raft-replicated log store with a queue layer. This module exports the public names.

Each name is imported on first use, so the command line starts without loading the client.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raftq.version import VERSION as __version__  # noqa: N811 - the name that Python gives it.

if TYPE_CHECKING:
    from raftq.base.security.permissions import Grant, User
    from raftq.client.administration.queue_listings import QueueStats, SubscriptionStats
    from raftq.client.administration.user_admin import AccessKey, Quota, SigningKey, Token
    from raftq.client.api import QueueClient, QueueConsumer, QueueProducer
    from raftq.client.blocking import (
        BlockingConsumer,
        BlockingMessage,
        BlockingPendingReceipt,
        BlockingProducer,
        BlockingReader,
        BlockingTransaction,
        Client,
    )
    from raftq.client.client import AsyncClient
    from raftq.client.consuming.consumer import Consumer
    from raftq.client.consuming.delivery_leases import Lease
    from raftq.client.message import DeliveryReceipt, Message
    from raftq.client.producing.producer import Producer
    from raftq.client.producing.receipts import PendingReceipt, Receipt, Receipts
    from raftq.client.reading.by_key import KeyHistory
    from raftq.client.reading.reader import Reader
    from raftq.client.results import (
        Attempt,
        ChangedMessages,
        ConsumerInfo,
        DeadLetter,
        DeletedData,
        KeyBacklog,
        Lag,
        MessageStatus,
        Outlook,
        PartitionDescription,
        QueueDescription,
        QueueSummary,
        Reason,
        Redriven,
        SeekResult,
        SubscriptionCounts,
        SubscriptionUpdate,
    )
    from raftq.client.tracing import enable_tracing, process_span
    from raftq.client.transactions.transaction import Transaction
    from raftq.errors import (
        AccessDenied,
        AuthenticationFailed,
        Busy,
        CertificateExpired,
        ClusterMismatch,
        Conflict,
        ConnectionFailed,
        Corrupted,
        CredentialsExpired,
        CrossGroupTransaction,
        InvalidArgument,
        InvalidCall,
        InvalidQueueName,
        JobFailed,
        JobNotFound,
        MessageTooLarge,
        MomentOutOfRange,
        MoveFailed,
        NoQuorum,
        NotInstalled,
        OffsetOutOfRange,
        ProducerFenced,
        ProtocolError,
        QueueExists,
        QueueFull,
        QueueInStandby,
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
    from raftq.federation.blocking import BlockingFederatedConsumer, BlockingFederatedProducer, FederatedClient
    from raftq.federation.client import AsyncFederatedClient
    from raftq.federation.federated_consumer import FederatedConsumer
    from raftq.federation.federated_producer import FederatedProducer
    from raftq.federation.federated_queues import FederatedDeadLetter, FederatedDescription, FederatedQueue
    from raftq.federation.message import BlockingFederatedMessage, FederatedMessage
    from raftq.federation.sending import FederatedReceipt, FederatedReceipts
    from raftq.worker import Schedule, Worker

__all__ = [
    "AccessDenied",
    "AccessKey",
    "AsyncClient",
    "AsyncFederatedClient",
    "Attempt",
    "AuthenticationFailed",
    "BlockingConsumer",
    "BlockingFederatedConsumer",
    "BlockingFederatedMessage",
    "BlockingFederatedProducer",
    "BlockingMessage",
    "BlockingPendingReceipt",
    "BlockingProducer",
    "BlockingReader",
    "BlockingTransaction",
    "Busy",
    "CertificateExpired",
    "ChangedMessages",
    "Client",
    "ClusterMismatch",
    "Conflict",
    "ConnectionFailed",
    "Consumer",
    "ConsumerInfo",
    "Corrupted",
    "CredentialsExpired",
    "CrossGroupTransaction",
    "DeadLetter",
    "DeletedData",
    "DeliveryReceipt",
    "FederatedClient",
    "FederatedConsumer",
    "FederatedDeadLetter",
    "FederatedDescription",
    "FederatedMessage",
    "FederatedProducer",
    "FederatedQueue",
    "FederatedReceipt",
    "FederatedReceipts",
    "Grant",
    "InvalidArgument",
    "InvalidCall",
    "InvalidQueueName",
    "JobFailed",
    "JobNotFound",
    "KeyBacklog",
    "KeyHistory",
    "Lag",
    "Lease",
    "Message",
    "MessageStatus",
    "MessageTooLarge",
    "MomentOutOfRange",
    "MoveFailed",
    "NoQuorum",
    "NotInstalled",
    "OffsetOutOfRange",
    "Outlook",
    "PartitionDescription",
    "PendingReceipt",
    "Producer",
    "ProducerFenced",
    "ProtocolError",
    "QueueClient",
    "QueueConsumer",
    "QueueDescription",
    "QueueExists",
    "QueueFull",
    "QueueInStandby",
    "QueueNotEmpty",
    "QueueNotFound",
    "QueueProducer",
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
    "Schedule",
    "SeekResult",
    "SequenceGap",
    "SessionExpired",
    "SigningKey",
    "StaleReceipt",
    "StorageFull",
    "SubscriptionCounts",
    "SubscriptionStats",
    "SubscriptionUpdate",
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
    "client.administration.queue_listings": "QueueStats SubscriptionStats",
    "client.administration.user_admin": "AccessKey Quota SigningKey Token",
    "client.api": "QueueClient QueueConsumer QueueProducer",
    "client.blocking": (
        "BlockingConsumer BlockingMessage BlockingPendingReceipt BlockingProducer BlockingReader "
        "BlockingTransaction Client"
    ),
    "client.client": "AsyncClient",
    "client.consuming.consumer": "Consumer",
    "client.consuming.delivery_leases": "Lease",
    "client.reading.reader": "Reader",
    "client.message": "DeliveryReceipt Message",
    "client.producing.producer": "Producer",
    "client.producing.receipts": "PendingReceipt Receipt Receipts",
    "client.reading.by_key": "KeyHistory",
    "client.results": (
        "ChangedMessages ConsumerInfo "
        "Attempt DeadLetter DeletedData KeyBacklog Lag MessageStatus Outlook PartitionDescription QueueDescription "
        "QueueSummary Reason Redriven SeekResult SubscriptionCounts SubscriptionUpdate"
    ),
    "client.tracing": "enable_tracing process_span",
    "client.transactions.transaction": "Transaction",
    "federation.blocking": "BlockingFederatedConsumer BlockingFederatedProducer FederatedClient",
    "federation.client": "AsyncFederatedClient",
    "federation.federated_consumer": "FederatedConsumer",
    "federation.message": "BlockingFederatedMessage FederatedMessage",
    "federation.federated_producer": "FederatedProducer",
    "federation.federated_queues": "FederatedDeadLetter FederatedDescription FederatedQueue",
    "federation.sending": "FederatedReceipt FederatedReceipts",
    "base.security.permissions": "Grant User",
    "worker": "Schedule Worker",
}
_MODULE_OF = {name: module for module, names in _MODULES.items() for name in names.split()}


if not TYPE_CHECKING:  # A type checker that saw this would accept any misspelt name.

    def __getattr__(name: str) -> object:
        # The manual uses these modules after only `import raftq`.
        if name in {"client", "errors", "worker"}:
            return import_module(f"raftq.{name}")
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        # Every name that `_MODULES` omits is an error class.
        value = getattr(import_module(f"raftq.{_MODULE_OF.get(name, 'errors')}"), name)
        globals()[name] = value
        return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
