"""The books of one partition: what the checks know about its unfinished messages, deliveries and dead letters.

They hold nothing about a message that every subscription has finished. `Broker` reads the same records from a
state machine, to open the books in the middle of a log and to compare them with its state.

They also keep the sessions that hold deliveries, and the sizes of the messages that count against `max_bytes`.
"""

import json
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, Final, NamedTuple, Protocol

from raftq.base.batch import column
from raftq.base.ids import GENERATION_OFFSETS
from raftq.base.jumps import NO_JUMPS, Jump, Jumps, stop_after
from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy
from raftq.broker.queue.commands.dead_letter_commands import DeadLetterShipment
from raftq.broker.queue.config import BY_KEY, DEFAULT_SUBSCRIPTION, REJECT, QueueConfig
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.log.machine import ClockLead
from raftq.past.accounting.queue_rules import (
    NO_KEY,
    DedupWindow,
    InFlightLimits,
    KeyQueues,
    StoredBatch,
    ValuesByHeader,
)
from raftq.past.accounting.range_map import RangeMap

CLOSED: Final = 1 << 32
"""The attachment of a session that has said goodbye. No command has one so high."""

SizedRun = tuple[int, int, int]
"""The offsets [start, stop), and the size of each of their messages."""

EXPIRED_ALREADY: Final = 1
"""The expiry time of a message whose timer has fired, or that was given up."""
ACKNOWLEDGED: Final = "acknowledged"
UNEXPLAINED: Final = "unexplained"
"""With the reasons in `raftq.base.endings`, these are the keys of `Account.ended`."""

PartitionKey = tuple[int, int]
"""A queue's id and a partition's number."""


@dataclass(slots=True, eq=False)
class Flight:
    """One delivery. A lease has the session 0."""

    delivery: int
    session: int
    deadline: int
    visibility: int
    """The timeout that last set the deadline."""
    started: RangeSet | None = None
    """If it is prefetched, the messages that a START has named."""
    request: bytes = b""
    """The id of the request that took a lease."""
    offsets: RangeSet = field(default_factory=RangeSet)
    """The messages that it still holds."""
    is_postponed: bool = False
    """Whether a new leader has moved its deadline."""
    is_exact: bool = True
    """If not, the state machine may have a later deadline, because it postpones a compressed delivery lazily."""
    has_timed_out: bool = False
    """A large delivery is then requeued in steps."""
    has_blamed: bool = False
    """Whether its oldest message has been counted as failed."""

    def allows(self, deadline: int) -> bool:
        """Whether the state machine may have this deadline."""
        return deadline == self.deadline if self.is_exact else deadline >= self.deadline


class Terms(NamedTuple):
    """What a command asks of a new delivery, and the deadline that its reply tells the consumer."""

    session: int
    visibility: int | None
    """None is the subscription's."""
    told: int
    is_prefetched: bool = False
    request: bytes = b""


@dataclass(slots=True, eq=False)
class Session:
    """A client's session."""

    attachment: int = 0
    """The number of its connection."""
    newest: int = 0
    """Its last delivery."""
    released_below: int = 0
    """A RELEASE has ended its deliveries below this id."""
    has_said_goodbye: bool = False
    numbers: set[int] = field(default_factory=set)
    """The numbers of its acks, nacks, extensions and starts that a retry may still repeat."""


class Sessions(dict[int, Session]):
    """A group's sessions, by id."""

    def __missing__(self, number: int) -> Session:
        session = self[number] = Session()
        return session

    def is_released(self, flight: Flight) -> bool:
        return flight.session in self and flight.delivery < self[flight.session].released_below

    def is_ending(self, flight: Flight) -> bool:
        """Whether it is too late for its consumer to settle or extend it."""
        return flight.has_timed_out or self.is_released(flight)


def uses_sizes(config: QueueConfig) -> bool:
    """Whether a rule depends on the messages' sizes."""
    return config.max_bytes > 0 and config.overflow != REJECT


def sized_runs(sizes: Iterable[int], start: int) -> Iterator[SizedRun]:
    """Group the sizes of the messages from the offset `start` on."""
    for size, equal in groupby(sizes):
        stop = start + len(list(equal))
        yield start, stop, size
        start = stop


