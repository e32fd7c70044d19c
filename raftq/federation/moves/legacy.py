"""Deals with a stored, unfinished move that publishes the messages again, as releases up to 0.9.0 made them.

Only the command of 0.9.0 finishes or cancels one. Until then both queues stay as they are. If a cluster or the
move's record is lost for good, each queue that is left becomes an ordinary part.

Such a move marks its copy with a placeholder subscription. In its last step, "switching", it closes the source to
publishes, and replaces the source's subscriptions with a guard.
"""

from contextlib import suppress

from raftq.base.ids import DEFAULT_SUBSCRIPTION, QueueId
from raftq.base.placement.federation_layout import Move, QueueRecord
from raftq.base.reserved_names import MOVE_GUARD_PREFIX
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import ConnectionFailed, QueueNotFound
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.member_client import MemberClient
from raftq.federation.moves import move_ending
from raftq.federation.part_subscriptions import copy_subscriptions
from raftq.federation.sending import republishing_error


async def check_not_republishing(registry: Registry, queue: QueueRecord) -> None:
    """Raise Busy, naming the command that finishes it, if the queue has such a move."""
    if (
        (move := queue.layout.move)
        and not move_ending.is_decided(queue)
        and await _is_republishing(registry, queue, move)
    ):
        raise republishing_error(queue.name, move)


async def _is_republishing(registry: Registry, queue: QueueRecord, move: Move) -> bool:
    if move.phase == "switching" or move.target in queue.layout.parts:
        return True
    target = registry.member(move.target)
    try:
        copy = await target.run(move_ending.find_queue(target, queue.name))
    except ConnectionFailed:
        return move.phase == "copying"  # Before that, a copy has no messages.
    if copy is None or move_ending.attempt_of(copy) is not None:
        return False
    if (await registry.fetch(queue.name)).revision != queue.revision:  # An exact move may have removed its label.
        return False
    return not await is_own_queue(target, copy)


async def is_unfinished_copy(target: MemberClient, name: str) -> bool:
    return MOVE_GUARD_PREFIX in (await target.describe_queue(name)).subscriptions


async def is_own_queue(target: MemberClient, queue: QueueInfo) -> bool:
    """Whether a queue on a move's target has had messages that are no copies.

    A copy gets its placeholder subscription before its first message.
    """
    if await is_unfinished_copy(target, queue.name):
        return False
    return any(each.message_end for each in await target.extents(queue))


async def adopt_copy(target: MemberClient, name: str) -> None:
    """Remove a copy's placeholder subscription."""
    subscriptions = (await target.describe_queue(name)).subscriptions
    if MOVE_GUARD_PREFIX in subscriptions:
        # The copy may not have reached every subscription's start.
        for each in [s for s in subscriptions if s != MOVE_GUARD_PREFIX] or [DEFAULT_SUBSCRIPTION]:
            await target.subscribe(name, each, start="latest")
        await target.unsubscribe(name, MOVE_GUARD_PREFIX, force=True)


async def has_deleted_source(registry: Registry, queue: QueueRecord, move: Move) -> bool:
    """Whether the last step has deleted its source, which the layout still names as a part."""
    if move.phase != "switching" or move.source not in queue.layout.parts:
        return False
    source = registry.member(move.source)
    try:
        part = await source.run(source.get_queue(queue.name))
    except QueueNotFound:
        return True
    except ConnectionFailed:  # It may be lost too, and is then removed next.
        return False
    return part.id != queue.layout.parts[move.source] or part.state == "deleting"


async def reopen(registry: Registry, queue: QueueRecord, source: MemberClient) -> None:
    """Undo what a last step that will not be finished has done to its source."""
    part = QueueId(queue.layout.parts[source.name])
    found = await source.departure(queue.name, part)
    with suppress(QueueNotFound):
        await _remove_guards(registry, queue, source)
        if found.has_left and not found.move:
            await source.call(ops.CLOSE_QUEUE(name=queue.name, id=part, destination=None))


async def _remove_guards(registry: Registry, queue: QueueRecord, source: MemberClient) -> None:
    """Give the source its subscriptions back. A guard would keep every message for good."""
    name = queue.name
    present = (await source.describe_queue(name)).subscriptions
    guards = [each for each in present if each.startswith(f"{MOVE_GUARD_PREFIX}-")]
    if not guards or (await registry.fetch(name)).revision != queue.revision:  # A new move needs its guard.
        return
    if others := sorted(queue.layout.parts.keys() - {source.name}):
        model = registry.member(others[0])
        with suppress(ConnectionFailed):  # A receiver is then told to subscribe again.
            await model.run(copy_subscriptions(model, source, name, registry.timeout))
    if (await source.describe_queue(name)).subscriptions.keys() <= set(guards):
        await source.subscribe(name, DEFAULT_SUBSCRIPTION)
    await together(source.unsubscribe(name, each, force=True) for each in guards)
