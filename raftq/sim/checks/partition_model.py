"""The state of one partition in the simulator's reference model of a queue (`queue_model.py`).

It has the partition's messages, and their state in each subscription. That is derived from commands and
replies and kept per message, without ranges or queues. It is deliberately naive, so that it does not share
the bugs of the optimized state machine. The rules for filters, times and duplicates are those of the audits
(`raftq.past.accounting`).

Unless they are called virtual, times are log time: the timestamps of Raft entries. A tick is the command
that fires timers. One tick does a bounded amount of work, so the model often knows only that something may
have happened, or that it certainly has.
"""

import json
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from raftq.base import levels
from raftq.base.batch import HEADERS, Batch, Buffer, column, decode_headers
from raftq.base.endings import FILTERED, FOREIGN
from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy
from raftq.base.subscription_policy import own_options
from raftq.broker.queue.config import BY_KEY, BY_TIME, DEFAULT_SUBSCRIPTION, REJECT, QueueConfig
from raftq.past.accounting.duplicates import DedupWindow
from raftq.past.accounting.filters import ValuesByHeader, addressees, wants
from raftq.past.accounting.limits import is_exhausted
from raftq.past.accounting.times import NEVER, StoredBatch, each_time
from raftq.sim.checks.cancellations import UncertainCancellations
from raftq.sim.checks.filter_model import FILTERED_PREFIX, is_foreign
from raftq.sim.checks.key_order import KeyOrder
from raftq.sim.checks.replication import ViolationError
from raftq.sim.checks.time_order import TimestampOrder

PartitionKey = tuple[QueueId, PartitionNumber]
NEVER_HAD: Final = "passed over"
"""How a message has ended that lies between a redelivered one and its subscription's former start."""


class Removal(NamedTuple):
    """When `keep_last` or `delete_key` removed a message."""

    at: int
    """The virtual time."""
    end: int
    """The partition's next offset."""


def ends_messages(config: QueueConfig) -> bool:
    """Whether a queue with these options may end any of its messages without a consumer."""
    has_retention = config.retain_seconds_us or config.retain_bytes
    drops = config.overflow != REJECT and (config.max_messages or config.max_bytes)
    return bool(config.message_ttl_us or has_retention or drops)


class MessageState:
    """A message's state in one subscription, from its first delivery on."""

    __slots__ = (
        "count",
        "delivery",
        "due",
        "ended",
        "ended_at",
        "is_overtaken",
        "is_unacked",
        "may_count_anew",
        "prefetched",
    )

    def __init__(self, due: int) -> None:
        self.due = due
        self.count = 0
        self.may_count_anew = False
        """Whether it was redelivered since its last delivery, so that the next may count as its first."""
        self.delivery = 0
        """The latest delivery of the message."""
        self.is_unacked = False
        self.is_overtaken = False
        """Whether a seek has come since its latest delivery began (`seeks.py`)."""
        self.ended = ""
        """"settled", "rejected", "late" (for timestamp ordering), `NEVER_HAD`, or ""."""
        self.ended_at = 0
        """The virtual time of its last ack or nack."""
        self.prefetched: set[int] = set()
        """Deliveries that only prefetched it, and so cannot count against the delivery limit."""


class DeliveryState:
    """A delivery. `deadline` is a lower bound, because a leader change may extend it."""

    __slots__ = ("deadline", "held", "is_released", "offsets", "session", "where")

    def __init__(self, where: tuple[PartitionKey, str], session: int, deadline: int) -> None:
        self.where = where
        self.session = session
        """After a move, the guest session that stands in for it in the new group."""
        self.deadline = deadline
        self.offsets: dict[int, int] = {}
        """The delivery count of each offset in the delivery."""
        self.held = 0
        """How many of its messages are still unacknowledged."""
        self.is_released = False
        """Whether a RELEASE, which requeues all that its session has in flight, has ended it."""


