"""Sends the requests for which the client has no public call, with its routing, retries and timeouts.

They include the lookup of the first message that was sent with a dedup id, which publishes no duplicate, and the reads
and writes of the cluster's records of schedules. They raise `RaftqError`.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from raftq.base import levels
from raftq.base.batch import dedup_hash
from raftq.base.levels import Rule
from raftq.base.message_outcomes import MessageOutcome
from raftq.base.placement.partitioner import partition_for
from raftq.base.schedule_records import ScheduleRecord
from raftq.base.wire import operations as ops
from raftq.client.administration import older_clusters
from raftq.client.administration.chosen_messages import MessageChange, NamedMessage, QueuePosition
from raftq.client.administration.queue_admin import list_known_queues
from raftq.client.administration.queue_listings import QueueStats, list_names, list_stats, with_dead_letter_depth
from raftq.client.administration.subscription_changes import changed_filter
from raftq.client.client import BaseClient
from raftq.client.lifetime import announce_outages
from raftq.client.options import read_queue_options
from raftq.client.results import Listing, QueueSummary
from raftq.client.transport.routing import Router, fetch_pages
from raftq.errors import Busy, InvalidArgument, RaftqError

__all__ = [
    "BaseClient",
    "ControlRequests",
    "announce_outages",
    "find_schedule_record",
    "list_schedule_records",
    "put_schedule_record",
]

_encode: Final = msgspec.json.encode
_decode: Final = partial(msgspec.json.decode, type=ScheduleRecord)


class Original(NamedTuple):
    """The first message with a dedup id."""

    position: QueuePosition
    is_unhandled: bool
    """Whether it was cancelled, has expired or was otherwise removed, if its status no longer shows that."""


async def find_original(
    router: Router, seconds: float, queue: str, *, key: bytes | None, dedup_id: str, compares_key: bool
) -> Original | None:
    """Ask the leader of the partition that a send would choose. Raises: RaftqError."""
    info = await router.queue(queue, seconds)
    partition = partition_for(key or dedup_id.encode(), len(info.groups))
    request = ops.FIND_ORIGINAL(
        name=queue, partition=partition, dedup_hash=dedup_hash(dedup_id.encode()), key=key if compares_key else None
    )
    try:
        reply = await router.call(request, seconds, group=info.groups[partition])
    except InvalidArgument:  # The queue may have been created again, with fewer partitions.
        if (await router.queue(queue, seconds, refresh=True)).id == info.id:
            raise
        return await find_original(router, seconds, queue, key=key, dedup_id=dedup_id, compares_key=compares_key)
    if reply["offset"] is None:
        return None
    return Original(QueuePosition(partition, reply["offset"]), is_unhandled=reply.get("unhandled", False))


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

    async def queue_created_us(self, name: str) -> int:
        """Return the log time at which a queue was created, or 0 if the cluster does not tell."""
        return (await self._router.current_queue(name, self._seconds)).created_us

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


async def list_schedule_records(client: BaseClient[Any]) -> list[ScheduleRecord]:
    """Return the records of the queues that the user may send to or receive from."""
    requests = ControlRequests(client)
    records: list[ScheduleRecord] = []
    has_more = await requests.applies(levels.SCHEDULES)
    while has_more:
        page = await requests.call(ops.LIST_SCHEDULES(after_key=records[-1].key if records else ""))
        records += map(_decode, page["records"])
        has_more = bool(page["records"])
    return records


async def find_schedule_record(requests: ControlRequests, declared: ScheduleRecord) -> ScheduleRecord | None:
    reply = await requests.call(ops.FIND_SCHEDULE(name=declared.queue, declared=_encode(declared)))
    return None if reply["record"] is None else _decode(reply["record"])


async def put_schedule_record(
    requests: ControlRequests, declared: ScheduleRecord, record: ScheduleRecord, *, forget: bool = False
) -> bool:
    """Store the record, and return False if it has changed since it was read."""
    request = ops.PUT_SCHEDULE(name=declared.queue, declared=_encode(declared), record=_encode(record), forget=forget)
    return (await requests.call(request))["is_stored"]
