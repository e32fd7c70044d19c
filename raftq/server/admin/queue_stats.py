"""The `queue_stats` operation: one page of queues per request, so that no node stalls."""

from functools import partial
from typing import Final, cast

import msgspec

from raftq import levels
from raftq.errors import Busy, RaftqError
from raftq.ids import METADATA_GROUP, GroupId, Partition, QueueId
from raftq.metadata import Queue
from raftq.queue.machine import QueueMachine
from raftq.server.admin.fan_out import send_each
from raftq.server.admin.paging import PAGE_SUBSCRIPTIONS, take_page
from raftq.server.admin.queues import visible_queues
from raftq.server.context import NodeContext
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.hosted import numbers_in
from raftq.server.stats.presence import NodeStats
from raftq.server.stats.queues import ConsumerCounts, QueueSample, sample_queue
from raftq.wire import operations as ops
from raftq.wire.errors import WireError

PAGE_PARTITIONS: Final = 200
SOURCES_MAX: Final = 20
GROUP_COST_MAX: Final = 500
"""A group that reaches this `QueueSample.cost` responds with fewer queues, which shortens the page."""
_OUTDATED_TRIES: Final = 20
_OUTDATED_PAUSE_SECONDS: Final = 0.025
"""How long to wait for this node's metadata after a group reported that a partition has left it."""


