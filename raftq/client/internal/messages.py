"""Builds and copies messages, and gives them another way to be acked, as in a handler process."""

from raftq.client.message import (
    BaseMessage,
    BatchSource,
    NackOptions,
    Settler,
    Target,
    WrapSettler,
    detach,
)

__all__ = [
    "BaseMessage",
    "BatchSource",
    "NackOptions",
    "Settler",
    "Target",
    "WrapSettler",
    "detach",
]
