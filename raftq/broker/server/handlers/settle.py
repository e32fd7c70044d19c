"""Handles SETTLE: acks or nacks delivered offset ranges, extends their visibility, or marks them as started.

A request becomes one command in its group's log.

The leader may defer an ack, so that it shares a log entry that is built anyway. The client allows it by setting the
ack's `time`, which says that no caller waits for the response. The leader still commits the ack at once if anything
else may be waiting for it.

A request is first applied in the session's own group. Its items in partitions that have moved are then sent to each
partition's present group, under a guest session (`move_relay.py`).
"""

from functools import partial
from typing import Final

from raftq.base.ids import Micros, Offset, PartitionNumber, SessionId
from raftq.base.limits import LAZY_ACK_US, MAX_ACK_RANGES, SECOND
from raftq.base.task_groups import finish_all
from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.requests import Settle, SettleItem
from raftq.broker.queue import commands
from raftq.broker.queue.commands import CommandSender
from raftq.broker.queue.replies import PartlySettled, Settled
from raftq.broker.queue.state.partition import Partition as PartitionState
from raftq.broker.server.context import machine_of
from raftq.broker.server.handlers.awaited_messages import AwaitedMessages
from raftq.broker.server.handlers.move_relay import RequestRelay, deleted
from raftq.broker.server.routing.request import EarlyResponse, Request, answer_with
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import QueueNotFound
from raftq.log.host import Group, LogPosition
from raftq.log.host.proposals import PreparingCallback

_RANGES_MAX: Final = 16
"""An ack of more ranges is worth an entry of its own."""

_EXPIRY_MARGIN_US: Final = 1 * SECOND
"""If the leader fails, the client needs this long to repeat the ack before the delivery expires."""


def defer_us(group: Group, settle: requests.Settle) -> Micros:
    """How long the request may wait for another entry; 0 if it needs one now."""
    if settle.action != requests.ACK or not settle.time_us or len(settle.items) > _RANGES_MAX:
        return Micros(0)
    partitions = {each.number: each for each in machine_of(group).partitions_of(settle.queue)}
    delay = min(settle.time_us, LAZY_ACK_US)
    safe_until = group.raft.log_time() + delay + _EXPIRY_MARGIN_US
    is_applied = group.applied_index == group.raft.last_index
    for item in settle.items:
        partition = partitions.get(item.partition)
        subscription = partition and partition.subscriptions.get(settle.subscription)
        flight = subscription.in_flight.peek(item.delivery) if subscription else None
        if not partition or not subscription or not flight or flight.deadline <= safe_until:
            return Micros(0)
        # With `freed`, acks unblock messages. An entry in flight may add such a message, or fill the queue.
        if partition.freed_in(subscription) and (subscription.ready_queue.messages or not is_applied):
            return Micros(0)
        is_bounded = partition.config.max_messages or partition.config.max_bytes
        if is_bounded and (_is_half_full(partition) or not is_applied):
            return Micros(0)
    return Micros(delay)


def _is_half_full(partition: PartitionState) -> bool:
    config, number = partition.config, partition.number
    return (
        0 < config.messages_share(number) <= 2 * partition.backlog.messages
        or 0 < config.bytes_share(number) <= 2 * partition.backlog.message_bytes
    )


def away_partitions(
    relay: RequestRelay, group: Group, settle: Settle, reply: Settled | PartlySettled
) -> list[PartitionNumber]:
    """The partitions whose items the group could not settle itself."""
    away = [partition for _, partition in reply.away] if isinstance(reply, PartlySettled) else []
    # Stale ranges are no longer in their delivery. `homes` has the queues whose partitions have moved.
    if reply.stale and settle.queue in relay.context.metadata.homes:
        # A queue that was colocated with a moved one has never been in its home, where a transaction that
        # holds an earlier message may have received from it.
        for partition in dict.fromkeys(each[1] for each in reply.stale):
            is_absent = machine_of(group).next_offset(settle.queue, partition) is None
            if is_absent and relay.is_from(group, settle.queue, partition):
                away.append(partition)
    return away


async def settle_away(
    relay: RequestRelay, group: Group, request: Request, settle: Settle, away: list[PartitionNumber]
) -> list[SettleItem]:
    """Settle the items in the partitions `away`, and return their stale ranges."""
    by_partition: dict[PartitionNumber, list[SettleItem]] = {partition: [] for partition in away}
    for item in settle.items:
        if item.partition in by_partition:
            by_partition[item.partition].append(item)
    if settle.action == requests.ACK:
        settle = settle._replace(time_us=0)  # A CANCEL could not end the wait for another entry.
    parts = [settle._replace(items=tuple(items)) for items in by_partition.values()]
    gone: dict[PartitionNumber, QueueNotFound] = {}

    async def send(part: Settle) -> tuple[SettleItem, ...]:
        try:
            return await relay.retry(partial(_attempt, relay, group, request, part))
        except QueueNotFound as error:
            gone[part.items[0].partition] = error
            return ()

    stale = await finish_all(map(send, parts))
    if gone:  # A federated client sends only these items to the queue's new cluster.
        failed = tuple(at for at, item in enumerate(settle.items) if item.partition in gone)
        first = gone[min(gone)]
        raise QueueNotFound(str(first), failed=failed, reason=first.reason)
    return [item for some in stale for item in some]


