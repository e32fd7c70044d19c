"""Checks a restored, promoted or recovered queue in the simulator, against the history of its original.

It uses the public client, on a queue that nobody else uses. The queue's timers may run on. The *cut* is the
instant of the original that the copy represents. A subscription owes a message that it must still deliver.

Rules

1. The copy has options that the original had, and a committed prefix of each partition.
2. Readers, subscriptions, dead letters, `read_key` and the versions show nothing but that prefix.
3. A queue with `retain="log"` has every retained message of that prefix, any other every one that it still owes.
4. A subscription delivers each message that it owes once, or still counts it as waiting.
5. The default subscription delivers nothing that was settled or cancelled, and none delivers during a pause.
6. What `keep_last` or `delete_key` removed before the cut does not return. Beyond that, only what they removed
   during the cut, or `keep_last` removes in the copy, may be absent. Only `forget_keys` drops a key's version.
7. A filtered subscription delivers what it owes, and nothing unwanted, also of what is written to the copy.

A thorough check has two more rules, which take further calls:

8. The first receive stays within the delivery limits.
9. A ready message is delivered, unless it waits for an earlier one of its key.

Every check applies rule 9 if messages have long delays, and rule 10 if some are urgent (of the top priority):

10. Soon after the copy is made, lower priorities get only their share while an urgent message waits.
"""

import asyncio
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, NamedTuple

from raftq.base.ids import DEFAULT_SUBSCRIPTION, PartitionNumber
from raftq.base.queue_options import DELIVERY_OPTIONS, OPTIONS
from raftq.base.subscription_policy import POLICY_OPTIONS
from raftq.base.wire.control import LETTERS_MAX
from raftq.broker.queue.config import BY_KEY, BY_TIME, QueueConfig
from raftq.broker.queue.delivery_limits import DeliveryLimits, KeyLimits, limits_of
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.client.producing.receipts import Receipt
from raftq.client.results import DeadLetter, PartitionDescription, QueueDescription, SubscriptionCounts
from raftq.errors import Conflict, OffsetOutOfRange
from raftq.sim.checks.filter_model import WANTED_BY_ALL
from raftq.sim.checks.partition_model import ends_messages
from raftq.sim.checks.replication import ViolationError

_SUBSCRIPTION: Final = "copy-check"
_LIMITS: Final = (*DELIVERY_OPTIONS, "max_messages", "max_bytes")
"""The check lifts these, because they would hold up its own subscription and sends."""
_THROTTLES: Final = tuple(name for name in DELIVERY_OPTIONS if name != "paused")
"""A thorough check lifts these only after its first receive."""
_WRITTEN_KEYS: Final = 3
_VISIBILITY_SECONDS: Final = 3_600
_WAIT_SECONDS: Final = 0.25
_WAITS_MAX: Final = 240
_INDEX_SECONDS: Final = 3.0
"""The time that a copy has to raise its feature level, and to index its backlog."""


class Record(NamedTuple):
    """A committed message that is no duplicate."""

    partition: int
    offset: int
    key: bytes | None
    body: bytes

    @classmethod
    def of(cls, message: Message | DeadLetter) -> "Record":
        return cls(message.partition, message.offset, message.key, message.body)


class FilterExpectations(NamedTuple):
    """What is known of a filtered subscription that the original had before the cut."""

    owed: AbstractSet[Record]
    barred: AbstractSet[Record]
    """The messages that it must not deliver: older than it, unwanted, another's dead letters, or settled."""


