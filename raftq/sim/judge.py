"""What queues may do, message by message: a judge of every command in a group's log, and of its answer.

Theory of operation. Each committed command is told once, with what the machine answered. From what was sent and
what was answered before follows what may be answered now, however the machine comes to it.

    sent -> waits for its time -> handed out -> given back, or ended

Rules

1. A message is with one delivery at a time. A tick ends deliveries whose deadline has passed; until then
   a delivery settles what it holds, and nobody else does.
2. Nothing is handed out before its time, after a tick has seen that it expired, or after it has ended.
   Each handing-out counts one more than the last. How keys are kept in order: `key_order`.
3. Of an id only the first message is handed out, for as long as the queue knows ids.
4. A queue never holds more than its limits say; a cursor never falls back.
5. What waits for its time does not wait much longer: `lateness`.
6. In the end every message was settled, or there is a reason for which it may have ended otherwise.
"""

from collections.abc import Callable, Container, Iterator
from typing import Any, NamedTuple

from raftq.batch import PUBLISH, Buffer, read_header, read_stamp
from raftq.errors import RaftqError
from raftq.ids import Partition, QueueId
from raftq.machine import NO_LEAD, Meta
from raftq.queue import commands
from raftq.queue.commands import leases
from raftq.queue.commands.commit import Commit
from raftq.queue.commands.lead import SetLead
from raftq.queue.commands.offsets import Cancel, SetCursor
from raftq.queue.commands.reader import decode
from raftq.queue.config import REJECT
from raftq.queue.leases import ACKED_LATE, OK
from raftq.queue.machine import QueueMachine
from raftq.queue.queries import PartitionStats
from raftq.queue.replies import Delivery, DropWaits, Published, Range, Settled
from raftq.sim.checkers import ViolationError
from raftq.sim.lateness import Lateness
from raftq.sim.partition_facts import NEVER, Copy, Flight, PartitionFacts, Subscription, Where

Out = tuple[int, int]
"""Delivery and offset."""


class _Taken(NamedTuple):
    """What one item of an ack, nack or extend was right to take effect on."""

    partition: PartitionFacts
    subscription: Subscription
    flight: Flight
    offsets: list[int]