class QueueStatsOperation:
    """Collects statistics from the group leaders. Groups without a leader are left out."""

    def __init__(
        self, context: NodeContext, router: Router, operations: Operations, stats: NodeStats
    ) -> None:
        self._context = context
        self._router = router
        self._stats = stats
        operations.register(ops.QUEUE_STATS, self._queue_stats)
        operations.register(ops.GROUP_STATS, self._group_stats)

    def _page(self, request: Request, fields: ops.GetStats) -> tuple[list[Queue], bool]:
        """The requested queues, and whether more follow."""
        if (name := fields.get("name")) is not None:
            return [self._context.metadata.queue(name)], False
        page: list[Queue] = []
        partitions, after = 0, fields.get("after") or 0
        for queue in visible_queues(self._router.metadata(), request):
            if queue.queue > after:
                if partitions >= PAGE_PARTITIONS:
                    return page, True
                page.append(queue)
                partitions += len(queue.groups)
        return page, False

    def _queue_stats(self, request: Request[ops.Stats], fields: ops.GetStats) -> None:
        self._collect(request, fields, _OUTDATED_TRIES)

    def _collect_again(self, request: Request[ops.Stats], fields: ops.GetStats, tries: int) -> None:
        try:
            if not self._context.stopped:
                self._collect(request, fields, tries)
        except RaftqError as error:
            request.fail(error)

    def _parts(self, page: list[Queue]) -> list[ops.Call[ops.Samples]]:
        by_group: dict[GroupId, list[Queue]] = {}
        for queue in page:
            for group in dict.fromkeys(queue.groups):
                by_group.setdefault(group, []).append(queue)
        parts = []
        for group, queues in by_group.items():
            fields = ops.GetSamples(group=group, queues=[each.queue for each in queues])
            if levels.PARTITION_MOVES.at(self._router.metadata().level):
                fields["partitions"] = [numbers_in(each, group) for each in queues]
            parts.append(ops.GROUP_STATS(**fields))
        return parts

    def _collect(self, request: Request[ops.Stats], fields: ops.GetStats, tries: int) -> None:
        page, has_more = self._page(request, fields)
        parts, is_outdated = self._parts(page), False
        samples = {queue.queue: QueueSample() for queue in page}
        pending, silent = len(parts), set[GroupId]()

        def received(position: int, reply: ops.Samples | WireError) -> None:
            nonlocal page, has_more, pending, is_outdated
            if isinstance(reply, dict):
                is_outdated |= reply.get("outdated", False)
                ids = parts[position]["queues"]
                found = msgspec.convert(reply["queues"], list[QueueSample])
                for number, sample in zip(ids, found, strict=False):
                    samples[number].add(sample)
                if len(found) < len(ids):
                    page, has_more = [each for each in page if each.queue < ids[len(found)]], True
            else:
                silent.add(parts[position]["group"])
            pending -= 1
            if not pending and is_outdated and tries:
                again = partial(self._collect_again, request, fields, tries - 1)
                self._context.loop.call_later(_OUTDATED_PAUSE_SECONDS, again)
            elif not pending and is_outdated and self._router.leading(METADATA_GROUP) is None:
                request.fail(Busy("a partition has moved, and this node does not know where yet"))
            elif not pending:
                kept = take_page(
                    page, lambda each: len(samples[each.queue].subscriptions), PAGE_SUBSCRIPTIONS
                )
                cursor = kept[-1].queue if has_more or len(kept) < len(page) else None
                request.answer_map(
                    {"queues": self._rows(request, kept, samples, silent), "next": cursor}
                )

        if not parts:
            request.answer_map({"queues": [], "next": None})
        send_each(self._router, parts, received)

    def _rows(
        self,
        request: Request,
        page: list[Queue],
        samples: dict[QueueId, QueueSample],
        silent: set[GroupId],
    ) -> list[ops.NamedSample]:
        up = {self._context.config.name, *self._context.host.links.up()}
        consumers = ConsumerCounts(self._stats.rows(), up)
        sources: dict[str, list[str]] = {queue.name: [] for queue in page}
        for each in self._router.metadata().queues():
            target = each.config.get("dead_letter_queue", "")
            if target in sources and request.principal.sees(each.name):
                sources[target].append(each.name)
        rows: list[ops.NamedSample] = []
        now = self._context.environment.clock.wall()
        for queue in page:
            sample = samples[queue.queue]
            consumers.fill(queue.queue, sample)
            missing = max(len(queue.groups) - sample.partitions, 0)
            backup = self._context.metadata.restoring_from(queue)
            is_closed = backup or queue.state in {"creating", "deleting"}
            if is_closed and silent.isdisjoint(queue.groups):
                missing = 0  # Partitions that are not open yet, or no longer, hold no messages.
            row = {
                **msgspec.to_builtins(sample),
                "name": queue.name,
                "partitions": len(queue.groups),
                "unavailable_partitions": missing,
                "id": queue.queue,
                "dead_letter_queue": queue.config.get("dead_letter_queue") or None,
                "dead_letter_sources": sorted(sources[queue.name])[:SOURCES_MAX],
            }
            rows.append(cast("ops.NamedSample", row))
            if lag := self._context.metadata.standby_fields(queue, now):
                rows[-1]["standby_lag_us"] = lag["standby_lag_us"]
            if backup:
                rows[-1]["restoring_from"] = backup
        return rows

    def _group_stats(self, request: Request[ops.Samples], fields: ops.GetSamples) -> None:
        group = self._router.lead_or_forward(request, fields["group"])
        if group is None:
            return
        machine, stats = group.machine, self._stats
        assert isinstance(machine, QueueMachine)
        samples, cost, is_outdated = [], 0, False
        for position, queue in enumerate(fields["queues"]):
            numbers = fields["partitions"][position] if "partitions" in fields else None
            sample = sample_queue(group, queue, numbers, stats.lease_activity, stats.counts)
            is_restoring = queue in self._context.metadata.restoring
            if numbers and sample.partitions < len(numbers) and not is_restoring:
                errors = (machine.unavailable(queue, Partition(each)) for each in numbers)
                is_outdated |= any(isinstance(each, Busy) for each in errors)
            samples.append(sample)
            cost += sample.cost
            if cost >= GROUP_COST_MAX:
                break
        reply = ops.Samples(queues=msgspec.to_builtins(samples))
        request.answer_map(reply | {"outdated": True} if is_outdated else reply)