def sizes_in(batch: StoredBatch) -> Iterable[int]:
    """The size of each message: its body, its key and its headers."""
    names = ("body_length", "key_length", "header_length")
    columns = (column(batch.body, batch.header, name) for name in names)
    return map(sum, zip(*(lengths for lengths in columns if lengths is not None), strict=True))


@dataclass(slots=True, eq=False)
class BacklogSizes:
    """The sizes of the messages that wait in any subscription."""

    by_offset: RangeMap[int] = field(default_factory=RangeMap)
    total: int = 0

    def add(self, runs: Iterable[SizedRun]) -> None:
        """Enter the sizes that are not yet known."""
        for start, stop, size in runs:
            for low, high, known in self.by_offset.pieces(start, stop, -1):
                if known < 0:
                    self.by_offset.put(low, high, size)
                    self.total += (high - low) * size

    def remove(self, start: int, stop: int) -> None:
        self.total -= _bytes(self.by_offset.take(start, stop))

    def between(self, start: int, stop: int) -> int:
        return _bytes(self.by_offset.within(start, stop))


@dataclass(slots=True, eq=False)
class Eviction:
    """What one command evicts from a full partition, in all subscriptions."""

    excess_messages: int
    excess_bytes: int
    """How far the partition was over each limit before the first eviction."""
    _offsets: RangeSet = field(default_factory=RangeSet)
    _bytes: int = 0
    _newest_bytes: int = 0

    def include(self, start: int, stop: int, sizes: BacklogSizes) -> None:
        if stop > self._offsets.end:
            self._newest_bytes = sizes.between(stop - 1, stop)
        self._bytes += sum(sizes.between(*part) for part in self._offsets.missing(start, stop))
        self._offsets.include(start, stop)

    @property
    def is_needed(self) -> bool:
        """Whether the partition would still be over a limit if it had kept the newest of the messages."""
        has_too_many = self._offsets.count() <= self.excess_messages
        return has_too_many or self._bytes - self._newest_bytes < self.excess_bytes


def _bytes(runs: Iterable[SizedRun]) -> int:
    return sum((stop - start) * size for start, stop, size in runs)


class Death(NamedTuple):
    """Why a message is a dead letter, and how often it was delivered."""

    reason: str
    delivery_count: int


class Order(NamedTuple):
    """An operator's purge or redrive of the offsets below `stop`."""

    action: int
    stop: int
    reason: str = ""
    ranges: RangeSet | None = None
    """These two select dead letters. If empty, they select all."""


@dataclass(slots=True, eq=False)
class Seeking:
    """A subscription's latest seek."""

    revision: int
    target: int
    overtaken: set[int]
    """The deliveries that were in flight when it began."""
    is_running: bool = False
    to_skip: RangeSet = field(default_factory=RangeSet)
    to_repeat: RangeSet = field(default_factory=RangeSet)
    """While it runs: what has waited below the target all along, and what has not waited from the target on."""
    visited: tuple[int, int] = (0, 0)
    """The range from the target on that it passes over within these books."""

    def begin(self, waiting: RangeSet, start: int, stop: int) -> None:
        """Note that it has yet to visit [start, stop)."""
        self.is_running = True
        self.visited = (max(start, self.target), stop)
        self.to_skip = union(waiting.covered(start, self.target))
        self.to_repeat = union(waiting.missing(max(start, self.target), stop))


class StoredFilter(NamedTuple):
    """The filter with which a subscription is getting stored messages, and the entry since which that is known."""

    entry: int
    filter: ValuesByHeader


