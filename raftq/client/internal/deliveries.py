"""Schedules and settles received messages, for code that runs handlers in its own threads or processes."""

from raftq.client.consuming.confirmations import SettleAttempt, receipts_in, record_losses
from raftq.client.consuming.feed import ConsumerFeed
from raftq.client.consuming.leases import LeaseResult, LeaseSource, origin_of, shared_request_id
from raftq.client.consuming.pace import PrefetchPolicy
from raftq.client.consuming.prefetch import DEFAULT_PREFETCH
from raftq.client.consuming.receive import Receiver
from raftq.client.consuming.reconnect import Reconnector
from raftq.client.consuming.scheduler import (
    ISOLATION_SECONDS,
    MessageScheduler,
    must_run_alone,
    share_readers,
)
from raftq.client.consuming.settle import check_nack, sendable
from raftq.client.losses import ENDED, DeliveryOwner, DeliveryState
from raftq.client.message import (
    AnyMessage,
    BaseMessage,
    BatchSource,
    NackOptions,
    Settler,
    Target,
    WrapSettler,
    detach,
    messages_of,
)

__all__ = [
    "DEFAULT_PREFETCH",
    "ENDED",
    "ISOLATION_SECONDS",
    "AnyMessage",
    "BaseMessage",
    "BatchSource",
    "ConsumerFeed",
    "DeliveryOwner",
    "DeliveryState",
    "LeaseResult",
    "LeaseSource",
    "MessageScheduler",
    "NackOptions",
    "PrefetchPolicy",
    "Receiver",
    "Reconnector",
    "SettleAttempt",
    "Settler",
    "Target",
    "WrapSettler",
    "check_nack",
    "detach",
    "messages_of",
    "must_run_alone",
    "origin_of",
    "receipts_in",
    "record_losses",
    "sendable",
    "share_readers",
    "shared_request_id",
]
