"""Schedules, watches and leases deliveries, for code whose handlers run in its own threads, processes or clients."""

from raftq.client.consuming.delivery_leases import LeaseResult, LeaseSource, origin_of
from raftq.client.consuming.feed import ConsumerFeed
from raftq.client.consuming.scheduler import MessageScheduler, share_readers
from raftq.client.internal.message_copies import DeliveryWatch
from raftq.client.transport.retry import Reconnector

__all__ = [
    "ConsumerFeed",
    "DeliveryWatch",
    "LeaseResult",
    "LeaseSource",
    "MessageScheduler",
    "Reconnector",
    "origin_of",
    "share_readers",
]
