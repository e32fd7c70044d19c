"""Changes a subscription's filter or its policy, the options that it has of its own, in every partition.

Any node coordinates that, and receives go on. The highest revision wins.

Rules, which hold for policies as for filters:

1. A change begins only if every group responds, so that partitions seldom disagree for long.
2. The first partition changes before the others. It thereby orders concurrent changes, and decides alone
   whether the filter is within the queue's limits. From then on the change is never undone: if its
   coordinator fails, a leader finishes it (`RevisionUpkeep`).
3. Each command names the filter that the coordinator found in its partition, and replaces no other.
4. A change ends by querying all groups again, which fails if the queue has begun to grow. A new partition could
   otherwise inherit the former filter after the change was confirmed.

The coordinator can fail midway, a backup can be taken midway, and a forced recovery can undo a change in one
group. Nothing records that. So a leader compares a changed filter or policy with those of the other partitions once,
whenever it first sees it: after a change, an election, a move, a restore or a standby's promotion. A group that may
have lost entries compares the others too. An interrupted seek does have a record, in partition 0, whose leader
finishes it (`seek_operations.py`).
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from raftq.base import levels
from raftq.base.filters.revisions import newest, with_filter
from raftq.base.ids import RECOVERY_TERMS, GroupId, Micros, PartitionNumber, QueueId
from raftq.base.limits import SECOND
from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy, SubscriptionSpec
from raftq.base.subscription_policy import changed, check_policy_names, own_options
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS
from raftq.base.wire.refusals import missing_subscription
from raftq.broker.metadata import Queue
from raftq.broker.queue.administration.subscription_changes import over_filter_limits
from raftq.broker.queue.commands.subscription_commands import (
    FilterPrecondition,
    SetFilter,
    SetPolicy,
    encode_set_filter,
    encode_set_policy,
)
from raftq.broker.queue.config import QueueConfig, read_policy_options
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls, by_group, whole_error
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted_partitions import check_count, open_partition, open_partitions
from raftq.broker.server.subscriptions.filter_checks import canonical_filter, unfiltered_error
from raftq.broker.server.subscriptions.seek_operations import finish_seek
from raftq.broker.server.subscriptions.subscription_copies import token_of
from raftq.errors import RETRY_SOON_SECONDS, Busy, InvalidArgument, NoQuorum, UnsupportedVersion
from raftq.log.host import Group

_DELAY_US: Final = 2 * SECOND
"""A change is left to its coordinator for this long. It is also the pause after a failure."""
_SCANNED_PER_TICK: Final = 500
"""A new leader looks at this many queues in each tick, so that thousands do not stall the node."""
_RUNNING_MAX: Final = 8
"""A leader compares the settings of at most this many queues at once."""


class _PartitionFilter(NamedTuple):
    """One partition's copy of the subscription, with its filter."""

    partition: PartitionNumber
    start: int
    """The subscription's first offset."""
    spec: SubscriptionSpec
    group: GroupId


@serves(ops.UPDATE_SUBSCRIPTION)
async def _update_subscription(call: ServerCall, fields: ops.UpdateSubscription) -> ops.UpdatedSubscription:
    queue = call.queue(fields["name"])
    name = fields["subscription"]
    wanted = canonical_filter(fields["filter"])
    copies = await _query_filters(call.cluster, queue, name, wanted)
    specs = [copy.spec for copy in copies]
    if not specs:
        raise InvalidArgument(f"queue {queue.name!r} has no subscription {name!r}; create it with `subscribe`")
    if not all(spec.filter for spec in specs):
        raise unfiltered_error(queue.name, name)
    present = newest(specs)
    # A spec is a subscription's settings. Its `revision` rises with each change of the filter.
    target = with_filter(specs, wanted)
    behind = [copy for copy in copies if copy.spec != target]
    is_outdated = fields.get("revision") not in {None, present.revision} and wanted != present.filter
    proceeds = not (is_outdated or fields.get("dry_run"))
    if proceeds and behind:
        try:
            await _change_filter(call.cluster, queue, behind, target, is_new=target != present)
        except WIRE_ERRORS as error:
            is_refused = isinstance(error, InvalidArgument)
            raise whole_error(error, may_have_effect=not is_refused) from None
    return {
        "previous": present.filter,
        "revision": present.revision,
        "raised_groups": [],
        "is_done": proceeds or not behind,
    }


async def finish_filter_change(cluster: NodeCalls, queue: Queue, name: str) -> None:
    """Give every partition the newest filter that one of them has. Raises: WireError."""
    copies = [copy for copy in await _query_filters(cluster, queue, name) if copy.spec.filter]
    specs = [copy.spec for copy in copies]
    if not any(spec.revision for spec in specs):
        return
    target = with_filter(specs, newest(specs).filter)
    if behind := [copy for copy in copies if copy.spec != target]:
        await _change_filter(cluster, queue, behind, target, is_new=False)


