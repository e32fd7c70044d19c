"""Sizes and identifies batches as the producer does, for code that groups its own sends."""

from raftq.client.producing.direct import OneMessage
from raftq.client.producing.many import fixed_partition
from raftq.client.producing.outgoing import BATCH_BYTES, BATCH_SHARE, SentBatch, full_at, stored_batch
from raftq.client.producing.receipts import receipt_at

__all__ = [
    "BATCH_BYTES",
    "BATCH_SHARE",
    "OneMessage",
    "SentBatch",
    "fixed_partition",
    "full_at",
    "receipt_at",
    "stored_batch",
]
