"""Activates a higher feature level in a queue group when a request is the first to need it.

Up to `AUTOMATIC_LEVEL`, a group stays at `LOG_LEVEL` until then, whatever the nodes have agreed on. The handlers of
CONTROL operations call these functions before they propose a command, or after it was refused.
"""

from raftq.base import levels
from raftq.broker.queue.administration.operations import has_room_to_join, is_refused_as_scattered
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.core import Subscribe
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.feature_level import concerns_expiry, filter_rule
from raftq.broker.server.routing.executors import require
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import RETRY_SOON_SECONDS, Busy, QueueFull, RaftqError


async def activate(call: ServerCall, rule: levels.Rule) -> bool:
    """Raise the group to the level that `rule` needs, if the nodes have agreed. Return whether it is active."""
    command = call.machine.activation_command(rule)
    if command is None:
        return True
    is_agreed = rule.at(call.context.host.identity.level)
    if is_agreed:
        await call.propose(command)
    return is_agreed


async def activate_for_command(call: ServerCall, header: bytes) -> None:
    """Raise the group's level if this command calls for it. Raises: UnsupportedVersion, Busy."""
    if not header:
        return  # The leader's validation refuses it.
    if rule := filter_rule(header):
        await _insist_on(call, rule)
    elif concerns_expiry(header):
        # Without this rule a subscription expires in each partition by itself, whatever the others do.
        await activate(call, levels.QUEUE_WIDE_SUBSCRIPTIONS)
    elif header[0] == layout.CANCEL_READY:
        await _insist_on(call, levels.READY_CANCELS)


async def activate_for_refusal(call: ServerCall, header: bytes, refusal: RaftqError) -> None:
    """Raise the group's level if that lifts the refusal. Raises: Busy if it did, so that the caller retries.

    A lower level refuses a new subscription whose backlog is scattered over too many ranges of offsets. A
    check before the proposal would miss a backlog that the commands in flight are about to scatter.
    """
    is_lifted = is_refused_as_scattered(refusal) or _is_room_overestimated(call, header, refusal)
    if is_lifted and await activate(call, levels.SCATTERED_JOINS):
        text = "the subscription is about to read the backlog; retry to wait for that"
        raise Busy(text, outcome="unknown", retry_after=RETRY_SOON_SECONDS)


def _is_room_overestimated(call: ServerCall, header: bytes, refusal: RaftqError) -> bool:
    """Whether a subscription was refused only because a lower level counts settled messages as backlog."""
    if not isinstance(refusal, QueueFull) or levels.SCATTERED_JOINS.at(call.machine.level):
        return False
    command = decode(header)
    if not isinstance(command, Subscribe):
        return False
    partition = call.machine.partition_state(command.queue, command.partition)
    if partition is None or not (partition.has_filtered or partition.bounds.removed):
        return False
    return has_room_to_join(partition, command)


async def _insist_on(call: ServerCall, rule: levels.Rule) -> None:
    if not await activate(call, rule):
        # This leader may hear of the agreed level later than the node that accepted the request.
        require(call.context, rule, call.machine.level)