@dataclass(frozen=True, slots=True)
class CopyExpectations:
    """What is known of the original at the cut, beside its messages. The defaults demand nothing."""

    configs: Sequence[Mapping[str, Any]] = ()
    """The copy has one of these stored configurations."""
    least_ends: Mapping[int, int] = field(default_factory=dict)
    most_ends: Mapping[int, int] = field(default_factory=dict)
    """By partition, the bounds of the offset at which its prefix ends."""
    trimmed: Mapping[int, int] = field(default_factory=dict)
    """By partition, the highest offset at which a log may start."""
    transient: AbstractSet[Record] = frozenset()
    """Messages that the queue may end by itself, for example when they expire."""
    owed: AbstractSet[Record] = frozenset()
    """Messages that the default subscription must still deliver, if they are in the prefix."""
    settled: AbstractSet[Record] = frozenset()
    """Messages that the default subscription must not deliver again."""
    dead: AbstractSet[Record] = frozenset()
    """Messages that must be among the default subscription's dead letters."""
    not_due: AbstractSet[Record] = frozenset()
    """Messages whose delay outlasts the check."""
    urgent: AbstractSet[Record] = frozenset()
    """Owed messages of the highest priority that are ready, and the only ones of their keys."""
    less_urgent: AbstractSet[Record] = frozenset()
    """Messages of any lower priority."""
    arrivals: AbstractSet[bytes] = frozenset()
    """Bodies that may follow the prefix, because the copy of another queue forwards its dead letters here."""
    knows_all_keys: bool = False
    """Whether the queue has always been fair or limited per key. An earlier backlog counts as having no key."""
    removed: AbstractSet[Record] = frozenset()
    """Messages that `keep_last` or `delete_key` had removed before the cut."""
    removed_from_end: Mapping[Record, int] = field(default_factory=dict)
    """Messages that were removed during the cut, each with its partition's next offset at that time.

    A copy with a shorter prefix is older than the removal, and may lack the message that superseded this one.
    """
    keep_last: int = 0
    """The lowest value that the option has had, or 0. A partition gets a change later than the metadata."""
    forgets_keys: bool = False
    """Whether the queue has ever had `forget_keys`."""
    filtered: Mapping[str, FilterExpectations] = field(default_factory=dict)
    """By subscription."""
    has_default: bool = True
    """Whether the queue has the default subscription."""


def _most_at_once(limits: DeliveryLimits | KeyLimits) -> int:
    return min(limits.in_flight, limits.rate.burst) if limits.rate else limits.in_flight


