"""Checks one partition's pauses, delivery limits and fairness, as part of the simulator's queue model.

The model follows the partition when it moves to another Raft group. Times are log time, which the leader
stamps on each entry.

Rules

1. Nothing is delivered while the queue or the subscription is paused.
2. No delivery puts more messages in flight than a subscription or a key may have.
3. No window of log time holds more deliveries than a rate allows. Only a change of that rate starts afresh.
4. A fair queue serves no key while another with fewer messages in flight could be served.
5. If the limits allow a message before the group's next timer, the state machine has one ready.
   Below the feature level `FULL_KEY_SCANS`, it is excused if it has scanned as far ahead as it may.

The model cannot always know whether a delivery has timed out or a message has expired. So rules 2 and
4 count in the state machine's favour, and rules 4 and 5 consider only messages that are certainly ready.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from raftq.broker.queue.config import BY_ARRIVAL, BY_KEY, BY_TIME, REJECT, QueueConfig
from raftq.broker.queue.consuming.fairness import CONVERTED_BACK
from raftq.broker.queue.machine import QueueMachine
from raftq.past.accounting.times import NEVER
from raftq.sim.checks.allowances import DeliveryAllowance, RateLimit, RateWindows, allowances
from raftq.sim.checks.free_messages import has_certainly_got
from raftq.sim.checks.partition_model import PartitionKey, PartitionModel, SubscriptionModel
from raftq.sim.checks.replication import ViolationError

REFILL_US: Final = 11_000
"""A rate limit's new token may be used this late."""
_NO_KEY: Final = 0


class _LimitUsage:
    """What one subscription has used of its limits."""

    def __init__(self, subscription: SubscriptionModel) -> None:
        self.subscription = subscription
        self.is_paused = False
        self.is_limited = False
        """Whether it is not paused, and is fair or has a delivery limit."""
        self.allowed = DeliveryAllowance(NEVER, None)
        """Its limits as a whole, which may be its own."""
        self.whole: RateWindows | None = None
        self.indebted: RateWindows | None = None
        """The same, if the burst was used up under an earlier rate."""
        self.keys: dict[int, RateWindows] = {}
        self.indebted_keys: dict[int, RateWindows] = {}
        """Like `indebted`, for the keys that were served under an earlier rate."""
        self.unacked: dict[int, None] = {}
        """Includes all offsets in flight."""
        self.unsettled: dict[int, None] = {}
        """Includes all unsettled offsets below `seen`, in order."""
        self.seen = subscription.start
        self.served: dict[int, None] = {}
        """The keys of the current receive."""

    def pace(self, pace: RateLimit | None, now: int) -> None:
        if pace is None:
            self.whole = self.indebted = None
        elif self.whole is None or self.whole.pace != pace:
            debt = pace.burst if self.whole else 0
            self.whole, self.indebted = RateWindows(pace), RateWindows(pace)
            self.indebted.add(now, debt)


