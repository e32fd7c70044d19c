"""Calls the asynchronous client from other threads, as the blocking client does."""

from raftq.client.blocking.bridge import Bridge
from raftq.client.blocking.client_thread import ClientThread
from raftq.client.blocking.message import Settlement, nack_async
from raftq.client.transport.own_loop import refuse_deadlock

__all__ = ["Bridge", "ClientThread", "Settlement", "nack_async", "refuse_deadlock"]
