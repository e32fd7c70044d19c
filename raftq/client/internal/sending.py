"""Checks, sizes and identifies messages as the producer does, for code that prepares or groups its own sends."""

from collections.abc import Mapping
from typing import Any

from raftq.client.encryption import OVERHEAD_BYTES
from raftq.client.options import read_options
from raftq.client.producing.direct import OneMessage
from raftq.client.producing.encoding import checked_headers, checked_key
from raftq.client.producing.many import fixed_partition
from raftq.client.producing.outgoing import BATCH_BYTES, BATCH_SHARE, SentBatch, full_at
from raftq.client.producing.receipts import receipt_at

__all__ = [
    "BATCH_BYTES",
    "BATCH_SHARE",
    "OneMessage",
    "SentBatch",
    "check_send",
    "fixed_partition",
    "full_at",
    "receipt_at",
    "size_in_batch",
]


def check_send(
    *, key: object = None, headers: object = None, options: Mapping[str, Any] | None = None, now_us: int = 0
) -> None:
    """Refuse now the arguments that a send at the wall-clock time `now_us` would refuse. Raises: InvalidArgument."""
    if options is not None:
        read_options(options, now_us)
    checked_key(key)
    if headers is not None:
        checked_headers(headers)


def size_in_batch(body: bytes, key: bytes | None, headers: Mapping[str, Any] | None) -> int:
    """Return a message's size in a batch, if the client encrypts it. Raises: InvalidArgument for bad headers."""
    return len(body) + OVERHEAD_BYTES + len(key or b"") + len(checked_headers(headers))