@dataclass(slots=True, eq=False)
class Account:
    """One subscription's messages in one partition."""

    name: str
    start: int
    filter: ValuesByHeader = field(default_factory=dict)
    policy: SubscriptionPolicy = NO_POLICY
    can_expire: bool = False
    """Whether the subscription is deleted when it is not used."""
    is_asked_for: bool = False
    """Whether it has had a delivery or a renewal."""
    unasked_below: int = 0
    """A log's "default" may lose the messages below this offset, which expired before a receive asked for it."""
    is_leaving: bool = False
    """Whether a command has begun to delete it in steps."""
    waiting: RangeSet = field(default_factory=RangeSet)
    """The messages that are ready, delayed or in flight."""
    held: RangeMap[Flight] = field(default_factory=RangeMap)
    flights: dict[int, Flight] = field(default_factory=dict)
    """The deliveries in `held`, by id."""
    removed_in_flight: RangeSet = field(default_factory=RangeSet)
    """The messages in `held` that a removal has ended, and that must not wait again."""
    delivery_counts: RangeMap[int] = field(default_factory=RangeMap)
    failures: RangeMap[int] = field(default_factory=RangeMap)
    retries: RangeMap[int] = field(default_factory=RangeMap)
    """When the messages that wait for a retry are due."""
    by_key: KeyQueues = field(default_factory=KeyQueues)
    dead: RangeMap[Death] = field(default_factory=RangeMap)
    forwarding: RangeSet = field(default_factory=RangeSet)
    """The dead letters that the last FORWARD has sent to the dead-letter queue."""
    shipment: DeadLetterShipment | None = None
    """Where it has sent them, and with which sequence number."""
    redriven: RangeSet = field(default_factory=RangeSet)
    """The messages that were redriven with `levels.SPARED_REDRIVES`, which counts in this subscription only."""
    orders: dict[int, Order] = field(default_factory=dict)
    """The purges and redrives that are running in steps, by request."""
    unjoined: RangeSet | None = None
    """While a new subscription gets its backlog, the part that it has not got."""
    seek: Seeking | None = None
    marks: dict[int, str] = field(default_factory=dict)
    """By offset, the messages in flight that are to be "skipped", or to come "again", when their delivery ends."""
    requests: tuple[int, ...] = ()
    """The ids of the latest skips and redeliveries since the books were opened."""
    stored_filter: StoredFilter | None = None
    """Set by the last start or seek, if that had stored messages matched. A change of filter leaves it."""
    ended: Counter[str] = field(default_factory=Counter)
    """How many messages have ended in each way since the books were opened."""
    ended_before: int | None = None
    """How many had ended by then; None if the subscription was created later."""

    @property
    def is_seeking(self) -> bool:
        return self.seek is not None and self.seek.is_running

    def set_filter(self, text: str) -> None:
        self.filter = json.loads(text) if text else {}

    def hold(self, flight: Flight, start: int, stop: int) -> None:
        """Put messages in flight that no delivery holds."""
        self.held.put(start, stop, flight)
        flight.offsets.include(start, stop)
        self.flights[flight.delivery] = flight

    def unhold(self, start: int, stop: int) -> list[tuple[int, int, Flight]]:
        """Take messages out of their deliveries, and return those that were in one."""
        taken = self.held.take(start, stop)
        if self.removed_in_flight:
            self.removed_in_flight.take(start, stop)
        for low, high, flight in taken:
            flight.offsets.take(low, high)
            if not flight.offsets:
                del self.flights[flight.delivery]
        return taken

    def renew(self, start: int, stop: int) -> None:
        """Make waiting messages new ones, as a seek or a redelivery does."""
        for by_offset in self.delivery_counts, self.failures, self.retries:
            by_offset.take(start, stop)

    def not_held(self, delivery: int, start: int, stop: int) -> list[tuple[int, int]]:
        """The parts of a range that the delivery does not hold."""
        flight = self.flights.get(delivery)
        return [(start, stop)] if flight is None else list(flight.offsets.missing(start, stop))

    def live(self) -> Iterable[tuple[int, int]]:
        """The ranges that wait or are dead."""
        return (*self.waiting, *((start, stop) for start, stop, _ in self.dead))


@dataclass(slots=True, eq=False)
class MessageFacts:
    """What holds for a message in every subscription. Messages without a value are left out."""

    dues: RangeMap[int] = field(default_factory=RangeMap)
    expiries: RangeMap[int] = field(default_factory=RangeMap)
    keys: dict[int, int] = field(default_factory=dict)
    """The key hashes, if the order or a limit depends on them."""
    removed: RangeSet = field(default_factory=RangeSet)
    """The messages that `keep_last` or `delete_key` has removed."""
    spared: RangeSet = field(default_factory=RangeSet)
    """The messages that may be delivered after their expiry time, such as those redriven at an old level."""

    def __bool__(self) -> bool:
        has_times = self.dues.count or self.expiries.count
        return bool(has_times or self.keys or self.removed or self.spared)

    def forget(self, start: int, stop: int) -> None:
        self.dues.take(start, stop)
        self.expiries.take(start, stop)
        for ranges in self.removed, self.spared:
            if ranges:
                ranges.take(start, stop)
        for offset in range(start, stop) if self.keys else ():
            self.keys.pop(offset, None)


