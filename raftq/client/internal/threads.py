"""Calls the asynchronous client from other threads, as the blocking client does."""

from raftq.client.blocking.bridge import Bridge, process_lock
from raftq.client.blocking.client import BaseBlockingClient
from raftq.client.blocking.lone_sends import DirectSendPolicy
from raftq.client.blocking.message import Settlement, nack_async, watching_settlement
from raftq.client.transport.own_loop import refuse_deadlock

__all__ = [
    "BaseBlockingClient",
    "Bridge",
    "DirectSendPolicy",
    "Settlement",
    "nack_async",
    "process_lock",
    "refuse_deadlock",
    "watching_settlement",
]
