"""Looks up the first message that was sent with a dedup id, without publishing a duplicate.

The SQS gateway uses it to tell whether a send to a FIFO queue repeats an earlier one.
"""

from typing import NamedTuple

from raftq import AsyncClient
from raftq.client.internal.requests import ControlRequests


class OriginalPosition(NamedTuple):
    """The position of the first message with a dedup id. Only a federation names the `cluster`."""

    partition: int
    offset: int
    cluster: str | None = None


async def find_original(
    client: AsyncClient, queue: str, *, key: bytes, dedup_id: str, compares_key: bool
) -> OriginalPosition | None:
    """Return the message that one with this key and id would duplicate.

    With `compares_key`, the original counts only if it is known to have the same key.

    Raises: RaftqError.
    """
    found = await ControlRequests(client).find_original(queue, key=key, dedup_id=dedup_id, compares_key=compares_key)
    return None if found is None else OriginalPosition(*found.position)
