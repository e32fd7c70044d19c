"""The whole replicated state of a queue machine, and the one way to change it.

Rules:

1. Whoever changes a partition, a session or the shared numbers calls `touch` with it first: that is
   what keeps digests true, and a snapshot that is being drawn at its index.
2. What can be derived (deadlines, which session holds what, partitions of a queue in their order)
   is not encoded, and is made anew on restore.
"""

from bisect import insort
from collections.abc import Iterator
from operator import attrgetter
from typing import Final
from weakref import ref

from raftq.ids import Index, QueueId, SessionId
from raftq.ids import Partition as PartitionNumber
from raftq.limits import MAX_PARTITIONS, MAX_UNNAMED_PRODUCERS, SESSION_EXPIRES_MICROS
from raftq.machine import NO_LEAD
from raftq.queue.deadlines import (
    DELAYED,
    DELIVERY,
    LIFETIME,
    PRODUCER,
    SCHEDULED,
    SESSION,
    SUBSCRIPTION,
    Deadline,
    Deadlines,
)
from raftq.queue.eviction import LeastRecentlyUsed
from raftq.queue.holdings import Holdings
from raftq.queue.incremental_snapshot import IncrementalSnapshot
from raftq.queue.journal import Change
from raftq.queue.partition import Partition
from raftq.queue.producers import Producer, idle_us
from raftq.queue.ranges import RangeSet
from raftq.queue.sessions import Session
from raftq.queue.spans import Span
from raftq.queue.subscription import Subscription

_number = attrgetter("number")

DELETED_QUEUES: Final = QueueId(0)
"""In `Shared.deleted`, stands for all queues that are gone."""


class Shared:
    """The few numbers of the whole group."""

    __slots__ = (
        "deleted",
        "digest",
        "dropped",
        "lead",
        "lease_key",
        "level",
        "next_delivery",
        "released",
        "turns",
    )

    def __init__(self) -> None:
        self.level = 1
        self.lead = NO_LEAD
        self.lease_key = b""
        self.deleted: dict[QueueId, dict[str, int]] = {}
        """Unacknowledged messages deleted with their subscription or queue, by queue and reason."""
        self.next_delivery = 1
        self.turns: dict[tuple[QueueId, str], int] = {}
        """Where the next receive of a subscription begins, so that partitions get fair turns."""
        self.dropped = RangeSet()
        """Partitions closed for ever, each as one number: ids of queues are not used again."""
        self.released = (Index(0), bytes(16))
        """The last entry that may go, and the chain value there."""
        self.digest = b""


Item = Shared | Partition | Session
"""What is encoded, digested and drawn as one piece."""


