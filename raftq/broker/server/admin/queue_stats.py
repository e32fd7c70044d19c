"""Serves `queue_stats`: the message counts and rates of many queues, collected from their groups' leaders.

A request returns one page of queues, so that no node stalls.
"""

import asyncio
from contextlib import aclosing
from dataclasses import dataclass
from heapq import nsmallest
from typing import Final, cast

import msgspec

from raftq.base.ids import METADATA_GROUP, GroupId, PartitionNumber, QueueId
from raftq.base.security.permissions import may_see
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Queue
from raftq.broker.presence.status_table import CONSUMERS, fact_key
from raftq.broker.server.admin.queue_operations import visible_after
from raftq.broker.server.admin.reply_pages import PAGE_SUBSCRIPTIONS, take_page
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.consumer_activity import facts_of
from raftq.broker.server.stats.hosted_partitions import numbers_in
from raftq.broker.server.stats.lag import furthest_behind
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.broker.server.stats.queue_samples import ConsumerCounts, QueueSample, sample_queue
from raftq.broker.server.stats.recent_failures import is_failing
from raftq.errors import Busy

PAGE_PARTITIONS: Final = 200
SOURCES_MAX: Final = 20
GROUP_COST_MAX: Final = 500
"""A group that reaches this `QueueSample.cost` responds with fewer queues, which shortens the page."""
_OUTDATED_TRIES: Final = 20
_OUTDATED_PAUSE_SECONDS: Final = 0.025
"""How long to wait for this node's metadata after a group reported that a partition has left it."""


@dataclass
class QueueStatsOperation:
    """Collects statistics from the group leaders. Groups without a leader are left out."""

    stats: NodeStats

    @serves(ops.QUEUE_STATS)
    async def _queue_stats(self, call: ServerCall, fields: ops.GetStats) -> ops.Stats:
        name = fields.get("name")
        freshness = await (call.catch_up() if name is None else call.catch_up_on(name))
        for tries_left in reversed(range(_OUTDATED_TRIES + 1)):
            page, cursor = await _page(call, fields)
            parts = _parts(page)
            replies = await call.cluster.each(parts)
            if not any(isinstance(reply, dict) and reply.get("outdated") for reply in replies):
                break
            if tries_left:
                await asyncio.sleep(_OUTDATED_PAUSE_SECONDS)
            elif call.router.leading(METADATA_GROUP) is None:
                raise Busy("a partition has moved, and this node does not know where yet")
        # A sample has one queue's counts and rates. `silent` are the groups that did not respond.
        samples, silent = {queue.queue: QueueSample() for queue in page}, set[GroupId]()
        consumers = ConsumerCounts(self.stats.rows(), {call.context.config.name, *call.context.host.links.up()})
        for part, reply in zip(parts, replies, strict=True):
            if not isinstance(reply, dict):
                silent.add(part["group"])
                continue
            consumers.add(reply.get("consumers", {}))
            ids, found = part["queues"], msgspec.convert(reply["queues"], list[QueueSample])
            for number, sample in zip(ids, found, strict=False):
                samples[number].add(sample)
            if len(found) < len(ids):
                page = [each for each in page if each.queue < ids[len(found)]]
                cursor = page[-1].queue
        kept = take_page(page, lambda q: samples[q.queue].rows, PAGE_SUBSCRIPTIONS)
        cursor = kept[-1].queue if len(kept) < len(page) else cursor
        return {"queues": self._rows(call, kept, samples, silent, consumers), "next": cursor, **freshness}

    def _rows(
        self,
        call: ServerCall,
        page: list[Queue],
        samples: dict[QueueId, QueueSample],
        silent: set[GroupId],
        consumers: ConsumerCounts,
    ) -> list[ops.NamedSample]:
        rows: list[ops.NamedSample] = []
        now = call.context.environment.clock.wall()
        user = call.request.principal
        for queue in page:
            sample = samples[queue.queue]
            consumers.fill(queue.queue, sample)
            if not may_see(user, queue.name):
                subscriptions = sample.subscriptions.items()
                sample.subscriptions = {name: part for name, part in subscriptions if may_see(user, queue.name, name)}
            sample.cursors = furthest_behind(sample.cursors)
            for part in sample.subscriptions.values():
                if part.is_unused and not any(call.metadata.forwarding_to(queue.name)):
                    part.oldest_age_us = part.lag_messages = 0
                part.is_failing = is_failing(
                    retrying=part.retrying, repeating=part.repeating, died=part.died, settle_rate=part.settle_rate
                )
            missing = max(len(queue.groups) - sample.partitions, 0)
            backup = call.context.metadata.restoring_from(queue)
            is_closed = backup or queue.state in {"creating", "deleting"}
            if is_closed and silent.isdisjoint(queue.groups):
                missing = 0  # Partitions that are not open yet, or no longer, hold no messages.
            sources = (each.name for each in call.metadata.forwarding_to(queue.name))
            row = {
                **msgspec.to_builtins(sample),
                "name": queue.name,
                "partitions": len(queue.groups),
                "unavailable_partitions": missing,
                "id": queue.queue,
                "dead_letter_queue": queue.config.get("dead_letter_queue") or None,
                "dead_letter_sources": nsmallest(SOURCES_MAX, filter(user.sees, sources)),
            }
            rows.append(cast("ops.NamedSample", row))
            if lag := call.context.metadata.standby_fields(queue, now):
                rows[-1]["standby_lag_us"] = lag["standby_lag_us"]
            if backup:
                rows[-1]["restoring_from"] = backup
        return rows

    @serves(ops.GROUP_STATS)
    async def _group_stats(self, call: ServerCall, fields: ops.GetSamples) -> ops.Samples:
        group, machine, stats = call.group, call.machine, self.stats
        samples, cost, is_outdated = [], 0, False
        for position, queue in enumerate(fields["queues"]):
            numbers = fields["partitions"][position] if "partitions" in fields else None
            name = call.context.metadata.name_of(queue) or ""
            sample = sample_queue(group, queue, name, numbers, stats.lease_activity, stats.deaths, stats.counts)
            is_restoring = queue in call.context.metadata.restoring
            if numbers and sample.partitions < len(numbers) and not is_restoring:
                errors = (machine.unavailable(queue, PartitionNumber(each)) for each in numbers)
                is_outdated |= any(isinstance(each, Busy) for each in errors)
            samples.append(sample)
            cost += sample.cost
            if cost >= GROUP_COST_MAX:
                break
        facts = facts_of(stats.receivers(), [group.group])
        sampled = zip(fields["queues"], samples, strict=False)
        keys = (
            fact_key(CONSUMERS, group.group, queue, name) for queue, sample in sampled for name in sample.subscriptions
        )
        consumers = {each: facts[each][:1] for each in keys if each in facts}
        reply = ops.Samples(queues=msgspec.to_builtins(samples), consumers=consumers)
        return reply | {"outdated": True} if is_outdated else reply

    @serves(ops.GROUP_IN_USE)
    async def _group_in_use(self, call: ServerCall, fields: ops.GetInUse) -> ops.InUse:
        machine, after = call.machine, fields["after"]
        queues = await self.stats.in_use.of(call.group.group, machine)
        queues |= machine.queues() & self.stats.counts.queues()
        later = sorted([each for each in queues if each > after])
        return {"queues": later[:PAGE_PARTITIONS], "has_more": len(later) > PAGE_PARTITIONS}


