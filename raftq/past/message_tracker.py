"""Follows one message through replays of the logs, and collects its events for `history`.

After each command that may concern the message, the tracker reads its standings, which are its states
by subscription. `changes` derives the events from the standings before and after the command.

A `Stay` is the time that the message's partition spent in one Raft group (`partition_routes`). The caller replays the
stays in order: it calls `enter`, then `follow` for each command, then `leave`. A move first fences the
partition, which takes it out of service with its state unchanged. It ends when the next group activates a
copy of that state, or when it is cancelled and the same group reopens the partition.

- Only commands during the stay count. The group's log may also hold other stays of the same partition,
  and the copies of its batches, whose events would otherwise appear twice or out of order.
- A fenced partition keeps its standings. The state machine's queries no longer see it, and without
  standings the message would seem to have been unsubscribed.
- Events whose entries are truncated are reconstructed from the stored batch and the delivery attempts
  that the state machine remembers. A `found` event then gives the state from which the replay goes on.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple, TypeVar

from raftq.base.batch import PUBLISH, read_header, read_stamp
from raftq.base.endings import FILTERED, FORWARDED
from raftq.base.ids import Index, Micros, Offset, PartitionNumber, Term
from raftq.base.limits import SECOND
from raftq.broker.queue.administration.queries import (
    DEAD,
    DELAYED,
    DISCARDED,
    IN_FLIGHT,
    READY,
    RELEASED,
    Standing,
    standings,
)
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.core import Ack, Extend, Nack
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.commands.move_commands import FENCE
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.moving.guests import is_guest_id
from raftq.broker.queue.replies import Delivered
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import SETTLED
from raftq.broker.queue.structures.spans import Attempt
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import OffsetOutOfRange
from raftq.log.log_replay import AppliedCommand
from raftq.log.machine import Buffer, Meta
from raftq.log.raft.entry import Entry, commands
from raftq.log.storage.batch_index import stamped
from raftq.past.partition_routes import Guests, Stay, Transition, Transitions, state_of
from raftq.past.recorded_log import ReplayableRange, Start, utc
from raftq.past.replica_directory import stores_message

PUBLISHED: Final = "published"
DELIVERED: Final = "delivered"
EXTENDED: Final = "extended"
ACKNOWLEDGED: Final = "acknowledged"
REDRIVEN: Final = "redriven"
SUBSCRIBED: Final = "subscribed"
UNSUBSCRIBED: Final = "unsubscribed"
FOUND: Final = "found"
MOVED: Final = "moved"
EXPORTED: Final = "exported"
IMPORTED: Final = "imported"

_RENAMED_OUTCOMES: Final = {"released": "given_back"}
"""As the outcome of an attempt, "released" means requeued. As an event, it means compacted."""

_Value = TypeVar("_Value")

_UNRELATED_COMMANDS: Final = frozenset(
    (
        layout.OPEN_SESSION,
        layout.ATTACH,
        layout.OPEN_PRODUCER,
        layout.OPEN_PRODUCER_AT,
        layout.OPEN_AS,
        layout.OPEN_GUEST,
        layout.RENEW_SUBSCRIPTION,
    )
)
"""Commands that cannot affect an existing message."""

_RANGE_COMMANDS: Final = frozenset((layout.ACK, layout.NACK, layout.EXTEND))

_STATES_WITHOUT_HISTORY: Final = frozenset((SETTLED, RELEASED))
"""In these, the state machine has no attempts of the message. RELEASED means that only totals remain."""

_TEMPLATE: Final = ""
"""The kind of an event that only carries a time and a log position, for `changes` to fill in."""


class Event(NamedTuple):
    """One event of a message. Fields that do not apply, or are no longer known, are None."""

    what: str
    """published, delivered, extended, acknowledged, nacked, rejected, expired, interrupted,
    given_back (requeued because its consumer left), delayed (published for later), ready (a delay
    ended), dead, redriven, forwarded (to the dead-letter queue), discarded, released (compacted),
    subscribed, unsubscribed, moved (to another group), exported, imported (between clusters), or
    found (its state at the start of the retained log).
    """
    log_time: Micros
    index: Index | None = None  # type: ignore[assignment]  # Shadows tuple.index.
    term: Term | None = None
    subscription: str | None = None
    """None if the event concerns all subscriptions."""
    delivery: int | None = None
    session: int | None = None
    until: Micros | None = None
    """A delivery's deadline, or when a delayed or nacked message becomes ready."""
    delivery_count: int | None = None
    reason: str | None = None
    error: str | None = None
    """For a dead letter: the last error that a consumer reported."""
    state: str | None = None
    """For `found` and `subscribed`: the message's state."""
    producer: int | None = None
    epoch: int | None = None
    sequence: int | None = None
    group: int | None = None
    """The group that had the partition, and whose log `index` refers to; set if it has ever moved."""
    source: int | None = None
    """For `moved`: the group that it came from."""

    def to_map(self) -> dict[str, Any]:
        """The fields that are not None, as plain values for JSON; times in seconds since 1970."""
        return {
            name: value / SECOND if name in {"log_time", "until"} else value
            for name, value in self._asdict().items()
            if value is not None
        }


