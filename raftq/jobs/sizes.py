"""Refuses a task's call that is too large for its queue before it is sent, as in a batch, a flow or a test."""

from collections.abc import Mapping
from typing import Any, Final

from raftq.client.internal.settings import OVERHEAD_BYTES
from raftq.jobs.core.queues import OutgoingCall, check_size
from raftq.jobs.on_failure import check_failure_size

_TOKEN_BYTES: Final = len(',"dedup_id":""') + 32
"""What the dedup id of a unique task adds to its call."""


def check_call_size(outgoing: OutgoingCall, options: Mapping[str, Any]) -> None:
    """Check the call as a queue with these options will get it. Raises: MessageTooLarge."""
    added_bytes = 0
    if outgoing.unique is not None:
        added_bytes += _TOKEN_BYTES
    if options.get("encrypted"):
        added_bytes += OVERHEAD_BYTES
    check_size(outgoing.body, options.get("max_message_bytes"), added_bytes=added_bytes)
    check_failure_size(outgoing, options)
