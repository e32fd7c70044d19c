"""Applies the commands that manage partitions, subscriptions, cursors and dead letters.

`QueueMachine` dispatches to these handlers. An operation that is too large for one command starts a sweep, which
ticks carry out in steps (`sweeps`).

Sessions store the errors of subscribe, unsubscribe, purge, set_cursor, purge_dead and redrive as
replies. Their texts are therefore snapshot data, and must not change.
"""

from itertools import chain, islice
from typing import Final

from raftq.base import levels
from raftq.base.batch import MAX_ARRIVAL
from raftq.base.endings import (
    FORWARDED,
    PURGED,
    PURGED_DEAD,
    QUEUE_DELETED,
    SUBSCRIPTION_EXPIRED,
    UNSUBSCRIBED,
)
from raftq.base.filters.revisions import rule_of_filters
from raftq.base.ids import GENERATION_EPOCHS, GENERATION_OFFSETS
from raftq.base.limits import MAX_ACK_RANGES, MAX_CURSORS, MAX_SUBSCRIBE_RANGES
from raftq.base.queue_options import DELIVERY_OPTIONS
from raftq.broker.queue.administration import folding, jumping, matching, subscription_changes
from raftq.broker.queue.administration.reconfigure import apply_to_backlog
from raftq.broker.queue.commands.core import (
    EARLIEST,
    LATEST,
    Configure,
    Drop,
    MatchCount,
    Purge,
    PurgeDead,
    Redrive,
    RenewSubscription,
    Subscribe,
    Unsubscribe,
)
from raftq.broker.queue.commands.dead_letter_commands import Forward
from raftq.broker.queue.commands.offset_commands import SetCursor
from raftq.broker.queue.commands.recovery_commands import RestartPartition
from raftq.broker.queue.commands.subscription_commands import Sweep
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.consuming.checked_sources import return_dead_letters
from raftq.broker.queue.consuming.delivery_lookup import FoundDelivery
from raftq.broker.queue.consuming.fairness import apply_limits
from raftq.broker.queue.consuming.requeueing import dead_letter, requeue_rest
from raftq.broker.queue.effects import Effect, Ended, Result
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.replies import (
    Configured,
    CursorSet,
    Dropped,
    DropWaits,
    Forwarded,
    Purged,
    Redriven,
    Subscribed,
    Unsubscribed,
    no_partition,
)
from raftq.broker.queue.state import operation_progress
from raftq.broker.queue.state.dead_letters import DeadSpan
from raftq.broker.queue.state.dedup import DedupIndex
from raftq.broker.queue.state.group import DELETED_QUEUES, QueueGroupState
from raftq.broker.queue.state.join_capacity import capacity_to_accept, may_displace_backlog, room_is_reserved
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.state.transit import GONE
from raftq.broker.queue.structures.chunks import run
from raftq.broker.queue.structures.spans import MessageSpan
from raftq.errors import (
    RETRY_SOON_SECONDS,
    Busy,
    InvalidArgument,
    OffsetOutOfRange,
    QueueFull,
    QueueNotEmpty,
    QueueNotFound,
    UnsupportedVersion,
)
from raftq.log.machine import Applied, Meta

MAX_SUBSCRIPTIONS: Final = 256
"""The most subscriptions of a partition. Every publish and ack visits each subscription."""

SORTED_AT_ONCE = 1_000
"""A new subscription with a longer backlog has it sorted by timestamp in steps."""
_JOINED_AT_ONCE: Final = 500
"""With more separate ranges in its backlog, a new subscription gets them from a sweep (it "joins" in steps)."""