class CopyCheck:
    """Checks one copied queue. Its methods raise ViolationError, and the client's errors.

    Args:
        client: A client of the cluster that has the copy.
        queue: The copy's name.
        committed: All that the original has committed, including what it has trimmed since.
        ends: The offset at which each partition's prefix ends, as a promotion reports it. By default
            that is where the copy's jump starts, or else its next offset.
        expected: What else is known of the original.
        is_thorough: Whether to apply rules 8 and 9.
    """

    def __init__(
        self,
        client: AsyncClient,
        queue: str,
        committed: Iterable[Record],
        *,
        ends: Sequence[int] | None = None,
        expected: CopyExpectations | None = None,
        is_thorough: bool = True,
    ) -> None:
        self._client, self._queue, self._ends = client, queue, ends
        self._is_thorough = is_thorough
        self.has_reached_limit = False
        """Whether a receive has got just as many messages as a delivery limit allows."""
        self.history = sorted(committed)
        """After `check`, the copy's own history. Pass it to the check of a copy of this copy."""
        self.expected = expected or CopyExpectations()
        """After `check`, what is known of the copy. Pass it on likewise."""
        self.config: Mapping[str, Any] = {}
        """The stored configuration that `check` has found."""
        self.verified: set[Record] = set()
        """The messages of the history that `check` has seen in the copy."""
        self.delivered: list[Record] = []
        """What the last subscription of the last `check` has delivered, including any `CopyExpectations.arrivals`."""
        self._keys = sorted({each.key for each in self.history if each.key})
        """These include the keys whose messages are all beyond the prefix."""
        self._removable: set[Record] = set()
        """The messages of the prefix that the copy may have removed, or may remove at any time."""

    async def check(self, *, consumes: bool = False, waits: bool = False) -> None:
        """Apply all rules.

        Args:
            consumes: Empty the default subscription and the filtered ones, instead of a new one.
            waits: Also wait for the messages that are delayed or in flight.
        """
        before = await self._client.describe_queue(self._queue)
        self._find_prefix(before)
        config, expected = QueueConfig.from_map(self.config), self.expected
        read = await self._read(before, is_log=config.is_log)
        letters = list[DeadLetter]()
        if DEFAULT_SUBSCRIPTION in before.subscriptions:
            letters = await self._client.dead_letters(self._queue, limit=LETTERS_MAX)
        keys = self._keys if config.index_keys else []
        read_by_key = {key: await self._client.read_key(self._queue, key) for key in keys}
        if before.subscription_options.get("paused") and await self._client.receive(self._queue):
            raise ViolationError(f"{self._queue!r} has delivered a message although it is paused")
        for name in before.policies:  # They would hold up the check.
            await self._client.update_subscription(self._queue, name, inherit=POLICY_OPTIONS)
        subscription = DEFAULT_SUBSCRIPTION if consumes and expected.has_default else _SUBSCRIPTION
        after = await self._consume(subscription, waits=waits)

        # Retention goes on meanwhile. So the start before the check bounds what a source may show,
        # and the start after it bounds what a source must show.
        retained = self._retained(before)
        needed = self._owed(_SUBSCRIPTION, after)
        if config.is_log:
            self._check_start(after, config)
        self._check_not_removed("a reader", read)
        self._check_not_removed("a subscription", self.delivered)
        self._compare("a reader", read, retained if config.is_log else self.history, needed)
        dead = expected.dead if len(letters) < LETTERS_MAX else frozenset()
        self._compare("the dead letters", sorted(map(Record.of, letters)), self.history, dead)
        for key, found in read_by_key.items():
            records = list(map(Record.of, found.messages))
            of_key = {each for each in needed if each.key == key}
            allowed = [each for each in retained if each.key == key]
            self._check_not_removed(f"read_key of {key!r}", records)
            self._compare(f"read_key of {key!r}", records, allowed, of_key)
            is_forgotten = expected.forgets_keys and found.version is None and not records
            version = self._version(key)
            if found.version != version and not is_forgotten:
                raise ViolationError(f"key {key!r} of {self._queue!r} has version {found.version}, not {version}")
        # A dead letter that was redriven may lie below the start of a log.
        self._compare("a subscription", self.delivered, self.history if consumes else retained, ())
        self._check_deliveries(subscription, after)
        for name in expected.filtered:
            await self._check_filtered(name, before, consumes=consumes)
        ends = {each.partition: each.next_offset for each in after.partitions}
        self.expected = replace(expected, configs=[after.config], least_ends=ends, most_ends={})

    async def write(self, body: bytes) -> None:
        """After `check`, add a message to some keys. With `index_keys`, only the current version may match."""
        client, queue, config = self._client, self._queue, QueueConfig.from_map(self.config)
        written, ends = set[Record](), dict(self.expected.least_ends)
        for key in self._keys[:_WRITTEN_KEYS] or [b"key"]:
            if config.index_keys:
                await self._append_outdated(key)
                receipt = await self._append_current(key, body)
            else:
                receipt = await client.send(queue, body, key=key, acks="quorum")
            if receipt.offset < ends.get(receipt.partition, 0):
                raise ViolationError(f"{queue!r} has given out an offset again: {receipt}")
            ends[receipt.partition] = receipt.offset + 1
            written.add(Record(receipt.partition, receipt.offset, key, body))
        filtered = dict(self.expected.filtered)
        if filtered:
            receipt = await client.send(queue, body, headers=WANTED_BY_ALL, acks="quorum")
            ends[receipt.partition] = receipt.offset + 1
            wanted = Record(receipt.partition, receipt.offset, None, body)
            for name, known in self.expected.filtered.items():
                filtered[name] = FilterExpectations(owed=known.owed | {wanted}, barred=known.barred | written)
            written.add(wanted)
        self.history = sorted((*self.history, *written))
        expected = replace(self.expected, least_ends=ends, filtered=filtered)
        # Such a queue may drop them by itself.
        if ends_messages(config) or config.ordering == BY_TIME:
            self.expected = replace(expected, transient=expected.transient | written)
        elif expected.has_default:
            self.expected = replace(expected, owed=expected.owed | written)
        else:
            self.expected = expected

    # --- Calls to the copy ---------------------------------------------------------------------

    async def _append_outdated(self, key: bytes) -> None:
        version = self._version(key)
        outdated = 0 if version is None else None
        if version is not None and self.expected.forgets_keys:
            outdated = version + 1  # None would match if the key has been forgotten.
        with suppress(Conflict):
            await self._client.append(self._queue, [b"outdated"], keys=key, expected_versions={key: outdated})
            raise ViolationError(f"key {key!r} of {self._queue!r} has matched version {outdated}")

    async def _append_current(self, key: bytes, body: bytes) -> Receipt:
        append = partial(self._client.append, self._queue, [body], keys=key)
        try:
            [receipt] = await append(expected_versions={key: self._version(key)})
        except Conflict:
            if not self.expected.forgets_keys:
                raise
            [receipt] = await append(expected_versions={key: None})
        return receipt

    async def _read(self, described: QueueDescription, *, is_log: bool) -> list[Record]:
        config, found = QueueConfig.from_map(self.config), list[Record]()
        allows_gaps = not is_log or config.retain_seconds_us or config.retain_bytes
        for each in described.partitions:
            if each.next_offset == 0:
                continue
            reader = self._client.reader(self._queue, partition=each.partition, start="earliest", follow=False)
            while True:  # A reader goes on after the gap that it has reported.
                try:
                    async for message in reader:
                        found.append(Record.of(message))
                    break
                except OffsetOutOfRange as gap:
                    if not allows_gaps:
                        raise ViolationError(f"a reader of a log has met a gap: {gap}") from gap
        return found

    async def _lift(self, limits: Iterable[str]) -> None:
        lifted = {name: OPTIONS[name].default for name in limits if name in self.config}
        if lifted:
            await self._client.update_queue(self._queue, **lifted)

    async def _consume(self, subscription: str, *, waits: bool) -> QueueDescription:
        """Lift the limits, and acknowledge what the subscription can deliver. Returns the queue as it is then."""
        self.delivered = []
        throttles = [name for name in _THROTTLES if self._is_thorough and name in self.config]
        await self._lift(name for name in _LIMITS if name not in throttles)
        if subscription == _SUBSCRIPTION:
            await self._client.subscribe(self._queue, subscription, start="earliest")
        if throttles:
            self._check_limits(await self._receive(subscription, wait=_WAIT_SECONDS))
            await self._lift(throttles)
        await self._check_priorities(subscription)
        described = await self._drain(subscription, waits=waits)
        if subscription == _SUBSCRIPTION:
            await self._client.unsubscribe(self._queue, subscription, force=True)
        self.delivered.sort()
        return described

    async def _check_priorities(self, subscription: str) -> None:
        """Check that of two messages in a row, at most one goes before an urgent message (rule 10)."""
        urgent = (self.expected.urgent & set(self.history)) - self._removable
        if not urgent:
            return
        await asyncio.sleep(_INDEX_SECONDS)
        received = await self._receive(subscription, wait=_WAIT_SECONDS, count=2)
        lower = Counter(each.partition for each in received if each in self.expected.less_urgent)
        for waiting in sorted(urgent - set(self.delivered)):
            if lower[waiting.partition] > 1:
                raise ViolationError(f"in {self._queue!r}, lower priorities went before {waiting!r:.200}")

    async def _check_filtered(self, name: str, described: QueueDescription, *, consumes: bool) -> None:
        """Check that a filtered subscription delivers just what it owes (rule 7), once limits are lifted."""
        where = f"in {self._queue!r}, {name}"
        if any(name not in each.subscriptions for each in described.partitions):
            raise ViolationError(f"{where} is missing")
        if not consumes:
            return
        self.delivered = []
        drained = await self._drain(name, waits=False)
        if barred := self.expected.filtered[name].barred & set(self.delivered):
            raise ViolationError(f"{where} has delivered the unwanted {min(barred)!r:.200}")
        self._compare(name, sorted(self.delivered), self.history, ())
        self._check_deliveries(name, drained)

    async def _drain(self, subscription: str, *, waits: bool) -> QueueDescription:
        for attempt in range(_WAITS_MAX):
            while await self._receive(subscription, wait=_WAIT_SECONDS if attempt else 0):
                pass
            described = await self._client.describe_queue(self._queue, subscription=subscription)
            unfinished = []
            for each in described.partitions:
                counts = each.subscriptions[subscription]
                undelivered = self._undelivered(subscription, described, each.partition)
                if (waits and counts.depth) or self._can_deliver(counts, undelivered):
                    unfinished.append(counts)
            if not unfinished:
                return described
        raise ViolationError(f"in {self._queue!r}, a subscription does not deliver: {unfinished}")

    async def _receive(self, subscription: str, *, wait: float, count: int = 1_000) -> list[Record]:
        """Receive once, and acknowledge."""
        messages = await self._client.receive(
            self._queue,
            subscription=subscription,
            max_messages=count,
            wait=wait,
            visibility_timeout=_VISIBILITY_SECONDS,
        )
        received = list(map(Record.of, messages))
        self.delivered += received
        if messages:
            await self._client.ack(messages)
        return received

    # --- Checking the results ------------------------------------------------------------------

    def _prefix_end(self, partition: PartitionDescription) -> int:
        """The partition's next offset before the jump with which the copy was opened, if that is still its end."""
        start, stop = partition.jumps[-1] if partition.jumps else (0, 0)
        is_new_jump = self.expected.least_ends.get(partition.partition, 0) < stop == partition.next_offset
        return start if is_new_jump else partition.next_offset

    def _find_prefix(self, described: QueueDescription) -> None:
        expected, self.config = self.expected, dict(described.config)
        if expected.configs and self.config not in expected.configs:
            raise ViolationError(f"{self._queue!r} has the options {self.config}, not {expected.configs[-1]}")
        ends = dict(enumerate(self._ends or map(self._prefix_end, described.partitions)))
        for partition, least in expected.least_ends.items():
            end, most = ends.get(partition, 0), expected.most_ends.get(partition)
            is_too_long = most is not None and end > most
            if end < least or is_too_long:
                raise ViolationError(
                    f"partition {partition} of {self._queue!r} ends at offset {end}, but the "
                    f"original had {least} to {most} at the cut"
                )
        self.history = [each for each in self.history if each.offset < ends.get(each.partition, 0)]
        self._ends = None
        # A later check sees a longer prefix, because of `write`.
        possible = {
            record: end for record, end in expected.removed_from_end.items() if end <= ends.get(record.partition, 0)
        }
        self.expected = replace(expected, removed_from_end=possible)
        self._removable = {*expected.removed, *possible, *self._superseded()}

    def _superseded(self) -> Iterator[Record]:
        newer = Counter[bytes]()
        for record in reversed(self.history) if self.expected.keep_last else ():
            if record.key:
                newer[record.key] += 1
                if newer[record.key] > self.expected.keep_last:
                    yield record

    def _check_not_removed(self, source: str, found: Iterable[Record]) -> None:
        if returned := self.expected.removed & set(found):
            raise ViolationError(
                f"a removed message has returned: in {self._queue!r}, {source} has {min(returned)!r:.200}"
            )

    def _retained(self, described: QueueDescription) -> set[Record]:
        firsts = [each.first_offset for each in described.partitions]
        return {each for each in self.history if each.offset >= firsts[each.partition]}

    def _owed(self, subscription: str, described: QueueDescription) -> set[Record]:
        """What the subscription had to deliver, including what it has delivered by now."""
        if filtered := self.expected.filtered.get(subscription):
            return (set(self.history) & filtered.owed) - self._removable
        is_log = QueueConfig.from_map(self.config).is_log
        if is_log and subscription != DEFAULT_SUBSCRIPTION:
            return self._retained(described) - self._removable
        return (set(self.history) & self.expected.owed) - self._removable

    def _undelivered(self, subscription: str, described: QueueDescription, partition: int) -> list[Record]:
        """What the subscription must still have in that partition."""
        left = self._owed(subscription, described) - self.expected.transient - set(self.delivered)
        return [each for each in left if each.partition == partition]

    def _can_deliver(self, counts: SubscriptionCounts, undelivered: Sequence[Record]) -> bool:
        """Whether a partition has a ready message that nothing may hold up, once the limits are lifted."""
        if not counts.ready:
            return False
        blocking = counts.in_flight + counts.delayed
        if not blocking:
            return True
        reminders = [each for each in undelivered if each in self.expected.not_due]
        if not (self._is_thorough or reminders):
            # A timer may have made a message ready since the last receive. Only another one would tell.
            return False
        if QueueConfig.from_map(self.config).ordering != BY_KEY:
            return True
        # A message holds up only its own key. The keys of those with long delays are known.
        keys = {each.key or None for each in undelivered}
        keys -= {each.key or None for each in reminders}
        return len(keys) > blocking - len(reminders)

    def _check_limits(self, received: Sequence[Record]) -> None:
        config = QueueConfig.from_map(self.config)
        for partition in sorted({each.partition for each in received}):
            limits = limits_of(config, PartitionNumber(partition))
            by_key = Counter(each.key for each in received if each.partition == partition)
            most_of_key = _most_at_once(limits.key)
            if not self.expected.knows_all_keys:
                most_of_key += _most_at_once(limits.keyless)
            for what, count, most in (
                ("messages", by_key.total(), _most_at_once(limits)),
                ("messages of one key", max(by_key.values()), most_of_key),
            ):
                if count > most:
                    raise ViolationError(
                        f"partition {partition} of {self._queue!r} has delivered {count} {what} "
                        f"at once, but its limits allow {most}"
                    )
                self.has_reached_limit |= count == most

    def _version(self, key: bytes) -> int | None:
        return max((each.offset for each in self.history if each.key == key), default=None)

    def _check_start(self, described: QueueDescription, config: QueueConfig) -> None:
        if config.retain_seconds_us or config.retain_bytes:
            return
        for each in described.partitions:
            trimmed = self.expected.trimmed.get(each.partition, each.first_offset)
            if each.first_offset > self._first_kept(each.partition, trimmed, each.next_offset):
                raise ViolationError(
                    f"partition {each.partition} of {self._queue!r} starts at offset "
                    f"{each.first_offset}, but was trimmed only to {trimmed}"
                )

    def _first_kept(self, partition: int, trimmed: int, end: int) -> int:
        """Return the highest offset at which a log may start. Removal of its oldest messages can raise it."""
        if not (self._removable or self.expected.keep_last):
            return trimmed
        kept = (
            each.offset
            for each in self.history
            if each.partition == partition and each.offset >= trimmed and each not in self._removable
        )
        return min(kept, default=end)

    def _check_deliveries(self, subscription: str, described: QueueDescription) -> None:
        where, expected = f"in {self._queue!r}, a subscription", self.expected
        if early := expected.not_due & set(self.delivered):
            raise ViolationError(f"{where} has delivered {min(early)!r:.200} before it was due")
        again = expected.settled & set(self.delivered)
        if again and subscription == DEFAULT_SUBSCRIPTION:
            raise ViolationError(f"{where} has delivered {min(again)!r:.200}, which it had settled or cancelled")
        for partition in described.partitions:
            lacking = self._undelivered(subscription, described, partition.partition)
            counts = partition.subscriptions[subscription]
            if len(lacking) > counts.depth:
                raise ViolationError(
                    f"{where} lacks {min(lacking)!r:.200} and {len(lacking) - 1} more; it has {counts}"
                )

    def _compare(
        self, source: str, found: list[Record], allowed: Collection[Record], needed: Collection[Record]
    ) -> None:
        where = f"in {self._queue!r}, {source}"
        unknown = set(found).difference(allowed)
        if foreign := [each for each in unknown if each.body not in self.expected.arrivals]:
            raise ViolationError(f"{where} has {min(foreign)!r:.200}, which is not in the prefix")
        if lacking := set(needed).difference(found):
            raise ViolationError(f"{where} lacks {min(lacking)!r:.200}")
        if found != sorted(set(found)):
            raise ViolationError(f"{where} has a message twice, or out of order")
        self.verified |= set(found) - unknown