class SubscriptionModel:
    """A subscription, and the messages that it has delivered."""

    def __init__(self, start: int, order: KeyOrder | None, *, now: int, expires: int) -> None:
        self.start = start
        self.order = order
        self.time_order = TimestampOrder(start)
        self.used = now
        self.is_asked_for = False
        """Whether it has had a delivery or a renewal in this partition."""
        self.unspared_below = 0
        """Retention may have ended its messages below this offset."""
        self.expires = expires
        self.settled = 0
        self.messages: dict[int, MessageState] = {}
        self.subscribed_at = 0
        """The virtual time of its creation; 0 if it is as old as its partition."""
        self.filter: ValuesByHeader = {}
        self.filter_revision = 0
        self.policy = NO_POLICY
        self.own_limits: set[int] = set()
        """The delivery limits that it has had of its own."""
        self.had_own_backoff = False
        self.unwanted: set[int] = set()
        """The offsets that its filter does not match. Deduplication comes first, so none is a duplicate."""
        self.unverified = range(0)
        """The stored offsets that the state machine has yet to match against its filter."""
        self.foreign: set[int] = set()
        """The dead letters that were redriven for another subscription. Clients skip those not `withheld`."""
        self.withheld: set[int] = set()
        """The offsets that are discarded as they are published: the unwanted ones, and foreign ones that are marked."""
        self.redriven: set[int] = set()
        """Its own redriven dead letters, which no earlier expiry or removal ends."""
        self.marks: dict[int, str] = {}
        """The messages that were skipped or redelivered in flight, until their delivery ends (`chosen.py`)."""
        self.requests: dict[int, tuple[str, ...]] = {}
        """The outcomes of each skip and redelivery."""
        self.most_unsettled = 0
        """The peak of `unsettled` while the partition has had filters."""
        self.inherited_end = 0
        """The next offset at its creation. It lacks the earlier messages that all others had finished."""
        self.may_be_deleted = bool(expires)
        """Whether it may be gone, or be in the process of being emptied, without the model's knowledge."""
        self.seek_revision = 0
        self.seek_target = 0
        self.settled_earlier: set[int] = set()
        """The acknowledged messages that a seek was to repeat."""
        self._settled_end = start

    def note_seek(self, revision: int, target: int, *, end: int) -> None:
        """Begin anew at `target` in a partition whose next offset is `end`."""
        self.seek_revision = revision
        self.seek_target = min(target, end)
        self.start = min(self.start, target)
        self.inherited_end = end
        self.time_order = TimestampOrder(self.start)
        self._settled_end = self.start
        if self.order is not None:
            self.order.forget_delivered()

    def reason_withheld(self, offset: int) -> str:
        return FILTERED if offset in self.unwanted else FOREIGN

    def first_unsettled(self) -> int:
        """Return the lowest offset that is wanted, and that no consumer has settled."""
        while True:
            message = self.messages.get(self._settled_end)
            is_settled = message is not None and message.ended == "settled"
            if not is_settled and self._settled_end not in self.withheld:
                return self._settled_end
            self._settled_end += 1

    def reopen(self, offset: int) -> None:
        """Note that a message is unsettled again."""
        self._settled_end = min(self._settled_end, offset)

    def unsettled(self, next_offset: int) -> int:
        """The number of wanted messages that no consumer has settled."""
        return next_offset - self.start - len(self.withheld) - self.settled


