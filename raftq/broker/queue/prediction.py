"""Predicts the replies to a log entry before it is applied, so that the leader can respond sooner.

That is possible only for the few kinds of entry where the result is certain: publishes without delivery options
and acks, followed by at most one DELIVER, or a lone transaction without acks. A wrong prediction would give a consumer
messages that were not delivered to it. So everything is an allow-list: another kind of command, a queue option that
`QueueConfig.is_predictable` does not name, or any doubt means no prediction.

Predicting changes no state, and only a leader does it, so it can change without a feature level.
"""

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Protocol

from raftq.base.batch import PUBLISH
from raftq.base.ids import Micros
from raftq.base.limits import MAX_IN_FLIGHT_MESSAGES
from raftq.broker.queue.commands import Ack, CommandSender, Deliver, DeliverRequest, layout
from raftq.broker.queue.commands.core import Commit
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.consuming.command_numbers import is_new_command
from raftq.broker.queue.consuming.deliver import Rotation, advance_rotation, in_rotation, visibility_of
from raftq.broker.queue.consuming.delivery_lookup import find_delivery
from raftq.broker.queue.consuming.transactions import committed
from raftq.broker.queue.ordering.priorities import PriorityQueue
from raftq.broker.queue.ordering.ready_queue import FifoQueue, certainly_fitting
from raftq.broker.queue.producing.publish import PublishRun, predict_publish
from raftq.broker.queue.replies import Delivered, Delivery, Range, Settled, TakerResult
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.operation_progress import DONE
from raftq.broker.queue.state.partition import Partition, has_gathered_expiries
from raftq.broker.queue.state.subscription import Subscription
from raftq.errors import RaftqError
from raftq.log.machine import Commands, Meta


class _Arriving(Protocol):
    """The messages that an entry publishes to a partition before its DELIVER."""

    @property
    def messages(self) -> int: ...

    @property
    def size_bound(self) -> int: ...


Arrivals = Mapping[Partition, _Arriving]


def predict_ack(state: QueueGroupState, command: Ack) -> Settled | None:
    """The reply of `ack` if it names one range that is still in its delivery; otherwise None."""
    if len(command.items) != 1:
        return None
    (item,) = command.items
    held = find_delivery(state, item)
    if held is None or not held.subscription.config.is_predictable:
        return None
    # `flight.held` has the delivery's unacknowledged ranges.
    is_held = any(span.start <= item.start and item.stop <= span.stop for span in held.flight.held)
    return Settled(()) if is_held else None


def predict_deliver(
    state: QueueGroupState, meta: Meta, command: Deliver, arrivals: Arrivals, acks: Sequence[CommandSender]
) -> Delivered | None:
    """The reply of `deliver` after these publishes and acks; None unless it is certain.

    It is certain if each receive request is new and gets messages, all of them for the first time,
    in the order of their offsets, and well within its byte limit. An ack cannot change what such a request gets.
    """
    earlier = list(acks)
    number = state.shared.next_delivery
    # These stand in for the changes that the earlier requests will make to the state.
    rotation: Rotation = {}
    taken: dict[Subscription, int] = {}
    results = []
    for taker in command.takers:
        by = taker.by
        if not is_new_command(state, by, earlier):
            return None
        earlier.append(by)
        key = (taker.queue, taker.subscription)
        rotation.setdefault(key, state.shared.rotation.get(key, 0))
        hosted = in_rotation(state, taker, state.sessions[taker.session], rotation)
        if any(has_gathered_expiries(state.level, partition, meta.log_time) for partition in hosted):
            return None
        picked = _predict_pick(taker, hosted, arrivals, taken)
        if not picked:
            return None
        first_partition, _ = picked[0]
        advance_rotation(state, taker, first_partition, rotation)
        deliveries = []
        for partition, found in picked:
            where = (partition.queue, partition.number, taker.subscription)
            deadline = Micros(meta.log_time + visibility_of(taker, partition.subscriptions[taker.subscription]))
            deliveries.append(Delivery(number, *where, deadline, (found,)))
            number += 1
        results.append(TakerResult(taker.session, taker.number, tuple(deliveries)))
    return Delivered(tuple(results))


