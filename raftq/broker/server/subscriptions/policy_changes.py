"""Changes a subscription's own options in every partition, by the rules for filters (`filter_changes.py`).

Any node coordinates that. The first partition changes first, the highest revision wins, and a leader finishes an
interrupted change (`revision_upkeep.py`).
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from raftq.base import levels
from raftq.base.ids import PartitionNumber
from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy, SubscriptionSpec
from raftq.base.subscription_policy import changed, check_policy_names, own_options
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS
from raftq.base.wire.refusals import missing_subscription
from raftq.broker.metadata import Queue
from raftq.broker.queue.commands.set_policy import SetPolicy, encode_set_policy
from raftq.broker.queue.config import QueueConfig, read_policy_options
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.routing.calls import NodeCalls, whole_error
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.fan_out import by_group
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import check_count, open_partitions
from raftq.broker.server.subscriptions.pending import token_of
from raftq.errors import RETRY_SOON_SECONDS, Busy, InvalidArgument, NoQuorum, UnsupportedVersion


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
    copies = await _query_copies(call.cluster, queue, name)
    if not copies:
        raise missing_subscription(queue.name, name)
    present = max(copy.policy for copy in copies)
    target = changed(present, given, inherit)
    behind = [copy for copy in copies if copy.policy != target]
    is_outdated = fields.get("revision") not in {None, present.revision} and target != present
    proceeds = not (is_outdated or fields.get("dry_run"))
    if proceeds and behind:
        try:
            await _change(call.cluster, queue, name, behind, target)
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
    copies = await _query_copies(cluster, queue, name)
    target = max((copy.policy for copy in copies), default=NO_POLICY)
    if behind := [copy for copy in copies if copy.policy != target]:
        await _change(cluster, queue, name, behind, target)


async def _change(
    cluster: NodeCalls, queue: Queue, name: str, behind: list[_PartitionPolicy], target: SubscriptionPolicy
) -> None:
    requests = []
    for copy in behind:
        command = SetPolicy(queue.queue, copy.partition, name, copy.start, copy.policy, target)
        requests.append(ops.GROUP_PROPOSE(group=queue.groups[copy.partition], header=encode_set_policy(command)))
    await cluster.gather(requests[:1])  # The first partition orders concurrent changes.
    await cluster.gather(requests[1:])
    await _query_copies(cluster, queue, name)  # This fails if a new partition may have inherited the former policy.


async def _query_copies(cluster: NodeCalls, queue: Queue, name: str) -> list[_PartitionPolicy]:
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