class PartitionModel:
    """One partition. The dicts by offset omit messages with default values."""

    def __init__(self, config: QueueConfig, ticked: int) -> None:
        self.config = config
        self.ticked = ticked
        """The log time of the last tick while it was in service."""
        self.expires_jointly = False
        """Whether a receive expires messages by itself, because their tick may be late."""
        self._received_at = 0
        """The log time of the last receive that may have done so."""
        self._fired = ticked
        """The log time of the last tick that left no timer due."""
        self._moved_behind = 0
        """The last tick of a former group, if that left timers due."""
        self.maybe_cancelled = UncertainCancellations()
        """The offsets that a cancel may have ended; its reply has only a count."""
        self.deliveries: dict[int, DeliveryState] = {}
        self.leases: dict[int, int] = {}
        """The offset of each lease that may be live."""
        self.purges: set[int] = set()
        """The request of each purge that has started."""
        self.was_purged = False
        self.was_swept = False
        """Whether a purge or a redrive has begun, which may remove dead letters."""
        self.trimmed = 0
        """The highest offset below which retention or a trim has removed messages."""
        self.removed: dict[int, Removal] = {}
        self._was_always_log = config.is_log
        self._had_lossy_options = ends_messages(config) or bool(config.dead_letter_queue)
        """Whether it has ever had options with which a message may leave unsettled."""
        self.next_offset = 0
        self.keys: list[int] = []
        self.priorities: list[int] = []
        self.dues: dict[int, int] = {}
        self.expiries: dict[int, int] = {}
        self.undeliverable: dict[int, str] = {}
        """Offsets that must not be delivered, and why."""
        self.withdrawn_at: dict[int, int] = {}
        """The virtual time at which a cancel with `ready` has certainly ended each message."""
        self.redriven: dict[int, bool] = {}
        """Redriven dead letters. They no longer expire, and may follow later messages of their key."""
        self.reinstated: set[int] = set()
        """Those redriven below `levels.SPARED_REDRIVES`, which lifts their expiry in every subscription."""
        self.delay_changed_at = 0
        """The next offset when a new delay was last applied to the backlog, which spares dead letters."""
        self.cursors: dict[str, int] = {}
        self.depths: deque[tuple[int, int]] = deque()
        """(log time, messages that count against the size limit), if the queue has one."""
        self.subscriptions: dict[str, SubscriptionModel] = {}
        self._published: list[int] = []
        """The log time of each message."""
        self._headers: dict[int, bytes] = {}
        self._own_expiries: dict[int, int] = {}
        self._arrivals: dict[int, int] = {}
        """When the retention of an SQS queue started."""
        self._unknown_expiry: set[int] = set()
        """Offsets that may expire at any time, because changes of options leave that open."""
        self._dedup = DedupWindow()
        self.timestamps: list[int] = []
        """Those of its messages, if it is ordered by them."""

    def is_live(self, delivery: int) -> bool:
        """Whether no tick has expired the delivery yet."""
        return self.deliveries[delivery].deadline > self.ticked

    def shift(self, micros: int, now: int) -> None:
        """Convert all times to the log time of another group, which may still be a little behind."""

        def shifted(time: int) -> int:
            return time + micros if 0 < time < NEVER else time

        def timer(time: int) -> int:
            """Convert a timer. One that has fired stays in the past."""
            return min(time, 1) if time <= self.ticked else shifted(time)

        self._published = list(map(shifted, self._published))
        self.timestamps = [time + micros for time in self.timestamps]
        for subscription in self.subscriptions.values():
            subscription.time_order.shift(micros)
        originals = self._dedup.originals
        originals.update(
            {hashed: first._replace(published=shifted(first.published)) for hashed, first in originals.items()}
        )
        for times in self._own_expiries, self._arrivals:
            times.update({offset: shifted(time) for offset, time in times.items()})
        for times in self.dues, self.expiries:
            times.update({offset: timer(time) for offset, time in times.items()})
        for delivery in self.deliveries.values():
            delivery.deadline = timer(delivery.deadline)
        for subscription in self.subscriptions.values():
            subscription.used = shifted(subscription.used)
            for message in subscription.messages.values():
                message.due = timer(message.due)
        if self._fired < self.ticked:
            self._moved_behind = shifted(max(self._moved_behind, self.ticked))
        self.ticked = min(shifted(self.ticked), now)
        self._received_at = self._received_at and shifted(self._received_at)
        self._fired = 0 if self._moved_behind else self.ticked

    def note_next_timer(self, deadline: int | None) -> None:
        """Note the group's earliest timer, which shows whether its ticks have caught up."""
        if self._moved_behind <= self.ticked < (NEVER if deadline is None else deadline):
            self._fired, self._moved_behind = self.ticked, 0

    def has_fired(self, timer: int) -> bool:
        """Whether a tick must have handled a timer for this log time."""
        return timer <= self._fired

    def has_certainly_expired(self, offset: int) -> bool:
        return self.has_fired(self.expiries.get(offset, NEVER))

    def is_scheduled(self, offset: int) -> bool:
        """Whether no tick can have woken or expired the message."""
        return self._waits_at(offset, self.ticked)

    def may_be_scheduled(self, offset: int) -> bool:
        """Whether no tick must have woken or expired the message."""
        delivered = (each.messages.get(offset) for each in self.subscriptions.values())
        is_new = not any(message and message.count for message in delivered)
        return is_new and self._waits_at(offset, self._fired)

    def waits_everywhere(self, offset: int) -> bool:
        """Whether the message is certainly ready or delayed in every subscription that has it."""
        if self.is_scheduled(offset):
            return True
        # A later subscription may have begun after the message had ended in one that is gone.
        first = self.subscriptions.get(DEFAULT_SUBSCRIPTION)
        if first is None or not max(first.start, self.trimmed) <= offset < self.next_offset:
            return False
        if self.was_swept or offset in self.redriven:
            return False
        for subscription in self.subscriptions.values():
            message = subscription.messages.get(offset)
            if message is not None and (message.is_unacked or message.ended):
                return False
            if offset in subscription.withheld:
                continue
            if subscription.expires or self.may_end_unsettled(subscription, offset):
                return False
        return True

    def may_wait_everywhere(self, offset: int) -> bool:
        """False if the message is certainly in flight or finished in some subscription."""
        if offset >= self.next_offset:
            return False
        if offset in self.undeliverable and offset not in self.redriven:
            return False
        for subscription in self.subscriptions.values():
            message = subscription.messages.get(offset)
            # A subscription that expires may be gone without the model's knowledge.
            if message is None or subscription.expires:
                continue
            if message.ended == "settled" or (message.is_unacked and self.is_live(message.delivery)):
                return False
        return True

    def is_certainly_ready(self, offset: int, now: int) -> bool:
        """Whether a tick must have woken a message that was never delivered, and nothing has ended it."""
        return (
            self.dues.get(offset, 0) <= self._fired
            and self.expiries.get(offset, NEVER) > now
            and offset >= self.delay_changed_at
            and offset not in self.maybe_cancelled
            and not self.may_have_expired(offset)
            and not self.was_purged
        )

    def _waits_at(self, offset: int, tick: int) -> bool:
        first_timer = min(self.dues.get(offset, 0), self.expiries.get(offset, NEVER))
        return first_timer > tick and offset not in self.undeliverable

    def waiting(self) -> Iterator[tuple[int, int]]:
        """The due time and offset of the messages that no tick has woken yet."""
        for offset, due in self.dues.items():
            if due > self.ticked and offset not in self.undeliverable:
                yield due, offset
        for subscription in self.subscriptions.values():
            for offset, message in subscription.messages.items():
                if message.due > self.ticked:
                    yield message.due, offset

    def subscribe(self, name: str, start: int, *, now: int, expires: int = 0, filter_text: str = "") -> None:
        """Add a subscription, and check that it has a filter if its name demands one. Raises: ViolationError."""
        if name.startswith(FILTERED_PREFIX) and not filter_text:
            raise ViolationError(f"{name} was created without its filter")
        order = KeyOrder(self.is_live) if self.config.ordering == BY_KEY else None
        self.subscriptions[name] = SubscriptionModel(start, order, now=now, expires=expires)
        self.subscriptions[name].inherited_end = self.next_offset
        if filter_text:
            self.subscriptions[name].filter = json.loads(filter_text)
            self.match_stored(self.subscriptions[name], start)

    def match_stored(self, subscription: SubscriptionModel, start: int) -> None:
        """Apply the subscription's present filter to the stored messages from `start` on."""
        subscription.unverified = range(start, self.next_offset)
        for offset in subscription.unverified:
            if not wants(subscription.filter, decode_headers(self._headers.get(offset, b""))):
                subscription.unwanted.add(offset)
                subscription.withheld.add(offset)
        subscription.most_unsettled = max(subscription.most_unsettled, subscription.unsettled(self.next_offset))

    def set_filter(self, name: str, text: str, revision: int) -> None:
        """Replace a filter, and check that the command is not outdated. Raises: ViolationError."""
        subscription = self.subscriptions[name]
        if revision < subscription.filter_revision or not subscription.filter:
            raise ViolationError(f"a late command has changed the filter of {name}")
        if revision > subscription.filter_revision:
            subscription.filter = json.loads(text)
            subscription.filter_revision = revision

    def set_policy(self, name: str, policy: SubscriptionPolicy) -> None:
        """Replace a subscription's own options, and check that the command is not outdated. Raises: ViolationError."""
        subscription = self.subscriptions[name]
        if policy < subscription.policy:
            raise ViolationError(f"a late command has changed the options of {name}")
        subscription.policy = policy
        own = own_options(policy)
        subscription.own_limits.add(own.get("delivery_limit", 0))
        subscription.had_own_backoff |= bool(own.get("backoff_us"))

    def config_of(self, subscription: SubscriptionModel) -> QueueConfig:
        """The options as they apply to this subscription."""
        return self.config.for_subscription(subscription.policy)

    @property
    def has_filters(self) -> bool:
        return any(each.filter for each in self.subscriptions.values())

    def _match(self, body: Buffer, base: int) -> None:
        for offset, headers in enumerate(Batch(bytes(body)).headers(), base):
            if offset in self.undeliverable:
                continue
            for name, subscription in self.subscriptions.items():
                if not wants(subscription.filter, headers):
                    subscription.unwanted.add(offset)
                    subscription.withheld.add(offset)
                elif is_foreign(name, headers):
                    subscription.foreign.add(offset)
        for each in self.subscriptions.values():
            each.most_unsettled = max(each.most_unsettled, each.unsettled(self.next_offset))

    def _withhold_foreign(self, body: Buffer, base: int) -> None:
        for position, addressee in addressees(Batch(bytes(body)), self.subscriptions).items():
            if base + position in self.undeliverable:
                continue
            for name, subscription in self.subscriptions.items():
                if name != addressee:
                    subscription.withheld.add(base + position)

    def publish(self, stored: StoredBatch, level: int, *, has_markers: bool) -> list[tuple[int, int]]:
        """Add a batch. Return each duplicate's index in the batch, with its original's offset."""
        batch, body, now, _ = stored
        base = self.next_offset
        self.next_offset = base + batch.count
        self.keys += column(body, batch, "key_hash") or [0] * batch.count
        if batch.flags & HEADERS:
            self._headers.update(enumerate(Batch(bytes(body)).encoded_headers(), base))
        priorities = column(body, batch, "priority") or [batch.priority] * batch.count
        self.priorities += [min(each, self.config.priorities - 1) for each in priorities]
        window = self.config.dedup_window_us
        duplicates = list(self._dedup.publish(stored, base, window=window, level=level).items())
        for position, _ in duplicates:
            self.undeliverable[base + position] = "a duplicate"
        if self.has_filters:
            self._match(body, base)
        if has_markers:
            self._withhold_foreign(body, base)
        if self.config.ordering == BY_TIME:
            # The cap keeps a producer's fast clock from making other messages late.
            newest = stored.now + self.config.reorder_window_us
            self.timestamps += [min(time, newest) for time in stored.timestamps()]
        for subscription in self.subscriptions.values():
            for position in subscription.time_order.late(stored, self.config, base=base, level=level):
                subscription.messages[base + position] = late = MessageState(0)
                late.ended = "late"
        for position, due in enumerate(each_time(stored.dues(self.config))):
            if due > now:
                self.dues[base + position] = due
        self._published += [now] * batch.count
        for offset, own in enumerate(each_time(stored.own_expiries(self.config)), base):
            if own < NEVER:
                self._own_expiries[offset] = own
            if (expiry := self._expiry(offset, now)) < NEVER:
                self.expiries[offset] = expiry
            if self.config.is_sqs:
                self._arrivals[offset] = now
        return duplicates

    def note_stale(self, base: int, *, now: int, level: int) -> None:
        """Record the new messages that have already expired.

        From feature level 3 they end at once, and below it at the next tick.
        """
        for offset in range(base, self.next_offset) if self.expiries else ():
            if self.expiries.get(offset, NEVER) > now:
                continue
            if levels.EXPIRY_ON_ARRIVAL.at(level):
                self.undeliverable.setdefault(offset, "expired on arrival")
            else:
                self.expiries[offset] = max(self.expiries[offset], self.ticked + 1)

    def _expiry(self, offset: int, arrival: int) -> int:
        ttl = self.config.message_ttl_us
        return min(self._own_expiries.get(offset, NEVER), arrival + ttl if ttl else NEVER)

    def configure(self, config: QueueConfig, *, now: int) -> None:
        """Change the options. An SQS queue applies its retention, and with key order its delay, to the backlog."""
        old, self.config = self.config, config
        self._was_always_log &= config.is_log
        self._had_lossy_options |= ends_messages(config) or bool(config.dead_letter_queue)
        for offset in range(self.next_offset) if config.is_sqs else ():
            published, had_ttl = self._published[offset], offset in self.expiries
            if offset not in self._arrivals:
                self._arrivals[offset] = published if had_ttl else now
                if offset in self._own_expiries or (not had_ttl and offset in self.dues):
                    self._unknown_expiry.add(offset)
                    self.expiries.pop(offset, None)
            if self.expiries.get(offset, NEVER) > self.ticked and offset not in self._unknown_expiry:
                self.expiries[offset] = self._expiry(offset, self._arrivals[offset])
                if self.expiries[offset] <= self.ticked:  # The next tick expires it.
                    self.expiries[offset] = self.ticked + 1
                    self._unknown_expiry.add(offset)
            elif self.expiries.get(offset, 0) > self.ticked:
                del self.expiries[offset]
            if config.ordering == BY_KEY and config.delay_us != old.delay_us:
                is_new = not any(offset in each.messages for each in self.subscriptions.values())
                is_known = is_new and offset not in self._unknown_expiry
                self.dues[offset] = published + config.delay_us if is_known else 0
                self.delay_changed_at = self.next_offset

    def delay_of(self, offset: int) -> int:
        """The microseconds from its publish until it is due."""
        return max(self.dues.get(offset, 0) - self._published[offset], 0)

    def may_have_expired(self, offset: int) -> bool:
        return self.expiries.get(offset, NEVER) <= max(self.ticked, self._received_at) or offset in self._unknown_expiry

    def note_receive(self, now: int) -> None:
        if self.expires_jointly:
            self._received_at = now

    def forget_dedup_ids(self) -> None:
        self._dedup.originals.clear()

    def problem(self, subscription: SubscriptionModel, offset: int, *, now: int) -> str:
        """Why the message must not be delivered now, or "". The caller checks whether it is in flight."""
        if offset in subscription.withheld:
            return f"although it is {subscription.reason_withheld(offset)}"
        message = subscription.messages.get(offset)
        if message is not None and message.ended:
            return f"after it was {message.ended}"
        due = self.dues.get(offset, 0) if message is None else message.due
        if now < due:
            return f"{due - now} us too early"
        if offset in subscription.redriven or offset in self.reinstated:
            return ""
        if offset < subscription.seek_target:
            return "although a seek has passed it"
        if offset in self.undeliverable:
            return f"although it is {self.undeliverable[offset]}"
        if self.expiries.get(offset, NEVER) <= self.ticked:
            return "after a tick expired it"
        if self.expires_jointly and self.expiries.get(offset, NEVER) <= now and offset not in self._unknown_expiry:
            return "after its time to live"
        return "although its subscription starts after it" if offset < subscription.start else ""

    def remove(self, offset: int, *, at: int) -> None:
        """Record a removal. A delivery in flight goes on, but no other follows, unless the message is redriven."""
        self.note_removal(offset, at=at)
        self.undeliverable.setdefault(offset, "removed")

    def note_removal(self, offset: int, *, at: int) -> None:
        """Record only its time. That is all that a deletion changes for a message that a trim has ended."""
        self.removed.setdefault(offset, Removal(at=at, end=self.next_offset))

    def _has_left_log(self, offset: int) -> bool:
        return offset < self.trimmed or offset in self.removed

    def is_certainly_retained(self, offset: int) -> bool:
        return self._was_always_log and not self._has_left_log(offset)

    def is_certainly_needed(self, offset: int) -> bool:
        """Whether a log retains the message, or the default subscription has it unfinished or rejected."""
        if self.is_certainly_retained(offset):
            return True
        subscription = self.subscriptions.get(DEFAULT_SUBSCRIPTION)
        if subscription is None or subscription.expires or offset < subscription.start:
            return False
        if self.was_swept or self._had_lossy_options or offset in self.expiries:
            return False
        message = subscription.messages.get(offset)
        if message is not None and message.ended:
            removal = self.removed.get(offset)
            may_be_deleted = removal is not None and removal.at <= message.ended_at
            return message.ended == "rejected" and not may_be_deleted
        return not (self._has_left_log(offset) or self.may_end_unsettled(subscription, offset))

    def is_certainly_gone(self, offset: int) -> bool:
        """Whether no reader needs the message, and each subscription has settled it or lost it undelivered."""
        has_left_log = self._has_left_log(offset)
        if self.config.is_log and not has_left_log:
            return False
        for subscription in self.subscriptions.values():
            if offset in subscription.withheld:
                continue
            message = subscription.messages.get(offset)
            if not (has_left_log if message is None else message.ended == "settled"):
                return False
        return True

    def may_end_unsettled(self, subscription: SubscriptionModel, offset: int) -> bool:
        """Whether the message may have been dropped or dead-lettered instead of settled, or may be soon."""
        has_retention = bool(self.config.retain_seconds_us or self.config.retain_bytes)
        return has_retention or self._may_end_otherwise(subscription, offset)

    def may_have_ended_unsettled(self, subscription: SubscriptionModel, offset: int) -> bool:
        """As `may_end_unsettled` at the end of a run, when retention excuses only what its commands could take."""
        # A subscription that gets its backlog in steps misses what the floor passes meanwhile.
        lost_below = max(subscription.unspared_below, min(subscription.inherited_end, self.trimmed))
        is_taken = offset < lost_below and self.may_end_unsettled(subscription, offset)
        return is_taken or self._may_end_otherwise(subscription, offset)

    def _may_end_otherwise(self, subscription: SubscriptionModel, offset: int) -> bool:
        message, config = subscription.messages.get(offset), self.config
        limit = min(filter(None, (config.delivery_limit, *subscription.own_limits)), default=0)
        return (
            offset in self.undeliverable
            or offset in subscription.withheld
            or offset < subscription.seek_target
            or offset in self.maybe_cancelled
            or self.may_have_expired(offset)
            or config.overflow != REJECT
            or (message is not None and message.ended in {"late", "rejected", NEVER_HAD})
            or (message is not None and is_exhausted(message.count - len(message.prefetched), limit))
        )