async def _page(call: ServerCall, fields: ops.GetStats) -> tuple[list[Queue], int | None]:
    """The requested queues, and the id after which more may follow."""
    if (name := fields.get("name")) is not None:
        return [call.queue(name)], None
    page: list[Queue] = []
    partitions, after, search = 0, fields.get("after") or 0, fields.get("search", "").lower()
    among, cursor = await _in_use(call, after) if fields.get("in_use") else (None, None)
    async with aclosing(visible_after(call, after, among, search)) as queues:
        async for queue in queues:
            if partitions >= PAGE_PARTITIONS:
                return page, page[-1].queue
            page.append(queue)
            partitions += len(queue.groups)
    return page, cursor


async def _in_use(call: ServerCall, after: int) -> tuple[list[Queue], int | None]:
    """The next queues in use, and the id up to which those are all, unless that is the end.

    Raises: Busy.
    """
    groups = [each.group for each in call.metadata.groups() if each.group != METADATA_GROUP]
    replies = await call.cluster.each([ops.GROUP_IN_USE(group=g, after=after) for g in groups])
    ids, ends = set[QueueId](), []
    for group, reply in zip(groups, replies, strict=True):
        if not isinstance(reply, dict):
            raise Busy(f"group {group} did not report its queues; see `raftq cluster status`")
        ids.update(reply["queues"])
        ends += reply["queues"][-1:] if reply["has_more"] else []
    end = min(ends, default=None)
    found = (call.metadata.queue_by_id(each) for each in sorted(ids) if end is None or each <= end)
    return [each for each in found if each is not None], end


def _parts(page: list[Queue]) -> list[ops.Call[ops.Samples]]:
    in_group: dict[GroupId, list[Queue]] = {}
    for queue in page:
        for group in dict.fromkeys(queue.groups):
            in_group.setdefault(group, []).append(queue)
    return [
        ops.GROUP_STATS(
            group=group, queues=[each.queue for each in queues], partitions=[numbers_in(each, group) for each in queues]
        )
        for group, queues in in_group.items()
    ]
