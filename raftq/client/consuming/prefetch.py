"""Holds the messages that a consumer has fetched and not yet settled, and limits how far it fetches ahead.

The size of the prefetch buffer follows from the measured handling rate, and from the queue's options if it is fair or
has delivery limits.

A fair queue shares its deliveries among keys. The cluster applies fairness and limits when it delivers, and
they hold at the handler only if messages do not wait in between. So such a consumer fetches for the callers
that wait, and for a quick handler a few more.

`max_in_flight_per_key` does not reduce this prefetch, because the messages are spread over the keys, and
the cluster enforces each key's limit. Prefetched messages count against that limit only briefly: they are
about 20 ms of work, and are requeued if the handler turns slow (`ConsumerFeed.tick`).
"""

import math
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, Generic, NamedTuple

from raftq.base.batch import Batch
from raftq.base.ids import GroupId, Offset
from raftq.base.limits import MAX_IN_FLIGHT_MESSAGES, MIB
from raftq.base.text.rates import parse_rate
from raftq.client.consuming.settle import SourceRange
from raftq.client.message import AnyMessage, BaseMessage, BatchSource, Target
from raftq.client.transport.router_cache import QueueInfo

DEFAULT_PREFETCH: Final = 1_000
"""The most unacknowledged messages of a consumer that sizes its own prefetch."""

DEFAULT_PREFETCH_BYTES: Final = 32 * MIB

_HORIZON_MIN_US: Final = 250_000
_HORIZON_MAX_US: Final = 20_000_000
"""Longer than the slowest fetch. Otherwise each batch is forgotten before the next, and none grows."""

_HORIZON_FETCHES: Final = 4
_SAMPLE_US: Final = 10_000
_BRIEF_MIN_US: Final = 20_000
_BRIEF_FETCHES: Final = 2

_DeliveryKey = tuple[int, int, bytes | None]

_AHEAD_MAX: Final = 500

_LIMIT_FRACTION: Final = 16
"""A consumer fetches ahead at most this fraction of the smallest burst, or of `max_in_flight`."""

_SCARCE_RATE: Final = 250
"""Below this many messages a second, one handler keeps up without prefetch, at a round trip and a sync each."""


class PrefetchBuffer(Generic[AnyMessage]):
    """Fetched messages in delivery order: first `ready`, then `pending`.

    Any thread may pop from the left of `ready`. The event loop therefore never iterates over it, and
    changes it only at the right end.
    """

    def __init__(self) -> None:
        self.ready: deque[AnyMessage] = deque()
        self.pending: deque[AnyMessage] = deque()
        """These need a check on the event loop before the application gets them."""
        self.is_verifying = False
        """Whether their deliveries may have ended, so that none may reach the application for now."""
        self.acked: deque[AnyMessage] = deque()
        """With `consumer_acks`, these come in place of `ready`."""
        self.acking = 0
        self._by_key: dict[_DeliveryKey, list[AnyMessage]] | None = None
        """Built on demand, so that not every nack reads the whole buffer. Some have left the buffer since."""

    def add(self, messages: list[AnyMessage]) -> None:
        self.pending += messages
        self._by_key = None

    def put_back(self, message: AnyMessage) -> None:
        self.ready.appendleft(message)
        self._by_key = None

    def __len__(self) -> int:
        return len(self.ready) + len(self.pending)

    def acknowledged(self) -> int:
        """Return how many messages `consumer_acks` has taken out of `pending`, and the application has yet to get."""
        return len(self.acked) + self.acking

    def copy(self) -> deque[AnyMessage]:
        return self.ready.copy() + self.pending

    def let_through(self) -> None:
        """Make the messages ready, up to the first that is suspected of having crashed a consumer."""
        pending, ready = self.pending, self.ready
        while pending and not pending[0].source.suspicion:
            ready.append(pending.popleft())

    def recall(self) -> deque[AnyMessage]:
        """Make all messages pending, and return them."""
        with suppress(IndexError):
            while True:
                self.pending.appendleft(self.ready.pop())
        return self.pending

    def remove(self, matches: Callable[[AnyMessage], bool]) -> list[AnyMessage]:
        """Take out the messages that match."""
        removed: list[AnyMessage] = []
        kept: deque[AnyMessage] = deque()
        for message in self.recall():
            (removed if matches(message) else kept).append(message)
        self.pending = kept
        return removed

    def remove_successors(self, message: BaseMessage) -> list[AnyMessage]:
        """Take out the later messages of this one's key and delivery."""
        pending = self.recall()
        if self._by_key is None:
            self._by_key = {}
            for buffered in sorted(pending, key=lambda each: each.offset):
                self._by_key.setdefault(_delivery_key(buffered), []).append(buffered)
        same_key = self._by_key.get(_delivery_key(message), [])
        first = bisect_right(same_key, message.offset, key=lambda each: each.offset)
        removed: list[AnyMessage] = []
        for successor in same_key[first:]:
            with suppress(ValueError):
                pending.remove(successor)
                removed.append(successor)
        del same_key[first:]
        return removed


