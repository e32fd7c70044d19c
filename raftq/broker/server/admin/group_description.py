"""Serves `group_describe`: one group leader's report on its partitions of a queue.

`describe_queue.py` and `why.py` request it from each of the queue's groups, and merge the reports.

The wire field `outlooks` has the status of each subscription: what it is waiting for. The leader computes a status per
subscription and partition, and merges them for its group.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import reduce
from typing import Final

from raftq.base.ids import GroupId, PartitionNumber, QueueId
from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy
from raftq.base.wire import operations as ops
from raftq.broker.presence.status_table import CONSUMERS, fact_key
from raftq.broker.queue.administration.queries import HOLDERS_MAX, PartitionStats, describe_partition
from raftq.broker.queue.config import DROP_OLDEST
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.state.key_scans import pending_scan
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.partition import Partition as PartitionState
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.server.admin.consumer_list import SubscriptionHolders, consumers_in_group
from raftq.broker.server.admin.oldest_message import oldest_message
from raftq.broker.server.admin.reply_pages import PAGE_SUBSCRIPTIONS, take_page
from raftq.broker.server.admin.why_reasons import full_partitions, fullest
from raftq.broker.server.dead_letter_forwarder import DeadLetterForwarder
from raftq.broker.server.erasure import ErasureDriver, add_deleted_data
from raftq.broker.server.handlers.receive import ReceiveHandler
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.consumer_activity import LeaseActivity, busy_clients, facts_of
from raftq.broker.server.stats.hosted_partitions import check_available, frozen, hosted
from raftq.broker.server.stats.lag import (
    DueTimes,
    MeasuredLag,
    add_lags,
    cursor_lags,
    furthest_behind,
    log_status,
    subscription_lag,
)
from raftq.broker.server.stats.message_rates import RateCounters, wanted_rate
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.broker.server.stats.queue_samples import holding_limit
from raftq.broker.server.stats.recent_failures import failures_of
from raftq.errors import Busy
from raftq.log.host import Group
from raftq.log.host.audit_history import history_since

BLOCKED_MAX = 100
"""The number of blocked, or of limited, partitions listed in one status."""

_ERRORS_MAX: Final = 8


def subscription_statuses(
    counters: RateCounters,
    activity: LeaseActivity,
    waiting: Callable[[GroupId, QueueId, str], int],
    group: Group,
    partitions: Iterable[PartitionStats],
    queue_name: str,
) -> dict[str, ops.SubscriptionStatus]:
    """Each subscription's status, merged over the queue's partitions in this group."""
    found: dict[str, list[ops.SubscriptionStatus]] = {}
    assert isinstance(group.machine, QueueMachine)
    # Convert to wall time: each group's replicated clock may be ahead by a different amount.
    lead = group.raft.lead_us()
    now = group.raft.log_time() - lead

    def wall(log_time: int | None) -> int | None:
        return None if log_time is None else log_time - lead

    by_number: dict[int, PartitionState] = {}
    for stats in partitions:
        if stats.partition not in by_number:
            by_number |= {each.number: each for each in group.machine.partitions_of(stats.queue)}
        partition = by_number.get(stats.partition)  # None while it moves.
        for counts, status in zip(stats.subscriptions, stats.statuses, strict=True):
            rates = counters.rates(stats.queue, stats.partition, counts.name)
            # Busy clients and ranges of failed messages are counted over the whole group, so only once.
            hosted = () if counts.name in found else group.machine.partitions_of(stats.queue)
            subscription = partition.subscriptions.get(counts.name) if partition else None
            # "paused", the name of the option that keeps ready messages waiting, or "".
            limit = holding_limit(subscription, now + lead) if subscription else ""
            lag = MeasuredLag()
            oldest_ready_at = None
            if partition and subscription:
                lag = subscription_lag(group, partition, subscription, queue_name)
                oldest_ready_at = DueTimes(group, partition).of(status.first_ready)
            found.setdefault(counts.name, []).append(
                {
                    "now": now,
                    "expires_after_us": subscription.expires_us if subscription else 0,
                    "policy": subscription.policy if subscription else NO_POLICY,
                    "filter": subscription.filter if subscription else "",
                    "waiting": waiting(group.group, stats.queue, counts.name),
                    # SQS-style clients, which have no session, with a message in flight.
                    "lease_holders": busy_clients(hosted, counts.name, activity),
                    "is_polled": activity.is_recent(stats.queue, counts.name),
                    "failed_spans": max(
                        (
                            each.subscriptions[counts.name].failed_spans
                            for each in hosted
                            if counts.name in each.subscriptions
                        ),
                        default=0,
                    ),
                    "deliverable": subscription.deliverable if subscription else 0,
                    "limited": [(stats.partition, limit, counts.ready)] if limit else [],
                    # With per-key ordering: the messages not yet sorted by key, and whether that sorting is at
                    # its limit.
                    "unscanned": _unscanned(subscription) if subscription else 0,
                    "is_window_full": _is_window_full(subscription) if subscription else False,
                    "oldest_ready_at": wall(oldest_ready_at),
                    "lag": lag,
                    "next_due": wall(status.next_due),
                    "next_expiry": wall(status.next_expiry),
                    # Ready messages that all wait for an earlier one of their key.
                    "blocked": [[stats.partition, *status.blocked]] if status.blocked else [],
                    "holders": [
                        [group.group, session, messages, deadline - lead]
                        for session, messages, deadline in status.holders
                    ],
                    "rates": {"published": rates.published, "delivered": rates.delivered, "settled": rates.settled},
                }
            )
    return {name: _joined(parts) for name, parts in found.items()}


def _unscanned(subscription: Subscription) -> int:
    ready_queue = pending_scan(subscription)
    return ready_queue.last - ready_queue.first if ready_queue else 0


def _is_window_full(subscription: Subscription) -> bool:
    ready_queue = subscription.ready_queue
    if not isinstance(ready_queue, PerKeyQueue):
        return False
    return ready_queue.is_window_full and ready_queue.first < ready_queue.last


def joined_by_name(groups: Iterable[dict[str, ops.SubscriptionStatus]]) -> dict[str, ops.SubscriptionStatus]:
    """Merge the groups' statuses into one per subscription."""
    found: dict[str, list[ops.SubscriptionStatus]] = {}
    for group in groups:
        for name, part in group.items():
            found.setdefault(name, []).append(part)
    return {name: _joined(parts) for name, parts in found.items()}


