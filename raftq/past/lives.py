"""The history of one message, from publish to settlement, replayed from the logs of its groups."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from raftq.batch import PUBLISH, read_header, read_stamp
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import InvalidArgument, OffsetOutOfRange
from raftq.ids import Index, Micros, Offset, Partition, Term
from raftq.machine import Buffer, Meta
from raftq.past.difference import (
    EXPORTED,
    FOUND,
    IMPORTED,
    MOVED,
    PUBLISHED,
    Event,
    changes,
    remembered,
)
from raftq.past.lease import holding
from raftq.past.moves import Guests, Stay, Transition, Transitions, state_of, stays
from raftq.past.record import (
    ReplayableRange,
    Source,
    Start,
    Told,
    begin,
    read_entries,
    replay_to,
    utc,
)
from raftq.past.replay import AppliedCommand, Replay
from raftq.queue.administration.queries import READY, RELEASED, Standing, standings
from raftq.queue.commands import layout
from raftq.queue.commands.core import Ack, Extend, Nack
from raftq.queue.commands.move import FENCE
from raftq.queue.commands.reader import decode
from raftq.queue.machine import QueueMachine
from raftq.queue.moving.guests import is_guest_id
from raftq.queue.replies import Delivered
from raftq.queue.state.subscription import SETTLED
from raftq.raft.entry import Entry, commands
from raftq.storage.batch_index import stamped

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


async def history(
    source: Source,
    queue: str,
    offset: int,
    *,
    partition: int | None = None,
    told: Told | None = None,
) -> list[Event]:
    """Return the events of one message, in log order.

    The history continues across moves of the partition within the cluster.
    If the log has been truncated since the publish, earlier events come from the state machine's
    delivery history, and `found` events give the message's state where the replay begins.

    Args:
        source: A `raftq.past.cluster.Cluster` or `raftq.past.files.Files`.
        queue: The name of the queue.
        offset: The message's offset.
        partition: The message's partition; needed if the queue has several.
        told: A progress callback, called with the entries replayed and their maximum total.

    Raises:
        OffsetOutOfRange: The message is no longer retained, or does not exist yet.
        QueueNotFound: The queue does not exist.
    """
    info = await source.queue(queue, None)
    number = partition_of(info, partition)
    route = stays(info.groups[number], await source.moves(info.id), number)
    async with holding(source, "queue history", [stay.group for stay in route]):
        record = source.record(route[-1].group)
        published = await record.find(info.id, number, Offset(offset))
        tracker = _Tracker(info, number, Offset(offset), published)
        if route[0].arrived or route[0].left:
            return await _across_moves(source, route, tracker, told)
        if published is None:
            machine = (await replay_to(record, QueueMachine())).machine
            found = state_of(machine, info.id, number)
            tracker.check_exists(found.next_offset if found else 0)
        extent = await record.extent()
        starts = [
            each for each in extent.starts if published is not None and each.index < published.index
        ]
        start = starts[-1] if starts else extent.starts[0]
        replay = await begin(record, QueueMachine(), start)
        tracker.enter(route[0], replay.machine, start)
        await _follow(tracker, replay, read_entries(record, start, extent.last, told))
        return tracker.events(extent)


async def _across_moves(
    source: Source, route: list[Stay], tracker: "_Tracker", told: Told | None
) -> list[Event]:
    """Follow the message through each group, until it is settled."""
    for stay in route:
        try:
            record = source.record(stay.group)
        except InvalidArgument:  # An earlier group's directory was not given.
            continue
        extent = await record.extent()
        for start in reversed(extent.starts):
            replay = await begin(record, QueueMachine(), start)
            if tracker.is_ahead_of(stay, replay.machine):
                break
        tracker.enter(stay, replay.machine, start)
        await _follow(tracker, replay, read_entries(record, start, extent.last, told))
        if tracker.is_settled:
            break
        tracker.leave()
    tracker.check_exists(tracker.end)
    return tracker.events(extent)


async def _follow(
    tracker: "_Tracker", replay: Replay[QueueMachine], log: AsyncGenerator[Entry, None]
) -> None:
    async with aclosing(log) as entries:
        async for entry in entries:
            if tracker.is_settled or tracker.has_left:
                break
            for step in replay.steps(entry):
                tracker.follow(step)


def partition_of(info: QueueInfo, partition: int | None) -> Partition:
    """The partition that was named, or the only one.

    Raises: InvalidArgument.
    """
    count = len(info.groups)
    if partition is None and count > 1:
        raise InvalidArgument(f"{info.name!r} has {count} partitions; choose one: 0 to {count - 1}")
    if not 0 <= (partition or 0) < count:
        raise InvalidArgument(
            f"{info.name!r} has {count} partitions; there is no partition {partition}"
        )
    return Partition(partition or 0)


class _Tracker:
    """Collects the events of one message during a replay of each group that it has been in."""

    def __init__(
        self, info: QueueInfo, partition: Partition, offset: Offset, stored: Entry | None
    ) -> None:
        """`stored` holds the message's batch in its last group, as the original or as a copy."""
        self._info = info
        self._partition = (info.id, partition)
        self._offset = offset
        self._stored = stored
        self._events: list[Event] = []
        self._states: dict[str, Standing] = {}
        self._is_published = False
        self._guests = Guests()
        self._stay = Stay(info.groups[partition])
        self._machine = QueueMachine()
        self._transitions = Transitions(self._machine)
        self._is_here = False
        self.has_left = False
        self.end = 0
        """The end of the partition, as far as it has been followed."""

    @property
    def is_settled(self) -> bool:
        """Whether the message is settled in every subscription, so the replay can stop."""
        if not (self._is_published and self._is_here):
            return False
        found = state_of(self._machine, *self._partition)
        return not self.has_left if found is None else found.is_gone(self._offset, self._offset + 1)

    def _standings(self) -> dict[str, Standing]:
        where, stop = (*self._partition, self._offset), Offset(self._offset + 1)
        found = self._machine.standings(*where, stop)
        if not found and (fenced := state_of(self._machine, *self._partition)):
            found = standings(fenced, self._offset, stop)
        shown = self._guests.standing
        return {name: shown(self._machine, each[0]) for name, each in found.items() if each}

    def is_ahead_of(self, stay: Stay, machine: QueueMachine) -> bool:
        """Whether a replay from this state sees all that happens to the message during the stay."""
        phase = stay.phase(machine, *self._partition)
        found = state_of(machine, *self._partition) if phase == "during" else None
        return phase == "before" or (found is not None and found.next_offset <= self._offset)

    def enter(self, stay: Stay, machine: QueueMachine, start: Start) -> None:
        """Continue with a replay of the stay's group, which is at `start`."""
        self._stay, self._machine, self._transitions = stay, machine, Transitions(machine)
        phase = stay.phase(machine, *self._partition)
        self._is_here = phase == "during" or (phase == "before" and not stay.arrived)
        transit = machine.transit(*self._partition)
        is_leaving = (
            transit is not None and stay.left is not None and transit.move == stay.left.move
        )
        self.has_left = phase == "after" or is_leaving
        if phase == "after" and self._is_published:
            self._events += self._arrival(None)
        if phase == "during":
            now = self._event("", start.log_time, start.index or None)
            self._resume(now, None)

    def leave(self) -> None:
        """End the stay of a message that is still needed."""
        left = self._stay.left
        if self._is_published and left and not left.target:
            self._events.append(self._event(EXPORTED, left.decided_at)._replace(reason=left.note))

    def _event(
        self, what: str, log_time: Micros, index: Index | None = None, term: Term | None = None
    ) -> Event:
        group = self._stay.group if self._stay.arrived or self._stay.left else None
        return Event(what, log_time, index, term, group=group)

    def _arrival(self, meta: Meta | None) -> list[Event]:
        """The move that began the stay. Without `meta`, its entry is no longer replayed."""
        if (move := self._stay.arrived) is None:
            return []
        when = (meta.log_time, meta.index, meta.term) if meta else (move.decided_at, None, None)
        event = self._event(MOVED if move.source else IMPORTED, *when)
        return [event._replace(source=move.source or None)]

    def _resume(self, now: Event, meta: Meta | None) -> None:
        """Reconstruct the events that no replay has shown. `meta` is set if the partition just arrived."""
        found = state_of(self._machine, *self._partition)
        self.end = max(self.end, found.next_offset if found else 0)
        if found is None or found.next_offset <= self._offset:
            return
        was_moved = self._is_published or meta is not None
        if not self._is_published:
            was_moved |= self._recall_publish()
        self._is_published = True
        self._states = self._standings()
        if all(each.state in {SETTLED, RELEASED} for each in self._states.values()):
            was_moved &= self._stay.arrived is not None and not self._stay.arrived.source
        known = {(each.what, each.subscription, each.delivery) for each in self._events}
        past = [
            event
            for name, standing in self._states.items()
            for event in remembered(standing, now._replace(subscription=name))
            if event.what == FOUND or (event.what, name, event.delivery) not in known
        ]
        arrival = self._arrival(meta) if was_moved else []
        self._events += sorted(arrival + past, key=lambda event: event.log_time)

    def _recall_publish(self) -> bool:
        """Record the publish from the stored batch; return whether that is a copy made for this stay."""
        if (entry := self._stored) is None:
            return False
        for header, body in commands(entry):
            if self._is_batch(header):
                stamp = read_stamp(header)
                event = self._event(PUBLISHED, entry.log_time, entry.index, entry.term or None)
                if stamp.is_imported:
                    event = Event(PUBLISHED, Micros(stamp.appended_at))
                self._publish(event, header, body)
                arrived = self._stay.arrived
                return stamp.is_imported and bool(
                    arrived and stamp.appended_at <= arrived.decided_at
                )
        return False

    def _is_batch(self, header: bytes) -> bool:
        stamp = stamped(header)
        return (
            stamp is not None
            and stamp[:2] == self._partition
            and stamp[2] <= self._offset < stamp[3]
        )

    def _publish(self, event: Event, header: bytes, body: Buffer) -> None:
        batch = read_header(body)
        if batch.producer:
            sequence = batch.sequence + self._offset - read_stamp(header).base_offset
            event = event._replace(producer=batch.producer, epoch=batch.epoch, sequence=sequence)
        self._events.append(event)

    def follow(self, step: AppliedCommand) -> None:
        """Record the events that an applied command caused."""
        if self.has_left:
            return
        transition = self._transitions.after(step)
        if (
            transition
            and (transition.command.queue, transition.command.partition) == self._partition
        ):
            self._follow_move(transition, step)
        elif not self._is_here:
            return
        elif self._is_published:
            if self._may_concern(step):
                self._update(step)
        elif self._is_batch(step.header) and not read_stamp(step.header).is_imported:
            index, term, log_time, _ = step.meta
            self._publish(self._event(PUBLISHED, log_time, index, term), step.header, step.body)
            self._is_published = True
            self._states = self._standings()
            self._record_changes(dict.fromkeys(self._states, self._new), step)
        elif (stamp := stamped(step.header)) and stamp[:2] == self._partition:
            self.end = max(self.end, self._machine.next_offset(*self._partition) or 0)

    def _follow_move(self, transition: Transition, step: AppliedCommand) -> None:
        command, (_, arrived, left), meta = transition.command, self._stay, step.meta
        if command.action == FENCE:
            self.has_left = left is not None and command.move == left.move
        elif arrived and command.move == arrived.move:
            self._is_here = True
            if self._is_published:
                self._events += self._arrival(meta)
                self._update(step)
            else:
                self._resume(self._event("", meta.log_time, meta.index, meta.term), meta)
        elif self._is_here and self._is_published:
            self._update(step)

    def _update(self, step: AppliedCommand) -> None:
        transit = self._machine.transit(*self._partition)
        # The metadata that was read may be older than this log.
        if transit is not None and transit.export is None:
            self.has_left = True
            return
        before, self._states = self._states, self._standings()
        self._record_changes(before, step)

    def check_exists(self, end: int) -> None:
        """Raises: OffsetOutOfRange if the message is beyond `end`, the end of the partition."""
        if end <= self._offset and not self._is_published:
            raise OffsetOutOfRange(
                f"offset {self._offset} of {self._info.name!r}/{self._partition[1]} does not exist "
                f"yet; the partition ends at {end}"
            )

    @property
    def _new(self) -> Standing:
        """The state of a message that was just published without delivery options."""
        return Standing(self._offset, self._offset + 1, READY)

    def _record_changes(self, before: dict[str, Standing], step: AppliedCommand) -> None:
        meta = step.meta
        # These reasons are values in JSON output, so they keep their wording.
        why = None if step.header else "a new leader began"
        if step.header and step.header[0] == layout.MOVE:
            why = "the partition was paused for a move"
        if state_of(self._machine, *self._partition) is None:
            why = "the partition was closed for ever"
        for name in dict.fromkeys((*before, *self._states)):
            now = self._event("", meta.log_time, meta.index, meta.term)
            now = now._replace(subscription=name, reason=why)
            self._events += changes(before.get(name), self._states.get(name), now)

    def _may_concern(self, step: AppliedCommand) -> bool:
        """Whether the command may affect the message. Most name only other messages."""
        kind = step.header[0] if step.header else 0
        if kind in _UNRELATED_COMMANDS:
            return False
        if kind == PUBLISH:
            stamp = stamped(step.header)
            is_here = stamp is not None and stamp[:2] == self._partition
            return is_here and self._machine.makes_room(*self._partition)
        if kind in _RANGE_COMMANDS:
            command = decode(step.header)
            assert isinstance(command, Ack | Nack | Extend)
            # An extend covers its whole delivery, and a nack may requeue other messages too.
            is_whole = kind != layout.ACK
            return any(
                (item[0], item[1]) == self._partition
                and (is_whole or item[4] <= self._offset < item[5])
                for item in command.items
            )
        # In an SQS queue, a receive may also dead-letter messages, which it reports as effects.
        if isinstance(step.applied.reply, Delivered) and not step.applied.effects:
            return any(
                (delivery.queue, delivery.partition) == self._partition
                and any(start <= self._offset < stop for start, stop, _ in delivery.ranges)
                for result in step.applied.reply.results
                for delivery in result.deliveries
            )
        return True

    def events(self, extent: ReplayableRange) -> list[Event]:
        """The collected events. Raises: OffsetOutOfRange if no history is retained."""
        if all(event.state in {SETTLED, RELEASED} for event in self._events):
            raise OffsetOutOfRange(
                f"offset {self._offset} of {self._info.name!r}/{self._partition[1]} is settled "
                "and its history is no longer retained; history is complete from entry "
                f"{extent.starts[0].index} ({utc(extent.since)})"
            )
        # A guest that ended before the replay began no longer names its session.
        return [
            each._replace(session=None) if is_guest_id(each.session or 0) else each
            for each in self._events
        ]