def changes(before: Standing | None, after: Standing | None, now: Event) -> Iterator[Event]:
    """The events between two states of a message in one subscription, in order.

    A state is None if the subscription does not have the message. `now` has the command's time and
    log position.

    A `Standing` is the state of a message in one subscription. It includes the latest attempts: the
    deliveries that ended without an ack, each with its outcome. So two standings tell what happened between
    them, and this module needs no knowledge of the commands. It handles new ones unchanged.

    One command may both end a delivery and begin a new state. The events come in that order:

        in flight -> dead, with a new attempt "nacked"      gives   nacked, dead
        in flight -> settled                                gives   acknowledged
        in flight -> in flight, with another deadline       gives   extended

    The functions take `now`, an event with the command's time, log position and subscription, and fill in
    the rest.
    """
    if before == after:
        return
    if after is None:
        yield now._replace(what=UNSUBSCRIBED)
    elif before is None:
        yield now._replace(what=SUBSCRIBED, state=after.state, reason=none_if_unset(after.reason))
    elif before.state == IN_FLIGHT and after.state == IN_FLIGHT:
        yield _with_delivery(EXTENDED, after, now)
    else:
        if before.state == IN_FLIGHT:
            yield from _end_of_delivery(before, after, now)
        elif before.state == READY:
            yield from _instant_delivery(before, after, now)
        yield from _new_state(before, after, now)


def _last_attempt(standing: Standing) -> Attempt | None:
    return standing.attempts[-1] if standing.attempts else None


def _end_of_delivery(before: Standing, after: Standing, now: Event) -> Iterator[Event]:
    now = now._replace(delivery=before.delivery, session=before.session)
    attempt = _last_attempt(after)
    if after.state == SETTLED:
        yield now._replace(what=ACKNOWLEDGED)
    # A delivery that leaves no attempt, as when the message is discarded, gets no event of its own. The
    # last attempt is then that of an earlier delivery.
    elif attempt is not None and attempt.delivery == before.delivery:
        yield _with_outcome(attempt, now)._replace(until=none_if_unset(Micros(after.until)))


def _instant_delivery(before: Standing, after: Standing, now: Event) -> Iterator[Event]:
    """Yield the events of an SQS-style lease with a visibility timeout of 0. It lasts for one command.

    Only the attempt that it leaves shows it.
    """
    attempt = _last_attempt(after)
    if attempt is None or attempt == _last_attempt(before):
        return
    now = now._replace(delivery=attempt.delivery, session=attempt.session)
    yield now._replace(what=DELIVERED, until=now.log_time, delivery_count=after.delivery_count)
    yield _with_outcome(attempt, now)


def _new_state(before: Standing, after: Standing, now: Event) -> Iterator[Event]:
    """The event of entering the new state, unless the end of a delivery has already said it."""
    if after.state == IN_FLIGHT:
        yield _with_delivery(DELIVERED, after, now)
    elif after.state == DISCARDED and after.reason == FORWARDED:
        yield now._replace(what=FORWARDED)
    elif after.state in {DEAD, DISCARDED, RELEASED}:
        yield now._replace(what=after.state, reason=none_if_unset(after.reason), error=none_if_unset(after.error))
    elif after.state == DELAYED and before.state == READY:
        yield now._replace(what=DELAYED, until=Micros(after.until))
    elif after.state in {READY, DELAYED} and before.state in {DEAD, DISCARDED, SETTLED}:
        yield now._replace(what=REDRIVEN)
    elif before.state == IN_FLIGHT and after.state == READY and not after.delivery_count:
        yield now._replace(what=REDRIVEN)  # A seek or a redelivery has made it new, however its delivery ended.
    elif after.state == READY and before.state == DELAYED:
        yield now._replace(what=READY)