async def _attempt(relay: RequestRelay, group: Group, request: Request, settle: Settle) -> tuple[SettleItem, ...]:
    key = (settle.queue, settle.items[0].partition)

    async def send(guest: SessionId) -> tuple[SettleItem, ...]:
        assert target is not None
        parts = requests.encode_settle(settle._replace(group=target, session=guest))
        body = await relay.send(request, FrameKind.SETTLE, *parts)
        return requests.decode_settled(body).stale

    try:
        if (target := relay.locate(group, *key)) is None:
            raise deleted(settle.queue)
        caller = relay.caller(group, settle.session, settle.attachment)
        return await relay.as_guest(caller, target, key, send)
    except QueueNotFound:
        if relay.is_deleted(settle.queue):
            return settle.items
        raise


class SettleHandler:
    """Handles SETTLE. Settling frees space, so it may use the disk's reserve."""

    def __init__(self, router: Router, stats: NodeStats, relay: RequestRelay, awaited: AwaitedMessages) -> None:
        self._awaited = awaited  # The messages that a client waits to see finished.
        self._relay = relay
        self._router = router
        self._stats = stats
        router.serve(FrameKind.SETTLE, self.handle)

    def handle(self, request: Request) -> None:
        settle = requests.decode_settle(request.body)
        group = self._router.leading(self._router.queue_group(settle.group))
        if group is None:
            self._router.forward(request, settle.group)
            return
        if settle.action == requests.EXTEND and _names_a_receive(settle):
            settle = settle._replace(items=_received(group, settle))
            if not settle.items:
                request.answer(FrameKind.SETTLED, *requests.encode_settled(requests.Settled(())))
                return

        def settled(reply: object, _position: LogPosition) -> None:
            assert isinstance(reply, (Settled, PartlySettled))
            # The ranges that are no longer in their delivery, as after a visibility timeout.
            stale = tuple(
                requests.SettleItem(partition, delivery, Offset(start), Offset(stop))
                for _, partition, delivery, start, stop in reply.stale
            )
            if not request.is_answered:  # Otherwise it had an early response.
                if away := away_partitions(self._relay, group, settle, reply):
                    self._settle_away(group, request, settle, stale, away)
                    return
                request.answer(FrameKind.SETTLED, *requests.encode_settled(requests.Settled(stale)))
            self._count(settle, stale)

        command = command_of(settle)
        # `_prepare` encodes an early response, which can go out before the entry is applied.
        done = PreparingCallback(answer_with(request, settled), partial(_prepare, request), is_urgent=False)
        is_awaited = request.is_cancelled or self._awaited.has_any_of(settle)
        if not is_awaited and (delay := defer_us(group, settle)):
            request.on_cancel = group.hurry
            group.propose_lazily(command, done, within=delay)
        else:
            group.propose(command, b"", done, reserve=True)

    def _settle_away(
        self,
        group: Group,
        request: Request,
        settle: requests.Settle,
        stale: tuple[requests.SettleItem, ...],
        away: list[PartitionNumber],
    ) -> None:
        stale = tuple(item for item in stale if item.partition not in away)
        here = tuple(item for item in settle.items if item.partition not in away)

        async def relay() -> None:
            more = await settle_away(self._relay, group, request, settle, away)
            reply = requests.Settled((*stale, *more))
            request.answer(FrameKind.SETTLED, *requests.encode_settled(reply))
            self._count(settle._replace(items=here), stale)

        self._relay.serve_command(group, request, settle, relay)

    def _count(self, settle: requests.Settle, stale: tuple[requests.SettleItem, ...]) -> None:
        """Count the acknowledged messages, excluding stale ones."""
        if settle.action != requests.ACK:
            return
        settled: dict[PartitionNumber, int] = {}
        for partition, _, start, stop in settle.items:
            settled[partition] = settled.get(partition, 0) + stop - start
        for partition, _, start, stop in stale:
            settled[partition] -= stop - start
        for partition, messages in settled.items():
            self._stats.counts.settled(settle.queue, partition, settle.subscription, messages)


def _prepare(request: Request, reply: object, _position: LogPosition) -> list[EarlyResponse]:
    if request.flush is None or not isinstance(reply, Settled) or reply.stale:
        return []
    parts = requests.encode_settled(requests.Settled(()))
    return [EarlyResponse(request, FrameKind.SETTLED, parts)]


def _names_a_receive(settle: requests.Settle) -> bool:
    """Whether the request names a receive by its command number, in place of a delivery."""
    return len(settle.items) == 1 and not settle.items[0].delivery


def _received(group: Group, settle: requests.Settle) -> tuple[requests.SettleItem, ...]:
    """One range of each delivery of that receive, which is enough to extend the delivery."""
    return tuple(
        requests.SettleItem(each.partition, each.delivery, Offset(each.ranges[0].start), Offset(each.ranges[0].stop))
        for each in machine_of(group).received(settle.session, settle.items[0].start)
        if (each.queue, each.subscription) == (settle.queue, settle.subscription)
    )[:MAX_ACK_RANGES]


def command_of(settle: requests.Settle) -> bytes:
    """The state machine command for a SETTLE request. Raises: InvalidArgument."""
    # The attachment fences older connections, and the command's number makes a retry safe.
    by = CommandSender(settle.session, settle.attachment, settle.number, settle.wanted)
    items = [
        (settle.queue, partition, settle.subscription, delivery, start, stop)
        for partition, delivery, start, stop in settle.items
    ]
    if settle.action == requests.ACK:
        return commands.encode_ack(by, items)
    if settle.action == requests.START:
        return commands.encode_start(by, items)
    if settle.action == requests.NACK:
        return commands.encode_nack(
            by, items, delay_us=settle.time_us, reason=settle.reason, count=settle.count, reject=settle.reject
        )
    return commands.encode_extend(by, items, visibility_us=settle.time_us)