@dataclass(slots=True, eq=False)
class PartitionBooks:
    """One partition's options, and an account for each subscription."""

    key: PartitionKey
    version: int
    config: QueueConfig
    next_offset: int = 0
    jumps: Jumps = NO_JUMPS
    move: int = 0
    """The number of its last move, which orders its books in different groups."""
    is_fenced: bool = False
    """Whether a move has frozen it."""
    is_sealed: bool = False
    """Whether its queue is being deleted."""
    missing_target: str = ""
    """The name of a dead-letter queue that does not exist."""
    log_start: int | None = None
    """The offset from which it is a log, and keeps finished messages; None if it is no log."""
    floor: int = 0
    """A log's retention has passed the offsets below this."""
    trimmed: int = 0
    """Subscriptions may lose the messages below this offset. From feature level 10, age does not raise it."""
    opened_at_tick: int = 0
    """How many ticks the bookkeeper had seen when it opened these books."""
    configured_at_tick: int = 0
    """How many it had seen then, or at the last change of options, which may move due times into the past."""
    accounts: dict[str, Account] = field(default_factory=dict)
    facts: MessageFacts = field(default_factory=MessageFacts)
    dedup: DedupWindow = field(default_factory=DedupWindow)
    sizes: BacklogSizes = field(default_factory=BacklogSizes)
    """It is empty unless the queue evicts by `max_bytes`."""
    limits: InFlightLimits = field(init=False)
    _backlog: RangeSet | None = None
    """The messages that wait in any subscription. It is kept only once `backlog` has been asked."""

    def __post_init__(self) -> None:
        self.configure(self.version, self.config)

    def configure(self, version: int, config: QueueConfig) -> None:
        self.version = version
        self.config = config
        _, number = self.key
        self.limits = InFlightLimits.of(config, number)
        if not config.is_log:
            self.log_start = None
        elif self.log_start is None:
            self.log_start = self.next_offset
        if not uses_sizes(config):
            self.sizes = BacklogSizes()
        if not uses_keys(config):
            # The state machine may forget them too, and treat the backlog as one key under a later limit.
            self.facts.keys.clear()
            for account in self.accounts.values():
                account.by_key = KeyQueues()

    def jump(self, floor: int) -> None:
        stop = stop_after(self.next_offset, floor)
        self.jumps = Jumps((*self.jumps, Jump(self.next_offset, stop)))
        self.next_offset = stop

    @property
    def origin(self) -> int:
        """The offset of its first message, which is higher each time that the partition is restarted empty."""
        if self.jumps and not self.jumps[0].start:
            return self.jumps[0].stop
        first_end = self.jumps[0].start if self.jumps else self.next_offset
        return first_end - first_end % GENERATION_OFFSETS

    def earliest(self) -> int:
        """The first offset that a subscription still has or a log keeps, unless the retention has passed it."""
        first_live, _ = next(iter(self.live()), (self.next_offset, 0))
        first_kept = first_live if self.log_start is None else min(first_live, self.log_start)
        return max(first_kept, self.floor)

    def config_of(self, account: Account) -> QueueConfig:
        """The options as they apply to this subscription."""
        return self.config.for_subscription(account.policy)

    def delivery_limit(self, account: Account) -> int:
        """The limit in force; 0 is none. An SQS queue has none while its dead-letter queue does not exist."""
        config = self.config_of(account)
        lacks_target = self.missing_target and self.missing_target == config.dead_letter_queue
        return 0 if config.is_sqs and (lacks_target or config.is_limit_unasked) else config.delivery_limit

    def under_limit(self, account: Account, start: int, stop: int) -> list[tuple[int, int]]:
        """The messages of the range that the limit applies to. One that nobody has named spares an ordered key."""
        if not (self.config_of(account).is_limit_unasked and self.config.ordering == BY_KEY):
            return [(start, stop)]
        keyed = union((offset, offset + 1) for key, offset in self.keyed(start, stop) if key != NO_KEY)
        return list(keyed.missing(start, stop))

    def kept_by_redrive(self, account: Account, offsets: Iterable[tuple[int, int]], now: int) -> RangeSet:
        """Those of the messages that retention must leave: they are redriven, and neither expired nor removed."""
        redriven = [part for each in offsets for part in account.redriven.covered(*each)]
        kept = union(redriven)
        for start, stop in redriven:
            for low, high, expiry in self.facts.expiries.within(start, stop):
                if expiry <= now:
                    kept.take(low, high)
            for part in self.facts.removed.covered(start, stop):
                kept.take(*part)
        return kept

    def keyed(self, start: int, stop: int) -> list[tuple[int, int]]:
        """The key and the offset of each message in the range whose key matters."""
        keys = self.facts.keys
        return [(keys[n], n) for n in range(start, stop) if n in keys] if keys else []

    def enqueue(self, account: Account, start: int, stop: int) -> None:
        """Make messages wait that are new to the subscription, or were dead."""
        account.waiting.include(start, stop)
        if account.seek is not None:
            account.seek.to_repeat.take(start, stop)
        if self._backlog is not None:
            self._backlog.include(start, stop)
        for key, offset in self.keyed(start, stop):
            account.by_key.enqueue(key, offset)

    def dequeue(self, account: Account, start: int, stop: int) -> None:
        """End the wait of messages. Call `forget` afterwards, unless they are dead."""
        account.waiting.remove(start, stop)
        if account.seek is not None:
            account.seek.to_skip.take(start, stop)
        if self._backlog is not None:
            self._backlog.take(start, stop)
            for other in self.accounts.values():
                for part in other.waiting.covered(start, stop):
                    self._backlog.include(*part)
        self._forget_sizes(start, stop)
        account.unhold(start, stop)
        for by_offset in account.delivery_counts, account.failures, account.retries:
            if by_offset.count:
                by_offset.take(start, stop)
        for key, offset in self.keyed(start, stop):
            account.by_key.remove(key, offset)

    def _forget_sizes(self, start: int, stop: int) -> None:
        """Drop the sizes of those of the messages that wait in no subscription."""
        if self.sizes.by_offset.count:
            for part in self._not_waiting(start, stop):
                self.sizes.remove(*part)

    def _not_waiting(self, start: int, stop: int) -> list[tuple[int, int]]:
        parts = [(start, stop)]
        for account in self.accounts.values():
            parts = [gap for part in parts for gap in account.waiting.missing(*part)]
        return parts

    def backlog(self) -> int:
        """The number of messages that count against `max_messages`."""
        if self._backlog is None:
            self._backlog = union(part for each in self.accounts.values() for part in each.waiting)
        return self._backlog.count()

    def remove(self, account: Account) -> None:
        del self.accounts[account.name]
        self._backlog = None
        for start, stop in account.live():
            self.forget(start, stop)
            self._forget_sizes(start, stop)

    def keep_an_account(self) -> None:
        """A queue that is no log gets "default" if it has no subscription."""
        if not self.accounts and not self.config.is_log:
            self.accounts[DEFAULT_SUBSCRIPTION] = Account(DEFAULT_SUBSCRIPTION, self.next_offset)

    def forget(self, start: int, stop: int) -> None:
        """Drop the facts of those of the messages that no subscription has."""
        if self.facts:
            for low, high in self.not_live(start, stop):
                self.facts.forget(low, high)

    def not_live(self, start: int, stop: int) -> list[tuple[int, int]]:
        """The parts of a range that neither wait nor are dead in any subscription."""
        parts = [(start, stop)]
        for account in self.accounts.values():
            parts = [gap for part in parts for gap in account.waiting.missing(*part)]
            if parts and account.dead.count:
                dead = union(run[:2] for run in account.dead.within(start, stop))
                parts = [gap for part in parts for gap in dead.missing(*part)]
        return parts

    def live(self) -> RangeSet:
        """The messages that wait or are dead in some subscription."""
        return union(part for account in self.accounts.values() for part in account.live())