class LimitModel:
    """Models and checks the delivery limits of one partition."""

    def __init__(self, where: PartitionKey, partition: PartitionModel) -> None:
        self._where, self._partition = where, partition
        self._allowed = allowances(partition.config, where[1])
        self._usages: dict[str, _LimitUsage] = {}
        self._keyed_from = 0 if partition.config.ordering == BY_KEY else NEVER
        """The backlog from before this offset counts as one key."""
        self._is_unsure = False
        """Whether that backlog may have kept the keys of an earlier setting."""
        self._is_listed = False
        """Whether the state machine has had time to list its backlog by key."""
        self._latest = 0
        """The latest log time. After a move, the new group's may be a little behind it."""
        self.configure(0)

    # --- Options and keys ---------------------------------------------------------------------

    def configure(self, now: int) -> None:
        """Follow a change of the partition's options or subscriptions."""
        config = self._partition.config
        old, new = self._allowed, allowances(config, self._where[1])
        self._allowed, self._is_listed = new, False
        known, self._usages = self._usages, {}
        for name, subscription in self._partition.subscriptions.items():
            usage = known.get(name)
            if usage is None or usage.subscription is not subscription:
                usage = _LimitUsage(subscription)
            self._usages[name] = usage
            own = self._partition.config_of(subscription)
            usage.allowed = allowances(own, self._where[1]).whole
            usage.is_paused = own.paused
            usage.is_limited = not own.paused and (_is_by_key(config) or usage.allowed != (NEVER, None))
            usage.pace(usage.allowed.pace, max(now, self._latest))
            if (old.key.pace, old.keyless.pace) != (new.key.pace, new.keyless.pace):
                self._restart_keys(usage, max(now, self._latest))
        if _is_by_key(config):
            self._keyed_from = min(self._keyed_from, self._partition.next_offset)
        elif config.ordering != BY_KEY and not config.is_sqs and self._keyed_from < NEVER:
            self._is_unsure, self._keyed_from = True, NEVER
        if self._is_unsure and self._keyed_from == NEVER and not config.is_sqs:
            unsettled = sum(len(self._unsettled(each)) for each in self._usages.values())
            self._is_unsure = unsettled > CONVERTED_BACK

    def _restart_keys(self, usage: _LimitUsage, now: int) -> None:
        served, usage.keys, usage.indebted_keys = usage.keys | usage.indebted_keys, {}, {}
        for key in served:
            if pace := self._allowance(key).pace:
                usage.indebted_keys[key] = RateWindows(pace)
                usage.indebted_keys[key].add(now, pace.burst)

    def sought(self, name: str) -> None:
        """Note a seek, after which settled messages are unsettled again."""
        usage = self._usages[name]
        usage.unsettled = {}
        usage.seen = usage.subscription.start
        self._is_listed = False

    def published(self, base: int) -> None:
        """Note a new batch. A standard SQS queue is fair from the first batch with a key."""
        if self._partition.config.is_sqs and any(self._partition.keys[base:]):
            self._keyed_from = min(self._keyed_from, base)

    def _key(self, offset: int) -> int | None:
        if offset >= self._keyed_from:
            return self._partition.keys[offset]
        return None if self._is_unsure else _NO_KEY

    def _allowance(self, key: int) -> DeliveryAllowance:
        return self._allowed.key if key != _NO_KEY else self._allowed.keyless

    def shift(self, micros: int) -> None:
        """Convert all stored times to the log time of the group that the partition has moved to."""
        self._latest += micros
        self._is_listed = False
        for usage in self._usages.values():
            of_keys = (*usage.keys.values(), *usage.indebted_keys.values())
            for windows in filter(None, (usage.whole, usage.indebted, *of_keys)):
                windows.start += micros

    # --- Counting messages --------------------------------------------------------------------

    def _in_flight(self, usage: _LimitUsage, *, certain: bool) -> Counter[int | None]:
        """By key, the messages that are certainly in flight, or all that may be."""
        partition, messages = self._partition, usage.subscription.messages
        usage.unacked = {each: None for each in usage.unacked if messages[each].is_unacked}
        return Counter(
            self._key(offset)
            for offset in usage.unacked
            if not certain or (partition.is_live(messages[offset].delivery) and not partition.may_have_expired(offset))
        )

    def _unsettled(self, usage: _LimitUsage) -> dict[int, None]:
        messages, end = usage.subscription.messages, self._partition.next_offset
        offsets = (*usage.unsettled, *range(usage.seen, end))
        usage.unsettled = {
            each: None
            for each in offsets
            if each not in usage.subscription.withheld and (each not in messages or messages[each].ended != "settled")
        }
        usage.seen = max(usage.seen, end)
        return usage.unsettled

    def _ready(self, usage: _LimitUsage, now: int) -> Iterator[int]:
        """Offsets that only a limit can hold back."""
        partition, subscription = self._partition, usage.subscription
        config, messages = partition.config, subscription.messages
        may_drop = config.overflow != REJECT or config.retain_seconds_us or config.retain_bytes
        is_special = config.ordering == BY_TIME or config.is_sqs_fifo
        if may_drop or is_special or subscription.may_be_deleted or not self._is_listed:
            return
        offsets = self._unsettled(usage)
        blocked = {self._key(each) for each in offsets if each in messages}
        for offset in offsets:
            if offset in messages or offset in partition.undeliverable:
                continue
            is_first = config.ordering == BY_ARRIVAL or self._key(offset) not in blocked
            blocked.add(self._key(offset))
            is_present = has_certainly_got(partition, subscription, offset)
            if is_first and is_present and partition.is_certainly_ready(offset, now):
                yield offset

    def _eligible(self, usage: _LimitUsage, *, now: int, tokens_at: int) -> Iterator[tuple[int, int]]:
        """Ready offsets within their keys' limits, each with the most that its key has in flight."""
        in_flight, checked = self._in_flight(usage, certain=False), set()
        for offset in self._ready(usage, now):
            if (key := self._key(offset)) is None or key in checked:
                continue
            checked.add(key)
            most, (limit, pace) = in_flight[key] + in_flight[None], self._allowance(key)
            windows = usage.indebted_keys.get(key) or usage.keys.get(key)
            has_token = windows is None or windows.has_room(tokens_at)
            if most < limit and has_token and not (pace and self._is_unsure):
                yield offset, most

    # --- Checks -------------------------------------------------------------------------------

    def delivered(self, name: str, offsets: Sequence[int], now: int) -> None:
        """Check a delivery against a pause, the rates and the in-flight limits (rules 1 to 3).

        Raises: ViolationError.
        """
        usage, now = self._usages[name], max(now, self._latest)
        if usage.is_paused:
            raise ViolationError(f"{self._where}: {offsets} were delivered during a pause")
        if usage.whole is not None and usage.indebted is not None:
            usage.indebted.add(now, len(offsets))
            if not usage.whole.add(now, len(offsets)):
                raise ViolationError(f"{self._where}: {name} had {usage.whole.describe(now)}")
        for key in map(self._key, offsets):
            if key is None:
                continue
            usage.served[key] = None
            if key in usage.indebted_keys:
                usage.indebted_keys[key].add(now)
            if pace := self._allowance(key).pace:
                windows = usage.keys.setdefault(key, RateWindows(pace))
                if not windows.add(now):
                    raise ViolationError(f"{self._where}: key {key} had {windows.describe(now)}")
        self.put_in_flight(name, offsets)

    def put_in_flight(self, name: str, offsets: Sequence[int]) -> None:
        """Record messages as in flight, and check the limits on their number (rule 2). Raises: ViolationError."""
        usage = self._usages[name]
        usage.unacked |= dict.fromkeys(offsets)
        if min(usage.allowed.in_flight, self._allowed.key.in_flight) == NEVER:
            return
        in_flight = self._in_flight(usage, certain=True)
        counts = [(name, in_flight.total(), usage.allowed)] + [
            (f"key {key}", in_flight[key], self._allowance(key)) for key in map(self._key, offsets) if key is not None
        ]
        for who, count, allowed in counts:
            if count > allowed.in_flight:
                raise ViolationError(
                    f"{self._where}: {who} has {count} messages in flight; its limit is {allowed.in_flight}"
                )

    def received(self, name: str, now: int) -> None:
        """Check that a whole receive was fair to all keys (rule 4). Raises: ViolationError."""
        usage, config = self._usages[name], self._partition.config
        served, usage.served = usage.served, {}
        if not served or not (config.fair or config.is_sqs_standard):
            return
        in_flight = self._in_flight(usage, certain=True)
        key = max(served, key=in_flight.__getitem__)
        for offset, most in self._eligible(usage, now=now, tokens_at=now - REFILL_US):
            if most < in_flight[key] - 1:
                raise ViolationError(
                    f"{self._where}: key {key} was served with {in_flight[key] - 1} messages in "
                    f"flight, before offset {offset}, whose key has {most}"
                )

    def after_entry(self, machine: QueueMachine, now: int, *, next_timer: int | None) -> None:
        """Check that no message is stalled although the limits allow it (rule 5). Raises: ViolationError."""
        self._latest = max(self._latest, now)
        # Work that is done in steps, such as a purge, sets its next timer a microsecond ahead.
        if next_timer is not None and next_timer <= now + 1:
            return
        self._is_listed = True
        (queue, number), until = self._where, (next_timer or NEVER) - REFILL_US
        for name, usage in self._usages.items():
            if (
                not usage.is_limited
                or usage.subscription.unverified  # It waits for its leader to match stored messages.
                or number in machine.ready_in(queue, name)
                or self._in_flight(usage, certain=False).total() >= usage.allowed.in_flight
                or (usage.indebted is not None and not usage.indebted.has_room(until))
            ):
                continue
            for offset, _ in self._eligible(usage, now=now, tokens_at=until):
                raise ViolationError(
                    f"{self._where}: the limits allow offset {offset} of {name}, but nothing is "
                    "ready and no timer will wake it"
                )


def _is_by_key(config: QueueConfig) -> bool:
    return bool(config.fair or config.max_in_flight_per_key or config.delivery_rate_per_key)
