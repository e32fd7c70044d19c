"""Handles SETTLE: acks or nacks delivered offset ranges, extends their visibility, or marks them as started.

A request becomes one command in its group's log. An ack that nobody waits for may be deferred to share an
entry (`lazy_acks.py`), and items in partitions that have moved are relayed (`relay/settles.py`).
"""

from functools import partial

from raftq.base.ids import Offset, PartitionNumber
from raftq.base.limits import MAX_ACK_RANGES
from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue import commands
from raftq.broker.queue.commands import CommandSender
from raftq.broker.queue.replies import PartlySettled, Settled
from raftq.broker.server.context import machine_of
from raftq.broker.server.handlers.awaited import AwaitedMessages
from raftq.broker.server.handlers.lazy_acks import defer_us
from raftq.broker.server.handlers.relay.sending import RequestRelay
from raftq.broker.server.handlers.relay.settles import away_partitions, settle_away
from raftq.broker.server.routing.answering import EarlyResponse, answer_with
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.log.host import Group, LogPosition
from raftq.log.host.proposals.predicted import PreparingCallback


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