def configure(state: QueueGroupState, meta: Meta, command: Configure) -> Result[Configured]:
    """Create a partition, or give it a newer version of its queue's configuration."""
    queue, number, version, config, sealed, subscriptions, floor = command
    if config.is_sqs and not state.has(levels.SQS_SEMANTICS):
        return Applied(UnsupportedVersion("semantics='sqs' needs feature level 3; upgrade every node"))
    if config.index_keys and not state.has(levels.KEY_INDEX):
        return Applied(UnsupportedVersion(f"{levels.KEY_INDEX.requirement}; upgrade every node"))
    if config.removes_keys and not state.has(levels.REMOVAL):
        return Applied(UnsupportedVersion(f"{levels.REMOVAL.requirement}; upgrade every node"))
    if (config.max_backoff_us or config.implicit_limit) and not state.has(levels.DEFAULT_RETRIES):
        return Applied(UnsupportedVersion(f"{levels.DEFAULT_RETRIES.requirement}; upgrade every node"))
    if config.expires_after_us and not state.has(levels.QUEUE_EXPIRY):
        return Applied(UnsupportedVersion(f"{levels.QUEUE_EXPIRY.requirement}; upgrade every node"))
    if not state.has(levels.FAIR_QUEUES) and any(name in DELIVERY_OPTIONS for name in config.to_map()):
        return Applied(UnsupportedVersion("delivery limits need feature level 3; upgrade every node"))
    if refusal := _settings_unsupported(state, command):
        return Applied(refusal)
    if not subscriptions and not may_be_bare(state.level, config):
        return Applied(InvalidArgument(f"a partition of queue {queue} needs a subscription"))
    effects: tuple[Effect, ...] = ()
    if state.was_dropped(queue, number):
        return Applied(no_partition(queue, number))
    partition = state.partitions.get((queue, number))
    if partition is None:
        # With `shares`, it uses shared empty structures until its first change, which `state.touch` announces.
        partition = Partition(queue, number, version, config, shares=True)
        partition.sealed = sealed
        state.open_partition(partition)
        for spec in subscriptions:
            _begin(state, meta, partition, Subscription.of(queue, spec, 0, shares=True))
        jumping.reach_floor(state, partition, floor)
    elif version > partition.version:
        if partition.config.differs_in_order(config):
            return Applied(InvalidArgument(f"queue {queue} cannot change its ordering or priorities"))
        left = _messages_left(partition) if partition.subscriptions else _retained_messages(partition)
        if sealed and left:
            return Applied(_not_empty(partition, left))
        state.touch(partition)
        if state.has(levels.ORIGINS):
            # This records the options under which the earlier messages were published.
            partition.origins.reconfigure(partition.next_offset, partition.config, config)
        old, limits = partition.config, partition.limits
        partition.configure(version, config, sealed=sealed, keeps_floor=state.has(levels.LASTING_FLOORS))
        if partition.is_fair or partition.limits != limits or partition.has_policy:
            effects = apply_limits(state, partition, meta.log_time, was_paused=old.paused)
        if old.is_sqs or config.is_sqs:
            effects = apply_to_backlog(state, partition, old, meta.log_time)
            state.watch_sweeps(partition)
    state.rest(partition)
    return Applied(Configured(partition.version), effects)


def _settings_unsupported(state: QueueGroupState, command: Configure) -> UnsupportedVersion | None:
    has_policy = any(spec.policy.revision for spec in command.subscriptions)
    rule = levels.SUBSCRIPTION_POLICIES if has_policy else rule_of_filters(command.subscriptions)
    if rule is None or state.has(rule):
        return None
    return UnsupportedVersion(f"{rule.requirement}; upgrade every node")


def restart_partition(state: QueueGroupState, meta: Meta, command: RestartPartition) -> Result[Configured]:
    """Open an empty partition whose offsets and epochs are above those that it had before."""
    queue, number, version, config, _, subscriptions, floor = command.partition
    if refusal := _settings_unsupported(state, command.partition):
        return Applied(refusal)
    if not subscriptions:
        return Applied(InvalidArgument(f"a partition of queue {queue} needs a subscription"))
    transit = state.transits.get((queue, number))  # The record of a move in or out.
    is_held = (queue, number) in state.partitions or (transit and transit.phase != GONE)
    if state.was_dropped(queue, number) or is_held:
        return Applied(InvalidArgument(f"queue {queue} already had partition {number} in this log"))
    # `generation` counts how often the group was restarted empty.
    first = 0 if floor else command.generation * GENERATION_OFFSETS
    partition = Partition(queue, number, version, config, first_offset=first)
    run(partition.traits.restore([each and (first, b"") for each in partition.traits.encoded()]))
    partition.epoch = command.generation * GENERATION_EPOCHS
    if transit is not None:
        state.remove_transit(transit)
        # Storage indexes batches by this count of the partition's moves into the group.
        partition.arrival = min(transit.arrival + 1, MAX_ARRIVAL)
        partition.last_move = transit.move
    state.open_partition(partition)
    for spec in subscriptions:
        _begin(state, meta, partition, Subscription.of(queue, spec, first))
    jumping.reach_floor(state, partition, floor)
    return Applied(Configured(version))


