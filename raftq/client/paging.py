"""Fetches all pages of an operation that earlier releases answer in one piece."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from raftq.errors import InvalidArgument

Map = dict[str, Any]
Call = Callable[[Map], Awaitable[Map]]

_GROUP_LISTS: Final = ("groups", "placement", "changing", "dead_groups")


async def fetch_pages(call: Call, request: Map, **paging_fields: Any) -> list[Map]:
    """The responses to `request`, in order. Only nodes that page are sent `paging_fields`."""
    pages: list[Map] = []
    after: int | None = -1
    while after is not None:
        try:
            page = await call(request | paging_fields | {"after": after})
        except InvalidArgument:
            # An older node refuses `after`. Any other cause is raised again here.
            return [await call(request)]
        pages.append(page)
        after = page.pop("next", None)
    return pages


async def fetch_status(call: Call) -> Map:
    """The whole status. It is one node's view, so start over if another node takes over."""
    while True:
        status, *rest = await fetch_pages(call, {"do": "status"})
        if all(page["node"] == status["node"] for page in rest):
            for page in rest:
                for name in _GROUP_LISTS:
                    status[name] += page[name]
            return status