def _delivery_key(message: BaseMessage) -> _DeliveryKey:
    return message.partition, message.source.delivery, message.key


class HandlingRate:
    """Counts the messages that the application took in the last quarter second.

    That many are worth prefetching. The period grows on a slow network, so that it always covers a
    few fetches. Time in which the application was starved is left out. Otherwise small fetches on a busy
    event loop would look like a slow handler, and so stay small.
    """

    def __init__(self, now: Callable[[], int]) -> None:
        self.taken = 0
        self.fetch_us = 0
        """The shorter of the last two fetches, because an election can delay one by seconds."""
        self.horizon_us = _HORIZON_MIN_US
        self._now = now
        self._last_fetch_us = 0
        self._samples: deque[tuple[int, int]] = deque()
        self._starved_since: int | None = None
        self._starved_us = 0

    def set_starved(self, is_starved: bool) -> None:
        """Note whether the application has nothing to do, although its queue has messages."""
        if self._starved_since is None:
            if is_starved:
                self._starved_since = self._now()
        elif not is_starved:
            self._starved_us += self._now() - self._starved_since
            self._starved_since = None

    def fetched(self, took_us: int) -> None:
        """Note how long a fetch took."""
        self.fetch_us, self._last_fetch_us = min(took_us, self._last_fetch_us), took_us
        self.horizon_us = min(max(_HORIZON_FETCHES * self.fetch_us, _HORIZON_MIN_US), _HORIZON_MAX_US)
        self.recent()

    def briefly(self, recent: int) -> int:
        """Return the part of that many recent messages that keeps the application busy during a fetch."""
        brief_us = max(_BRIEF_FETCHES * self._last_fetch_us, _BRIEF_MIN_US)
        return recent * min(brief_us, self.horizon_us) // self.horizon_us

    def recent(self) -> int:
        until = self._now() if self._starved_since is None else self._starved_since
        now, samples = until - self._starved_us, self._samples
        if not samples or now - samples[-1][0] >= _SAMPLE_US:
            samples.append((now, self.taken))
        while samples[0][0] < now - self.horizon_us:
            samples.popleft()
        return self.taken - samples[0][1]


class PrefetchPolicy(NamedTuple):
    """What a queue's options mean for its consumers."""

    is_limited: bool
    """Whether the queue is paused, or has a rate or a limit of messages in flight."""
    ahead_max: int
    """The most messages to fetch that no caller waits for."""
    is_scarce: bool
    """Whether its rate is so low that a worker must not risk spending it on a message that is requeued."""
    key_slots: float
    """How many messages of one key a worker may run at once: 1, unless keys name tenants and imply no order."""
    limits_keys: bool
    """Whether it limits the messages in flight of each key."""
    is_one_by_one: bool
    """Whether to receive singly, because more could spend the limit on messages that wait for each other."""


UNLIMITED: Final = PrefetchPolicy(
    is_limited=False, ahead_max=_AHEAD_MAX, is_scarce=False, key_slots=1, limits_keys=False, is_one_by_one=False
)


def is_fair(info: QueueInfo) -> bool:
    """Return whether the queue shares its deliveries among keys, as a standard SQS queue does too."""
    config = info.config
    return bool(config.get("fair")) or (
        config.get("semantics") == "sqs" and config.get("ordering", "arrival") == "arrival"
    )


