"""Tells a client whether a quota limits what its own user may store."""

from typing import Any

from raftq.base.wire import operations as ops
from raftq.client.internal.requests import BaseClient, ControlRequests


async def has_storage_quota(client: BaseClient[Any]) -> bool:
    """Return whether the client's user has a storage quota. Raises: RaftqError."""
    caller = await ControlRequests(client).call(ops.WHOAMI())
    return caller["has_storage_quota"]