def _with_outcome(attempt: Attempt, event: Event) -> Event:
    what = _RENAMED_OUTCOMES.get(attempt.outcome, attempt.outcome)
    return event._replace(what=what, reason=none_if_unset(attempt.error))


def _with_delivery(what: str, standing: Standing, event: Event) -> Event:
    return event._replace(
        what=what,
        delivery=standing.delivery,
        session=standing.session,
        until=Micros(standing.until),
        delivery_count=standing.delivery_count,
    )


def remembered(standing: Standing, now: Event) -> Iterator[Event]:
    """The events that a standing still shows, for a message whose earlier entries cannot be replayed.

    They have their own times, but no log position. The last is a `found` event at `now`.
    """
    for attempt in standing.attempts:
        delivered = Event(
            DELIVERED,
            Micros(attempt.handed_out_at),
            subscription=now.subscription,
            delivery=attempt.delivery,
            session=attempt.session,
        )
        yield delivered
        yield _with_outcome(attempt, delivered._replace(log_time=Micros(attempt.ended_at)))
    entered = Event(standing.state, Micros(standing.since), subscription=now.subscription)
    if standing.state == IN_FLIGHT:
        yield _with_delivery(DELIVERED, standing, entered)
    elif standing.state == DEAD:
        yield entered._replace(reason=standing.reason, error=none_if_unset(standing.error))
    yield now._replace(what=FOUND, state=standing.state, reason=none_if_unset(standing.reason))


def none_if_unset(value: _Value) -> _Value | None:
    """Convert the 0 or "" that the state machine has in an unused field to the None that an event has."""
    if not value:
        return None
    return value