def open_at_floor(state: QueueGroupState, meta: Meta, command: Configure | RestartPartition) -> Result[Configured]:
    if isinstance(command, RestartPartition):
        return restart_partition(state, meta, command)
    return configure(state, meta, command)


def _messages_left(partition: Partition) -> int:
    return sum(
        subscription.unfinished + subscription.dead.messages for subscription in partition.subscriptions.values()
    )


def _retained_messages(partition: Partition) -> int:
    """These keep a log without subscriptions from being sealed. Its deletion would lose a concurrent send."""
    return partition.bounds.retained_messages


def _not_empty(partition: Partition, left: int) -> QueueNotEmpty:
    return QueueNotEmpty(
        f"queue {partition.queue}, partition {partition.number} still holds {left} messages; drain "
        "it, or delete it with force=True"
    )


def drop(state: QueueGroupState, meta: Meta, command: Drop) -> Result[Dropped | DropWaits]:
    """Delete a partition. With `forward`, reply `DropWaits` until its messages have gone to the dead-letter queue."""
    queue, number, force, forward = command
    partition = state.partitions.get((queue, number))
    if partition is None:
        # Record the drop, so that a delayed CONFIGURE cannot create the partition.
        if not state.was_dropped(queue, number):
            state.note_dropped(queue, number)
        return Applied(Dropped())
    left = _messages_left(partition)
    if left and not force:
        return Applied(_not_empty(partition, left))
    state.touch(partition)
    if left and forward:
        partition.sealed = True
        in_steps = state.has(levels.BACKLOGS_IN_STEPS)
        if in_steps and _dead_letter_in_steps(state, partition, meta.log_time):
            return Applied(DropWaits(left))
        effects = _dead_letter_all(state, meta, partition)
        if left := _messages_left(partition):
            return Applied(DropWaits(left), tuple(dict.fromkeys(effects)))
    for subscription in partition.subscriptions.values():
        partition.record_removal(subscription, QUEUE_DELETED)
        state.forget_deliveries(subscription)
    state.count_deleted(DELETED_QUEUES, QUEUE_DELETED, left)
    state.close_partition(partition)
    return Applied(Dropped())


def _dead_letter_in_steps(state: QueueGroupState, partition: Partition, now: int) -> bool:
    """Start a sweep for each subscription with too many ranges for one command; return whether there is any."""
    end, scheduled = partition.next_offset, partition.timers.scheduled.waiting
    most = operation_progress.STEP_SPANS // len(partition.subscriptions) or 1
    large = [
        each
        for each in partition.subscriptions.values()
        if each.unfinished - each.in_flight_messages > most and each.reach(0, end, scheduled, most) < end
    ]
    for subscription in large:
        subscription.start_sweep(operation_progress.SweepProgress(operation_progress.DEAD_LETTER, now, end))
    state.watch_sweeps(partition)
    return bool(large)


def _deliveries_to_end(state: QueueGroupState, subscription: Subscription) -> list[int]:
    """Choose the deliveries that a DROP ends. From feature level 3 that is a bounded number, and DROP is repeated."""
    chosen, spans = [], 0
    for delivery, flight in subscription.in_flight.items():
        if state.has(levels.BACKLOGS_IN_STEPS) and spans >= operation_progress.STEP_SPANS:
            break
        chosen.append(delivery)
        spans += 1 + flight.span_count
    return chosen


