"""Computes what each subscription is waiting for, for `describe_queue` and `why`.

A group's leader computes a status per subscription and partition, and merges them for its group. The node
that got the client's request merges those of the groups.
"""

from collections.abc import Callable, Iterable
from functools import reduce

from raftq.base.ids import GroupId, QueueId
from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.queries import HOLDERS_MAX, PartitionStats
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.state.key_scans import pending_scan
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.server.stats.lag import MeasuredLag, published_at, subscription_lag
from raftq.broker.server.stats.lease_clients import LeaseActivity, busy_clients
from raftq.broker.server.stats.limits import holding_limit
from raftq.broker.server.stats.rates import RateCounters
from raftq.log.host import Group

BLOCKED_MAX = 100
"""The number of blocked, or of limited, partitions listed in one status."""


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

    by_number: dict[int, Partition] = {}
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
            if partition and subscription:
                lag = subscription_lag(group, partition, subscription, queue_name)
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
                    "oldest_ready_at": wall(published_at(group, stats.queue, stats.partition, status.first_ready)),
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
