"""Calls the asynchronous client from other threads, as the blocking client does."""

from raftq.client.blocking.bridge import Bridge
from raftq.client.blocking.message import Settlement, nack_async
from raftq.client.internal.client_thread import ClientThread

__all__ = ["Bridge", "ClientThread", "Settlement", "nack_async"]