def _dead_letter_all(state: QueueGroupState, meta: Meta, partition: Partition) -> list[Effect]:
    """Dead-letter every unsettled message, including those in flight."""
    effects: list[Effect] = []
    for subscription in partition.subscriptions.values():
        for delivery in _deliveries_to_end(state, subscription):
            held = FoundDelivery(partition, subscription, delivery, subscription.in_flight[delivery])
            effects += requeue_rest(state, meta, held)
        for span in state.withdraw(partition, subscription, 0, partition.next_offset):
            effects.append(dead_letter(partition, subscription, span, QUEUE_DELETED, "", meta.log_time))
    partition.trim()
    return effects


def no_room_to_subscribe(partition: Partition, filter_text: str) -> InvalidArgument | None:
    """The error if one more subscription, with this filter or none, would exceed a limit."""
    if len(partition.subscriptions) >= MAX_SUBSCRIPTIONS:
        return InvalidArgument(f"a queue has at most {MAX_SUBSCRIPTIONS} subscriptions")
    return subscription_changes.over_filter_limits(partition, filter_text) if filter_text else None


def subscribe(state: QueueGroupState, meta: Meta, command: Subscribe) -> Result[Subscribed]:
    """Create a subscription unless it exists. If its backlog needs a sweep, the reply tells the caller to retry."""
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    if command.filter and (refusal := subscription_changes.filter_refusal(partition, command)):
        return Applied(refusal)
    name, start = command.subscription, command.start
    known = partition.subscriptions.get(name)
    if known is not None:
        return Applied(still_joining(command.queue, name) if known.is_joining else Subscribed(known.start))
    if refusal := no_room_to_subscribe(partition, command.filter):
        return Applied(refusal)
    first, next_offset = partition.bounds.earliest, partition.next_offset
    if start == EARLIEST:
        start = first
    elif start == LATEST:
        start = next_offset
    assert isinstance(start, int), "a start is earliest, latest or an offset"
    start = partition.jumps.skip(start) if start < first else start  # Retention may have passed only a jump.
    if not first <= start <= next_offset:
        return Applied(
            OffsetOutOfRange(
                f"queue {command.queue}, partition {command.partition} has offsets {first} to "
                f"{next_offset}, a subscription cannot start at {start}"
            )
        )
    needs_matching = command.matches is not None and start < next_offset
    if needs_matching or (state.has(levels.BACKLOGS_IN_STEPS) and _is_too_scattered(state, partition, start)):
        if _can_join_in_steps(state, partition):
            if full := _too_full_to_join(state, partition, start, command.matches):
                return Applied(full)
            _join_in_steps(state, meta, partition, command, start)
            return Applied(still_joining(command.queue, name))
        return Applied(
            InvalidArgument(
                f"queue {command.queue}, partition {command.partition} has over "
                f"{MAX_SUBSCRIBE_RANGES} separate ranges of delayed or finished messages from offset "
                f"{start} on, over all its subscriptions; subscribe at 'latest' or a later offset, or "
                "when the backlog has drained"
            )
        )
    full = too_full(state, partition, *partition.would_count(start))
    if full is not None:
        return Applied(full)
    state.touch(partition)
    _begin(state, meta, partition, Subscription.of(command.queue, command.spec, start))
    return Applied(Subscribed(start), partition.subscriptions[name].available)


def _too_full_to_join(
    state: QueueGroupState, partition: Partition, start: int, matches: MatchCount | None
) -> QueueFull | Busy | None:
    if not partition.config.is_bounded:
        return None
    if matches is not None:
        return too_full(state, partition, *matching.capacity(partition, start, matches))
    if state.has(levels.SCATTERED_JOINS):
        return too_full(state, partition, *capacity_to_accept(partition, start))
    return too_full(state, partition, *partition.may_count_again(start))


def _can_join_in_steps(state: QueueGroupState, partition: Partition) -> bool:
    """Whether a new subscription may get its backlog from a sweep.

    Lower feature levels refuse that in an ordered, fair or bounded queue, and their logs must replay. No such log
    has a removal by key or a filter. Those keep a partition's ranges fragmented, so a refusal would be permanent.
    """
    if state.has(levels.SCATTERED_JOINS) or partition.bounds.removed or partition.has_filtered:
        return True
    traits = partition.traits
    return not (partition.config.is_bounded or traits.keys or traits.times)


