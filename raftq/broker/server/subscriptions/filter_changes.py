"""Changes the filter of a subscription in every partition. Any node coordinates that, and receives go on.

Rules:

1. A change begins only if every group responds, so that partitions seldom disagree for long.
2. The first partition changes before the others. It thereby orders concurrent changes, and decides alone
   whether the filter is within the queue's limits. From then on the change is never undone: if its
   coordinator fails, a leader finishes it (`revision_upkeep.py`).
3. Each command names the filter that the coordinator found in its partition, and replaces no other.
4. A change ends by querying all groups again, which fails if the queue has begun to grow. A new partition could
   otherwise inherit the former filter after the change was confirmed.
"""

from collections.abc import Iterable
from typing import NamedTuple

from raftq.base.filters.revisions import newest, with_filter
from raftq.base.ids import GroupId, PartitionNumber
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS
from raftq.broker.metadata import Queue
from raftq.broker.queue.administration.filter_rules import over_limits
from raftq.broker.queue.commands.set_filter import FilterPrecondition, SetFilter, encode_set_filter
from raftq.broker.server.routing.calls import NodeCalls, whole_error
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.fan_out import by_group
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import check_count, open_partition, open_partitions
from raftq.broker.server.subscriptions.filtered import canonical_filter, unfiltered_error
from raftq.broker.server.subscriptions.pending import token_of
from raftq.errors import RETRY_SOON_SECONDS, Busy, InvalidArgument, NoQuorum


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
    copies = await _query_copies(call.cluster, queue, name, wanted)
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
            await _change(call.cluster, queue, behind, target, is_new=target != present)
        except WIRE_ERRORS as error:
            is_refused = isinstance(error, InvalidArgument)
            raise whole_error(error, may_have_effect=not is_refused) from None
    return {
        "previous": present.filter,
        "revision": present.revision,
        "raised_groups": [],
        "is_done": proceeds or not behind,
    }


async def finish_change(cluster: NodeCalls, queue: Queue, name: str) -> None:
    """Give every partition the newest filter that one of them has. Raises: WireError."""
    copies = [copy for copy in await _query_copies(cluster, queue, name) if copy.spec.filter]
    specs = [copy.spec for copy in copies]
    if not any(spec.revision for spec in specs):
        return
    target = with_filter(specs, newest(specs).filter)
    if behind := [copy for copy in copies if copy.spec != target]:
        await _change(cluster, queue, behind, target, is_new=False)


async def _change(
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
    await _query_copies(cluster, queue, target.name)  # Rule 4.


async def _query_copies(cluster: NodeCalls, queue: Queue, name: str, wanted: str = "") -> list[_PartitionFilter]:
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
        if checks_limits and (refusal := over_limits(partition, wanted, replacing=name)):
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
