"""The `queue_stats` operation: one page of queues per request, so that no node stalls."""

from typing import Final

import msgspec

from raftq.ids import GroupId, QueueId
from raftq.metadata import Queue
from raftq.server.admin.fan_out import Map, ask_each
from raftq.server.admin.paging import PAGE_SUBSCRIPTIONS, take_page
from raftq.server.admin.queues import visible_queues
from raftq.server.context import NodeContext
from raftq.server.routing.operations import Operations, Permission
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.presence import NodeStats
from raftq.server.stats.queues import ConsumerCounts, QueueSample, sample_queue
from raftq.wire.errors import WireError

PAGE_PARTITIONS: Final = 200
GROUP_COST_MAX: Final = 500
"""A group that reaches this `QueueSample.cost` responds with fewer queues, which shortens the page."""


class QueueStatsOperation:
    """Collects statistics from the group leaders. Groups without a leader are left out."""

    def __init__(
        self, context: NodeContext, router: Router, operations: Operations, stats: NodeStats
    ) -> None:
        self._context = context
        self._router = router
        self._stats = stats
        operations.register("queue_stats", self._queue_stats, Permission.AUTHENTICATED)
        operations.register("group_stats", self._group_stats, Permission.NODE)

    def _page(self, request: Request, wanted: Map) -> tuple[list[Queue], bool]:
        """The requested queues, and whether more follow."""
        if wanted.get("name") is not None:
            return [self._context.metadata.queue(wanted["name"])], False
        page: list[Queue] = []
        partitions, after = 0, wanted.get("after") or 0
        for queue in visible_queues(self._router.metadata(), request):
            if queue.queue > after:
                if partitions >= PAGE_PARTITIONS:
                    return page, True
                page.append(queue)
                partitions += len(queue.groups)
        return page, False

    def _queue_stats(self, request: Request, wanted: Map) -> None:
        page, has_more = self._page(request, wanted)
        by_group: dict[GroupId, list[QueueId]] = {}
        for queue in page:
            for group in dict.fromkeys(queue.groups):
                by_group.setdefault(group, []).append(queue.queue)
        parts: list[Map] = [
            {"do": "group_stats", "group": group, "queues": ids} for group, ids in by_group.items()
        ]
        samples = {queue.queue: QueueSample() for queue in page}
        pending = len(parts)

        def received(position: int, reply: Map | WireError) -> None:
            nonlocal page, has_more, pending
            if isinstance(reply, dict):
                ids = parts[position]["queues"]
                found = msgspec.convert(reply["queues"], list[QueueSample])
                for number, sample in zip(ids, found, strict=False):
                    samples[number].add(sample)
                if len(found) < len(ids):
                    page, has_more = [each for each in page if each.queue < ids[len(found)]], True
            pending -= 1
            if not pending:
                kept = take_page(
                    page, lambda each: len(samples[each.queue].subscriptions), PAGE_SUBSCRIPTIONS
                )
                cursor = kept[-1].queue if has_more or len(kept) < len(page) else None
                request.answer_map({"queues": self._rows(kept, samples), "next": cursor})

        if not parts:
            request.answer_map({"queues": [], "next": None})
        ask_each(self._router, parts, received)

    def _rows(self, page: list[Queue], samples: dict[QueueId, QueueSample]) -> list[Map]:
        up = {self._context.config.name, *self._context.host.links.up()}
        consumers = ConsumerCounts(self._stats.rows(), up)
        rows = []
        for queue in page:
            sample = samples[queue.queue]
            consumers.fill(queue.queue, sample)
            rows.append(
                {
                    **msgspec.to_builtins(sample),
                    "name": queue.name,
                    "partitions": len(queue.groups),
                    "unavailable_partitions": max(len(queue.groups) - sample.partitions, 0),
                }
            )
        return rows

    def _group_stats(self, request: Request, wanted: Map) -> None:
        group = self._router.lead_or_forward(request, wanted["group"])
        if group is None:
            return
        samples, cost = [], 0
        for queue in wanted["queues"]:
            samples.append(sample_queue(group, queue, self._stats.counts))
            cost += samples[-1].cost
            if cost >= GROUP_COST_MAX:
                break
        request.answer_map({"queues": msgspec.to_builtins(samples)})