def _join_in_steps(state: QueueGroupState, meta: Meta, partition: Partition, command: Subscribe, start: int) -> None:
    """Begin at the end of the partition, and let a sweep add the messages from `start` on."""
    state.touch(partition)
    end = partition.next_offset
    subscription = Subscription.of(command.queue, command.spec, end)
    _begin(state, meta, partition, subscription)
    subscription.start = start
    partition.finish_as_earlier(subscription, start, end)  # Until the sweep finds that it can receive them.
    if isinstance(subscription.ready_queue, PerKeyQueue):
        # Its scan finds the unfinished messages in this range, and begins only after the sweep.
        subscription.ready_queue.postpone(start, end)
    if command.matches is not None:
        matching.begin(partition, subscription, start, command.matches)
    subscription.start_sweep(
        operation_progress.SweepProgress(operation_progress.JOIN, meta.log_time, end, cursor=start)
    )
    state.watch_sweeps(partition)


def still_joining(queue: int, name: str) -> Busy:
    text = f"subscription {name!r} of queue {queue} is reading the backlog"
    return Busy(f"{text}; retry to wait for that", outcome="unknown", retry_after=RETRY_SOON_SECONDS)


def _is_too_scattered(state: QueueGroupState, partition: Partition, start: int) -> bool:
    finished = (each.finished for each in partition.subscriptions.values())
    sets = (partition.timers.scheduled.waiting, *partition.bounds.undeliverable, *finished)
    ranges = chain.from_iterable(each.covered(start, partition.next_offset) for each in sets)
    dead = (each.dead.ranges(start, partition.next_offset) for each in partition.subscriptions.values())
    ranges = chain(ranges, *dead)
    most = MAX_SUBSCRIBE_RANGES
    # A bounded queue prefers one command, which knows exactly whether the backlog fits.
    if _can_join_in_steps(state, partition) and not partition.config.is_bounded:
        most = min(most, _JOINED_AT_ONCE)
    return next(islice(ranges, most, None), None) is not None


def _begin(state: QueueGroupState, meta: Meta, partition: Partition, subscription: Subscription) -> None:
    if subscription.expires_us:
        subscription.used = meta.log_time
        if not state.has(levels.QUEUE_WIDE_SUBSCRIPTIONS):
            subscription.check_at = meta.log_time + subscription.expires_us
    is_large = partition.messages_from(subscription.start) > SORTED_AT_ONCE
    partition.begin(subscription, sorts_later=is_large and state.has(levels.BACKLOGS_IN_STEPS))
    state.watch_unsorted(partition, subscription)
    state.watch_subscription(partition, subscription)


def renew_subscription(state: QueueGroupState, meta: Meta, command: RenewSubscription) -> Result[None]:
    """Record that a subscription is in use. This also stops an idle timer set at a lower feature level."""
    for partition in state.queues.get(command.queue, ()):
        if (subscription := partition.subscriptions.get(command.subscription)) is not None:
            state.touch(partition)
            subscription.used, subscription.check_at = meta.log_time, 0
    return Applied(None)


def last_subscription(queue: int, name: str) -> InvalidArgument:
    return InvalidArgument(
        f"{name!r} is the last subscription of queue {queue}: without "
        "one its messages would be nobody's; make another first, or delete the queue"
    )


def unsubscribe(state: QueueGroupState, meta: Meta, command: Unsubscribe) -> Result[Unsubscribed]:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    subscription = partition.subscriptions.get(command.subscription)
    if subscription is None:
        return Applied(Unsubscribed())
    if not has_other_subscription(partition, subscription) and not may_be_bare(state.level, partition.config):
        return Applied(last_subscription(command.queue, command.subscription))
    reason = SUBSCRIPTION_EXPIRED if command.has_expired else UNSUBSCRIBED
    if not remove_subscription(state, partition, subscription, meta.log_time, reason):
        text = f"subscription {subscription.name!r} of queue {command.queue} is being deleted"
        return Applied(Busy(f"{text}; retry to wait for that", outcome="unknown", retry_after=RETRY_SOON_SECONDS))
    return Applied(Unsubscribed(), (Ended(command.queue, command.subscription),))


def may_be_bare(level: int, config: QueueConfig) -> bool:
    """Whether a queue may have no subscription. A log keeps its messages for readers and later subscriptions."""
    return config.is_log and levels.BARE_LOGS.at(level)


