"""Fetches the names and the statistics of queues, page by page. The functions raise `RaftqError`."""

from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftq.base.wire import operations as ops
from raftq.client.administration.stats import QueueStats, queue_stats_of
from raftq.client.results import Listing, require_complete
from raftq.client.transport.paging import Send
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.routing import Router

_Item = TypeVar("_Item")


async def list_completely(
    router: Router, seconds: float, fetch: Callable[[float], Awaitable[Listing[_Item]]]
) -> Listing[_Item]:
    """Repeat `fetch`, which takes its timeout, until a quorum confirms the listing. Raises NoQuorum after `seconds`."""

    async def attempt(deadline: RetryDeadline) -> Listing[_Item]:
        return require_complete(await fetch(deadline.left()))

    return await router.with_retries(attempt, seconds)


async def list_names(send: Send[ops.QueueNames], request: ops.Call[ops.QueueNames]) -> Listing[str]:
    """Return the requested names in order. The request's `limit` may exceed what one page holds."""
    found: Listing[str] = Listing()
    while limit := min(request["limit"] - len(found), ops.NAMES_MAX):
        after = found[-1] if found else request["after"]
        page = await send(ops.Call(request, after=after, limit=limit))
        found.add_page(page["names"], page)
        if len(page["names"]) < limit:
            break
    return found


async def list_stats(send: Send[ops.Stats], wanted: ops.GetStats, enough: int | None = None) -> Listing[QueueStats]:
    """Return the statistics of the wanted queues by id: all, or at least `enough`."""
    found: Listing[QueueStats] = Listing()
    while True:
        reply = await send(ops.QUEUE_STATS(**wanted))
        found.add_page(map(queue_stats_of, reply["queues"]), reply)
        if reply["next"] is None or (enough is not None and len(found) >= enough):
            return found
        wanted = wanted | {"after": reply["next"]}
