"""Builds and copies messages, and gives them another way to be acked, as in a handler process."""

from raftq.client.consuming.settle import check_nack
from raftq.client.internal.message_copies import CopiedSource
from raftq.client.message import BaseMessage, NackOptions, Settler, Target, detach

__all__ = ["BaseMessage", "CopiedSource", "NackOptions", "Settler", "Target", "check_nack", "detach"]
