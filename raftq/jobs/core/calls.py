"""Another import path of `raftq.calls.format`."""

from raftq.calls.format import (
    PRIORITY_MAX,
    Call,
    MalformedTask,
    UnknownTask,
    call_id,
    decode,
    encode,
    is_tick,
    level_of,
    scoped_dedup_id,
)

__all__ = [
    "PRIORITY_MAX",
    "Call",
    "MalformedTask",
    "UnknownTask",
    "call_id",
    "decode",
    "encode",
    "is_tick",
    "level_of",
    "scoped_dedup_id",
]
