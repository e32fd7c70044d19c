"""Serves `raftq queue why`: collects a queue's state from the cluster, for `why_reasons.py` to explain.

Each group's leader describes its partitions, as for `describe_queue`. A group that does not respond is
reported as a reason instead of failing the request. Consumers, disks and slowness come from the node status
table, the reports that all nodes exchange periodically (`stats/node_stats.py`).
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial

from raftq.base.batch.returned import SOME_OTHER
from raftq.base.filters.near_misses import NearMiss
from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.base.queue_options import SubscriptionPolicy
from raftq.base.security.permissions import may_see
from raftq.base.wire import errors
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Queue
from raftq.broker.presence.status_table import CONSUMERS, TROUBLE, Consumers, consumers_of, fact_key, load_of
from raftq.broker.queue.config import QueueConfig
from raftq.broker.server.admin.consumer_list import joined_consumers, session_names
from raftq.broker.server.admin.group_description import joined_by_name
from raftq.broker.server.admin.oldest_message import oldest_of
from raftq.broker.server.admin.why_reasons import (
    ConnectedConsumers,
    LeaderlessGroup,
    LogRetention,
    ReplicaProblem,
    SubscriptionSituation,
    fullest,
    reasons,
    restoring,
    retention_reasons,
    standby,
)
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import by_group
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.group_health import GroupHealth
from raftq.broker.server.stats.lag import MeasuredLag, add_lags, furthest_behind
from raftq.broker.server.stats.node_stats import FRESH_US, NodeStats
from raftq.broker.server.stats.recent_failures import RecentFailures
from raftq.errors import Busy, InvalidArgument, QueueNotFound

Reply = ops.GroupPart | errors.WireError


@dataclass
class WhyOperation:
    """Handles `why`."""

    stats: NodeStats
    health: GroupHealth

    @serves(ops.WHY)
    async def _why(self, call: ServerCall, fields: ops.OfSubscription) -> ops.Findings:
        queue, name = call.queue(fields["name"]), fields["subscription"]
        backup = call.context.metadata.restoring_from(queue)
        consumers: list[ops.NamedConsumer] = []
        # A standby is a copy of another cluster's queue, and delivers nothing.
        if backup or queue.queue in call.context.metadata.standbys:
            call.lead(METADATA_GROUP)  # Another node may not know yet that the queue is in service.
            found = [restoring(queue.name, backup) if backup else standby(queue.name)]
        else:
            is_shown = partial(may_see, call.request.principal, queue.name)
            collector = _SituationCollector(call.context, self.stats, self.health, queue, is_shown)
            parts = by_group(queue)
            replies = await call.cluster.each([ops.GROUP_DESCRIBE(**p, only=name) for p in parts])
            responses = list(zip(parts, replies, strict=True))
            described = {part["group"]: reply for part, reply in responses if isinstance(reply, dict)}
            situation = collector.situation(name, responses, await session_names(call, queue, name, described))
            consumers = list(situation.consumers)
            found = list(reasons(situation._replace(log=_log(replies))))
            found += retention_reasons(situation.config, _log_statuses(replies), is_shown)
        return {
            "reasons": [{"code": code, "text": text, "facts": facts} for code, text, facts in found],
            "consumers": consumers,
        }


def _log_statuses(replies: list[Reply]) -> list[ops.LogStatus]:
    return [row["log"] for reply in replies if isinstance(reply, dict) for row in reply["partitions"] if "log" in row]


def _failures(parts: Iterable[ops.GroupPart]) -> RecentFailures:
    """The sum over the groups whose leaders report failures."""
    total = RecentFailures()
    for part in parts:
        if (failures := part.get("failures")) is not None:
            total.retrying += failures["retrying"]
            total.repeating += failures["repeating"]
            total.died += failures["died"]
            total.postponed += failures["postponed"]
            total.errors.update(dict(failures["errors"]))
    return total


def _near_miss(parts: Iterable[ops.GroupPart]) -> NearMiss | None:
    """Find a filter that has rejected a message only for the type of a header."""
    for part in parts:
        if miss := part.get("near_miss"):
            return NearMiss(header=miss["header"], sent=miss["sent"], wanted=miss["wanted"])
    return None


def _log(replies: list[Reply]) -> LogRetention | None:
    """Sum up what a log retains, and its cursors' lags, over the available partitions.

    Returns None unless the queue has `retain="log"`, and their leaders report that.
    """
    rows = {r["partition"]: r for each in replies if isinstance(each, dict) for r in each["partitions"]}
    if not rows or not all("log" in row for row in rows.values()):
        return None
    lags: dict[str, MeasuredLag] = {}
    for reply in replies:
        if isinstance(reply, dict):
            add_lags(lags, reply.get("cursors", {}))
    return LogRetention(
        sum(row["next_offset"] - row["first_offset"] - row.get("removed", 0) for row in rows.values()),
        sum(row["log"]["retained_bytes"] for row in rows.values()),
        furthest_behind(lags),
        all(row["log"]["default_is_unused"] for row in rows.values()),
    )


class _SituationCollector:
    """Builds the input of `reasons` from the groups' replies and the node status table."""

    def __init__(
        self, context: NodeContext, stats: NodeStats, health: GroupHealth, queue: Queue, is_shown: Callable[[str], bool]
    ) -> None:
        self._is_shown = is_shown  # Whether the user may see a subscription.
        self._health = health
        self.queue = queue
        self._context = context
        self._stats = stats
        self._rows = self._stats.rows()
        self._reachable = (*context.host.links.up(), context.config.name)

    def situation(
        self, subscription: str, responses: list[tuple[ops.InGroup, Reply]], holders: Mapping[tuple[int, int], str]
    ) -> SubscriptionSituation:
        """Merge the replies. `holders` names sessions, by group and session.

        Raises: Busy while a partition is being opened, QueueNotFound, InvalidArgument.
        """
        rows: list[ops.PartitionStatus] = []
        group_statuses: list[dict[str, ops.SubscriptionStatus]] = []
        names: set[str] = set()
        leaderless = []
        for part, reply in responses:
            if isinstance(reply, dict):
                rows += reply["partitions"]
                group_statuses.append(reply["outlooks"])  # The status of each subscription.
                names.update(reply.get("subscriptions", ()))
            elif isinstance(reply, (Busy, QueueNotFound)):
                raise reply
            else:
                leaderless.append(self._leaderless(part["group"], part["partitions"]))
        statuses = joined_by_name(group_statuses)
        replies = {part["group"]: reply for part, reply in responses if isinstance(reply, dict)}
        full = fullest(each["full"] for each in replies.values() if "full" in each)
        if full and not self._is_shown(full["subscription"]):
            full["subscription"] = SOME_OTHER
        if names and subscription not in names:
            if not all(map(self._is_shown, names)):
                raise InvalidArgument(f"queue {self.queue.name!r} has no subscription {subscription!r}")
            # A sender who asks about a full topic has no subscription to name.
            cause = f". Subscription {full['subscription']!r} fills the queue" if full else ""
            raise InvalidArgument(
                f"queue {self.queue.name!r} has no subscription {subscription!r}, only "
                f"{', '.join(sorted(names))}; name one of those{cause}"
            )
        groups = [part["group"] for part, _ in responses]
        leaders = {row["group"]: row["leader"] for row in rows}
        connected = self._connected(subscription, groups, replies, leaders)
        reported = {session: each.address for session, each in connected.idle.items()} | dict(holders)
        status = statuses.get(subscription)
        policy = SubscriptionPolicy(*status.get("policy", ())) if status else SubscriptionPolicy()
        return SubscriptionSituation(
            self.queue.name,
            subscription,
            [
                row["subscriptions"][subscription]
                for row in rows
                if subscription in row["subscriptions"] and not row.get("moving")
            ],
            status,
            leaderless,
            list(self._damages(groups, leaders)),
            [name for name in self._rows if name in leaders.values() and self._is_full(name)],
            connected,
            self._deletion_target(),
            {row["partition"]: problem for row in rows if (problem := row.get("not_forwarded", {}).get(subscription))},
            self.queue.config.get("dead_letter_queue", ""),
            sorted(row["partition"] for row in rows if row.get("moving")),
            QueueConfig.from_map(self.queue.config).for_subscription(policy),
            self._slow(groups),
            consumers=joined_consumers(replies, reported),
            failures=_failures(replies.values()),
            fullest=full,
            near_miss=_near_miss(replies.values()),
            oldest=oldest_of(replies, reported),
        )

    def _slow(self, groups: list[GroupId]) -> list[ops.Slow]:
        nodes = {None, *(n for group in groups for n in self._context.metadata.nodes_of(group))}
        return [each for each in self._stats.slowness() if {each["node"], each["peer"]} <= nodes]

    def _deletion_target(self) -> str | None:
        # "sealing" begins a deletion: sends are refused while the queue is checked for messages.
        if self.queue.state not in {"sealing", "deleting"}:
            return None
        return self.queue.config.get("dead_letter_queue") or ""

    def _leaderless(self, group: GroupId, partitions: list[int]) -> LeaderlessGroup:
        since = self._stats.leaderless_since(group)
        nodes = tuple(sorted(self._context.metadata.nodes_of(group)))
        dead = self._health.dead(group)  # Its voters, if waiting will not get it a leader.
        return LeaderlessGroup(
            group,
            tuple(partitions),
            0 if since is None else self._context.now() - since,
            self._context.config.name,
            nodes,
            tuple(name for name in nodes if name not in self._reachable),
            dead.cannot_vote() if dead is not None and dead.is_lost else {},
        )

    def _damages(self, groups: list[GroupId], leaders: dict[GroupId, str]) -> Iterator[ReplicaProblem]:
        for name, row in self._rows.items():
            for group in groups:
                text = row.facts.get(fact_key(TROUBLE, group))
                if text is not None:
                    yield ReplicaProblem(name, group, text, leaders.get(group, name) != name)

    def _is_full(self, name: str) -> bool:
        load = load_of(self._rows[name].facts)
        return load is not None and bool(load.is_full)

    def _connected(
        self,
        subscription: str,
        groups: list[GroupId],
        replies: Mapping[GroupId, ops.GroupPart],
        leaders: Mapping[GroupId, str],
    ) -> ConnectedConsumers:
        """Count the consumers. Each polls every group of the queue, so take the largest count."""
        unreported: list[str] = []
        unreachable: list[str] = []
        in_group: dict[GroupId, list[Consumers]] = {group: [] for group in groups}
        for name, row in self._rows.items():
            if row.age_us is None or row.age_us > FRESH_US:
                (unreported if name in self._reachable else unreachable).append(name)
                continue
            for group, found in in_group.items():
                facts = row.facts
                if leaders.get(group) == name and "connected" in replies[group]:  # The table may have no room for it.
                    facts = {fact_key(CONSUMERS, group, self.queue.queue, subscription): replies[group]["connected"]}
                found.append(consumers_of(facts, group, self.queue.queue, subscription))
        return ConnectedConsumers(
            max(sum(each.connected for each in found) for found in in_group.values()),
            max(sum(each.waiting for each in found) for found in in_group.values()),
            {(group, each.session): each for group, found in in_group.items() for some in found for each in some.idle},
            tuple(unreported),
            tuple(unreachable),
        )
