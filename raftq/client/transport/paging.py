"""Fetches all pages of a control operation, such as `status`, from both old and new nodes.

Nodes of earlier releases send the whole response at once, and refuse the paging field `after`.
"""

from collections.abc import Awaitable, Callable
from typing import Any, cast

from raftq.base.wire import operations as ops
from raftq.errors import InvalidArgument

Send = Callable[[ops.Call[ops.Reply]], Awaitable[ops.Reply]]


async def fetch_pages(
    send: Send[ops.Reply], request: ops.Call[ops.Reply], paged: ops.Call[ops.Reply] | None = None
) -> list[ops.Reply]:
    """Return the responses to `request`, in order. Nodes that page are sent `paged` instead, if given."""
    pages: list[ops.Reply] = []
    after: int | None = -1
    while after is not None:
        try:
            page = await send(ops.Call(paged or request, after=after))
        except InvalidArgument:
            # An older node refuses `after`. Any other cause is raised again here.
            return [await send(request)]
        pages.append(page)
        after = cast("dict[str, Any]", page).pop("next", None)
    return pages


async def fetch_status(send: Send[ops.Status]) -> ops.Status:
    """Fetch and merge all pages of the status. It is one node's view, so start over if the node changes."""
    while True:
        status, *rest = await fetch_pages(send, ops.STATUS())
        if all(page["node"] == status["node"] for page in rest):
            for page in rest:
                status["groups"] += page["groups"]
                status["placement"] += page["placement"]
                status["changing"] += page["changing"]
                status["dead_groups"] += page["dead_groups"]
            return status