class MessageTracker:
    """Collects the events of one message during a replay of each group that it has been in."""

    def __init__(self, info: QueueInfo, partition: PartitionNumber, offset: Offset, batch_entry: Entry | None) -> None:
        """Track one offset. `batch_entry` has the message's batch in its last group, as the original or a copy."""
        self._info = info
        self._queue = info.id
        self._partition = partition
        self._offset = offset
        self._batch_entry = batch_entry
        # Maps the proxy sessions of moved deliveries to the consumers' own.
        self._guests = Guests()
        self._events: list[Event] = []
        self._standings: dict[str, Standing] = {}
        self._is_published = False
        """Whether the replays have reached a state in which the message exists."""
        self.partition_end = 0
        """The partition's next offset, as far as the replays have shown it."""

        # `enter` sets the following for each stay.
        self._stay = Stay(info.groups[partition])
        self._machine = QueueMachine()
        self._transitions = Transitions(self._machine)
        self._has_arrived = False
        """Whether the replay has reached the stay."""
        self.has_left = False
        """Whether the replay has reached the move that ends the stay. Nothing after that counts."""

    # --- The caller's steps ---------------------------------------------------------------------

    @property
    def is_finished(self) -> bool:
        """Whether no subscription and no retention needs the message, so that the replays can stop."""
        if not (self._is_published and self._has_arrived):
            return False
        state = self._partition_state()
        if state is None:  # A partition that is gone without having moved was deleted.
            return not self.has_left
        return state.is_gone(self._offset, self._offset + 1)

    def misses_nothing_from(self, stay: Stay, machine: QueueMachine) -> bool:
        """Whether a replay from this state sees all that happens to the message during the stay.

        It does if the stay has not begun in that state, or the message has not been published.
        """
        phase = stay.phase(machine, self._queue, self._partition)
        if phase != "during":
            return phase == "before"
        state = state_of(machine, self._queue, self._partition)
        return state is not None and state.next_offset <= self._offset

    def enter(self, stay: Stay, machine: QueueMachine, start: Start) -> None:
        """Continue with a replay of the stay's group. `machine` has the state at `start`."""
        self._stay = stay
        self._machine = machine
        self._transitions = Transitions(machine)
        phase = stay.phase(machine, self._queue, self._partition)
        # A partition that is created in this group has no arrival to wait for.
        awaits_creation = phase == "before" and stay.arrived is None
        self._has_arrived = phase == "during" or awaits_creation
        # The group's record of a move in or out.
        transit = machine.transit(self._queue, self._partition)
        is_leaving = transit is not None and self._ends_stay(transit.move)
        self.has_left = phase == "after" or is_leaving
        if phase == "after" and self._is_published:
            # The whole stay is truncated. All that is known of it is the move that began it.
            self._events += self._arrival_events(None)
        if phase == "during":
            now = self._event(_TEMPLATE, start.log_time, none_if_unset(start.index))
            self._reconstruct(now, activation=None)

    def follow(self, step: AppliedCommand) -> None:
        """Record the events that an applied command caused."""
        if self.has_left:
            return
        transition = self._transitions.after(step)
        if transition is not None:
            command = transition.command
            if self._is_own(command.queue, command.partition):
                self._follow_move(transition, step)
                return
        if not self._has_arrived:
            return
        if not self._is_published:
            self._await_publish(step)
        elif self._may_concern(step):
            self._update(step)

    def leave(self) -> None:
        """End a stay whose replay has not finished the message."""
        move = self._stay.left
        # A move without a target group went to another cluster, so no later stay will report it.
        if self._is_published and move is not None and not move.target:
            self._events.append(self._event(EXPORTED, move.decided_at)._replace(reason=move.note))

    def check_exists(self, partition_end: int) -> None:
        """Raise OffsetOutOfRange if the message's offset has not been assigned yet."""
        self._check_not_lost()
        if partition_end <= self._offset and not self._is_published:
            raise OffsetOutOfRange(
                f"offset {self._offset} of {self._info.name!r}/{self._partition} does not exist "
                f"yet; the partition ends at {partition_end}",
                reason="not_written_yet",
            )

    def events(self, extent: ReplayableRange) -> list[Event]:
        """The collected events. Raises: OffsetOutOfRange if no history is retained."""
        self._check_not_lost()
        # Only `found` and `subscribed` events have a state. So there is no history if there are no
        # events, or if they say no more than that the message was already settled.
        has_history = any(event.state not in _STATES_WITHOUT_HISTORY for event in self._events)
        if not has_history:
            raise OffsetOutOfRange(
                f"offset {self._offset} of {self._info.name!r}/{self._partition} is settled "
                "and its history is no longer retained; history is complete from entry "
                f"{extent.starts[0].index} ({utc(extent.since)})"
            )
        # A guest session holds a moved delivery in place of the consumer's own session. If it ended
        # before the replay began, nothing tells whose it was, and its own id would mean nothing to a user.
        shown = []
        for event in self._events:
            names_guest = event.session is not None and is_guest_id(event.session)
            shown.append(event._replace(session=None) if names_guest else event)
        return shown

    def _check_not_lost(self) -> None:
        state = self._partition_state()
        if state is not None and state.jumps.covers(self._offset):
            raise OffsetOutOfRange(
                f"offset {self._offset} of {self._info.name!r}/{self._partition} has no message: a restore, a "
                f"promotion or a recovery has left it out, and the next one is {state.jumps.skip(self._offset)}",
                reason="lost_history",
            )

    # --- Events that the replay shows -------------------------------------------------------------

    def _await_publish(self, step: AppliedCommand) -> None:
        # An imported batch is a move's copy, not a publish.
        if self._stores_message(step.header) and not read_stamp(step.header).is_imported:
            self._record_publish(self._event_at(PUBLISHED, step.meta), step.header, step.body)
            self._is_published = True
            self._standings = self._read_standings()
            # Compared with a plain ready message, one that is delayed or dead at once gets that event.
            # Compared with nothing, it would get a `subscribed` event instead.
            ready = Standing(start=self._offset, stop=self._offset + 1, state=READY)
            # A subscription remembers only so many ranges that it filtered out, and a large batch can have more.
            for name in self._forgetful_subscriptions():
                self._standings[name] = ready._replace(state=DISCARDED, reason=FILTERED)
            self._record_changes(dict.fromkeys(self._standings, ready), step)
        elif self._stores_in_partition(step.header):
            next_offset = self._machine.next_offset(self._queue, self._partition)
            if next_offset is not None:
                self.partition_end = max(self.partition_end, next_offset)

    def _record_publish(self, event: Event, header: bytes, body: Buffer) -> None:
        batch = read_header(body)
        if batch.producer:
            position_in_batch = self._offset - read_stamp(header).base_offset
            event = event._replace(
                producer=batch.producer, epoch=batch.epoch, sequence=batch.sequence + position_in_batch
            )
        self._events.append(event)

    def _follow_move(self, transition: Transition, step: AppliedCommand) -> None:
        """Handle a command that fenced the message's partition, or put it into service."""
        command = transition.command
        arrived = self._stay.arrived
        if command.action == FENCE:
            # Any other fence belongs to a move that was cancelled, or to another stay in this group.
            self.has_left = self._ends_stay(command.move)
        elif arrived is not None and command.move == arrived.move:
            self._has_arrived = True
            if self._is_published:
                self._events += self._arrival_events(step.meta)
                self._update(step)
            else:
                self._reconstruct(self._event_at(_TEMPLATE, step.meta), activation=step.meta)
        elif self._has_arrived and self._is_published:  # A cancelled move has reopened it.
            self._update(step)

    def _update(self, step: AppliedCommand) -> None:
        transit = self._machine.transit(self._queue, self._partition)
        if transit is not None and transit.export is None:
            # The partition is neither in service nor fenced, so it has left by a move that the route
            # lacks: the metadata was read before this log. The message has no standings here any more,
            # which must not be reported as `unsubscribed`.
            self.has_left = True
            return
        before = self._standings
        self._standings = self._read_standings()
        for name in self._forgetful_subscriptions():
            earlier = before.get(name)
            if earlier is None:
                continue
            if earlier.state in {SETTLED, DISCARDED, RELEASED}:
                self._standings[name] = earlier
            else:  # Only a publish filters, so a message that was wanted has been acknowledged.
                self._standings[name] = self._standings[name]._replace(state=SETTLED)
        self._record_changes(before, step)

    def _forgetful_subscriptions(self) -> list[str]:
        """The subscriptions that no longer know whether the message was filtered or acked. A replay sees which."""
        state = self._partition_state()
        if state is None:
            return []
        return [
            name
            for name, standing in self._standings.items()
            if standing.state == RELEASED and self._offset < state.subscriptions[name].filtered_from
        ]

    def _record_changes(self, before: dict[str, Standing], step: AppliedCommand) -> None:
        now = self._event_at(_TEMPLATE, step.meta)
        reason = self._reason_for(step)
        for name in before | self._standings:
            template = now._replace(subscription=name, reason=reason)
            self._events += changes(before.get(name), self._standings.get(name), template)

    def _reason_for(self, step: AppliedCommand) -> str | None:
        """The cause of a change that no consumer asked for. These are JSON values; do not reword them."""
        if self._partition_state() is None:
            return "the partition was closed for ever"
        if not step.header:  # Only a new leader's no-op has no header.
            return "a new leader began"
        if step.header[0] == layout.MOVE:
            return "the partition was paused for a move"
        return None

    def _may_concern(self, step: AppliedCommand) -> bool:
        """Whether the command may affect the message.

        This only saves time, because most commands name other messages. A wrong False would lose an
        event or give it to a later command, so the result is True for any command not known here.
        """
        kind = step.header[0] if step.header else 0
        if kind in _UNRELATED_COMMANDS:
            return False
        if kind == PUBLISH:
            # A publish affects older messages only in a queue that drops them when it is full.
            is_own_partition = self._stores_in_partition(step.header)
            return is_own_partition and self._machine.makes_room(self._queue, self._partition)
        if kind in _RANGE_COMMANDS:
            command = decode(step.header)
            assert isinstance(command, (Ack, Nack, Extend))
            # An extend covers its whole delivery, and a nack may requeue other messages too.
            reaches_beyond_range = kind != layout.ACK
            for queue, partition, _subscription, _delivery, start, stop in command.items:
                may_reach_offset = reaches_beyond_range or start <= self._offset < stop
                if may_reach_offset and self._is_own(queue, partition):
                    return True
            return False
        # In an SQS queue, a receive may also dead-letter messages, which it reports as effects.
        if isinstance(step.applied.reply, Delivered) and not step.applied.effects:
            return any(
                start <= self._offset < stop
                for result in step.applied.reply.results
                for delivery in result.deliveries
                if self._is_own(delivery.queue, delivery.partition)
                for start, stop, _ in delivery.ranges
            )
        return True

    # --- Events that no replay shows --------------------------------------------------------------

    def _reconstruct(self, now: Event, *, activation: Meta | None) -> None:
        """Add the earlier events of a message that already exists where this stay's replay first sees it.

        That is either at a snapshot, or at `activation`, the command that put the partition into service.
        """
        state = self._partition_state()
        if state is None:
            return
        self.partition_end = max(self.partition_end, state.next_offset)
        if state.next_offset <= self._offset:
            return  # The replay will show the publish itself.

        # The move that began this stay is an event only for messages that are older than the move.
        predates_move = self._is_published or activation is not None
        if not self._is_published:
            self._is_published = True
            is_copy_from_move = self._reconstruct_publish()
            if is_copy_from_move:
                predates_move = True
        self._standings = self._read_standings()
        # A message that is found settled may have been settled before the move, which then was not
        # part of its life. An import is shown all the same: it says where the rest of the history is.
        is_settled = all(standing.state in _STATES_WITHOUT_HISTORY for standing in self._standings.values())
        was_imported = self._stay.arrived is not None and not self._stay.arrived.source
        shows_move = predates_move and (was_imported or not is_settled)

        arrival = self._arrival_events(activation) if shows_move else []
        earlier = arrival + self._remembered_events(now)
        self._events += sorted(earlier, key=lambda event: event.log_time)

    def _remembered_events(self, now: Event) -> list[Event]:
        """The events that the standings show, except those that the replay of an earlier stay gave."""
        recorded = {(event.what, event.subscription, event.delivery) for event in self._events}
        events = []
        for name, standing in self._standings.items():
            for event in remembered(standing, now._replace(subscription=name)):
                # A `found` event is never a duplicate, because each marks its own gap in the history.
                if event.what == FOUND or (event.what, name, event.delivery) not in recorded:
                    events.append(event)
        return events

    def _reconstruct_publish(self) -> bool:
        """Record the publish from the stored batch, if that is still there.

        Returns whether the batch is a copy of one that is older than the move which began this stay.
        """
        entry = self._batch_entry
        if entry is None:
            return False
        for header, body in commands(entry):
            if not self._stores_message(header):
                continue
            stamp = read_stamp(header)
            if not stamp.is_imported:
                # An entry that was rebuilt from a kept file has no term.
                event = self._event(PUBLISHED, entry.log_time, entry.index, none_if_unset(entry.term))
                self._record_publish(event, header, body)
                return False
            # A copy's entry says when it was copied. Of the publish, the stamp keeps only the time.
            self._record_publish(Event(PUBLISHED, Micros(stamp.appended_at)), header, body)
            # The batch is from the last group, so it may have been copied only by a later move.
            arrived = self._stay.arrived
            return arrived is not None and stamp.appended_at <= arrived.decided_at
        return False

    def _arrival_events(self, activation: Meta | None) -> list[Event]:
        """The event of the move that began the stay, if one did.

        Without `activation`, that entry is truncated, and the time comes from the metadata's record.
        """
        move = self._stay.arrived
        if move is None:
            return []
        # A move without a source group came from another cluster.
        what = MOVED if move.source else IMPORTED
        if activation is None:
            event = self._event(what, move.decided_at)
        else:
            event = self._event_at(what, activation)
        return [event._replace(source=none_if_unset(move.source))]

    # --- Queries ----------------------------------------------------------------------------------

    def _event(self, what: str, log_time: Micros, index: Index | None = None, term: Term | None = None) -> Event:
        # Each group has its own indexes, so the events of a partition that has moved name the group.
        has_moved = self._stay.arrived is not None or self._stay.left is not None
        group = self._stay.group if has_moved else None
        return Event(what, log_time=log_time, index=index, term=term, group=group)

    def _event_at(self, what: str, meta: Meta) -> Event:
        return self._event(what, meta.log_time, meta.index, meta.term)

    def _partition_state(self) -> Partition | None:
        """None unless the partition is in service or fenced."""
        return state_of(self._machine, self._queue, self._partition)

    def _read_standings(self) -> dict[str, Standing]:
        """The message's state in each subscription that has it."""
        stop = Offset(self._offset + 1)
        by_subscription = self._machine.standings(self._queue, self._partition, self._offset, stop)
        if not by_subscription:  # The state machine's query does not see a fenced partition.
            state = self._partition_state()
            if state is not None:
                by_subscription = standings(state, self._offset, stop)
        # One offset makes one range, or none in a subscription that began after it.
        return {
            name: self._guests.standing(self._machine, ranges[0]) for name, ranges in by_subscription.items() if ranges
        }

    def _ends_stay(self, move_number: int) -> bool:
        return self._stay.left is not None and move_number == self._stay.left.move

    def _is_own(self, queue: int, partition: int) -> bool:
        """Whether this is the message's partition."""
        return queue == self._queue and partition == self._partition

    def _stores_message(self, header: bytes) -> bool:
        return stores_message(header, self._queue, self._partition, self._offset)

    def _stores_in_partition(self, header: bytes) -> bool:
        """Whether the command stores a batch in the message's partition."""
        stamp = stamped(header)
        if stamp is None:
            return False
        queue, partition, _start, _stop = stamp
        return self._is_own(queue, partition)