def has_other_subscription(partition: Partition, subscription: Subscription) -> bool:
    """Whether the partition has another subscription that is neither being deleted nor reading its backlog."""
    others = (each for each in partition.subscriptions.values() if each is not subscription)
    return not all(each.is_running(operation_progress.REMOVE) or each.is_joining for each in others)


def remove_subscription(
    state: QueueGroupState,
    partition: Partition,
    subscription: Subscription,
    now: int,
    reason: str = SUBSCRIPTION_EXPIRED,
) -> bool:
    """Delete a subscription and return True, or start a sweep that does if its messages are scattered."""
    scattered = subscription.unfinished - subscription.in_flight_messages
    is_small = min(scattered, len(subscription.finished)) <= operation_progress.STEP_SPANS
    if is_small or not state.has(levels.BACKLOGS_IN_STEPS):
        end_subscription(state, partition, subscription, reason)
        return True
    state.touch(partition)
    subscription.start_sweep(
        operation_progress.SweepProgress(operation_progress.REMOVE, now, partition.next_offset, reason)
    )
    state.watch_sweeps(partition)
    return False


def end_subscription(state: QueueGroupState, partition: Partition, subscription: Subscription, reason: str) -> None:
    """Delete a subscription with its deliveries and dead letters."""
    left = subscription.unfinished + subscription.dead.messages
    state.count_deleted(partition.queue, reason, left)
    state.touch(partition)
    partition.record_removal(subscription, reason)
    state.forget_deliveries(subscription)
    if state.has(levels.ORIGINS):
        partition.origins.inherit(subscription)
    partition.remove(subscription)


def find_subscription(
    state: QueueGroupState, command: Purge | PurgeDead | Redrive | Forward | Sweep
) -> tuple[Partition, Subscription] | QueueNotFound | InvalidArgument:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return no_partition(command.queue, command.partition)
    subscription = partition.subscriptions.get(command.subscription)
    if subscription is None:
        return InvalidArgument(f"queue {command.queue} has no subscription {command.subscription!r}")
    return partition, subscription


def purge(state: QueueGroupState, _: Meta, command: Purge) -> Result[Purged]:
    found = find_subscription(state, command)
    if not isinstance(found, tuple):
        return Applied(found)
    partition, subscription = found
    state.touch(partition)
    gone = state.withdraw(partition, subscription, 0, partition.next_offset)
    messages = partition.discard_all(subscription, gone, PURGED)
    forget_dedup_ids(partition)
    partition.trim()
    return Applied(Purged(messages))


def forget_dedup_ids(partition: Partition) -> None:
    """Drop the dedup ids of an SQS FIFO queue with one subscription, as a purge in SQS does."""
    if partition.config.is_sqs_fifo and len(partition.subscriptions) == 1:
        partition.dedup = DedupIndex()


def set_cursor(state: QueueGroupState, _: Meta, command: SetCursor) -> Result[CursorSet]:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    state.touch(partition)
    if command.offset is None:
        if command.cursor in partition.cursors:
            del partition.cursors[command.cursor]
    elif command.cursor in partition.cursors or len(partition.cursors) < MAX_CURSORS:
        # A delayed command must not move the cursor backward.
        current = partition.cursors.get(command.cursor, 0)
        partition.cursors[command.cursor] = max(current, command.offset)
    else:
        return Applied(InvalidArgument(f"a queue remembers at most {MAX_CURSORS} cursors"))
    return Applied(CursorSet())


def purge_dead(state: QueueGroupState, _: Meta, command: PurgeDead) -> Result[Purged]:
    found = find_subscription(state, command)
    if not isinstance(found, tuple):
        return Applied(found)
    partition, subscription = found
    state.touch(partition)
    dead = list(subscription.dead.chosen("", (), 0))
    folding.note_unhandled_dead(state, partition, subscription, dead)
    discard_dead(partition, subscription, dead, PURGED_DEAD)
    return Applied(Purged(sum(span.stop - span.start for span in dead)))