class State:
    """Partitions, sessions and shared numbers of one group."""

    __slots__ = (
        "_last_place",
        "_places",
        "_producer_order",
        "apply_cost",
        "deadlines",
        "drawings",
        "journal",
        "partitions",
        "producer_holdings",
        "producers",
        "queues",
        "session_holdings",
        "session_order",
        "sessions",
        "shared",
        "unnamed_producers",
    )

    def __init__(self) -> None:
        self.shared = Shared()
        self.apply_cost = 0
        """Ranges handled one by one since the host last asked; see `Costed`. Not replicated."""
        self.journal: list[Change] | None = None
        self.partitions: dict[tuple[int, int], Partition] = {}
        self.queues: dict[int, list[Partition]] = {}
        """Partitions of each queue by their number; derived."""
        self.sessions: dict[int, Session] = {}
        self.producers = 0
        """Producers in all partitions that are never evicted; derived."""
        self.unnamed_producers = 0
        """Those that can be evicted; derived."""
        self._producer_order = LeastRecentlyUsed(self._producer_keys, self._producer_used)
        self.session_order = LeastRecentlyUsed(self.sessions.keys, self._session_used)
        self.session_holdings = Holdings[int](lambda number: self.sessions[number].used)
        self.producer_holdings = Holdings[tuple[int, int, int]](
            lambda key: self.partitions[key[:2]].producers[key[2]].used
        )
        """Of those that are never evicted."""
        self.deadlines = Deadlines(self._is_live)
        self._places: dict[int, tuple[Partition, Subscription]] = {}
        self._last_place = 0
        self.drawings: list[ref[IncrementalSnapshot[Item]]] = []
        """Weak: a snapshot that nobody draws any more must not be kept up for ever."""

    @property
    def level(self) -> int:
        """The active feature level."""
        return self.shared.level

    @property
    def evicts(self) -> bool:
        """Whether a full table of sessions or unnamed producers makes room instead of refusing."""
        return self.shared.level >= 2

    def items(self) -> list[Item]:
        """In the order in which they stand in a snapshot."""
        return [self.shared, *self.partitions.values(), *self.sessions.values()]

    def touch(self, item: Item) -> None:
        item.digest = b""
        for reference in self.drawings:
            drawing = reference()
            if drawing is not None:
                drawing.keep(item)

    def open_partition(self, partition: Partition) -> None:
        self.partitions[partition.queue, partition.number] = partition
        partition.journal = self.journal
        insort(self.queues.setdefault(partition.queue, []), partition, key=_number)
        for number in partition.producers:
            self._count(partition, number, 1)

    def close_partition(self, partition: Partition) -> None:
        self.note_dropped(partition.queue, partition.number)
        del self.partitions[partition.queue, partition.number]
        for number in partition.producers:
            self._count(partition, number, -1)
        siblings = self.queues[partition.queue]
        siblings.remove(partition)
        if not siblings:
            del self.queues[partition.queue]
            self.shared.deleted.pop(partition.queue, None)
            for key in [key for key in self.shared.turns if key[0] == partition.queue]:
                del self.shared.turns[key]

    def count_deleted(self, queue: QueueId, reason: str, messages: int) -> None:
        if messages and self.level >= 3:
            self.touch(self.shared)
            counts = self.shared.deleted.setdefault(queue, {})
            counts[reason] = counts.get(reason, 0) + messages

    def note_dropped(self, queue: QueueId, partition: PartitionNumber) -> None:
        self.touch(self.shared)
        number = place(queue, partition)
        self.shared.dropped.add(number, number + 1)

    def was_dropped(self, queue: QueueId, partition: PartitionNumber) -> bool:
        number = place(queue, partition)
        return self.shared.dropped.first_missing(number) > number

    def open_session(self, session: SessionId, now: int) -> None:
        opened = Session(session, now, now + SESSION_EXPIRES_MICROS)
        self.sessions[session] = opened
        self.session_order.added(session, now)
        self.watch_session(opened)

    def close_session(self, session: Session) -> None:
        del self.sessions[session.id]
        self.session_holdings.remove(session.owner, session.id)

    def set_session_owner(self, session: Session, owner: int) -> None:
        self.session_holdings.remove(session.owner, session.id)
        session.owner = owner
        self.session_holdings.add(owner, session.id, session.used)

    def _session_used(self, number: int) -> int | None:
        session = self.sessions.get(number)
        return None if session is None else session.used

    def watch_session(self, session: Session) -> None:
        self.deadlines.push(Deadline(session.check_at, SESSION, session.id))

    def open_producer(
        self, partition: Partition, producer: int, epoch: int, now: int, *, unnamed: bool
    ) -> Producer:
        opened = Producer(epoch, now, now + idle_us(epoch))
        if unnamed and self.evicts:
            if self.unnamed_producers >= MAX_UNNAMED_PRODUCERS:
                self._evict_producer(now)
            opened.max_time = -1
            self._producer_order.added((partition.queue, partition.number, producer), now)
        partition.producers[producer] = opened
        self._count(partition, producer, 1)
        self.watch_producer(partition, producer, opened)
        return opened

    def remove_producer(self, partition: Partition, number: int) -> None:
        self._count(partition, number, -1)
        del partition.producers[number]

    def set_producer_owner(self, partition: Partition, number: int, owner: int) -> None:
        self._count(partition, number, -1)
        partition.producers[number].owner = owner
        self._count(partition, number, 1)

    def _evict_producer(self, now: int) -> None:
        queue, partition_number, number = self._producer_order.oldest()
        partition = self.partitions[queue, partition_number]
        max_time = partition.producers[number].max_time
        assert max_time is not None, "only unnamed producers are evicted"
        self.touch(partition)
        partition.evicted.add(max_time, now)
        self.remove_producer(partition, number)

    def _count(self, partition: Partition, number: int, step: int) -> None:
        producer = partition.producers[number]
        if producer.max_time is not None:
            self.unnamed_producers += step
            return
        self.producers += step
        key = (partition.queue, partition.number, number)
        if step > 0:
            self.producer_holdings.add(producer.owner, key, producer.used)
        else:
            self.producer_holdings.remove(producer.owner, key)

    def _producer_keys(self) -> Iterator[tuple[int, int, int]]:
        for key, partition in self.partitions.items():
            for number in partition.producers:
                yield (*key, number)

    def _producer_used(self, key: tuple[int, int, int]) -> int | None:
        partition = self.partitions.get(key[:2])
        producer = None if partition is None else partition.producers.get(key[2])
        return None if producer is None or producer.max_time is None else producer.used

    def watch_producer(self, partition: Partition, number: int, producer: Producer) -> None:
        where = (partition.queue, partition.number)
        self.deadlines.push(Deadline(producer.check_at, PRODUCER, number, *where))

    def watch_deliveries(self, partition: Partition, subscription: Subscription) -> None:
        """The delivery that ends first may be another one."""
        end = subscription.in_flight.first_end()
        if end is not None:
            where = (partition.queue, partition.number, subscription.name)
            self.deadlines.push(Deadline(end.deadline, DELIVERY, end.delivery, *where))

    def hold(
        self, session: Session, partition: Partition, subscription: Subscription, delivery: int
    ) -> None:
        """The session has got a delivery of the subscription."""
        if not subscription.place:
            self._last_place += 1
            subscription.place = self._last_place
            self._places[subscription.place] = (partition, subscription)
        session.held.add(delivery, subscription.place)

    def held(self, session: Session, delivery: int) -> tuple[Partition, Subscription] | None:
        """Where a delivery is that the session holds."""
        at = session.held.find(delivery)
        return None if at is None else self._places[session.held.value(at, 0)]

    def let_go(self, session: int, delivery: int) -> None:
        """The session does not hold the delivery any more."""
        if not session:
            return  # A lease.
        held = self.sessions[session].held
        at = held.find(delivery)
        assert at is not None, "a delivery is held by its session"
        held.remove(at)

    def forget_deliveries(self, subscription: Subscription) -> None:
        """The subscription ends, with all that it has handed out."""
        for delivery, flight in subscription.in_flight.items():
            self.let_go(flight.session, delivery)
        self._places.pop(subscription.place, None)

    def watch_delayed(self, partition: Partition, subscription: Subscription) -> None:
        """The head of the delayed is new."""
        if subscription.delayed:
            due, span = subscription.delayed[0]
            where = (partition.queue, partition.number, subscription.name)
            self.deadlines.push(Deadline(due, DELAYED, span.start, *where))

    def withdraw(
        self, partition: Partition, subscription: Subscription, start: int, stop: int
    ) -> list[Span]:
        """What of [start, stop) is ready or delayed; the caller ends it."""
        first = subscription.delayed[:1]
        found = subscription.withdraw(start, stop, partition.scheduled.waiting)
        if subscription.delayed[:1] != first:
            self.watch_delayed(partition, subscription)
        return found

    def watch_subscription(self, partition: Partition, subscription: Subscription) -> None:
        """It may be forgotten some time."""
        if subscription.check_at:
            where = (partition.queue, partition.number, subscription.name)
            check_at = subscription.check_at
            self.deadlines.push(Deadline(check_at, SUBSCRIPTION, subscription.start, *where))

    def watch_schedules(self, partition: Partition) -> None:
        """What comes first on a schedule may be new."""
        where = (partition.queue, partition.number)
        for kind, schedule in (
            (SCHEDULED, partition.scheduled),
            (LIFETIME, partition.lifetimes),
        ):
            first = schedule.first()
            if first is not None:
                self.deadlines.push(Deadline(first[0], kind, first[1], *where))

    def _is_live(self, entry: Deadline) -> bool:
        if entry.kind == SESSION:
            session = self.sessions.get(entry.number)
            return session is not None and session.check_at == entry.time
        partition = self.partitions.get((entry.queue, entry.partition))
        if partition is None:
            return False
        if entry.kind == PRODUCER:
            producer = partition.producers.get(entry.number)
            return producer is not None and producer.check_at == entry.time
        if entry.kind in {SCHEDULED, LIFETIME}:
            schedule = partition.scheduled if entry.kind == SCHEDULED else partition.lifetimes
            first = schedule.first()
            return first is not None and first[:2] == (entry.time, entry.number)
        subscription = partition.subscriptions.get(entry.subscription)
        if subscription is None:
            return False
        if entry.kind == SUBSCRIPTION:
            return entry.time == subscription.check_at
        if entry.kind == DELIVERY:
            return subscription.in_flight.first_end() == (entry.time, entry.number)
        if not subscription.delayed:
            return False
        due, span = subscription.delayed[0]
        return due == entry.time and span.start == entry.number

    def restored(self) -> None:
        """Makes anew what is derived from the sessions and partitions that were read back."""
        holders: list[tuple[int, int, Partition, Subscription]] = []
        for session in self.sessions.values():
            self.watch_session(session)
            self.session_holdings.add(session.owner, session.id, session.used)
        for partition in self.partitions.values():
            for number, producer in partition.producers.items():
                self.watch_producer(partition, number, producer)
            self.watch_schedules(partition)
            for subscription in partition.subscriptions.values():
                self.watch_delayed(partition, subscription)
                self.watch_subscription(partition, subscription)
                self.watch_deliveries(partition, subscription)
                for delivery, flight in subscription.in_flight.items():
                    if flight.session:
                        holders.append((delivery, flight.session, partition, subscription))
        for delivery, holder, partition, subscription in sorted(holders, key=lambda row: row[0]):
            self.hold(self.sessions[holder], partition, subscription, delivery)


def place(queue: QueueId, partition: PartitionNumber) -> int:
    """One number for a partition of a queue."""
    return queue * MAX_PARTITIONS + partition
