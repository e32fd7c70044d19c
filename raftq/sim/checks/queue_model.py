"""The simulator's reference model of the queue state machine: checks every committed command and its reply.

The model sees each command once, with the state machine's reply. Earlier commands and replies
determine which replies are legal now, independently of how the state machine computes them.

    published -> delayed -> delivered -> requeued or ended

Rules

1. A message is in flight in at most one delivery, and only that can settle it. A tick (the command that
   fires timers) ends deliveries whose deadline has passed.
2. No message is delivered before it is due or woken, after a tick has expired it, or after it has ended.
   Each delivery increments its delivery count. `key_order.py` checks per-key order.
3. Within the deduplication window, only the first message with a dedup id is delivered.
4. A queue never exceeds its message limit, and a cursor never moves back.
5. A delayed message becomes ready soon after it is due (`lateness.py`).
6. In the end, every message was settled or has a valid reason to have ended otherwise.
7. In an SQS queue, retention follows the current setting and also ends leases. In a standard one,
   every handle of a message works on it unless it is in flight to a session.
8. All of this also applies after a partition has moved to another group (`partition_locations.py`).
9. Deliveries respect pauses, limits and fairness (`delivery_limits.py`).
10. A message's reported status agrees with its state in the model (`statuses.py`).
11. What `keep_last` or `delete_key` has removed is not delivered again, unless it is redriven (`key_logs.py`
    checks the removal itself).
12. A filtered subscription gets and counts only the messages that match (`filtered.py`).
13. Deliverable messages are delivered at any depth, the highest priorities first (`delivery_progress.py`).
14. After a seek, the messages from its target on are new to the subscription (`seeks.py`).
"""

from collections.abc import Callable, Container, Iterator, Sequence
from typing import Any, NamedTuple

from raftq.base import levels
from raftq.base.batch import IMPORTED, PUBLISH, Buffer, read_header, read_stamp
from raftq.base.endings import ACKED_LATE, KEY_DELETED
from raftq.base.ids import PartitionNumber, QueueId
from raftq.broker.queue import commands
from raftq.broker.queue.administration.queries import PartitionStats
from raftq.broker.queue.commands import leases, move, sweep
from raftq.broker.queue.commands.activate import ActivateLevel
from raftq.broker.queue.commands.chosen import Redeliver, Skip
from raftq.broker.queue.commands.commit import Commit
from raftq.broker.queue.commands.lead import SetLead
from raftq.broker.queue.commands.offsets import Cancel, SetCursor
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.commands.removal import RemoveMessages
from raftq.broker.queue.commands.retention import AgeOut, DiscardUnasked, Expire
from raftq.broker.queue.commands.seek import Seek
from raftq.broker.queue.commands.set_filter import SetFilter
from raftq.broker.queue.commands.set_policy import SetPolicy
from raftq.broker.queue.commands.wake import Wake
from raftq.broker.queue.config import BY_KEY, DEFAULT_SUBSCRIPTION, REJECT
from raftq.broker.queue.consuming.leases import OK
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.replies import Delivery, DropWaits, Published, Range, Settled, SweepStep
from raftq.broker.queue.state.expiry_slack import expiry_slack_us
from raftq.broker.queue.state.transit import FENCED, OPEN, VERIFIED
from raftq.errors import Busy, RaftqError
from raftq.log.machine import NO_LEAD, Meta
from raftq.past.accounting.times import NEVER, StoredBatch
from raftq.sim.checks import chosen, seeks
from raftq.sim.checks.delivery_progress import DeliveryProgress
from raftq.sim.checks.filtered import check_filtered, check_stored
from raftq.sim.checks.lateness import LatenessCheck
from raftq.sim.checks.offset_bounds import check_offset_bounds
from raftq.sim.checks.partition_locations import PartitionLocations
from raftq.sim.checks.partition_model import (
    DeliveryState,
    MessageState,
    PartitionKey,
    PartitionModel,
    SubscriptionModel,
)
from raftq.sim.checks.replication import ViolationError
from raftq.sim.checks.wakes import apply_wake

DeliveredOffset = tuple[int, int]
"""Delivery and offset."""

_CONSUMING = (commands.Deliver, commands.Ack, commands.Nack, leases.TakeLeases)


class _AffectedOffsets(NamedTuple):
    """The offsets that one item of an ack, nack, extend or start validly affected."""

    partition: PartitionModel
    subscription: SubscriptionModel
    state: DeliveryState
    offsets: list[int]


