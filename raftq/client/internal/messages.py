"""Builds and copies messages, and gives them another way to be acked, as in a handler process."""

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
    "AnyMessage",
    "BaseMessage",
    "BatchSource",
    "NackOptions",
    "Settler",
    "Target",
    "WrapSettler",
    "detach",
    "messages_of",
]
