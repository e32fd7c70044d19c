"""Reads stored batches within a budget of memory, without a consumer."""

from raftq.client.reading.absent import AbsentOffsets
from raftq.client.reading.budget import ReadAllowance, make_room, read_allowance
from raftq.client.reading.partition import PartitionReader, ReaderStart, UnpackSettings, reader_target
from raftq.client.reading.requests import READ_BYTES, QueueReads

__all__ = [
    "READ_BYTES",
    "AbsentOffsets",
    "PartitionReader",
    "QueueReads",
    "ReadAllowance",
    "ReaderStart",
    "UnpackSettings",
    "make_room",
    "read_allowance",
    "reader_target",
]