class GroupBooks(dict[PartitionKey, PartitionBooks]):
    """The books of a group's partitions, including the fenced ones."""

    def in_service(self) -> Iterator[PartitionBooks]:
        return (books for books in self.values() if not books.is_fenced)

    def serving(self, key: PartitionKey) -> PartitionBooks | None:
        books = self.get(key)
        return None if books is None or books.is_fenced else books

    def account(self, key: PartitionKey, name: str) -> tuple[PartitionBooks, Account] | None:
        """A subscription, if it is in service here."""
        books = self.get(key)
        if books is None or books.is_fenced or name not in books.accounts:
            return None
        return books, books.accounts[name]

    def accounts(self, rows: Iterable[Any]) -> Iterator[tuple[Any, PartitionBooks, Account]]:
        """Pair items, deliveries or changes with their subscription, if it is in service here."""
        for row in rows:
            if (found := self.account((row.queue, row.partition), row.subscription)) is not None:
                yield row, *found


def uses_keys(config: QueueConfig) -> bool:
    """Whether a rule depends on the messages' keys."""
    return config.ordering == BY_KEY or config.max_in_flight_per_key > 0


class Broker(Protocol):
    """Reads the state machine under test. Its answers are claims too, so each use says why it may rely on one."""

    @property
    def level(self) -> int: ...

    @property
    def lead(self) -> ClockLead: ...

    @property
    def jump_floor(self) -> int:
        """The floor of the group's last jump; 0 for none."""
        ...

    @property
    def has_overdue_timers(self) -> bool:
        """Whether the last tick has left timers for the next one."""
        ...

    def partitions(self) -> Iterable[PartitionKey]:
        """The partitions that are in service or fenced."""
        ...

    def partitions_of(self, queue: int) -> Iterable[PartitionKey]:
        """The queue's partitions that are in service."""
        ...

    def has(self, key: PartitionKey) -> bool: ...

    def is_fenced(self, key: PartitionKey) -> bool: ...

    def books(self, key: PartitionKey) -> PartitionBooks:
        """The state of a partition, in the form of books."""
        ...

    def add_facts(self, books: PartitionBooks, offsets: RangeSet) -> None:
        """Add to `books.facts` what the state has about these messages."""
        ...

    def expiries(self, key: PartitionKey, start: int, stop: int) -> Iterable[tuple[int, int, int]]:
        """The runs (start, stop, expiry time) that reach into a range. They may overlap."""
        ...

    def sizes(self, key: PartitionKey, start: int, stop: int) -> Iterable[SizedRun]:
        """The sizes of the waiting messages in a range; none unless the queue evicts by `max_bytes`."""
        ...

    def retained(self, key: PartitionKey, start: int, stop: int) -> Iterable[tuple[int, int]]:
        """The parts of a range that a log keeps for later subscriptions."""
        ...

    def lost(self, key: PartitionKey, start: int, stop: int) -> Iterable[tuple[int, int]]: ...

    def has_dedup_ids(self, key: PartitionKey) -> bool: ...

    def start_of(self, key: PartitionKey, name: str) -> int | None:
        """Where a subscription begins; None if it does not exist."""
        ...

    def arrival(self, key: PartitionKey) -> int:
        """The number by which the partition's batches are stored in this group."""
        ...

    def is_joining(self, key: PartitionKey, name: str) -> bool: ...

    def unwanted(self, key: PartitionKey, name: str) -> Iterable[tuple[int, int]]:
        """The messages that have returned to another subscription, which a seek does not repeat."""
        ...

    def running(self, key: PartitionKey, name: str) -> Collection[int]:
        """The requests of a subscription's unfinished purges and redrives."""
        ...

    def queued(self, key: PartitionKey, name: str) -> int:
        """How many messages a subscription's ready queue, timers and deliveries hold."""
        ...

    def sessions(self, guests_of: PartitionKey | None = None) -> dict[int, Session]:
        """The group's sessions by id, or only the proxies that a partition has brought along."""
        ...

    def deadline(self, key: PartitionKey, name: str, delivery: int) -> int | None:
        """None if the delivery is not in flight."""
        ...

    def is_compressed(self, key: PartitionKey, name: str, delivery: int) -> bool: ...

    def awaits_retry(self, key: PartitionKey, name: str, offset: int) -> bool: ...
