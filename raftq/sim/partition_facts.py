"""What the judge knows of a partition: what was sent, and where each message is in each subscription.

Rule. Facts follow from what was sent and answered, written down message by message, without ranges or queues: so
simple that they are right where the machine, which is quick, may be wrong.
"""

from collections import deque
from collections.abc import Callable, Iterator

from raftq.batch import NO_DEDUP, Buffer, Header, column, moment
from raftq.ids import Partition, QueueId
from raftq.limits import DELAY_MICROS_MAX
from raftq.machine import Lead
from raftq.queue.config import BY_KEY, BY_TIME, REJECT, QueueConfig
from raftq.sim.key_order import KeyOrder

NEVER = 1 << 62
HASH_BYTES = len(NO_DEDUP)

Where = tuple[QueueId, Partition]


class Copy:
    """A message in one subscription, from its first handing-out on."""

    __slots__ = ("count", "delivery", "due", "ended", "is_out", "spared")

    def __init__(self, due: int) -> None:
        self.due = due
        self.count = 0
        self.delivery = 0
        """The last one that had it."""
        self.is_out = False
        self.ended = ""
        self.spared: set[int] = set()
        """Deliveries that only prefetched it, and so cannot count against the delivery limit."""


class Flight:
    """A delivery, and until when it holds what it has, at least: a change of leaders may put that off."""

    __slots__ = ("deadline", "held", "offsets", "session", "where")

    def __init__(self, where: tuple[Where, str], session: int, deadline: int) -> None:
        self.where = where
        self.session = session
        self.deadline = deadline
        self.offsets: dict[int, int] = {}
        """What it was given, and as which handing-out."""
        self.held = 0


class Subscription:
    """The messages that a subscription has handed out."""

    def __init__(self, start: int, order: KeyOrder | None, *, now: int, expires: int) -> None:
        self.start = start
        self.order = order
        self.used = now
        self.expires = expires
        self.settled = 0
        self.copies: dict[int, Copy] = {}


def _moment(value: int, batch: Header, now: int, lead: Lead) -> int:
    if value <= DELAY_MICROS_MAX:
        return moment(value, now)
    by_producer = now + value - batch.base_time
    return min(lead.log_time_of(value), max(by_producer, value))


class PartitionFacts:
    """By offset, and only where there is something to say."""

    def __init__(self, config: QueueConfig, is_live: Callable[[int], bool]) -> None:
        self.config = config
        self.next_offset = 0
        self.keys: list[int] = []
        self.dues: dict[int, int] = {}
        self.ends: dict[int, int] = {}
        self.over: dict[int, str] = {}
        """Messages that nobody gets, and why."""
        self.revived: dict[int, bool] = {}
        """Dead letters that live again: without an end, and behind those that were behind them."""
        self.cursors: dict[str, int] = {}
        self.fills: deque[tuple[int, int]] = deque()
        """Since when so many messages have counted against the limit, where there is one."""
        self.subscriptions: dict[str, Subscription] = {}
        self._is_live = is_live
        self._ids: dict[bytes, tuple[int, int]] = {}
        """The first message of each id, and when it came."""

    def subscribe(self, name: str, start: int, *, now: int, expires: int = 0) -> None:
        order = KeyOrder(self._is_live) if self.config.ordering == BY_KEY else None
        self.subscriptions[name] = Subscription(start, order, now=now, expires=expires)

    def publish(self, batch: Header, body: Buffer, now: int, lead: Lead) -> list[tuple[int, int]]:
        """New messages; the positions of those whose ids were known, with the offsets of the first ones."""
        base = self.next_offset
        self.next_offset = base + batch.count
        if self.config.ordering == BY_KEY:
            self.keys += column(body, batch, "key_hash") or [0] * batch.count
        repeated = list(self._repeated(batch, body, base, now))
        for position, _ in repeated:
            self.over[base + position] = "repeated"
        for position, due in enumerate(self._dues(batch, body, now, lead)):
            if due > now:
                self.dues[base + position] = due
        lives = [life for life in (batch.ttl, self.config.message_ttl_us) if life]
        usual = now + min(lives) if lives else NEVER
        for position, end in enumerate(column(body, batch, "expire") or [0] * batch.count):
            if end or lives:
                self.ends[base + position] = min(_moment(end, batch, now, lead) or NEVER, usual)
        return repeated

    def _dues(self, batch: Header, body: Buffer, now: int, lead: Lead) -> list[int]:
        if self.config.ordering != BY_TIME:
            delay = batch.delay or self.config.delay_us
            usual = now + delay if delay else 0
            dues = column(body, batch, "due") or [0] * batch.count
            return [_moment(due, batch, now, lead) or usual for due in dues]
        window, base = self.config.reorder_window_us, self.next_offset - batch.count
        walls = column(body, batch, "time") or [batch.base_time] * batch.count
        times = [lead.log_time_of(wall) for wall in walls]
        for position, time in enumerate(times):
            for subscription in self.subscriptions.values() if time < now - window else ():
                subscription.copies[base + position] = late = Copy(0)
                late.ended = "late"
        return [min(time, now + window) + window for time in times]

    def _repeated(
        self, batch: Header, body: Buffer, base: int, now: int
    ) -> Iterator[tuple[int, int]]:
        hashes = bytes(column(body, batch, "dedup_hash") or b"")
        for position in range(len(hashes) // HASH_BYTES):
            known = hashes[position * HASH_BYTES :][:HASH_BYTES]
            if known == NO_DEDUP:
                continue
            first, since = self._ids.get(known, (0, -NEVER))
            if since + self.config.dedup_window_us > now:
                yield position, first
            else:
                self._ids[known] = (base + position, now)

    def problem(self, subscription: Subscription, offset: int, *, now: int, ticked: int) -> str:
        """Why a message may not be handed out now, unless somebody has it."""
        copy = subscription.copies.get(offset)
        if copy is not None and copy.ended:
            return f"after it was {copy.ended}"
        due = self.dues.get(offset, 0) if copy is None else copy.due
        if now < due:
            return f"{due - now} us too early"
        if offset in self.revived:
            return ""
        if offset in self.over:
            return f"although it is {self.over[offset]}"
        if self.ends.get(offset, NEVER) <= ticked:
            return "after a tick that ended its life"
        return "although its subscription begins behind it" if offset < subscription.start else ""

    def may_be_over(self, subscription: Subscription, offset: int, *, ticked: int) -> bool:
        """Whether there is a reason for which a message may end without being settled."""
        copy, config = subscription.copies.get(offset), self.config
        return (
            offset in self.over
            or self.ends.get(offset, NEVER) <= ticked
            or config.overflow != REJECT
            or bool(config.retain_seconds_us or config.retain_bytes)
            or (copy is not None and copy.ended in {"late", "rejected"})
            or (copy is not None and 0 < config.delivery_limit <= copy.count - len(copy.spared))
        )
