"""Checks a restored, promoted or recovered queue through the public client, against its original's history.

Check a queue that nobody else uses. Its timers may run on.

Rules

1. The copy has options that the original had, and a committed prefix of each partition.
2. Readers, subscriptions, dead letters, `read_key` and the versions show nothing but that prefix.
3. A log has every retained message of it, and another queue every message that it still owes.
4. A subscription delivers each message that it owes once, or still counts it as waiting.
5. The default subscription delivers nothing that it had settled, and none delivers during a pause.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.client.results import DEFAULT_SUBSCRIPTION, DeadLetter, QueueDescription
from raftq.errors import Conflict, OffsetOutOfRange
from raftq.queue.config import BY_TIME, QueueConfig
from raftq.queue_options import DELIVERY_OPTIONS, OPTIONS
from raftq.sim.checks.replication import ViolationError
from raftq.wire.control import LETTERS_MAX

_SUBSCRIPTION: Final = "copy-check"
_LIMITS: Final = (*DELIVERY_OPTIONS, "max_messages", "max_bytes")
"""The check lifts these, because they would hold up its own subscription and sends."""
_WRITTEN_KEYS: Final = 3
_VISIBILITY_SECONDS: Final = 3_600
_WAIT_SECONDS: Final = 0.25
_WAITS_MAX: Final = 240


class Record(NamedTuple):
    """A committed message that is no duplicate."""

    partition: int
    offset: int
    key: bytes | None
    body: bytes

    @classmethod
    def of(cls, message: Message | DeadLetter) -> "Record":
        return cls(message.partition, message.offset, message.key, message.body)


@dataclass(frozen=True, slots=True)
class Expected:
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
    """Those that the default subscription must still deliver, if they are in the prefix."""
    settled: AbstractSet[Record] = frozenset()
    """Those that it must not deliver again."""
    dead: AbstractSet[Record] = frozenset()
    """Those that must be among its dead letters."""
    not_due: AbstractSet[Record] = frozenset()
    """Those whose delay outlasts the check."""
    arrivals: AbstractSet[bytes] = frozenset()
    """Bodies that may follow the prefix, because the copy of another queue forwards its dead letters here."""


def ends_messages(config: QueueConfig) -> bool:
    """Whether a queue with these options may end any of its messages without a consumer."""
    has_retention = config.retain_seconds_us or config.retain_bytes
    drops = config.overflow != "reject" and (config.max_messages or config.max_bytes)
    return bool(config.message_ttl_us or has_retention or drops)


class CopyCheck:
    """One queue on one cluster. Its methods raise ViolationError, and the client's errors.

    Args:
        client: A client of the cluster that has the copy.
        queue: The copy's name.
        committed: All that the original has committed, including what it has trimmed since.
        ends: The offset at which each partition's prefix ends, as a promotion reports it. By default
            that is the copy's next offset.
        expected: What else is known of the original.
    """

    def __init__(
        self,
        client: AsyncClient,
        queue: str,
        committed: Iterable[Record],
        *,
        ends: Sequence[int] | None = None,
        expected: Expected | None = None,
    ) -> None:
        self._client, self._queue, self._ends = client, queue, ends
        self.history = sorted(committed)
        """After `check`, the copy's own history. Pass it to the check of a copy of this copy."""
        self.expected = expected or Expected()
        """After `check`, what is known of the copy. Pass it on likewise."""
        self.config: Mapping[str, Any] = {}
        """The stored configuration that `check` has found."""
        self.judged: set[Record] = set()
        """The messages of the history that `check` has seen in the copy."""
        self.delivered: list[Record] = []
        """What the subscription has delivered in the last `check`, with any arrivals."""
        self._keys = sorted({each.key for each in self.history if each.key})
        """They include those whose messages are all beyond the prefix."""

    async def check(self, *, consumes: bool = False, waits: bool = False) -> None:
        """Apply all rules.

        Args:
            consumes: Empty the default subscription, instead of a new one.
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
        await self._lift_limits(config)
        subscription = DEFAULT_SUBSCRIPTION if consumes else _SUBSCRIPTION
        after = await self._receive(subscription, waits=waits)

        # Retention goes on meanwhile. So the start before the check bounds what a source may show,
        # and the start after it bounds what a source must show.
        retained = self._retained(before)
        owed = expected.owed & set(self.history)
        needed = self._retained(after) if config.is_log else owed
        if config.is_log:
            self._check_start(after, config)
        self._compare("a reader", read, retained if config.is_log else self.history, needed)
        dead = expected.dead if len(letters) < LETTERS_MAX else frozenset()
        self._compare("the dead letters", sorted(map(Record.of, letters)), self.history, dead)
        for key, found in read_by_key.items():
            records = list(map(Record.of, found.messages))
            of_key = {each for each in needed if each.key == key}
            allowed = [each for each in retained if each.key == key]
            self._compare(f"read_key of {key!r}", records, allowed, of_key)
            if found.version != (version := self._version(key)):
                raise ViolationError(
                    f"key {key!r} of {self._queue!r} has version {found.version}, not {version}"
                )
        # A dead letter that was redriven may lie below the start of a log.
        self._compare("a subscription", self.delivered, self.history if consumes else retained, ())
        self._check_deliveries(subscription, after, owed if consumes else needed)
        ends = {each.partition: each.next_offset for each in after.partitions}
        self.expected = replace(expected, configs=[after.config], least_ends=ends, most_ends={})

    async def write(self, body: bytes) -> None:
        """After `check`, add a message to some keys. With `index_keys`, only the current version may match."""
        client, queue, config = self._client, self._queue, QueueConfig.from_map(self.config)
        written, ends = set[Record](), dict(self.expected.least_ends)
        for key in self._keys[:_WRITTEN_KEYS] or [b"key"]:
            if config.index_keys:
                await self._append_outdated(key)
                versions = {key: self._version(key)}
                [receipt] = await client.append(queue, [body], keys=key, expected_versions=versions)
            else:
                receipt = await client.send(queue, body, key=key, acks="quorum")
            if receipt.offset < ends.get(receipt.partition, 0):
                raise ViolationError(f"{queue!r} has given out an offset again: {receipt}")
            ends[receipt.partition] = receipt.offset + 1
            written.add(Record(receipt.partition, receipt.offset, key, body))
        self.history = sorted((*self.history, *written))
        expected = replace(self.expected, least_ends=ends)
        if ends_messages(config) or config.ordering == BY_TIME:
            self.expected = replace(expected, transient=expected.transient | written)
        else:
            self.expected = replace(expected, owed=expected.owed | written)

    # --- Asking the copy -----------------------------------------------------------------------

    async def _append_outdated(self, key: bytes) -> None:
        outdated = 0 if self._version(key) is None else None
        with suppress(Conflict):
            await self._client.append(
                self._queue, [b"outdated"], keys=key, expected_versions={key: outdated}
            )
            raise ViolationError(f"key {key!r} of {self._queue!r} has matched version {outdated}")

    async def _read(self, described: QueueDescription, *, is_log: bool) -> list[Record]:
        config, found = QueueConfig.from_map(self.config), list[Record]()
        allows_gaps = not is_log or config.retain_seconds_us or config.retain_bytes
        for each in described.partitions:
            reader = self._client.reader(
                self._queue, partition=each.partition, follow=False, skip_duplicates=True
            )
            is_read = not each.next_offset
            while not is_read:
                try:
                    async for message in reader:
                        found.append(Record.of(message))
                    is_read = True
                except OffsetOutOfRange as gap:
                    if not allows_gaps:
                        raise ViolationError(f"a reader of a log has met a gap: {gap}") from gap
        return found

    async def _lift_limits(self, config: QueueConfig) -> None:
        if config.paused and await self._client.receive(self._queue):
            raise ViolationError(f"{self._queue!r} has delivered a message although it is paused")
        lifted = {name: OPTIONS[name].default for name in _LIMITS if name in self.config}
        if lifted:
            await self._client.update_queue(self._queue, **lifted)

    async def _receive(self, subscription: str, *, waits: bool) -> QueueDescription:
        """Acknowledge what the subscription can deliver. Returns the queue as it is then."""
        client, queue, found = self._client, self._queue, list[Record]()
        if subscription == _SUBSCRIPTION:
            await client.subscribe(queue, subscription, start="earliest")
        for attempt in range(_WAITS_MAX):
            while messages := await client.receive(
                queue,
                subscription=subscription,
                max_messages=1_000,
                wait=_WAIT_SECONDS if attempt else 0,
                visibility_timeout=_VISIBILITY_SECONDS,
            ):
                found += map(Record.of, messages)
                await client.ack(messages)
            described = await client.describe_queue(queue, subscription=subscription)
            counts = [each.subscriptions[subscription] for each in described.partitions]
            # A ready message may wait for an earlier one of its key, which is delayed or in flight.
            if not any(each.depth and (waits or each.ready == each.depth) for each in counts):
                break
        else:
            raise ViolationError(f"in {queue!r}, a subscription does not deliver: {counts}")
        if subscription == _SUBSCRIPTION:
            await client.unsubscribe(queue, subscription)
        self.delivered = sorted(found)
        return described

    # --- Judging its answers -------------------------------------------------------------------

    def _find_prefix(self, described: QueueDescription) -> None:
        expected, self.config = self.expected, dict(described.config)
        if expected.configs and self.config not in expected.configs:
            raise ViolationError(
                f"{self._queue!r} has the options {self.config}, not {expected.configs[-1]}"
            )
        ends = dict(enumerate(self._ends or [each.next_offset for each in described.partitions]))
        for partition, least in expected.least_ends.items():
            end = ends.get(partition, 0)
            if not least <= end <= expected.most_ends.get(partition, end):
                raise ViolationError(
                    f"partition {partition} of {self._queue!r} ends at offset {end}, but the "
                    f"original had {least} to {expected.most_ends.get(partition)} at the cut"
                )
        self.history = [each for each in self.history if each.offset < ends.get(each.partition, 0)]
        self._ends = None

    def _retained(self, described: QueueDescription) -> set[Record]:
        firsts = [each.first_offset for each in described.partitions]
        return {each for each in self.history if each.offset >= firsts[each.partition]}

    def _version(self, key: bytes) -> int | None:
        return max((each.offset for each in self.history if each.key == key), default=None)

    def _check_start(self, described: QueueDescription, config: QueueConfig) -> None:
        if config.retain_seconds_us or config.retain_bytes:
            return
        for each in described.partitions:
            trimmed = self.expected.trimmed.get(each.partition, each.first_offset)
            if each.first_offset > trimmed:
                raise ViolationError(
                    f"partition {each.partition} of {self._queue!r} starts at offset "
                    f"{each.first_offset}, but was trimmed only to {trimmed}"
                )

    def _check_deliveries(
        self, subscription: str, described: QueueDescription, owed: AbstractSet[Record]
    ) -> None:
        where, expected = f"in {self._queue!r}, a subscription", self.expected
        if early := expected.not_due & set(self.delivered):
            raise ViolationError(f"{where} has delivered {min(early)!r:.200} before it was due")
        again = expected.settled & set(self.delivered)
        if again and subscription == DEFAULT_SUBSCRIPTION:
            raise ViolationError(f"{where} has delivered {min(again)!r:.200}, which it had settled")
        undelivered = owed - expected.transient - set(self.delivered)
        for partition in described.partitions:
            lacking = [each for each in undelivered if each.partition == partition.partition]
            counts = partition.subscriptions[subscription]
            if len(lacking) > counts.depth:
                raise ViolationError(
                    f"{where} lacks {min(lacking)!r:.200} and {len(lacking) - 1} more; it has {counts}"
                )

    def _compare(
        self,
        source: str,
        found: list[Record],
        allowed: Collection[Record],
        needed: Collection[Record],
    ) -> None:
        where = f"in {self._queue!r}, {source}"
        unknown = set(found).difference(allowed)
        if foreign := [each for each in unknown if each.body not in self.expected.arrivals]:
            raise ViolationError(f"{where} has {min(foreign)!r:.200}, which is not in the prefix")
        if lacking := set(needed).difference(found):
            raise ViolationError(f"{where} lacks {min(lacking)!r:.200}")
        if found != sorted(set(found)):
            raise ViolationError(f"{where} has a message twice, or out of order")
        self.judged |= set(found) - unknown
