"""Serves `describe_queue`: merges what the leaders of a queue's groups report (`group_description.py`).

A partition's `erased_before` also covers the other groups that it has moved from or to.

`describe_queue` reports that time: messages that were due for erasure before it have left every disk. But
the group that a partition has left keeps its batches, and the target of an unfinished or cancelled move has
copies of them. A report from the partition's own group alone could be false.

The metadata keeps only a partition's last moves. Where it may have dropped one, all groups are asked: each has a
record of the partitions that have left it, for as long as their queue exists.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import product, takewhile
from typing import Final, NamedTuple

from raftq.base.ids import DEFAULT_SUBSCRIPTION, METADATA_GROUP, GroupId, PartitionNumber, QueueId
from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy
from raftq.base.security.permissions import may_see
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.metadata import MetadataMachine, Queue
from raftq.broker.metadata.queue_history import partitions_lacking_moves
from raftq.broker.metadata.table_rows import OUTSIDE
from raftq.broker.server.admin.group_description import joined_by_name
from raftq.broker.server.admin.queue_operations import stored_config
from raftq.broker.server.admin.reply_pages import PAGE_SUBSCRIPTIONS, take_page
from raftq.broker.server.erasure import add_pending_erasure
from raftq.broker.server.handlers.delivered_batches import shown_name
from raftq.broker.server.metadata_view import is_arriving
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import by_group
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.lag import MeasuredLag, add_lags
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import QueueNotFound

_NO_COUNTS: Final = ops.Counts(ready=0, in_flight=0, delayed=0, settled=0, dead=0, discarded=0)


class _GroupReport(NamedTuple):
    status: ops.ErasureStatus
    away: Sequence[PartitionNumber] | None = None
    """The queue's partitions of which the group may have copies; None if it has not said so."""


async def add_groups_of_moves(call: ServerCall, queue: QueueId, rows: Mapping[int, ops.PartitionStatus]) -> None:
    """Lower `erased_before` in each row that has erasure. A group that fails to respond makes it unknown."""
    erasing = {PartitionNumber(number): row for number, row in rows.items() if "erasure" in row}
    if not erasing:
        return
    recorded = _groups_of_moves(call.metadata, queue)
    possible = recorded | _groups_of_forgotten_moves(call.metadata, queue)
    pairs = sorted((number, group) for number, group in possible if number in erasing)
    pairs = [(number, group) for number, group in pairs if group != erasing[number]["group"]]
    reports = await _reports(call, queue, sorted({group for _, group in pairs}))
    for number, group in pairs:
        status, away = reports[group]
        if (number, group) in recorded or away is None or number in away:
            _lower(erasing[number]["erasure"], status, group)


def _groups_of_moves(metadata: MetadataMachine, queue: QueueId) -> set[tuple[PartitionNumber, GroupId]]:
    """The source and the target of each past or running move, as far as those groups still exist."""
    history = metadata.queue_history.get(queue)
    past = history.moves if history else ()
    running = [part for move in metadata.partition_moves() for part in move.parts if part.queue == queue]
    involved = {(move.partition, group) for move in past for group in (move.source, move.target)}
    involved |= {(part.partition, group) for part in running for group in (part.source, part.target)}
    return {
        (partition, group) for partition, group in involved if group != OUTSIDE and metadata.group(group) is not None
    }


def _groups_of_forgotten_moves(metadata: MetadataMachine, queue: QueueId) -> set[tuple[PartitionNumber, GroupId]]:
    """Every group, for each partition of which the metadata may not have all moves."""
    history = metadata.queue_history.get(queue)
    if history is None:
        return set()
    groups = [each.group for each in metadata.groups() if each.group != METADATA_GROUP]
    return set(product(partitions_lacking_moves(history), groups))


async def _reports(call: ServerCall, queue: QueueId, groups: Sequence[GroupId]) -> dict[GroupId, _GroupReport]:
    reports = dict.fromkeys(groups, _GroupReport(_unknown("it has no leader")))
    reachable = [group for group in groups if call.cluster.can_reach([group])]
    requests = [ops.GROUP_DESCRIBE(group=group, queue=queue, partitions=[]) for group in reachable]
    for group, reply in zip(reachable, await call.cluster.each(requests), strict=True):
        if isinstance(reply, WireError):
            reports[group] = _GroupReport(_unknown("it does not answer"))
        else:
            status = reply.get("erasure", _unknown("none of its nodes has --erase-within"))
            reports[group] = _GroupReport(status, away=reply.get("away"))
    return reports


def _unknown(reason: str) -> ops.ErasureStatus:
    return {"within_us": 0, "erased_before": None, "blocker": reason}


def _lower(own: ops.ErasureStatus, other: ops.ErasureStatus, group: GroupId) -> None:
    if own["erased_before"] is None or other["erased_before"] is None:
        own["erased_before"] = None
    else:
        own["erased_before"] = min(own["erased_before"], other["erased_before"])
    if other["blocker"] and not own["blocker"]:
        own["blocker"] = f"a move has involved group {group}; {other['blocker']}"


