"""Keeps `unsubscribe` from deleting a subscription that has messages, unless it is forced.

One linearizable read before the deletion suffices. An empty subscription gets messages only from sends, and a send
that the read does not see was concurrent with the call, so it counts as following the deletion.
"""

from raftq.base.wire import operations as ops
from raftq.base.wire.refusals import backlog_refusal
from raftq.broker.metadata import Queue
from raftq.broker.queue.administration.operations import last_subscription
from raftq.broker.server.routing.fan_out import by_group
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.subscriptions.coordinator import check_reachable
from raftq.broker.server.subscriptions.plan import SubscriptionCopy
from raftq.errors import RETRY_SOON_SECONDS, Busy


async def check_no_backlog(call: ServerCall, queue: Queue, name: str) -> None:
    """Refuse with QueueNotEmpty if the subscription has unfinished messages or dead letters. Raises: WireError."""
    check_reachable(call.cluster, queue, name)
    parts = by_group(queue)
    count = len(queue.groups)
    surveys = await call.cluster.gather([ops.SURVEY_SUBSCRIPTION(**p, count=count, subscription=name) for p in parts])
    copies = [SubscriptionCopy(*row) for survey in surveys for row in survey["copies"]]
    if _is_half_deleted(copies):
        return
    if any(copy.state == "joining" for copy in copies):  # Its counts lack a part of its messages.
        text = f"subscription {name!r} of queue {queue.name!r} is reading the backlog; retry"
        raise Busy(text, retry_after=RETRY_SOON_SECONDS)
    replies = await call.cluster.gather([ops.GROUP_DESCRIBE(**part, only=name) for part in parts])
    refusal = backlog_refusal(queue.name, name, [row for reply in replies for row in reply["partitions"]])
    if refusal is None:
        return
    is_last = all(reply["subscriptions"] == [name] for reply in replies)
    if is_last and queue.config.get("retain") != "log":  # Force would not help.
        raise last_subscription(queue.queue, name)
    raise refusal


def _is_half_deleted(copies: list[SubscriptionCopy]) -> bool:
    """Whether an interrupted deletion has gone too far to be undone, so that a refusal would keep nothing."""
    states = {copy.state for copy in copies}
    is_pending = all(copy.token for copy in copies if copy.state != "absent")
    return is_pending and not states.isdisjoint({"absent", "deleting"})