def _predict_pick(
    taker: DeliverRequest, hosted: list[Partition], arrivals: Arrivals, taken: dict[Subscription, int]
) -> list[tuple[Partition, Range]] | None:
    """The ranges that `deliver` gives the request after the messages in `taken`, to which it adds them."""
    messages = taker.max_messages
    message_bytes = taker.max_bytes
    picked = []
    for partition in hosted:
        subscription = partition.subscriptions.get(taker.subscription)
        if subscription is None or partition.is_fair or not subscription.config.is_predictable:
            return None
        # A throttle pauses deliveries, or limits their number or rate.
        if subscription.throttle or (subscription.sweeps and _is_sweeping(subscription)):
            return None
        if subscription.has_marks or (subscription.seek is not None and _has_overtaken(subscription)):
            return None  # An ack may make its message ready again.
        run = arrivals.get(partition)
        new = _new_range(subscription, partition.next_offset, run.messages if run else 0)
        if new is None:
            return None
        before = taken.get(subscription, 0)
        new_start, new_stop = new
        start = new_start + before
        count = min(messages, new_stop - start)
        if not count:
            continue
        size_bound = max(run.size_bound if run else 0, partition.sizes.size_bound)
        # The first message of a receive may exceed the byte limit.
        fits = certainly_fitting(count, message_bytes, size_bound) == count or taker.max_messages == 1
        if not fits or subscription.in_flight_messages + before >= MAX_IN_FLIGHT_MESSAGES:
            return None
        messages -= count
        message_bytes -= count * size_bound
        taken[subscription] = before + count
        picked.append((partition, Range(start, start + count, 1)))
    return picked


def _has_overtaken(subscription: Subscription) -> bool:
    """Whether a delivery from before its latest seek is still in flight."""
    return any(subscription.is_overtaken(oldest) for oldest, _ in islice(subscription.in_flight.heads(), 1))


def _is_sweeping(subscription: Subscription) -> bool:
    """Whether a purge or a redrive is unfinished. The record of a finished one stays until the next begins."""
    return any(each.stage != DONE for each in subscription.sweeps)


def _new_range(subscription: Subscription, start: int, arrived: int) -> tuple[int, int] | None:
    """The offsets that are delivered next, once `arrived` messages are published at `start`; None if uncertain.

    With priorities, only a lone message is certain. Its priority cannot matter, so no scheduler is needed here.
    """
    ready = subscription.ready_queue
    if type(ready) is FifoQueue:
        return ready.new_range_after(start, arrived)
    if type(ready) is PriorityQueue and not ready.messages and arrived <= 1:
        return start, start + arrived
    return None


def predict(state: QueueGroupState, meta: Meta, commands: Commands) -> list[object] | None:
    """Return the entry's replies, with None for each that is not predicted; see `raftq.log.machine.Predicting`."""
    # Moves of partitions and their proxy sessions, unfinished requeues and overdue timers all rule it out.
    if state.transits or state.guests or state.requeueing or state.shared.unfinished_tick:
        return None
    if len(commands) == 2 and commands[0][0][0] == layout.COMMIT:
        commit = decode(commands[0][0])
        assert isinstance(commit, Commit)
        return None if commit.items else [committed(meta.index, commit.stamps), None]
    replies: list[object] = [None] * len(commands)
    arrivals: dict[Partition, PublishRun] = {}  # What the entry has published so far, by partition.
    acks: list[int] = []
    for position, (header, body) in enumerate(commands):
        if header[0] == PUBLISH:
            replies[position] = predict_publish(state, header, body, arrivals)
            if replies[position] is None:
                return None
        elif header[0] == layout.ACK:
            acks.append(position)
        elif header[0] != layout.DELIVER or position != len(commands) - 1:
            return None
    last, _ = commands[-1]
    if last[0] != layout.DELIVER:
        return replies
    try:
        deliver = decode(last)
        assert isinstance(deliver, Deliver)
        earlier = [layout.peek_sender(commands[position][0]) for position in acks]
        replies[-1] = predict_deliver(state, meta, deliver, arrivals, earlier)
        # The `takers` are the receive requests.
        if len(acks) == 1 and any(each.session == earlier[0].session for each in deliver.takers):
            # Its response shares a write with the delivery. Other acks are in no hurry.
            replies[acks[0]] = _predict_only_ack(state, commands[acks[0]][0], earlier[0])
    except RaftqError:
        return None  # Apply refuses the command.
    return None if replies[-1] is None else replies


def _predict_only_ack(state: QueueGroupState, header: bytes, by: CommandSender) -> object:
    ack = decode(header)
    assert isinstance(ack, Ack)
    return predict_ack(state, ack) if is_new_command(state, by, ()) else None