async def _change_filter(
    cluster: NodeCalls, queue: Queue, behind: list[_PartitionFilter], target: SubscriptionSpec, *, is_new: bool
) -> None:
    async def propose(copies: Iterable[_PartitionFilter], *, checks_limits: bool) -> None:
        requests = []
        for copy in copies:
            expected = FilterPrecondition.of(copy.spec, copy.start)
            command = SetFilter(queue.queue, copy.partition, target, expected, checks_limits)
            requests.append(ops.GROUP_PROPOSE(group=copy.group, header=encode_set_filter(command)))
        await cluster.gather(requests)

    first, *others = behind
    await propose([first], checks_limits=is_new)  # Rule 2.
    await propose(others, checks_limits=False)
    await _query_filters(cluster, queue, target.name)  # Rule 4.


async def _query_filters(cluster: NodeCalls, queue: Queue, name: str, wanted: str = "") -> list[_PartitionFilter]:
    """Return the subscription's copies, ordered by partition. Raises: WireError."""
    if not cluster.can_reach(queue.groups):  # Rule 1.
        raise NoQuorum(
            f"changing the filter of subscription {name!r} needs every group of queue "
            f"{queue.name!r}, and one has no leader; see `raftq cluster status`"
        )
    requests = [
        ops.SURVEY_FILTER(**part, count=len(queue.groups), subscription=name, wanted=wanted) for part in by_group(queue)
    ]
    copies = []
    for report in await cluster.gather(requests):
        specs = [SubscriptionSpec.of_row(row) for row in report["specs"]]
        copies += [
            _PartitionFilter(PartitionNumber(number), start, specs[index], queue.groups[number])
            for number, start, index in report["copies"]
        ]
    return sorted(copies)


@serves(ops.SURVEY_FILTER)
async def _report_filter(call: ServerCall, fields: ops.SurveyFilter) -> ops.FilterSurvey:
    name = fields["subscription"]
    wanted = fields["wanted"]
    check_count(call.machine, fields["queue"], fields["count"])
    indexes: dict[SubscriptionSpec, int] = {}
    copies: list[tuple[int, int, int]] = []
    for partition in open_partitions(call.machine, fields["queue"], fields["partitions"]):
        subscription = partition.subscriptions.get(name)
        if subscription is None:
            continue
        if token_of(partition, name):  # Only a pending copy has a fencing token.
            text = f"subscription {name!r} is being created or deleted; retry"
            raise Busy(text, retry_after=RETRY_SOON_SECONDS)
        checks_limits = partition.number == 0 and wanted
        if checks_limits and (refusal := over_filter_limits(partition, wanted, replacing=name)):
            raise refusal
        index = indexes.setdefault(subscription.spec.without_policy(), len(indexes))
        copies.append((partition.number, subscription.start, index))
    return {"specs": [spec.row() for spec in indexes], "copies": copies, "level": call.machine.level}


@serves(ops.SUBSCRIPTION_FILTER)
async def _subscription_filter(call: ServerCall, fields: ops.GetFilter) -> ops.PartitionFilter:
    partition = open_partition(call.machine, *call.partition)
    subscription = partition.subscriptions.get(fields["subscription"])
    if subscription is None:
        return {"filter": "", "former": [], "since": 0, "periods": []}
    return {
        "filter": subscription.filter,
        "former": list(subscription.former_filters),
        "since": subscription.filter_since,
        "periods": list(subscription.filter_periods),
    }


class _PartitionPolicy(NamedTuple):
    """One partition's copy of the subscription, with its policy."""

    partition: PartitionNumber
    start: int
    policy: SubscriptionPolicy


@serves(ops.UPDATE_POLICY)
async def _update_policy(call: ServerCall, fields: ops.UpdatePolicy) -> ops.UpdatedPolicy:
    queue = call.queue(fields["name"])
    name = fields["subscription"]
    inherit = [each for each in (fields.get("inherit") or "").split(",") if each]
    check_policy_names(fields["options"], inherit)
    given = _checked_options(queue, fields["options"])
    copies = await _query_policies(call.cluster, queue, name)
    if not copies:
        raise missing_subscription(queue.name, name)
    present = max(copy.policy for copy in copies)
    target = changed(present, given, inherit)
    behind = [copy for copy in copies if copy.policy != target]
    is_outdated = fields.get("revision") not in {None, present.revision} and target != present
    proceeds = not (is_outdated or fields.get("dry_run"))
    if proceeds and behind:
        try:
            await _change_policy(call.cluster, queue, name, behind, target)
        except UnsupportedVersion:
            raise Busy("the feature level is being activated", outcome="unknown") from None
        except WIRE_ERRORS as error:
            raise whole_error(error, may_have_effect=True) from None
    return {"previous": present, "policy": target, "is_done": proceeds or not behind}


