"""Raises options of a queue without the risk of lowering one that another process has just raised further."""

from typing import Any

from raftq.base.wire import operations as ops
from raftq.client.internal.requests import BaseClient, router_of
from raftq.errors import InvalidArgument

__all__ = ["raise_options"]


async def raise_options(client: BaseClient[Any], name: str, options: dict[str, Any]) -> None:
    """Apply those of the `RAISABLE_OPTIONS` that exceed the queue's. Raises: RaftqError."""
    router = router_of(client)
    try:
        await router.call(ops.UPDATE_QUEUE(name=name, config=options, only_raise=True), client.timeout)
    except InvalidArgument as error:
        if "has no field 'only_raise'" not in str(error):
            raise
        # A node of the last release cannot compare, so only the caller's look at the queue protects it.
        await router.call(ops.UPDATE_QUEUE(name=name, config=options), client.timeout)
    router.forget(name)
