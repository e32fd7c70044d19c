"""Schedules and settles received messages, for code that runs handlers in its own threads or processes."""

from raftq.client.consuming.confirmations import SettleAttempt, receipts_in, record_losses
from raftq.client.consuming.feed import ConsumerFeed
from raftq.client.consuming.leases import LeaseResult, LeaseSource, origin_of, shared_request_id
from raftq.client.consuming.pace import PrefetchPolicy
from raftq.client.consuming.prefetch import DEFAULT_PREFETCH
from raftq.client.consuming.receive import Receiver
from raftq.client.consuming.reconnect import Reconnector
from raftq.client.consuming.scheduler import ISOLATION_SECONDS, MessageScheduler, must_run_alone, share_readers
from raftq.client.consuming.settle import check_nack, sendable
from raftq.client.losses import ENDED, DeliveryOwner, DeliveryState

__all__ = [
    "DEFAULT_PREFETCH",
    "ENDED",
    "ISOLATION_SECONDS",
    "ConsumerFeed",
    "DeliveryOwner",
    "DeliveryState",
    "LeaseResult",
    "LeaseSource",
    "MessageScheduler",
    "PrefetchPolicy",
    "Receiver",
    "Reconnector",
    "SettleAttempt",
    "check_nack",
    "must_run_alone",
    "origin_of",
    "receipts_in",
    "record_losses",
    "sendable",
    "share_readers",
    "shared_request_id",
]