def first_policy(call: ServerCall, queue: Queue, options: Mapping[str, Any]) -> SubscriptionPolicy:
    """Return the policy of a new subscription with these options. Raises: InvalidArgument, UnsupportedVersion."""
    check_policy_names(options)
    policy = changed(NO_POLICY, _checked_options(queue, options))
    rule = levels.SUBSCRIPTION_POLICIES
    if policy.revision and not rule.at(call.context.host.identity.level):
        raise UnsupportedVersion(f"{rule.requirement}; `raftq cluster status` shows what the level waits for")
    return policy


def _checked_options(queue: Queue, options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert options to their stored form, and refuse what the queue could not have itself."""
    given = read_policy_options(options)
    config = QueueConfig.from_map(queue.config).for_subscription(changed(NO_POLICY, given))
    QueueConfig.from_map(config.to_map())
    return given


async def check_growth(call: ServerCall, queue: Queue) -> None:
    """Refuse more partitions while a subscription has its own `max_in_flight`, as for the queue's.

    Raises: InvalidArgument, WireError.
    """
    if not levels.SUBSCRIPTION_POLICIES.at(call.metadata.level) or queue.queue in call.context.metadata.standbys:
        return
    first = by_group(queue)[0]
    if not call.cluster.can_reach([first["group"]]):
        return  # Growth must not depend on one group. The shares follow the new count.
    [reply] = await call.cluster.gather([ops.GROUP_SUBSCRIPTIONS(**first)])
    for spec in map(SubscriptionSpec.of_row, reply["subscriptions"]):
        if own_options(spec.policy).get("max_in_flight"):
            raise InvalidArgument(
                f"partitions cannot be raised while subscription {spec.name!r} has its own max_in_flight: the old "
                "and the new partitions together could exceed it; remove it, raise the partitions, and set it again"
            )


async def finish_policy_change(cluster: NodeCalls, queue: Queue, name: str) -> None:
    """Give every partition the newest policy that one of them has. Raises: WireError."""
    copies = await _query_policies(cluster, queue, name)
    target = max((copy.policy for copy in copies), default=NO_POLICY)
    if behind := [copy for copy in copies if copy.policy != target]:
        await _change_policy(cluster, queue, name, behind, target)


async def _change_policy(
    cluster: NodeCalls, queue: Queue, name: str, behind: list[_PartitionPolicy], target: SubscriptionPolicy
) -> None:
    requests = []
    for copy in behind:
        command = SetPolicy(queue.queue, copy.partition, name, copy.start, copy.policy, target)
        requests.append(ops.GROUP_PROPOSE(group=queue.groups[copy.partition], header=encode_set_policy(command)))
    await cluster.gather(requests[:1])  # The first partition orders concurrent changes.
    await cluster.gather(requests[1:])
    await _query_policies(cluster, queue, name)  # This fails if a new partition may have inherited the former policy.


async def _query_policies(cluster: NodeCalls, queue: Queue, name: str) -> list[_PartitionPolicy]:
    """Return the subscription's copies, ordered by partition. Raises: WireError."""
    if not cluster.can_reach(queue.groups):
        raise NoQuorum(
            f"changing the options of subscription {name!r} needs every group of queue "
            f"{queue.name!r}, and one has no leader; see `raftq cluster status`"
        )
    requests = [ops.SURVEY_POLICY(**part, count=len(queue.groups), subscription=name) for part in by_group(queue)]
    return sorted(
        _PartitionPolicy(PartitionNumber(number), start, SubscriptionPolicy(revision, text))
        for report in await cluster.gather(requests)
        for number, start, revision, text in report["copies"]
    )


@serves(ops.SURVEY_POLICY)
async def _report_policy(call: ServerCall, fields: ops.OfCopies) -> ops.PolicySurvey:
    name = fields["subscription"]
    check_count(call.machine, fields["queue"], fields["count"])
    copies: list[tuple[int, int, int, str]] = []
    for partition in open_partitions(call.machine, fields["queue"], fields["partitions"]):
        subscription = partition.subscriptions.get(name)
        if subscription is None:
            continue
        if token_of(partition, name):  # Only a pending copy has a fencing token.
            raise Busy(f"subscription {name!r} is being created or deleted; retry", retry_after=RETRY_SOON_SECONDS)
        copies.append((partition.number, subscription.start, *subscription.policy))
    return {"copies": copies}


@serves(ops.SUBSCRIPTION_POLICY)
async def _subscription_policy(call: ServerCall, fields: ops.GetPolicy) -> ops.FoundPolicy:
    group = call.context.host.groups.get(fields["group"])
    if group is None or not isinstance(group.machine, QueueMachine):
        return {}
    copies = (each.subscriptions.get(fields["subscription"]) for each in group.machine.partitions_of(fields["queue"]))
    policies = [copy.policy for copy in copies if copy is not None]
    return {"policy": max(policies)} if policies else {}


_FINISH: Final = {"filter": finish_filter_change, "policy": finish_policy_change, "seek": finish_seek}


class _Revision(NamedTuple):
    """What tells one filter or policy in one partition from any earlier one."""

    subscription: str
    setting: Literal["filter", "policy", "seek"]
    partition: int
    arrival: int  # Rises when the partition moves into this group again.
    start: int
    revision: int
    text: str


@dataclass(slots=True)
class _GroupComparisons:
    """Which settings of a group have been compared since this node became its leader, and which are due."""

    unseen: list[QueueId]
    """The queues that have not been looked at since the election."""
    compared: dict[QueueId, set[_Revision]] = field(default_factory=dict)
    due: dict[QueueId, int] = field(default_factory=dict)
    """The monotonic time of each queue's next comparison, earliest first."""
    running: int = 0


class RevisionUpkeep:
    """Compares the filters and policies in the groups that this node leads."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        self._comparisons: dict[Group, _GroupComparisons] = {}
        context.events.tick.listen(self._tick)
        context.events.deposed.listen(lambda group: self._comparisons.pop(group, None))

    def _tick(self, now: Micros) -> None:
        for group in self._context.host.groups.values():
            machine = group.machine
            if not isinstance(machine, QueueMachine):
                continue
            # Followers take the changes too, so that they do not accumulate.
            changed = machine.take_changed("revisions")
            if not group.leading:
                continue
            if changed is None or group not in self._comparisons:
                self._comparisons[group] = _GroupComparisons(unseen=list(machine.queues()))
            self._visit(group, changed or (), now)

    def _visit(self, group: Group, changed: Sequence[QueueId], now: int) -> None:
        comparisons = self._comparisons[group]
        unseen = comparisons.unseen[-_SCANNED_PER_TICK:]
        del comparisons.unseen[-_SCANNED_PER_TICK:]
        for queue in (*changed, *unseen):
            copies = _copies_to_compare(group, queue)
            if compared := copies & comparisons.compared.pop(queue, set()):
                comparisons.compared[queue] = compared
            if copies != compared:
                comparisons.due.setdefault(queue, now + _DELAY_US)
        while comparisons.due and comparisons.running < _RUNNING_MAX:
            queue, due_at = next(iter(comparisons.due.items()))
            if due_at > now:
                break
            del comparisons.due[queue]
            comparisons.running += 1
            self._calls.spawn(self._compare(comparisons, queue, _copies_to_compare(group, queue)))

    async def _compare(self, comparisons: _GroupComparisons, queue_id: QueueId, copies: set[_Revision]) -> None:
        metadata = self._context.metadata.machine
        queue = None if metadata is None else metadata.queue_by_id(queue_id)
        new_copies = copies - comparisons.compared.get(queue_id, set())
        if queue is not None:
            with suppress(*WIRE_ERRORS):
                for name, setting in sorted({(copy.subscription, copy.setting) for copy in new_copies}):
                    await _FINISH[setting](self._calls, queue, name)
                comparisons.compared[queue_id] = copies
        comparisons.running -= 1
        comparisons.unseen.append(queue_id)  # The next look schedules whatever is left.


def _copies_to_compare(group: Group, queue: QueueId) -> set[_Revision]:
    machine = machine_of(group)
    may_have_lost_entries = group.raft.term >= RECOVERY_TERMS
    may_have_lost_policy = may_have_lost_entries and levels.SUBSCRIPTION_POLICIES.at(machine.level)
    copies = set()
    for partition in machine.partitions_of(queue):
        for name, each in partition.subscriptions.items():
            if each.filter_revision or (each.filter and may_have_lost_entries):
                where = (partition.number, partition.arrival, each.start)
                copies.add(_Revision(name, "filter", *where, each.filter_revision, each.filter))
            if each.policy.revision or may_have_lost_policy:
                where = (partition.number, partition.arrival, each.start)
                copies.add(_Revision(name, "policy", *where, *each.policy))
            if each.seek_order is not None and each.seek_order.is_open:
                where = (partition.number, partition.arrival, each.start)
                copies.add(_Revision(name, "seek", *where, each.seek_order.revision, ""))
    return copies
