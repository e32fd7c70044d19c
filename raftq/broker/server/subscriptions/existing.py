"""Recognizes a subscription that every partition has, without asking every group.

Programs subscribe at each start, and that must succeed for an existing subscription while a group is down.

Each partition has its own copy of a subscription, which is pending during a change and confirmed
otherwise. A copy is confirmed only once every partition has one, and none is deleted until all are
pending. So a confirmed copy shows that the groups which do not respond have theirs too.
"""

from raftq.base.filters.revisions import newest
from raftq.base.ids import GroupId
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.metadata import Queue
from raftq.broker.queue.commands.core import encode_renew_subscription
from raftq.broker.server.routing.fan_out import by_group
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.subscriptions.filtered import check_same_filter
from raftq.broker.server.subscriptions.plan import SubscriptionCopy


async def renew_if_complete(call: ServerCall, queue: Queue, wanted: SubscriptionSpec) -> bool:
    """Return whether the subscription is known to be complete. If so, this counts as its use. Raises: WireError."""
    name = wanted.name
    confirmed = await _confirmed_specs(call, queue, name)
    if confirmed:
        check_same_filter(queue.name, wanted, newest(confirmed.values()))
    expiring = [group for group, spec in confirmed.items() if spec.expires_us]
    if not expiring:
        return bool(confirmed)
    header = encode_renew_subscription(queue.queue, name)
    await call.cluster.gather([ops.GROUP_PROPOSE(group=group, header=header) for group in expiring], writes=True)
    # It may have begun to expire before the use was recorded.
    return bool(await _confirmed_specs(call, queue, name))


async def _confirmed_specs(call: ServerCall, queue: Queue, name: str) -> dict[GroupId, SubscriptionSpec]:
    """Return the settings in each group that responds, or nothing unless all their copies are confirmed."""
    parts = [part for part in by_group(queue) if call.cluster.can_reach([part["group"]])]
    count = len(queue.groups) + len(queue.adding)  # New partitions inherit confirmed copies.
    reports = await call.cluster.each(
        [ops.SURVEY_SUBSCRIPTION(**part, count=count, subscription=name) for part in parts]
    )
    specs = {}
    for part, report in zip(parts, reports, strict=True):
        if isinstance(report, WireError):
            continue
        if not report["can_mark"]:
            return {}  # This group cannot mark its copies as pending, so they prove nothing.
        copies = [SubscriptionCopy(*row) for row in report["copies"]]
        # Only a pending copy has a token.
        if any(copy.state != "present" or copy.token for copy in copies):
            return {}
        specs[part["group"]] = SubscriptionSpec.of_row(report["specs"][0])
    return specs
