"""Tells a client whether a quota limits what its own user may store."""

from typing import Any

from raftq.base.wire import operations as ops
from raftq.client.internal.requests import BaseClient, ControlRequests


async def may_have_storage_quota(client: BaseClient[Any]) -> bool:
    """Return whether the client's user may have a storage quota. Raises: RaftqError.

    An older node does not say, so there it is True for any user of a secured cluster.
    """
    caller = await ControlRequests(client).call(ops.WHOAMI())
    return caller.get("has_storage_quota", caller["name"] is not None)