def _joined(parts: list[ops.SubscriptionStatus]) -> ops.SubscriptionStatus:
    by_session: dict[tuple[int, int], list[int]] = {}
    for group, session, messages, deadline in (row for part in parts for row in part["holders"]):
        known = by_session.setdefault((group, session), [group, session, 0, deadline])
        known[2:] = known[2] + messages, min(known[3], deadline)
    joined: ops.SubscriptionStatus = {
        "now": max(part["now"] for part in parts),
        "expires_after_us": max(part["expires_after_us"] for part in parts),
        # One consumer waits at every group, so these are not added up.
        "waiting": max(part["waiting"] for part in parts),
        "lease_holders": sum(part["lease_holders"] for part in parts),
        "is_polled": any(part["is_polled"] for part in parts),
        "failed_spans": max(part["failed_spans"] for part in parts),
        "deliverable": sum(part["deliverable"] for part in parts),
        "limited": [row for part in parts for row in part["limited"]][:BLOCKED_MAX],
        "is_window_full": any(part["is_window_full"] for part in parts),
        "oldest_ready_at": _first(part["oldest_ready_at"] for part in parts),
        "lag": reduce(MeasuredLag.joined, (MeasuredLag(*part.get("lag", ())) for part in parts)),
        "next_due": _first(part["next_due"] for part in parts),
        "next_expiry": _first(part["next_expiry"] for part in parts),
        "blocked": [row for part in parts for row in part["blocked"]][:BLOCKED_MAX],
        "holders": sorted(by_session.values(), key=lambda holder: -holder[2])[:HOLDERS_MAX],
        "rates": {
            "published": sum(part["rates"]["published"] for part in parts),
            "delivered": sum(part["rates"]["delivered"] for part in parts),
            "settled": sum(part["rates"]["settled"] for part in parts),
        },
    }
    if filter_text := max(part.get("filter", "") for part in parts):
        joined["filter"] = filter_text
    policy = max(SubscriptionPolicy(*part.get("policy", NO_POLICY)) for part in parts)
    if policy.revision:
        joined["policy"] = policy
    if unscanned := sum(part.get("unscanned", 0) for part in parts):
        joined["unscanned"] = unscanned
    return joined


def _first(timestamps: Iterable[int | None]) -> int | None:
    return min((timestamp for timestamp in timestamps if timestamp is not None), default=None)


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
            "connected": facts_of(receivers, [group]).get(fact_key(CONSUMERS, group, queue, name)),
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