def discard_dead(partition: Partition, subscription: Subscription, dead: list[DeadSpan], reason: str) -> None:
    subscription.dead.remove(dead)
    for span in dead:
        subscription.note_discarded(span.start, span.stop, reason)
        partition.record("discarded", subscription, span.start, span.stop, reason)
    partition.trim()


def forward(state: QueueGroupState, meta: Meta, command: Forward) -> Result[Forwarded]:
    """Resolve the batch of dead letters that is being forwarded, then start the next one.

    Dead letters that did not arrive become available again, so a duplicate command selects the same ones.
    """
    found = find_subscription(state, command)
    if not isinstance(found, tuple):
        return Applied(found)
    partition, subscription = found
    state.touch(partition)
    # A shipment identifies a forwarded batch by its destination and sequence number.
    dead, before = subscription.dead, subscription.dead.shipment
    forwarding = dead.end_forwarding()
    if before is not None and before.has_arrived_before(command.shipment):
        folding.note_unhandled_dead(state, partition, subscription, forwarding)
        discard_dead(partition, subscription, forwarding, FORWARDED)
    chosen = list(dead.chosen("", command.ranges, 0)) if command.ranges else []
    dead.start_forwarding(chosen, command.shipment)
    reply, config = Forwarded(tuple(dead.forwarding)), partition.config
    # Admission does not defer publishes behind FORWARD, so it must not use up capacity.
    if config.is_sqs and not (partition.delivery_limit(subscription) or config.max_messages or config.max_bytes):
        return_dead_letters(partition, meta.log_time)
        state.watch_sweeps(partition)
        return Applied(reply, partition.available)
    return Applied(reply)


def redrive(state: QueueGroupState, _: Meta, command: Redrive) -> Result[Redriven]:
    """Make the selected dead letters ready again, if they fit the queue's limits."""
    found = find_subscription(state, command)
    if not isinstance(found, tuple):
        return Applied(found)
    partition, subscription = found
    matching = subscription.dead.chosen(command.reason, command.ranges, command.limit)
    # The reply lists every range, so cap them; the caller repeats the request for the rest.
    chosen = list(islice(matching, MAX_ACK_RANGES))
    ranges = tuple((span.start, span.stop) for span in chosen)
    reply = Redriven(sum(stop - start for start, stop in ranges), ranges)
    if command.dry_run or not chosen:
        return Applied(reply)
    full = too_full(state, partition, *room_needed(partition, subscription, chosen))
    if full is not None:
        return Applied(full)
    state.touch(partition)
    revive_dead(state, partition, subscription, chosen)
    return Applied(reply, subscription.available)


def room_needed(partition: Partition, subscription: Subscription, dead: list[DeadSpan]) -> tuple[int, int]:
    """The messages and bytes that would count against the limits again after a redrive."""
    counts = [partition.backlog.not_counted(subscription, span.start, span.stop) for span in dead]
    return sum(count for count, _ in counts), sum(size for _, size in counts)


def revive_dead(state: QueueGroupState, partition: Partition, subscription: Subscription, dead: list[DeadSpan]) -> None:
    subscription.dead.remove(dead)
    for span in dead:
        partition.unfinish(subscription, span.start, span.stop)
        if state.has(levels.SPARED_REDRIVES):
            subscription.spare(span.start, span.stop)
        else:
            partition.bounds.reinstate(span.start, span.stop)  # This lifts its expiry in every subscription.
        # Reset the failure count, but keep the delivery count and history.
        revived = MessageSpan(span.start, span.stop, span.delivery_count, 0, span.history)
        partition.revive(subscription, revived)


def too_full(state: QueueGroupState, partition: Partition, more: int, more_bytes: int) -> QueueFull | Busy | None:
    """The error if making this many uncounted messages ready would exceed the limits."""
    if not more or not partition.config.is_bounded:
        return None
    if not partition.has_room(more, more_bytes):
        return QueueFull(
            f"queue {partition.queue}, partition {partition.number} has no room for {more} messages "
            "that would become ready again; take fewer at a time or begin later, consume, or raise "
            "the limit"
        )
    if state.has(levels.RESERVED_ROOM) and may_displace_backlog(partition, more, more_bytes):
        return room_is_reserved(partition)
    return None