class Judge:
    """One group's."""

    def __init__(self) -> None:
        self.partitions: dict[Where, PartitionFacts] = {}
        self._flights: dict[int, Flight] = {}
        self._ticked = 0
        """Log time of the last tick."""
        self._executed: dict[tuple[int, int], bool] = {}
        """Numbers of sessions: to repeat one changes nothing."""
        self._lead = NO_LEAD
        self._lateness = Lateness()
        self._limited: list[Where] = []
        self._moved: dict[Where, bool] = {}
        """Partitions whose cursors the present entry may have moved."""
        self._judged: dict[type, Callable[[Meta, Any, Any], None]] = {
            commands.Tick: self._tick,
            commands.Configure: self._configure,
            commands.Drop: self._drop,
            commands.Deliver: self._deliver,
            commands.Ack: self._ack,
            Commit: self._commit,
            commands.Nack: self._nack,
            commands.Extend: self._extend,
            commands.Start: self._start,
            commands.Release: self._release,
            commands.Subscribe: self._subscribe,
            commands.Unsubscribe: self._unsubscribe,
            commands.Redrive: self._redrive,
            leases.TakeLeases: self._lease,
            leases.SettleLeases: self._settle_leases,
            Cancel: self._cancel,
            SetCursor: self._set_cursor,
            SetLead: self._set_lead,
        }

    def command(self, meta: Meta, header: bytes, body: Buffer, reply: object) -> None:
        """The next command was applied, and answered so.

        Raises: ViolationError.
        """
        if isinstance(reply, RaftqError):
            return
        if header[0] == PUBLISH:
            self._publish(meta, header, body, reply)
            return
        command = decode(header)
        judged = self._judged.get(type(command))
        if judged is None:
            return
        by = getattr(command, "by", None)
        if by is not None and by.session:
            if (by.session, by.number) in self._executed:
                return
            self._executed[by.session, by.number] = True
        judged(meta, command, reply)

    # --- Messages come ------------------------------------------------------------------------

    def _configure(self, meta: Meta, command: commands.Configure, _reply: object) -> None:
        where = (command.queue, command.partition)
        if where in self.partitions:
            self.partitions[where].config = command.config
            return
        partition = self.partitions[where] = PartitionFacts(command.config, self._is_live)
        for name, expires in command.subscriptions:
            partition.subscribe(name, 0, now=meta.log_time, expires=expires)
        if command.config.max_messages:
            self._limited.append(where)

    def _drop(self, _: Meta, command: commands.Drop, reply: object) -> None:
        where = (command.queue, command.partition)
        if isinstance(reply, DropWaits):
            return
        if self.partitions.pop(where, None) is not None and where in self._limited:
            self._limited.remove(where)
        for number in [number for number, held in self._flights.items() if held.where[0] == where]:
            del self._flights[number]

    def _publish(self, meta: Meta, stamp_header: bytes, body: Buffer, reply: object) -> None:
        assert isinstance(reply, Published), "a publish that is in the log is not refused"
        where = read_stamp(stamp_header)[:2]
        partition = self.partitions[where]
        base = partition.next_offset
        repeated = partition.publish(read_header(body), body, meta.log_time, self._lead)
        if (reply.base_offset, reply.repeated) != (base, tuple(repeated)):
            raise ViolationError(
                f"{where}: messages at offset {base}, of which {repeated} repeat ids, were answered {reply}"
            )
        for offset in range(base, partition.next_offset) if partition.dues else ():
            if offset in partition.dues and offset not in partition.over:
                self._lateness.add(partition.dues[offset], where, offset)

    def _subscribe(self, meta: Meta, command: commands.Subscribe, reply: Any) -> None:
        partition = self.partitions[command.queue, command.partition]
        known, now = partition.subscriptions.get(command.subscription), meta.log_time
        if known is None or (known.expires and known.used + known.expires <= self._ticked):
            expires = command.expires_us
            partition.subscribe(command.subscription, reply.start, now=now, expires=expires)

    def _unsubscribe(self, _: Meta, command: commands.Unsubscribe, _reply: object) -> None:
        self.partitions[command.queue, command.partition].subscriptions.pop(
            command.subscription, None
        )

    # --- Messages go out ----------------------------------------------------------------------

    def _is_live(self, delivery: int) -> bool:
        """Whether a delivery holds what it has not given back: no tick has ended it."""
        return self._flights[delivery].deadline > self._ticked

    def _deliver(self, meta: Meta, command: commands.Deliver, reply: Any) -> None:
        for taker, result in zip(command.takers, reply.results, strict=True):
            for delivery in result.deliveries:
                known = self._flights.get(delivery.delivery)
                if known is None:
                    self._hand_out(meta.log_time, taker, delivery)
                elif known.session != taker.session:
                    raise ViolationError(
                        f"delivery {delivery.delivery} of session {known.session} was given to "
                        f"session {taker.session}"
                    )

    def _lease(self, meta: Meta, command: leases.TakeLeases, reply: Any) -> None:
        queue, name = command.queue, command.subscription
        taker = commands.Taker(commands.NO_SESSION, 0, 0, 0, queue, name, command.max_messages)
        for index, number, offset, count, deadline, _ in reply.leases:
            if number in self._flights:
                self._flights[number].deadline = deadline
                continue
            one = Delivery(
                number, queue, index, name, deadline, (Range(offset, offset + 1, count),)
            )
            self._hand_out(meta.log_time, taker, one, reply.leases[0].delivery)
        for lease in () if command.visibility_us else reply.leases:
            partition = self.partitions[queue, lease.partition]
            self._back(partition, partition.subscriptions[name], lease.offset)

    def _settle_leases(self, meta: Meta, command: leases.SettleLeases, reply: Any) -> None:
        for change, result in zip(command.changes, reply.results, strict=True):
            partition = self.partitions.get((command.queue, Partition(change.partition)))
            if partition is None:
                continue
            subscription = partition.subscriptions[command.subscription]
            copy = subscription.copies[change.offset]
            holder = copy.delivery if copy.is_out and self._is_live(copy.delivery) else None
            is_applied = result in {OK, ACKED_LATE}
            if (holder and is_applied != (holder == change.delivery)) or (
                is_applied and copy.ended
            ):
                raise ViolationError(f"{change} was answered {result!r}; its holder is {holder}")
            if is_applied and change.action > 0:
                self._flights[change.delivery].deadline = meta.log_time + change.action
            elif is_applied:
                if copy.is_out:
                    self._back(partition, subscription, change.offset)
                if change.action == leases.ACK:
                    copy.ended = "settled"
                    subscription.settled += result == OK

    def _hand_out(
        self, now: int, taker: commands.Taker, delivery: Delivery, first: int = 0
    ) -> None:
        number, queue, index, name, deadline, ranges, _ = delivery
        where = (queue, index)
        partition = self.partitions[where]
        subscription = partition.subscriptions[name]
        subscription.used = now
        flight = self._flights[number] = Flight((where, name), taker.session, deadline)
        for start, stop, count in ranges:
            for offset in range(start, stop):
                problem = partition.problem(subscription, offset, now=now, ticked=self._ticked)
                copy = subscription.copies.setdefault(offset, Copy(0))
                if copy.is_out and self._is_live(copy.delivery):
                    problem = f"while delivery {copy.delivery} has it"
                if count != copy.count + 1 and (copy.count or not subscription.expires):
                    problem = problem or f"as number {count}, after number {copy.count}"
                if problem:
                    raise ViolationError(f"{where}: offset {offset} was handed out {problem}")
                if copy.is_out:
                    self._back(partition, subscription, offset)
                if subscription.order is not None:
                    before = NEVER if offset in partition.revived else copy.delivery
                    key = partition.keys[offset]
                    subscription.order.hand_out(key, offset, number, before=before, first=first)
                copy.count, copy.delivery, copy.is_out = count, number, True
                flight.offsets[offset] = count
                if taker.prefetch:
                    copy.spared.add(number)
        flight.held = len(flight.offsets)

    def has(self, delivery: int, session: int, offset: int, count: int) -> bool:
        """Whether the log says that the session was given that message in that delivery."""
        flight = self._flights.get(delivery)
        return (
            flight is not None and flight.session == session and flight.offsets.get(offset) == count
        )

    # --- Messages come back, or end -----------------------------------------------------------

    def _taken(
        self, items: list[commands.Item], reply: Any, along: Container[Out] = ()
    ) -> Iterator[_Taken]:
        """What a command took effect on, item by item, and whether it was right to. What it took `along`
        with another item is not stale.
        """
        stale = {
            (queue, partition, delivery, offset)
            for queue, partition, delivery, start, stop in reply.stale
            for offset in range(start, stop)
        }
        for queue, index, name, delivery, start, stop in items:
            partition = self.partitions.get((QueueId(queue), Partition(index)))
            subscription = partition.subscriptions.get(name) if partition else None
            flight = self._flights.get(delivery)
            if partition is None or subscription is None or flight is None:
                continue
            taken = []
            for offset in range(start, stop):
                copy = subscription.copies.get(offset)
                has = copy is not None and copy.is_out and copy.delivery == delivery
                is_stale = (queue, index, delivery, offset) in stale
                if has and is_stale and self._is_live(delivery):
                    verb = "was refused"
                elif not has and not is_stale and (delivery, offset) not in along:
                    verb = "settled"
                else:
                    taken += [offset] if has and not is_stale else []
                    continue
                what = f"delivery {delivery} {verb} offset {offset}, which it {'has' if has else 'has not'}"
                raise ViolationError(f"({queue}, {index}): {what}")
            yield _Taken(partition, subscription, flight, taken)

    def _back(self, partition: PartitionFacts, subscription: Subscription, offset: int) -> Copy:
        """Nobody has the message any more."""
        copy = subscription.copies[offset]
        copy.is_out = False
        self._flights[copy.delivery].held -= 1
        if subscription.order is not None:
            subscription.order.end(partition.keys[offset], offset)
        return copy

    def _ack(self, _: Meta, command: commands.Ack, reply: Any) -> None:
        for partition, subscription, _flight, offsets in self._taken(command.items, reply):
            for offset in offsets:
                self._back(partition, subscription, offset).ended = "settled"
            subscription.settled += len(offsets)

    def _commit(self, meta: Meta, command: Commit, _reply: object) -> None:
        """What a transaction publishes comes behind it, as any other message."""
        self._ack(meta, commands.Ack(command.by, command.items), Settled(()))

    def _nack(self, meta: Meta, command: commands.Nack, reply: Any) -> None:
        due = meta.log_time + command.delay if command.delay else 0
        along: set[Out] = set()
        for partition, subscription, flight, offsets in self._taken(command.items, reply, along):
            for offset in offsets:
                copy = self._back(partition, subscription, offset)
                copy.due = due
                if command.counts:
                    copy.spared.discard(copy.delivery)
                copy.ended = "rejected" if command.reject else ""
                if due:
                    self._lateness.add(due, flight.where[0], offset)
            if subscription.order is None or command.reject:
                continue
            for offset in offsets:
                key, delivery = partition.keys[offset], subscription.copies[offset].delivery
                for behind in subscription.order.behind(key, offset, delivery):
                    self._back(partition, subscription, behind)
                    along.add((delivery, behind))

    def _extend(self, meta: Meta, command: commands.Extend, reply: Any) -> None:
        for *_, flight, offsets in self._taken(command.items, reply):
            if offsets:
                flight.deadline = max(flight.deadline, meta.log_time + command.visibility)

    def _start(self, _: Meta, command: commands.Start, reply: Any) -> None:
        for _partition, subscription, _flight, offsets in self._taken(command.items, reply):
            for offset in offsets:
                copy = subscription.copies[offset]
                copy.spared.discard(copy.delivery)

    def _release(self, _: Meta, command: commands.Release, reply: Any) -> None:
        if not reply.messages:
            return  # It holds nothing, or a newer connection of it does.
        for number, flight in self._flights.items():
            if flight.held and flight.session == command.session:
                where, name = flight.where
                partition = self.partitions[where]
                subscription = partition.subscriptions.get(name)
                for offset in flight.offsets if subscription else ():
                    assert subscription is not None
                    copy = subscription.copies.get(offset)
                    if copy is not None and copy.is_out and copy.delivery == number:
                        self._back(partition, subscription, offset)

    def _redrive(self, _: Meta, command: commands.Redrive, reply: Any) -> None:
        partition = self.partitions[command.queue, command.partition]
        subscription = partition.subscriptions[command.subscription]
        copies = subscription.copies
        for start, stop in () if command.dry_run else reply.ranges:
            for offset in range(start, stop):
                copy = copies.setdefault(offset, Copy(0))
                if copy.is_out:  # It died when its delivery expired.
                    self._back(partition, subscription, offset)
                copy.ended, copy.due = "", partition.dues.get(offset, 0)
                partition.revived[offset] = True

    def _cancel(self, _: Meta, command: Cancel, reply: Any) -> None:
        where = (command.queue, command.partition)
        partition = self.partitions[where]
        offsets = [offset for start, stop in command.ranges for offset in range(start, stop)]
        before = sum(partition.over.get(offset) == "cancelled" for offset in offsets)
        waiting = [
            offset
            for offset in offsets
            if partition.dues.get(offset, 0) > self._ticked < partition.ends.get(offset, NEVER)
            and offset not in partition.over
        ]
        # What was cancelled before counts as well, as far as it is remembered.
        if not len(waiting) <= reply.count <= len(waiting) + before:
            raise ViolationError(f"{where}: {reply.count} of {waiting} were cancelled")
        partition.over |= dict.fromkeys(waiting, "cancelled")

    def _set_cursor(self, _: Meta, command: SetCursor, _reply: object) -> None:
        self._moved[command.queue, command.partition] = True

    # --- Time, and how it all stands ----------------------------------------------------------

    def _set_lead(self, _meta: Meta, command: SetLead, _reply: object) -> None:
        self._lead = command.lead

    def _tick(self, meta: Meta, _command: commands.Tick, _reply: object) -> None:
        self._ticked = meta.log_time
        self._lateness.ticked(self._ticked)

    def look(self, machine: QueueMachine, meta: Meta, applied_at: int = 0) -> None:
        """The machine has applied the whole entry, and nothing behind it; then, by a clock that is right.

        Raises: ViolationError.
        """
        for where in self._moved:
            cursors, known = machine.cursors(*where), self.partitions[where].cursors
            for name, offset in cursors.items():
                if offset < known.get(name, 0):
                    raise ViolationError(
                        f"{where}: cursor {name!r} fell back from {known[name]} to {offset}"
                    )
            self.partitions[where].cursors = cursors
        self._moved.clear()
        for where in self._limited:
            self._look_at_limits(where, machine.describe(*where), meta.log_time)
        self._lateness.look(machine, meta, ticked=self._ticked, applied_at=applied_at)

    def _look_at_limits(self, where: Where, stats: PartitionStats | None, now: int) -> None:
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
        partition.fills.append((now, held if can_drop else stats.messages))

    def refused(self, where: Where, *, since: int, sent: int) -> None:
        """A send was refused for want of room; so many messages had been sent, and not refused long ago.

        Raises: ViolationError when all that are on their way would have fitted, at any time since then.
        """
        partition = self.partitions[where]
        waiting = sent - partition.next_offset
        limit = partition.config.messages_share(where[1])
        fills = partition.fills
        while len(fills) > 1 and fills[1][0] < since:
            fills.popleft()
        most = max(fill for _, fill in fills)
        if most + waiting <= limit:
            raise ViolationError(
                f"{where} refused messages: it held {most} at most, {waiting} were on their way, and its "
                f"limit is {limit}"
            )

    def finish(self, stats: PartitionStats) -> None:
        """All is drained.

        Raises: ViolationError when a message has not ended, or has no reason to have ended as it did.
        """
        where = (stats.queue, stats.partition)
        partition = self.partitions[where]
        for found in stats.subscriptions:
            subscription = partition.subscriptions[found.name]
            ended = found.settled + found.dead + found.discarded
            if ended != stats.next_offset - found.start:
                raise ViolationError(f"{where} ends at {stats.next_offset}, and has {found}")
            if found.settled != subscription.settled:
                raise ViolationError(f"{where}: {subscription.settled} were settled, not {found}")
            for offset in range(found.start, stats.next_offset):
                copy = subscription.copies.get(offset)
                is_settled = copy is not None and copy.ended == "settled"
                if not is_settled and not partition.may_be_over(
                    subscription, offset, ticked=self._ticked
                ):
                    raise ViolationError(f"{where}: offset {offset} ended without a reason")

    def partitions_of(self, queue: QueueId) -> list[Where]:
        """The partitions of a queue that are in this group."""
        return [where for where in self.partitions if where[0] == queue]

    def is_settled(self, where: Where, subscription: str, offset: int) -> bool:
        """Whether somebody settled the message."""
        copy = self.partitions[where].subscriptions[subscription].copies.get(offset)
        return copy is not None and copy.ended == "settled"
