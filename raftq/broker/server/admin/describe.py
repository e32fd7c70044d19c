"""Serves `describe_queue`: merges what the leaders of a queue's groups report (`group_description.py`)."""

from dataclasses import dataclass
from itertools import takewhile

from raftq.base.ids import DEFAULT_SUBSCRIPTION, METADATA_GROUP, PartitionNumber
from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Queue
from raftq.broker.server.admin.moved_erasure import add_groups_of_moves
from raftq.broker.server.admin.paging import PAGE_SUBSCRIPTIONS, take_page
from raftq.broker.server.admin.queues import stored_config
from raftq.broker.server.admin.subscription_status import joined_by_name
from raftq.broker.server.deleted_data import add_pending_erasure
from raftq.broker.server.metadata_view import is_arriving
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.fan_out import by_group
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.lag import MeasuredLag, add_lags
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import QueueNotFound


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
        if after is None:
            return described
        # A group may have cut its rows short, so the page ends at the first gap.
        numbers = takewhile(rows.__contains__, range(after + 1, len(queue.groups)))
        found = map(rows.__getitem__, numbers)
        page = take_page(found, lambda row: len(row["subscriptions"]), PAGE_SUBSCRIPTIONS)
        last = after + len(page)
        following = last if last + 1 < len(queue.groups) else None
        return described | {"partitions": page, "next": following}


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
