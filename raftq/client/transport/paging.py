"""Fetches all pages of a control operation, such as `status`."""

from collections.abc import Awaitable, Callable
from typing import Any, cast

from raftq.base.wire import operations as ops

Send = Callable[[ops.Call[ops.Reply]], Awaitable[ops.Reply]]


async def fetch_pages(send: Send[ops.Reply], request: ops.Call[ops.Reply]) -> list[ops.Reply]:
    """Return the responses to `request`, in order."""
    pages: list[ops.Reply] = []
    after: int | None = -1
    while after is not None:
        page = await send(ops.Call(request, after=after))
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