def pace_of(info: QueueInfo) -> PrefetchPolicy | None:
    """Return the queue's prefetch policy, or None if it is neither fair nor limited."""
    config = info.config
    slots_per_key = config.get("max_in_flight_per_key")
    key_burst = _burst(config.get("delivery_rate_per_key"), config.get("delivery_burst_per_key"))
    burst = _burst(config.get("delivery_rate"), config.get("delivery_burst"))
    given = (config.get("max_in_flight"), burst, key_burst)
    ahead_limits = [0] if config.get("paused") else [limit for limit in given if limit]
    is_limited = bool(ahead_limits or slots_per_key)
    if not (is_limited or is_fair(info)):
        return None
    rates = filter(None, (config.get("delivery_rate"), config.get("delivery_rate_per_key")))
    has_tenants = is_fair(info) or slots_per_key or key_burst
    return PrefetchPolicy(
        is_limited=is_limited,
        ahead_max=min([_AHEAD_MAX, *(limit // _LIMIT_FRACTION for limit in ahead_limits)]),
        is_scarce=any(parse_rate(rate, "delivery_rate") < _SCARCE_RATE for rate in rates),
        key_slots=1 if info.is_by_key or not has_tenants else slots_per_key or math.inf,
        limits_keys=bool(slots_per_key),
        is_one_by_one=is_limited and info.is_by_key and slots_per_key != 1,
    )


def skip_limit(info: QueueInfo) -> int:
    """Return how many messages a worker may skip because it is running their key. They are delivered again."""
    config, pace = info.config, pace_of(info)
    if config.get("ordering", "arrival") != "arrival" or config.get("priorities", 1) > 1:
        return 0  # Skipped messages come back in the order of their offsets.
    if config.get("semantics") == "sqs":
        return 0  # Every delivery counts as a receive.
    if pace is None:
        return MAX_IN_FLIGHT_MESSAGES
    has_tenants = pace.limits_keys or pace.key_slots > 1
    return 0 if has_tenants or config.get("delivery_rate") else pace.ahead_max


def _burst(rate: int | str | None, burst: int | None) -> int:
    return (burst or max(int(parse_rate(rate, "delivery_rate")), 1)) if rate else 0


class _TrackedSource:
    """One source, and which of its messages are no longer tracked."""

    __slots__ = ("gone", "left", "since", "source")

    def __init__(self, source: BatchSource) -> None:
        self.source = source
        self.left = source.stop - source.start
        self.gone = bytearray(self.left)
        self.since: dict[int, int] = {}
        """When the application took each message, in order; only with `max_handling_time`."""

    def ranges(self) -> Iterator[SourceRange]:
        """Yield the ranges that are still unacknowledged."""
        source, gone = self.source, self.gone
        start = gone.find(0)
        while start >= 0:
            stop = gone.find(1, start)
            stop = len(gone) if stop < 0 else stop
            yield SourceRange(source, source.start + start, source.start + stop)
            start = gone.find(0, stop)


class UnackedMessages:
    """One consumer's unacknowledged messages; `count` is their number.

    A message is tracked from its arrival until it is settled, requeued or lost. Consecutive messages of one batch
    share a `BatchSource`. Each source is tracked with one byte per message, so a thousand prefetched messages need
    only a few objects.
    """

    def __init__(self) -> None:
        self.count = 0
        self.bytes = 0
        """The size of the batches that these messages keep in memory."""
        self._runs_by_batch: dict[Batch, int] = {}
        self._runs: dict[BatchSource, _TrackedSource] = {}

    def add(self, messages: Sequence[BaseMessage]) -> None:
        """Track new messages. Others of their sources, which the receiver has dropped, count as gone."""
        fresh: dict[BatchSource, _TrackedSource] = {}
        whole = 0
        for message in messages:
            source = message.source
            if source not in self._runs:
                fresh[source] = self._runs[source] = _TrackedSource(source)
                whole += source.stop - source.start
                if not (runs := self._runs_by_batch.get(source.batch, 0)):
                    self.bytes += len(source.batch.data)
                self._runs_by_batch[source.batch] = runs + 1
        self.count += whole
        if whole > len(messages):
            arrived = {(message.source, message.offset) for message in messages}
            for source, run in fresh.items():
                for offset in range(source.start, source.stop):
                    if (source, offset) not in arrived:
                        self._end(run, offset)

    def begin(self, message: BaseMessage, now: int) -> None:
        """Record that the application took the message."""
        run = self._runs.get(message.source)
        if run is not None:
            run.since[message.offset] = now

    def end(self, messages: Iterable[BaseMessage]) -> None:
        """Stop tracking settled or requeued messages. Unknown ones are ignored."""
        runs = self._runs
        for message in messages:
            run = runs.get(message.source)
            if run is not None:
                self._end(run, message.offset)

    def holds(self, message: BaseMessage) -> bool:
        run = self._runs.get(message.source)
        return run is not None and not run.gone[message.offset - run.source.start]

    def by_group(self) -> Counter[GroupId]:
        found = Counter[GroupId]()
        for source, run in self._runs.items():
            found[source.target.group] += run.left
        return found

    def ranges(self) -> dict[Target, list[SourceRange]]:
        """Return all tracked ranges."""
        found: dict[Target, list[SourceRange]] = {}
        for source, run in self._runs.items():
            found.setdefault(source.target, []).extend(run.ranges())
        return found

    def within(self, ranges: Iterable[SourceRange]) -> list[BaseMessage]:
        """Return the messages of these ranges that are still tracked, without their bodies."""
        messages = (
            BaseMessage(b"", Offset(offset), source) for source, start, stop in ranges for offset in range(start, stop)
        )
        return list(filter(self.holds, messages))

    def take_overdue(self, before: int) -> list[BaseMessage]:
        """Remove and return the messages whose handling began before the given time."""
        overdue = self.within(
            SourceRange(source, offset, offset + 1)
            for source, run in self._runs.items()
            for offset, since in run.since.items()
            if since < before
        )
        self.end(overdue)
        return overdue

    def _end(self, run: _TrackedSource, offset: int) -> None:
        position = offset - run.source.start
        if not 0 <= position < len(run.gone) or run.gone[position]:
            return
        run.gone[position] = 1
        if run.since:
            run.since.pop(offset, None)
        run.left -= 1
        self.count -= 1
        if not run.left:
            del self._runs[run.source]
            batch = run.source.batch
            self._runs_by_batch[batch] -= 1
            if not self._runs_by_batch[batch]:
                del self._runs_by_batch[batch]
                self.bytes -= len(batch.data)