class QueueModel:
    """The model of one group's queue partitions."""

    def __init__(self, locations: PartitionLocations | None = None) -> None:
        self.partitions: dict[PartitionKey, PartitionModel] = {}
        """The partitions that are in service in this group."""
        self.now = 0
        """The virtual time at which the next commands are first applied."""
        self._locations = locations or PartitionLocations()
        """What the models of all groups share. Its `clients` are the guests that stand in for sessions after a move."""
        self._shifts: dict[tuple[int, int], int] = {}
        """For each partition that is moving here, how far this group's log time is from its old group's."""
        self._ticked = 0
        """Log time of the last tick."""
        self._executed: dict[tuple[int, int], bool] = {}
        """The (session, number) of each executed command. A retry changes nothing."""
        self._lead = NO_LEAD
        """How far log time is ahead of the wall clock."""
        self._level = 1
        self._lateness = LatenessCheck()
        self._progress = DeliveryProgress(self.partitions)
        self._joining: list[commands.Subscribe] = []
        """The commands of the current entry that may have begun a subscription in steps."""
        self._moved: dict[PartitionKey, bool] = {}
        """Partitions whose cursors the current entry may have moved."""
        self._filtered_from: dict[PartitionKey, int] = {}
        """The first offset that the current entry has published to each partition with filters."""
        self._handlers: dict[type, Callable[[Meta, Any, Any], None]] = {
            commands.Tick: self._tick,
            commands.Configure: self._configure,
            commands.Drop: self._drop,
            commands.Deliver: self._deliver,
            commands.Ack: self._ack,
            Commit: self._commit,
            commands.Nack: self._nack,
            commands.Extend: self._extend,
            commands.Start: self._start,
            commands.Release: self._requeue_session,
            commands.Subscribe: self._subscribe,
            commands.Unsubscribe: self._unsubscribe,
            commands.Redrive: self._redrive,
            commands.Purge: self._purge,
            commands.PurgeDead: self._purge_dead,
            sweep.Sweep: self._sweep,
            leases.TakeLeases: self._lease,
            leases.SettleLeases: self._settle_leases,
            Cancel: self._cancel,
            Wake: self._wake,
            Skip: self._change_chosen,
            Redeliver: self._change_chosen,
            Seek: self._seek,
            SetCursor: self._set_cursor,
            SetFilter: self._set_filter,
            SetPolicy: self._set_policy,
            SetLead: self._set_lead,
            Expire: self._expire,
            AgeOut: self._expire,
            DiscardUnasked: self._expire,
            commands.core.RenewSubscription: self._renew,
            RemoveMessages: self._remove,
            ActivateLevel: self._activate,
            move.Move: self._move,
            move.OpenGuest: self._open_guest,
        }

    def command(self, meta: Meta, header: bytes, body: Buffer, reply: object) -> None:
        """Check the next applied command and its reply. Raises: ViolationError."""
        if isinstance(reply, RaftqError):
            if isinstance(reply, Busy) and header[0] != PUBLISH:
                self._note_unfinished(decode(header))
            return
        if header[0] == PUBLISH:
            self._progress.note_new_work()
            # An import repeats a batch of a partition that is moving here.
            if not read_stamp(header).flags & IMPORTED:
                self._publish(meta, header, body, reply)
            return
        command = decode(header)
        if not isinstance(command, _CONSUMING):
            self._progress.note_new_work()
        handler = self._handlers.get(type(command))
        if handler is None:
            return
        if isinstance(command, (commands.Deliver, leases.TakeLeases)):
            for partition in self.partitions.values():
                partition.note_receive(meta.log_time)
        by = getattr(command, "by", None)  # The sender's session and command number.
        if by is not None and by.session:
            executed = self._locations.executed if by.session in self._locations.clients else self._executed
            if (by.session, by.number) in executed:
                return
            executed[by.session, by.number] = True
        handler(meta, command, reply)

    def _note_unfinished(self, command: object) -> None:
        """Record a change of a subscription that goes on in steps, even if nobody repeats the command."""
        if isinstance(command, commands.Subscribe):
            self._joining.append(command)
        elif isinstance(command, commands.Unsubscribe):
            partition = self.partitions.get((command.queue, command.partition))
            if partition is not None and command.subscription in partition.subscriptions:
                partition.subscriptions[command.subscription].may_be_deleted = True

    def _adopt_joining(self, machine: QueueMachine, meta: Meta) -> None:
        """Add the subscriptions that have begun in steps. No reply has named their starts yet."""
        for command in self._joining:
            state = machine.partition_state(command.queue, command.partition)
            if state is not None and command.subscription in state.subscriptions:
                self._subscribe(meta, command, state.subscriptions[command.subscription])
        self._joining.clear()

    # --- Configuration and publishing ---------------------------------------------------------

    def _configure(self, meta: Meta, command: commands.Configure, reply: Any) -> None:
        where = (command.queue, command.partition)
        if where in self.partitions:
            if reply.version == command.version:
                self.partitions[where].configure(command.config, now=meta.log_time)
                self._locations.limits[where].configure(meta.log_time)
            return
        partition = self.partitions[where] = PartitionModel(command.config, self._ticked)
        self._locations.created(where, partition)
        for spec in command.subscriptions:
            partition.subscribe(spec.name, 0, now=meta.log_time, expires=spec.expires_us, filter_text=spec.filter)
            partition.set_policy(spec.name, spec.policy)
        self._locations.limits[where].configure(meta.log_time)

    def _drop(self, _: Meta, command: commands.Drop, reply: object) -> None:
        where = (command.queue, command.partition)
        if where not in self.partitions:
            return
        if isinstance(reply, DropWaits):
            for subscription in self.partitions[where].subscriptions.values():
                subscription.may_be_deleted = True
        else:
            del (self.partitions[where], self._locations.partitions[where], self._locations.limits[where])
            self._moved.pop(where, None)

    def _publish(self, meta: Meta, stamp_header: bytes, body: Buffer, reply: object) -> None:
        assert isinstance(reply, Published), "a publish that is in the log is not refused"
        stamp = read_stamp(stamp_header)
        where = (stamp.queue, stamp.partition)
        if stamp.has_markers and not levels.FOREIGN_DISCARDS.at(self._level):
            raise ViolationError(f"{where} took a stamp with markers at feature level {self._level}")
        if (partition := self.partitions.get(where)) is None:
            raise ViolationError(f"{where} took a publish in a group where it is not in service")
        base = partition.next_offset
        stored = StoredBatch(read_header(body), body, meta.log_time, self._lead)
        repeated = partition.publish(stored, self._level, has_markers=stamp.has_markers)
        self._locations.limits[where].published(base)
        if partition.has_filters:
            self._filtered_from.setdefault(where, base)
        partition.note_stale(base, now=meta.log_time, level=self._level)
        if (reply.base_offset, reply.repeated) != (base, tuple(repeated)):
            raise ViolationError(
                f"{where}: messages at offset {base}, with the duplicates {repeated}, got the reply {reply}"
            )
        for offset in range(base, partition.next_offset) if partition.dues else ():
            if offset in partition.dues and offset not in partition.undeliverable:
                self._lateness.add(partition.dues[offset], where, offset)

    def _subscribe(self, meta: Meta, command: commands.Subscribe, reply: Any) -> None:
        partition = self.partitions[command.queue, command.partition]
        known, now = partition.subscriptions.get(command.subscription), meta.log_time
        if known is None or (known.expires and known.used + known.expires <= partition.ticked):
            name, expires = command.subscription, command.expires_us
            partition.subscribe(name, reply.start, now=now, expires=expires, filter_text=command.filter)
            partition.subscriptions[name].subscribed_at = self.now
            partition.set_policy(name, command.policy)
            self._locations.limits[command.queue, command.partition].configure(now)

    def _set_filter(self, _: Meta, command: SetFilter, _reply: object) -> None:
        spec = command.spec
        self.partitions[command.queue, command.partition].set_filter(spec.name, spec.filter, spec.revision)

    def _set_policy(self, meta: Meta, command: SetPolicy, _reply: object) -> None:
        where = (command.queue, command.partition)
        self.partitions[where].set_policy(command.subscription, command.policy)
        self._locations.limits[where].configure(meta.log_time)

    def _seek(self, _: Meta, command: Seek, _reply: object) -> None:
        partition = self.partitions[command.queue, command.partition]
        subscription = partition.subscriptions[command.subscription]
        seeks.apply_seek(partition, subscription, revision=command.revision, target=command.target)
        self._locations.limits[command.queue, command.partition].sought(command.subscription)

    def _unsubscribe(self, meta: Meta, command: commands.Unsubscribe, _reply: object) -> None:
        where = (command.queue, command.partition)
        self.partitions[where].subscriptions.pop(command.subscription, None)
        self._locations.limits[where].configure(meta.log_time)

    # --- Delivering ---------------------------------------------------------------------------

    def _deliver(self, meta: Meta, command: commands.Deliver, reply: Any) -> None:
        for taker, result in zip(command.takers, reply.results, strict=True):
            for delivery in result.deliveries:
                partition = self.partitions[delivery.queue, delivery.partition]
                known = partition.deliveries.get(delivery.delivery)
                if known is None:
                    self._record_delivery(meta.log_time, taker, delivery)
                    where = (delivery.queue, delivery.partition)
                    offsets = list(partition.deliveries[delivery.delivery].offsets)
                    self._progress.note_delivery(where, taker.subscription, offsets, meta.log_time)
                elif known.session != taker.session:
                    raise ViolationError(
                        f"delivery {delivery.delivery} of session {known.session} was given to session {taker.session}"
                    )
            for delivery in result.deliveries:
                limits = self._locations.limits[delivery.queue, delivery.partition]
                limits.received(delivery.subscription, meta.log_time)
            if not result.deliveries and result.error is None:
                self._note_empty_receive(taker, meta.log_time)

    def _note_empty_receive(self, taker: commands.DeliverRequest, now: int) -> None:
        if taker.session in self._locations.clients:
            return  # A guest session receives only from the moved partition that it was made for.
        for queue, number in self.partitions_of(taker.queue):
            if not taker.partitions or number in taker.partitions:
                self._progress.note_empty_receive((queue, number), taker.subscription, now)

    def _lease(self, meta: Meta, command: leases.TakeLeases, reply: Any) -> None:
        queue, name = command.queue, command.subscription
        taker = commands.DeliverRequest(commands.NO_SESSION, 0, 0, 0, queue, name, command.max_messages)
        taken: dict[PartitionKey, list[int]] = {}
        for index, number, offset, count, deadline, _ in reply.leases:
            partition = self.partitions[queue, index]
            partition.leases[number] = offset
            if number in partition.deliveries:
                partition.deliveries[number].deadline = deadline
                continue
            one = Delivery(number, queue, index, name, deadline, (Range(offset, offset + 1, count),))
            self._record_delivery(meta.log_time, taker, one, reply.leases[0].delivery)
            taken.setdefault((queue, index), []).append(offset)
        for where, offsets in taken.items():
            self._progress.note_delivery(where, name, offsets, meta.log_time)
        for lease in reply.leases:
            self._locations.limits[queue, lease.partition].received(name, meta.log_time)
        for lease in () if command.visibility_us else reply.leases:
            partition = self.partitions[queue, lease.partition]
            self._end_delivery(partition, partition.subscriptions[name], lease.offset)

    def _settle_leases(self, meta: Meta, command: leases.SettleLeases, reply: Any) -> None:
        for change, result in zip(command.changes, reply.results, strict=True):
            partition = self.partitions.get((command.queue, PartitionNumber(change.partition)))
            if partition is None:
                continue
            subscription = partition.subscriptions[command.subscription]
            message = subscription.messages[change.offset]
            holder = message.delivery if message.is_unacked and partition.is_live(message.delivery) else None
            is_applied = result in {OK, ACKED_LATE}
            is_lenient = partition.config.is_sqs and partition.config.ordering != BY_KEY
            should_apply = holder == change.delivery or (
                is_lenient and holder is not None and not partition.deliveries[holder].session
            )
            if (holder and is_applied != should_apply) or (is_applied and message.ended):
                raise ViolationError(f"{change} got the result {result!r}; its holder is {holder}")
            if is_applied and change.action > 0:
                if is_lenient and not holder:
                    self._hide(partition, subscription, command, change)
                partition.deliveries[message.delivery].deadline = meta.log_time + change.action
                partition.leases[message.delivery] = change.offset
            elif is_applied:
                if message.is_unacked:
                    self._end_delivery(partition, subscription, change.offset)
                message.due = 0
                if change.action == leases.ACK and not seeks.comes_again(subscription, change.offset):
                    message.ended, message.ended_at = "settled", self.now
                    subscription.settled += result == OK

    def _hide(
        self,
        partition: PartitionModel,
        subscription: SubscriptionModel,
        command: leases.SettleLeases,
        change: leases.LeaseChange,
    ) -> None:
        """Record a lease that an old SQS handle has begun. No reply names it, so it gets a negative number."""
        message = subscription.messages[change.offset]
        if message.is_unacked:
            self._end_delivery(partition, subscription, change.offset)
        where = ((command.queue, PartitionNumber(change.partition)), command.subscription)
        message.delivery, message.is_unacked, message.due = (min(0, *partition.deliveries) - 1, True, 0)
        partition.deliveries[message.delivery] = DeliveryState(where, commands.NO_SESSION, 0)
        partition.deliveries[message.delivery].held = 1
        self._locations.limits[where[0]].put_in_flight(command.subscription, [change.offset])

    def _record_delivery(self, now: int, taker: commands.DeliverRequest, delivery: Delivery, first: int = 0) -> None:
        number, queue, index, name, deadline, ranges = delivery[:6]
        where = (queue, index)
        partition = self.partitions[where]
        subscription = partition.subscriptions[name]
        subscription.used = now
        subscription.is_asked_for = True
        state = partition.deliveries[number] = DeliveryState((where, name), taker.session, deadline)
        for start, stop, count in ranges:
            for offset in range(start, stop):
                chosen.end_mark(partition, subscription, offset, self.now)
                problem = partition.problem(subscription, offset, now=now)
                message = subscription.messages.setdefault(offset, MessageState(0))
                if message.is_unacked and partition.is_live(message.delivery):
                    problem = f"while delivery {message.delivery} holds it"
                if message.is_overtaken:
                    seeks.renew(message)
                if message.may_count_anew and count == 1:
                    message.count = 0
                message.may_count_anew = False
                if count != message.count + 1 and (message.count or not subscription.expires):
                    problem = problem or f"with delivery count {count} after {message.count}"
                if not partition.maybe_cancelled.deliver(offset):
                    problem = problem or "although it is cancelled"
                if problem:
                    raise ViolationError(f"{where}: offset {offset} was delivered {problem}")
                if message.is_unacked:
                    self._end_delivery(partition, subscription, offset)
                if subscription.order is not None:
                    before = NEVER if offset in partition.redriven else message.delivery
                    key = partition.keys[offset]
                    subscription.order.deliver(
                        key, offset, number, before=before, first=first, is_sqs=partition.config.is_sqs
                    )
                message.count, message.delivery, message.is_unacked = count, number, True
                state.offsets[offset] = count
                if partition.timestamps:
                    subscription.time_order.delivered(partition.timestamps[offset])
                if taker.prefetch:
                    message.prefetched.add(number)
        state.held = len(state.offsets)
        self._locations.limits[where].delivered(name, list(state.offsets), now)

    # --- Settling and requeuing ---------------------------------------------------------------

    def _affected(
        self, items: Sequence[commands.DeliveryItem], reply: Any, requeued: Container[DeliveredOffset] = ()
    ) -> Iterator[_AffectedOffsets]:
        """Yield each item's affected offsets, and check the reply's list of stale ones.

        An offset that is not in flight in the delivery is stale, unless an earlier item `requeued` it.
        """
        stale = {
            (queue, partition, delivery, offset)
            for queue, partition, delivery, start, stop in reply.stale
            for offset in range(start, stop)
        }
        for queue, index, name, delivery, start, stop in items:
            partition = self.partitions.get((QueueId(queue), PartitionNumber(index)))
            subscription = partition.subscriptions.get(name) if partition else None
            state = partition.deliveries.get(delivery) if partition else None
            if partition is None or subscription is None or state is None:
                continue
            affected = []
            for offset in range(start, stop):
                message = subscription.messages.get(offset)
                has = message is not None and message.is_unacked and message.delivery == delivery
                is_stale = (queue, index, delivery, offset) in stale
                if has and is_stale and partition.is_live(delivery):
                    verb = "failed to settle"
                elif not has and not is_stale and (delivery, offset) not in requeued:
                    verb = "settled"
                else:
                    affected += [offset] if has and not is_stale else []
                    continue
                what = f"delivery {delivery} {verb} offset {offset}, which it {'holds' if has else 'does not hold'}"
                raise ViolationError(f"({queue}, {index}): {what}")
            yield _AffectedOffsets(partition, subscription, state, affected)

    def _end_delivery(self, partition: PartitionModel, subscription: SubscriptionModel, offset: int) -> MessageState:
        """Record that the message is no longer in flight."""
        message = subscription.messages[offset]
        message.is_unacked = False
        partition.deliveries[message.delivery].held -= 1
        if subscription.order is not None:
            subscription.order.end(partition.keys[offset], offset)
        return message

    def _ack(self, _: Meta, command: commands.Ack, reply: Any) -> None:
        for partition, subscription, _state, offsets in self._affected(command.items, reply):
            for offset in offsets:
                message = self._end_delivery(partition, subscription, offset)
                if not seeks.comes_again(subscription, offset):
                    message.ended, message.ended_at = "settled", self.now
                    subscription.settled += 1

    def _commit(self, meta: Meta, command: Commit, _reply: object) -> None:
        """Check a transaction's acks. Its publishes follow as ordinary commands."""
        self._ack(meta, commands.Ack(command.by, command.items), Settled(()))

    def _nack(self, meta: Meta, command: commands.Nack, reply: Any) -> None:
        due = meta.log_time + command.delay if command.delay else 0
        requeued: set[DeliveredOffset] = set()
        deferred = []
        for affected in self._affected(command.items, reply, requeued):
            partition, subscription, state, offsets = affected
            for offset in offsets:
                message = self._end_delivery(partition, subscription, offset)
                if message.is_overtaken:
                    continue
                message.due = due
                if command.counts:
                    message.prefetched.discard(message.delivery)
                message.ended = "rejected" if command.reject else ""
                message.ended_at = self.now
                if due:
                    self._lateness.add(due, state.where[0], offset)
            if command.reject:
                continue
            if subscription.filter:
                deferred.append(affected)
            else:
                self._requeue_successors(affected, requeued)
        for affected in deferred:
            self._requeue_successors(affected, requeued)

    def _requeue_successors(self, nacked: _AffectedOffsets, requeued: set[DeliveredOffset]) -> None:
        partition, subscription, _, offsets = nacked
        if subscription.order is None:
            return
        for offset in offsets:
            key, delivery = partition.keys[offset], subscription.messages[offset].delivery
            for later in subscription.order.later_offsets(key, offset, delivery):
                self._end_delivery(partition, subscription, later)
                requeued.add((delivery, later))

    def _extend(self, meta: Meta, command: commands.Extend, reply: Any) -> None:
        for *_, state, offsets in self._affected(command.items, reply):
            if offsets:
                state.deadline = max(state.deadline, meta.log_time + command.visibility)

    def _start(self, _: Meta, command: commands.Start, reply: Any) -> None:
        for _partition, subscription, _state, offsets in self._affected(command.items, reply):
            for offset in offsets:
                message = subscription.messages[offset]
                message.prefetched.discard(message.delivery)

    def _requeue_session(self, _: Meta, command: commands.Release, reply: Any) -> None:
        if not reply.messages:
            return  # The session has nothing in flight, or its client has reconnected since.
        for partition in self.partitions.values():
            for number, state in partition.deliveries.items():
                if state.held and state.session == command.session:
                    state.is_released = True
                    self._requeue_delivery(partition, number, state)

    def _requeue_delivery(self, partition: PartitionModel, number: int, state: DeliveryState) -> None:
        if (subscription := partition.subscriptions.get(state.where[1])) is None:
            return
        for offset in state.offsets:
            message = subscription.messages.get(offset)
            if message is not None and message.is_unacked and message.delivery == number:
                self._end_delivery(partition, subscription, offset)

    def _redrive(self, _: Meta, command: commands.Redrive, reply: Any) -> None:
        if not command.dry_run:
            self._revive(SweepStep(command.queue, command.partition, command.subscription, reply.ranges))

    def _sweep(self, meta: Meta, command: sweep.Sweep, reply: Any) -> None:
        partition = self.partitions[command.queue, command.partition]
        purges, partition.was_swept = partition.purges, True
        if command.phase in sweep.STARTS and command.action == sweep.PURGE and command.request not in purges:
            purges.add(command.request)
            self._purge(meta, command, reply)
        for step in reply.redriven:
            self._revive(step)

    def _revive(self, step: SweepStep) -> None:
        partition = self.partitions[step.queue, step.partition]
        subscription = partition.subscriptions[step.subscription]
        messages = subscription.messages
        for start, stop in step.ranges:
            for offset in range(start, stop):
                message = messages.setdefault(offset, MessageState(0))
                if message.ended == "settled":
                    raise ViolationError(f"{step[:3]}: settled offset {offset} was redriven")
                if message.is_unacked:  # It was dead-lettered when its delivery expired.
                    self._end_delivery(partition, subscription, offset)
                message.ended, message.due = "", partition.dues.get(offset, 0)
                if offset < partition.delay_changed_at:
                    message.due = 0
                partition.redriven[offset] = True
                subscription.redriven.add(offset)
                if not levels.SPARED_REDRIVES.at(self._level):
                    partition.reinstated.add(offset)

    def _purge(self, _: Meta, command: commands.Purge | sweep.Sweep, _reply: object) -> None:
        partition = self.partitions[command.queue, command.partition]
        config = partition.config
        partition.was_swept = partition.was_purged = True
        if config.is_sqs and config.ordering == BY_KEY and len(partition.subscriptions) == 1:
            partition.forget_dedup_ids()

    def _purge_dead(self, _: Meta, command: commands.PurgeDead, _reply: object) -> None:
        """Note a purge of dead letters. A group at an old feature level gets this command in place of `Sweep`."""
        self.partitions[command.queue, command.partition].was_swept = True

    def _cancel(self, _: Meta, command: Cancel, reply: Any) -> None:
        where = (command.queue, command.partition)
        partition = self.partitions[where]
        offsets = [offset for start, stop in command.ranges for offset in range(start, stop)]
        before = sum(partition.undeliverable.get(offset) == "cancelled" for offset in offsets)
        waiting = list(filter(partition.is_scheduled, offsets))
        uncertain = [
            offset
            for offset in offsets
            if not partition.is_scheduled(offset)
            and (partition.may_be_scheduled(offset) or offset in partition.maybe_cancelled)
        ]
        if command.ready:
            waiting = list(filter(partition.waits_everywhere, offsets))
            uncertain = [
                offset for offset in offsets if offset not in waiting and partition.may_wait_everywhere(offset)
            ]
            partition.withdrawn_at |= dict.fromkeys(waiting, self.now)
        # Earlier cancellations count too, as long as the state machine remembers them.
        if not len(waiting) <= reply.count <= len(waiting) + before + len(uncertain):
            raise ViolationError(f"{where}: {reply.count} of {waiting} were cancelled")
        if uncertain and reply.count > len(waiting):
            partition.maybe_cancelled.add(uncertain, reply.count - len(waiting) - before)
        partition.undeliverable |= dict.fromkeys(waiting, "cancelled")

    def _wake(self, _: Meta, command: Wake, reply: Any) -> None:
        apply_wake(self.partitions[command.queue, command.partition], command, reply)

    def _change_chosen(self, _: Meta, command: Skip | Redeliver, reply: Any) -> None:
        partition = self.partitions[command.queue, command.partition]
        chosen.apply_chosen(partition, command, reply, self._end_delivery, self.now)

    def _expire(self, _: Meta, command: Expire | AgeOut | DiscardUnasked, _reply: object) -> None:
        for queue, number, offset in command.bounds:
            if (partition := self.partitions.get((queue, number))) is not None:
                partition.trimmed = max(partition.trimmed, offset)
                for name, subscription in partition.subscriptions.items():
                    is_unasked = name == DEFAULT_SUBSCRIPTION and not subscription.is_asked_for
                    if is_unasked or isinstance(command, Expire):
                        subscription.unspared_below = max(subscription.unspared_below, offset)

    def _renew(self, _: Meta, command: commands.core.RenewSubscription, _reply: object) -> None:
        for (queue, _number), partition in self.partitions.items():
            if queue == command.queue and command.subscription in partition.subscriptions:
                partition.subscriptions[command.subscription].is_asked_for = True

    def _remove(self, _: Meta, command: RemoveMessages, _reply: object) -> None:
        partition = self.partitions[command.queue, command.partition]
        for start, stop in command.ranges:
            for offset in range(start, stop):
                if offset >= partition.trimmed:
                    partition.remove(offset, at=self.now)
                elif command.reason == KEY_DELETED:
                    partition.note_removal(offset, at=self.now)

    def _set_cursor(self, _: Meta, command: SetCursor, _reply: object) -> None:
        self._moved[command.queue, command.partition] = True

    # --- Moves of partitions between groups ---------------------------------------------------

    def _move(self, meta: Meta, command: move.Move, reply: Any) -> None:
        where = (command.queue, command.partition)
        # A fence takes the partition out of service in its old group.
        if command.action == move.FENCE and reply.phase == FENCED and where in self.partitions:
            self._locations.fenced(command)
            self._moved.pop(where, None)
            self._lateness.forget(where)
            for state in self.partitions.pop(where).deliveries.values():
                if state.session and state.session not in self._locations.clients:
                    state.session = self._locations.guest(command.origin, state.session, where)
        elif reply.phase == OPEN and where not in self.partitions:
            partition = self.partitions[where] = self._locations.opened(command)
            if command.action == move.ACTIVATE:
                partition.shift(self._shifts[where], meta.log_time)
                self._locations.limits[where].shift(self._shifts[where])
            self._moved[where] = True
            for due, offset in partition.waiting():
                self._lateness.add(due, where, offset)

    def _open_guest(self, _: Meta, command: move.OpenGuest, _reply: object) -> None:
        self._locations.guest(command.origin, command.session, (command.queue, command.partition))

    # --- Time and state checks ----------------------------------------------------------------

    def _activate(self, _meta: Meta, command: ActivateLevel, _reply: object) -> None:
        self._level = max(self._level, command.level)

    def _set_lead(self, _meta: Meta, command: SetLead, _reply: object) -> None:
        self._lead = command.lead

    def _tick(self, meta: Meta, _command: commands.Tick, reply: Any) -> None:
        self._ticked = meta.log_time
        for step in reply.redriven:
            self._revive(step)
        self._lateness.ticked(self._ticked)
        for partition in self.partitions.values():
            partition.ticked = self._ticked
            for number, offset in list(partition.leases.items()):
                state = partition.deliveries[number]
                if partition.config.is_sqs and partition.may_have_expired(offset):
                    state.deadline = 0
                if not state.held or not partition.is_live(number):
                    del partition.leases[number]

    def after_entry(self, machine: QueueMachine, meta: Meta, applied_at: int = 0) -> None:
        """Check the state after an entry applied at true time `applied_at`. Raises: ViolationError."""
        for where in self._moved:
            cursors, known = machine.cursors(*where), self.partitions[where].cursors
            for name, offset in cursors.items():
                if offset < known.get(name, 0):
                    raise ViolationError(f"{where}: cursor {name!r} moved back from {known[name]} to {offset}")
            self.partitions[where].cursors = cursors
        self._moved.clear()
        self._adopt_joining(machine, meta)
        deadline = machine.next_deadline()
        for where, partition in self.partitions.items():
            if (state := machine.partition_state(*where)) is not None:
                check_offset_bounds(state)
                partition.expires_jointly = expiry_slack_us(machine.level, state) > 0
                chosen.end_marks(partition, state, self._end_delivery, self.now)
            partition.note_next_timer(deadline)
            self._locations.limits[where].after_entry(machine, meta.log_time, next_timer=deadline)
            if partition.config.max_messages:
                self._check_limits(where, machine.describe(*where), meta.log_time)
            check_stored(machine, where, partition)
            seeks.check_settled(machine, where, partition)
            if where in self._filtered_from:
                check_filtered(machine, where, partition, first_new=self._filtered_from.pop(where))
        for key, transit in machine.transits.items():
            if transit.phase == VERIFIED:
                self._shifts[key] = transit.shift
        self._locations.statuses.after_entry(machine, self.partitions)
        self._lateness.after_entry(machine, meta, ticked=self._ticked, applied_at=applied_at)
        self._progress.after_entry(machine, meta, applied_at)

    def _check_limits(self, where: PartitionKey, stats: PartitionStats | None, now: int) -> None:
        assert stats is not None, "it was configured"
        partition = self.partitions[where]
        limit = partition.config.messages_share(where[1])
        if stats.messages > limit:
            raise ViolationError(f"{where} holds {stats.messages} messages; its limit is {limit}")
        first = stats.subscriptions[0]
        unfinished = first.ready + first.delayed + first.in_flight
        if len(stats.subscriptions) == 1 and stats.messages != unfinished:
            raise ViolationError(f"{where} counts {stats.messages} messages, and {first}")
        held = sum(each.delayed + each.in_flight for each in stats.subscriptions)
        can_drop = partition.config.overflow != REJECT
        partition.depths.append((now, held if can_drop else stats.messages))

    def refused(self, where: PartitionKey, *, since: int, sent: int) -> None:
        """Check a QueueFull error. `sent` counts all sends except those refused before `since`.

        Raises: ViolationError if all sends in flight would have fitted at every time since then.
        """
        partition = self.partitions[where]
        waiting = sent - partition.next_offset
        limit = partition.config.messages_share(where[1])
        depths = partition.depths
        while len(depths) > 1 and depths[1][0] < since:
            depths.popleft()
        most = max(depth for _, depth in depths)
        if most + waiting <= limit:
            raise ViolationError(
                f"{where} refused messages: it held {most} at most, {waiting} were in flight, and its limit is {limit}"
            )

    def finish(self, stats: PartitionStats) -> None:
        """Check that every message of a drained partition ended for a valid reason. Raises: ViolationError."""
        where = (stats.queue, stats.partition)
        partition = self.partitions[where]
        for found in stats.subscriptions:
            subscription = partition.subscriptions[found.name]
            ended = found.settled + found.dead + found.discarded
            if ended != stats.next_offset - found.start:
                raise ViolationError(f"{where} ends at {stats.next_offset}, and has {found}")
            if found.settled != subscription.settled and not subscription.seek_revision:
                raise ViolationError(f"{where}: {subscription.settled} were settled, not {found}")
            for offset in range(found.start, stats.next_offset):
                message = subscription.messages.get(offset)
                is_settled = message is not None and message.ended == "settled"
                if not is_settled and not partition.may_have_ended_unsettled(subscription, offset):
                    raise ViolationError(f"{where}: offset {offset} ended without a reason")
        self._locations.statuses.finish()

    def partitions_of(self, queue: QueueId) -> list[PartitionKey]:
        """The partitions of a queue that are in this group."""
        return [where for where in self.partitions if where[0] == queue]

    def is_settled(self, where: PartitionKey, subscription: str, offset: int) -> bool:
        message = self.partitions[where].subscriptions[subscription].messages.get(offset)
        return message is not None and message.ended == "settled"