@dataclass
class DescribeOperation:
    """Handles `describe_queue`."""

    stats: NodeStats

    @serves(ops.DESCRIBE_QUEUE)
    async def _describe_queue(self, call: ServerCall, fields: ops.Describe) -> ops.Described:
        queue, view = call.queue(fields["name"]), call.context.metadata
        if is_arriving(queue):
            raise QueueNotFound(f"queue {queue.name!r} is still arriving from another cluster")
        after, subscription = fields.get("after"), fields.get("subscription")
        if queue.queue in view.restoring:  # From a backup.
            # Its groups have no state yet. Only the metadata leader is sure that this is still so.
            call.lead(METADATA_GROUP)
            replies = [ops.GroupPart(partitions=_empty_rows(call, queue), outlooks={})]
        else:
            parts = [ops.GROUP_DESCRIBE(**part, after=after, subscription=subscription) for part in by_group(queue)]
            replies = await call.cluster.gather(parts)
        rows = {row["partition"]: row for reply in replies for row in reply["partitions"]}
        # Erasure also counts the copies that moves have left in other groups.
        await add_groups_of_moves(call, queue.queue, rows)
        for row in rows.values():
            add_pending_erasure(row)
        described: ops.Described = {
            "name": queue.name,
            "id": queue.queue,
            "config": stored_config(queue),
            "state": view.state_of(queue),
            # How many partitions messages without a key should use now.
            "open_partitions": self.stats.elastic.open_partitions(queue),
            "partitions": [rows[number] for number in sorted(rows)],
            # The status of each subscription.
            "outlooks": joined_by_name(reply["outlooks"] for reply in replies),
        }
        lags: dict[str, MeasuredLag] = {}
        for reply in replies:
            add_lags(lags, reply.get("lags", {}))
            if "filters" in reply:
                described.setdefault("filters", {}).update(reply["filters"])
            for name, policy in reply.get("policies", {}).items():
                policies = described.setdefault("policies", {})
                policies[name] = max(SubscriptionPolicy(*policy), policies.get(name, NO_POLICY))
        is_unused = all("log" in row and row["log"]["default_is_unused"] for row in rows.values())
        if is_unused and DEFAULT_SUBSCRIPTION in lags and not any(call.metadata.forwarding_to(queue.name)):
            lags[DEFAULT_SUBSCRIPTION] = MeasuredLag()
        if lags and all("lags" in reply for reply in replies):  # A leader of 0.9.0 reports none.
            described["lags"] = {**lags}
        if lag := view.standby_fields(queue, call.context.environment.clock.wall()):
            described["standby_lag_us"] = lag["standby_lag_us"]
        if backup := view.restoring_from(queue):
            described["restoring_from"] = backup
        if not may_see(call.request.principal, queue.name):
            _hide_others(call, described, lists_others=subscription is None)
        if after is None:
            return described
        # A group may have cut its rows short, so the page ends at the first gap.
        numbers = takewhile(rows.__contains__, range(after + 1, len(queue.groups)))
        found = map(rows.__getitem__, numbers)
        page = take_page(found, lambda row: len(row["subscriptions"]), PAGE_SUBSCRIPTIONS)
        last = after + len(page)
        following = last if last + 1 < len(queue.groups) else None
        return described | {"partitions": page, "next": following}


def _hide_others(call: ServerCall, described: ops.Described, *, lists_others: bool) -> None:
    """Remove the subscriptions on which the user has no grant.

    With `lists_others` the partitions still list a stand-in for them, without messages. A consumer would otherwise
    expect no dead letter that was returned to one of them (`client/consuming/foreign_messages.py`).
    """
    user = call.request.principal
    name_of = cache(partial(shown_name, call.context, user, described["name"]))
    is_shown = cache(partial(may_see, user, described["name"]))
    described["outlooks"] = _shown(described["outlooks"], is_shown)
    if "filters" in described:
        described["filters"] = _shown(described["filters"], is_shown)
    if "policies" in described:
        described["policies"] = _shown(described["policies"], is_shown)
    if "lags" in described:
        described["lags"] = _shown(described["lags"], is_shown)
    for row in described["partitions"]:
        listed = dict.fromkeys(map(name_of, row["subscriptions"]), _NO_COUNTS) if lists_others else {}
        row["subscriptions"] = listed | _shown(row["subscriptions"], is_shown)
        row["not_forwarded"] = _shown(row["not_forwarded"], is_shown)
        log = row.get("log")
        if log and "beyond_retention" in log:
            log["beyond_retention"] = _shown(log["beyond_retention"], is_shown)
        if log and "losing" in log:
            log["losing"] = list(filter(is_shown, log["losing"]))


def _shown[Value](by_subscription: Mapping[str, Value], is_shown: Callable[[str], bool]) -> dict[str, Value]:
    return {name: value for name, value in by_subscription.items() if is_shown(name)}


def _empty_rows(call: ServerCall, queue: Queue) -> list[ops.PartitionStatus]:
    return [
        {
            "partition": PartitionNumber(number),
            "group": group,
            "leader": call.router.leader_node(group) or "",
            "first_offset": 0,
            "next_offset": 0,
            "released": 0,  # The truncation point.
            "subscriptions": {},
            "not_forwarded": {},
            "moving": True,
        }
        for number, group in enumerate(queue.groups)
    ]
