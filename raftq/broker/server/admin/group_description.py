"""Serves `group_describe`: one group leader's report on its partitions of a queue.

`describe.py` and `why.py` request it from each of the queue's groups, and merge the reports. The wire field
`outlooks` has the status of each subscription.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.wire import operations as ops
from raftq.broker.presence.facts import CONSUMERS, key
from raftq.broker.queue.administration.queries import PartitionStats, describe_partition
from raftq.broker.queue.config import DROP_OLDEST
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.admin.consumer_list import consumers_in_group
from raftq.broker.server.admin.holders import SubscriptionHolders
from raftq.broker.server.admin.oldest_message import oldest_message
from raftq.broker.server.admin.paging import PAGE_SUBSCRIPTIONS, take_page
from raftq.broker.server.admin.subscription_status import subscription_statuses
from raftq.broker.server.admin.topic_reasons import full_partitions, fullest
from raftq.broker.server.dead_letters.forwarder import DeadLetterForwarder
from raftq.broker.server.deleted_data import add_deleted_data
from raftq.broker.server.erasure import ErasureDriver
from raftq.broker.server.handlers.receive import ReceiveHandler
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.consumers import facts_of
from raftq.broker.server.stats.failures import failures_of
from raftq.broker.server.stats.hosted import check_available, frozen, hosted
from raftq.broker.server.stats.lag import MeasuredLag, add_lags, cursor_lags, furthest_behind
from raftq.broker.server.stats.logs import log_status
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.broker.server.stats.wanted import wanted_rate
from raftq.errors import Busy
from raftq.log.host import Group
from raftq.log.host.history import history_since

_ERRORS_MAX: Final = 8


@dataclass
class GroupDescription:
    """Reports counts from the applied state, and activity from the leader's memory."""

    stats: NodeStats
    receives: ReceiveHandler
    forwarder: DeadLetterForwarder
    erasure: ErasureDriver  # Enforces the deadline for deleted messages to leave the disk.
    name_of: Callable[[QueueId], str | None]

    @serves(ops.GROUP_DESCRIBE)
    async def _group_describe(self, call: ServerCall, fields: ops.DescribeInGroup) -> ops.GroupPart:
        if not fields["partitions"]:
            part: ops.GroupPart = {"partitions": [], "outlooks": {}, "away": call.machine.away(fields["queue"])}
            if (erasure := self._erasure_status(call.group)) is not None:
                part["erasure"] = erasure
            return part
        if "only" in fields:
            return self._one_subscription(call, fields["queue"], fields["partitions"], fields["only"])
        after, only = fields.get("after"), fields.get("subscription")
        numbers = (each for each in fields["partitions"] if after is None or each > after)
        found: Iterable[PartitionStats] = (
            _stats_of(call.machine, fields["queue"], PartitionNumber(each)) for each in numbers
        )
        statuses = {}
        if after is None or after < 0:
            found = list(found)
            statuses = self._statuses(call.group, fields["queue"], found)
        if after is not None:
            found = take_page(found, lambda each: len(each.subscriptions), PAGE_SUBSCRIPTIONS)
        part = {
            "partitions": self._rows(call, list(found)),
            "outlooks": {name: each for name, each in statuses.items() if only in {None, name}},
        }
        filters = {name: each["filter"] for name, each in statuses.items() if "filter" in each}
        if filters:
            part["filters"] = filters
        if policies := {name: each["policy"] for name, each in statuses.items() if "policy" in each}:
            part["policies"] = policies
        part["lags"] = {name: each["lag"] for name, each in statuses.items()}
        return part

    def _one_subscription(self, call: ServerCall, queue: QueueId, numbers: list[int], name: str) -> ops.GroupPart:
        """Report one subscription in detail. It needs no paging: one row for each partition always fits."""
        states = hosted(call.machine, queue, numbers)
        names = {each for partition in states for each in partition.subscriptions}
        narrowed = [describe_partition(partition, only=name) for partition in states]
        for number in sorted(set(numbers) - {partition.number for partition in states}):
            moving = _stats_of(call.machine, queue, PartitionNumber(number))
            names.update(each.name for each in moving.subscriptions)
            narrowed.append(_narrowed(moving, name))
        rows = self._rows(call, narrowed)
        for row in rows:
            row["not_forwarded"] = {k: v for k, v in row["not_forwarded"].items() if k == name}
        statuses = self._statuses(call.group, queue, narrowed)
        group = call.group.group
        if name in statuses and "filter" in statuses[name]:
            rate = sum(wanted_rate(self.stats.counts, partition, name) for partition in states)
            statuses[name]["rates"]["published"] = round(rate, 1)
        now = call.group.raft.log_time()
        # Dead letters that have left for the dead-letter queue.
        forwarded = self.stats.deaths.recent((group, queue, name), now)
        queue_name = self.name_of(queue) or ""
        failures = failures_of(states, name, now, forwarded, queue_name=queue_name)
        holders = SubscriptionHolders(self.stats, call.group, name)
        receivers = [each for each in self.stats.receivers() if each.receives_from((group, queue, name))]
        part: ops.GroupPart = {
            "partitions": rows,
            "outlooks": statuses,
            "subscriptions": sorted(names),
            "consumers": consumers_in_group(holders.counts(states), (each.client.name for each in receivers)),
            "connected": facts_of(receivers, [group]).get(key(CONSUMERS, group, queue, name)),
            "failures": {
                "retrying": failures.retrying,
                "repeating": failures.repeating,
                "died": failures.died,
                "postponed": failures.postponed,
                "errors": failures.errors.most_common(_ERRORS_MAX),
            },
        }
        if oldest := oldest_message(call.group, states, name, queue_name=queue_name, holders=holders):
            part["oldest"] = oldest
        cursors: dict[str, MeasuredLag] = {}
        for partition in states:
            add_lags(cursors, cursor_lags(call.group, partition, queue_name))
        if cursors:
            part["cursors"] = {**furthest_behind(cursors)}
        if full := fullest(full_partitions(states)):
            part["full"] = full
        if name in statuses and (filter_text := statuses[name].get("filter")):
            # Messages that the filter rejects only for a header's type, as "7" for 7.
            self.stats.near_misses.collect(states)
            if miss := self.stats.near_misses.latest(queue, name, filter_text):
                part["near_miss"] = miss._asdict()
        return part

    def _statuses(
        self, group: Group, queue: QueueId, partitions: Iterable[PartitionStats]
    ) -> dict[str, ops.SubscriptionStatus]:
        stats, waiting = self.stats, self.receives.waiting
        return subscription_statuses(
            stats.counts, stats.lease_activity, waiting, group, partitions, self.name_of(queue) or ""
        )

    def _rows(self, call: ServerCall, found: list[PartitionStats]) -> list[ops.PartitionStatus]:
        rows = {stats.partition: self._row(call, stats) for stats in found}
        if since := history_since(call.group.log):  # The earliest time that can be replayed.
            for row in rows.values():
                row["history_since"] = since
        if (erasure := self._erasure_status(call.group)) is not None:
            for row in rows.values():
                row["erasure"] = erasure.copy()
        for partition in hosted(call.machine, found[0].queue, rows) if found else ():
            row = rows[partition.number]
            if partition.config.is_log:
                name = call.context.metadata.name_of(partition.queue) or ""
                row["log"] = log_status(partition, name, call.machine.level)
            if partition.filters.unmatched:
                row["unmatched"] = partition.filters.unmatched
            if partition.config.overflow == DROP_OLDEST:
                _add_free_capacity(row, partition)
            if partition.versions is not None:  # The key index of `index_keys`.
                row["keys"] = len(partition.versions)
            if partition.jumps:
                row["jumps"] = partition.jumps.rows()
            if partition.versions is not None or partition.jumps:
                bounds = partition.bounds
                row["removed"] = bounds.removed_messages + bounds.jumps.skipped_between(bounds.earliest, bounds.end)
            if erasure is not None:
                row["erasure"]["due_since"] = self.erasure.due_since(call.group, partition)
            add_deleted_data(row, call.group, partition)
        return list(rows.values())

    def _erasure_status(self, group: Group) -> ops.ErasureStatus | None:
        erasure = self.erasure.status(group)
        if erasure is None:
            return None
        return {"within_us": erasure.within_us, "erased_before": erasure.erased_before, "blocker": erasure.blocker}

    def _row(self, call: ServerCall, stats: PartitionStats) -> ops.PartitionStatus:
        row: ops.PartitionStatus = {
            "partition": stats.partition,
            "group": call.group.group,
            "leader": call.context.config.name,
            "first_offset": stats.first_offset,
            "next_offset": stats.next_offset,
            "released": stats.released,  # The truncation point.
            "subscriptions": {
                counts.name: {
                    "ready": counts.ready,
                    "in_flight": counts.in_flight,
                    "delayed": counts.delayed,
                    "settled": counts.settled,
                    "dead": counts.dead,
                    "discarded": counts.discarded,
                }
                for counts in stats.subscriptions
            },
            "not_forwarded": self.forwarder.problems(call.group, stats.queue, stats.partition),
        }
        transit = call.machine.transit(stats.queue, stats.partition)
        if transit is not None and transit.standby is None:
            row["moving"] = True
        return row


def _stats_of(machine: QueueMachine, queue: QueueId, number: PartitionNumber) -> PartitionStats:
    """Return a partition's counts, also while a move has frozen it. Raises: Busy, QueueNotFound."""
    if (stats := machine.describe(queue, number)) is not None:
        return stats
    if found := frozen(machine, queue, number):
        return describe_partition(found)
    check_available(machine, queue, [number])
    raise Busy(f"partition {number} is not open in its group yet", retry_after=0.1)


def _add_free_capacity(row: ops.PartitionStatus, partition: Partition) -> None:
    if messages_max := partition.config.messages_share(partition.number):
        row["free_messages"] = max(messages_max - partition.backlog.messages, 0)
    if bytes_max := partition.config.bytes_share(partition.number):
        row["free_bytes"] = max(bytes_max - partition.backlog.message_bytes, 0)


def _narrowed(stats: PartitionStats, name: str) -> PartitionStats:
    kept = [at for at, each in enumerate(stats.subscriptions) if each.name == name]
    return stats._replace(
        subscriptions=tuple(stats.subscriptions[at] for at in kept), statuses=tuple(stats.statuses[at] for at in kept)
    )
