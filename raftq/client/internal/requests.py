"""Sends the requests for which the client has no public call, with its routing, retries and timeouts."""

from collections.abc import Awaitable, Callable
from typing import Any

from raftq.base.levels import Rule
from raftq.base.message_outcomes import MessageOutcome
from raftq.base.wire import operations as ops
from raftq.client.administration import older_clusters
from raftq.client.administration.chosen_messages import MessageChange
from raftq.client.administration.filter_changes import changed_filter
from raftq.client.administration.listings import list_names, list_stats
from raftq.client.administration.positions import NamedMessage
from raftq.client.administration.queues import list_known_queues
from raftq.client.administration.stats import QueueStats, with_dead_letter_depth
from raftq.client.client import BaseClient
from raftq.client.internal.originals import Original, find_original
from raftq.client.lifetime import announce_outages
from raftq.client.options import read_queue_options
from raftq.client.results import Listing, QueueSummary
from raftq.client.transport.paging import fetch_pages
from raftq.client.transport.routing import Router
from raftq.errors import Busy, InvalidArgument, RaftqError

__all__ = ["BaseClient", "ControlRequests", "announce_outages"]


def router_of(client: BaseClient[Any]) -> Router:
    """Return the client's router, which only this package may hold. A forked child has another one."""
    return client._router  # noqa: SLF001 - a part of the client, outside its public API.


class ControlRequests:
    """Sends CONTROL requests to a client's cluster. Each is retried for `seconds`, by default the client's timeout.

    The methods raise `RaftqError`.
    """

    def __init__(self, client: BaseClient[Any], seconds: float | None = None) -> None:
        self._router = router_of(client)
        self._seconds = client.timeout if seconds is None else seconds

    async def call(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        """Send a repeatable request to any node."""
        return await self._router.call(request, self._seconds)

    async def call_in_pages(self, request: ops.Call[ops.Reply]) -> list[ops.Reply]:
        """Like `call`, for a reply that has pages."""
        return await fetch_pages(self.call, request)

    async def applies(self, rule: Rule) -> bool:
        """Return whether the cluster has the feature level of the rule."""
        back_off = self.start_retries()
        while (level := (await self.call(ops.STATUS(after=-1)))["feature_level"]) is None:
            await back_off(Busy("the node does not know the cluster's feature level yet"))
        return rule.at(level)

    def start_retries(self) -> Callable[[RaftqError], Awaitable[None]]:
        """Return a function that backs off after an error, and raises it once the time from now on is spent."""
        return self._router.deadline(self._seconds).after

    async def current_queue_id(self, name: str) -> int:
        """Look a queue up with a quorum, and never in the cache."""
        return (await self._router.current_queue(name, self._seconds)).id

    async def raise_options(self, name: str, options: dict[str, Any]) -> None:
        """Apply those of the `RAISABLE_OPTIONS` that exceed the queue's, also if another process raises them too."""
        try:
            await self.call(ops.UPDATE_QUEUE(name=name, config=options, only_raise=True))
        except InvalidArgument as error:
            if "has no field 'only_raise'" not in str(error):
                raise
            # A node of the last release cannot compare, so only the caller's look at the queue protects it.
            await self.call(ops.UPDATE_QUEUE(name=name, config=options))
        self._router.forget(name)

    async def update_with_labels(self, name: str, options: dict[str, Any], labels: dict[str, str | None]) -> None:
        """Change options and labels, also reserved ones, in one step. None removes a label."""
        with older_clusters.explaining_newer_options():
            config = read_queue_options(options) | {"labels": labels}
            await older_clusters.update_merging_labels(self._router, name, config, self._seconds)
        self._router.forget(name)

    async def change_message(
        self,
        operation: ops.Operation[..., Any, ops.MessageOutcomes],
        name: str,
        subscription: str,
        message: NamedMessage,
        *,
        queue_id: int,
    ) -> MessageOutcome:
        """Skip or redeliver a message, but only in the queue with this id."""
        change = MessageChange(self._router, self._seconds, operation, name, subscription)
        return (await change.run([message], queue_id)).outcomes[0]

    async def known_queues(self) -> Listing[QueueSummary]:
        """Return the queues that a node knows of. Unlike `list_queues`, it marks a list that may not be complete."""
        return await list_known_queues(self._router, self._seconds)

    async def known_stats(self) -> Listing[QueueStats]:
        """Return what `AsyncClient.queue_stats()` does, but mark a list that may not be complete."""
        found = await list_stats(self.call, {})
        known = {queue.name: queue for queue in found}
        found[:] = [with_dead_letter_depth(known[name], known) for name in sorted(known)]
        return found

    async def queue_names(self, wanted: ops.GetNames) -> Listing[str]:
        """Return the wanted names in order."""
        return await list_names(self.call, ops.QUEUE_NAMES(**wanted))

    async def queue_stats(self, wanted: ops.GetStats, enough: int | None = None) -> Listing[QueueStats]:
        """Return the statistics of the wanted queues by id: all, or at least `enough`."""
        return await list_stats(self.call, wanted, enough)

    async def changed_filter(self, queue: str, subscription: str, partition: int) -> ops.PartitionFilter | None:
        """Return the subscription's filters in a partition, if its filter has ever been changed."""
        return await changed_filter(self._router, queue, subscription, partition, self._seconds)

    async def find_original(
        self, queue: str, *, key: bytes | None, dedup_id: str, compares_key: bool = False
    ) -> Original | None:
        """Return the message that one with this key and id would duplicate.

        With `compares_key`, it counts only if it is known to have the same key.
        """
        return await find_original(
            self._router, self._seconds, queue, key=key, dedup_id=dedup_id, compares_key=compares_key
        )
