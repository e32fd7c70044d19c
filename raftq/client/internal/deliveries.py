"""Schedules and settles received messages, for code that runs handlers in its own threads or processes."""

from raftq.client.consuming.confirmations import record_losses
from raftq.client.consuming.feed import ConsumerFeed
from raftq.client.consuming.leases import LeaseResult, LeaseSource, origin_of
from raftq.client.consuming.message_copies import DeliveryWatch
from raftq.client.consuming.reconnect import Reconnector
from raftq.client.consuming.scheduler import MessageScheduler, share_readers
from raftq.client.consuming.settle import check_nack

__all__ = [
    "ConsumerFeed",
    "DeliveryWatch",
    "LeaseResult",
    "LeaseSource",
    "MessageScheduler",
    "Reconnector",
    "check_nack",
    "origin_of",
    "record_losses",
    "share_readers",
]
