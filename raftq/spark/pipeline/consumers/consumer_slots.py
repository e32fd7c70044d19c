"""Simulates one subscription's consumers in `raftq replay --consumers`, with a fixed number of slots.

A slot receives a real message from the target cluster, and follows the message's script: it sleeps for the
recorded handling time, and then acks, nacks or rejects it.

Rules:

1. The slots prefetch no more messages than they can handle, unless the handling times are so short that a
   slot would mostly wait for its next receive.
2. A recorded handling time includes the trip of the delivery and of the ack. So the trip in the replay
   counts toward it, up to `TRIP_US_MAX`. Otherwise every job would be longer by a round trip, and a
   backlog would add those up. A target that is slower than that shows in the waits.
3. The script decides which messages become dead letters, not the target's `delivery_limit`. The recording
   does not say which failures counted, and the limit may have changed.
4. In a queue ordered by key, the messages of a key are handled one at a time. With `keys_in_turn`, they
   also are in any other queue in which raftq's worker would do so.
5. The slots stop when everything is published and the subscription is empty. If it is not empty and
   nothing more is delivered, they raise an error, so a replay never hangs.
"""

import asyncio
import math
import re
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Final, NamedTuple

from raftq.base.limits import MAX_RECEIVE_MESSAGES, SECOND, VISIBILITY_US_MAX
from raftq.base.retry_defaults import limit_of
from raftq.base.security.permissions import SEPARATOR, split_pattern
from raftq.base.task_groups import together
from raftq.base.text.quantities import counted
from raftq.base.text.rates import parse_rate
from raftq.client.consuming.prefetch import UNLIMITED, pace_of
from raftq.client.message import Message
from raftq.client.partitions import PartitionClient
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import InvalidArgument, StaleReceipt, Timeout
from raftq.jobs.calls.log_names import holds_flows
from raftq.spark.pipeline.consumers.scripts import ScriptAction, ScriptStep
from raftq.spark.pipeline.replay_report import BacklogPoint, ConsumerFigures, LatencyHistogram

_FIRST_TICK_US: Final = 10_000
_TICKS_MAX: Final = 20_000
_POINTS_MAX: Final = 200

SLOTS_MAX: Final = MAX_RECEIVE_MESSAGES
TRIP_US_MAX: Final = 20_000
_PREFETCHING_BELOW_US: Final = 10_000
"""The typical handling time below which the slots fetch ahead (rule 1)."""
_FETCHED_AHEAD: Final = 500
_POLL_SECONDS: Final = 0.25

Amount = int | str
Amounts = Amount | Mapping[str, Amount]
"""One amount for all subscriptions, or amounts by name."""

OTHERS: Final = "*"
"""The name for the subscriptions that no other name covers."""

_NUMBER: Final = re.compile(r"\s*\+?[0-9]{1,9}\s*")
_MULTIPLE: Final = re.compile(r"[0-9]{1,30}(\.[0-9]{1,9})?x")


class _BacklogOverTime:
    """The number of waiting messages over time. Its ticks grow longer as it fills."""

    def __init__(self) -> None:
        self._tick_us = _FIRST_TICK_US
        self._changes = Counter[int]()

    def change(self, time_us: int, messages: int) -> None:
        self._changes[time_us // self._tick_us] += messages
        while len(self._changes) > _TICKS_MAX:
            merged = Counter[int]()
            for tick, change in self._changes.items():
                merged[tick // 2] += change
            self._changes = merged
            self._tick_us *= 2

    def points(self) -> list[BacklogPoint]:
        """The largest backlog in each of equal intervals, from the first message on."""
        ticks = sorted(self._changes, reverse=True)
        if not ticks:
            return []
        first = ticks[-1]
        last = ticks[0]
        step = math.ceil((last - first + 1) / _POINTS_MAX)
        points = []
        backlog = 0
        for start in range(first, last + 1, step):
            largest = 0 if ticks and ticks[-1] == start else backlog
            while ticks and ticks[-1] < start + step:
                backlog += self._changes[ticks.pop()]
                largest = max(largest, backlog)
            seconds = (start - first) * self._tick_us / SECOND
            points.append(BacklogPoint(seconds=seconds, messages=largest))
        return points


class _WaitStatistics:
    def __init__(self) -> None:
        self._total_us = 0
        self._histogram = LatencyHistogram()

    def add(self, wait_us: int) -> None:
        self._total_us += wait_us
        self._histogram.add(wait_us / SECOND)

    def seconds(self) -> dict[str, float] | None:
        """The percentiles and the mean."""
        waits = self._histogram.percentiles_seconds()
        if waits is not None:
            waits["mean"] = round(self._total_us / self._histogram.total() / SECOND, 6)
        return waits


class SubscriptionTally:
    """One side of the comparison: a subscription as it was recorded, or as it is replayed.

    The report compares the recorded figures with the replayed ones. Memory does not grow with the messages.
    """

    def __init__(self) -> None:
        self._attempts = 0
        self._dead = 0
        self._waits = _WaitStatistics()
        self._all_waits = _WaitStatistics()
        self._backlog = _BacklogOverTime()

    def add(self, step: ScriptStep, *, due: int | None, left: int | None) -> None:
        """Count an attempt that waited from `due` until `left`, or without `left` is still waiting."""
        if step.action is ScriptAction.DEAD_LETTER:
            self._dead += 1
        if step.is_recorded:
            self._attempts += 1
        if due is None:
            return
        self._backlog.change(due, 1)
        if left is None:
            return
        wait_us = max(left - due, 0)
        self._backlog.change(due + wait_us, -1)
        # Both sides must have the waits of the same attempts, or their percentiles would not compare.
        if step.is_recorded and step.due is not None:
            self._waits.add(wait_us)
        if (step.is_recorded and step.due is not None) or step.is_left_waiting:
            self._all_waits.add(wait_us)

    def all_wait_seconds(self) -> dict[str, float] | None:
        """The waits, with those of the messages that still waited at the end of the recording."""
        return self._all_waits.seconds()

    def figures(self, slots: int) -> ConsumerFigures:
        backlog = self._backlog.points()
        return ConsumerFigures(
            slots=slots,
            attempts=self._attempts,
            dead=self._dead,
            wait_seconds=self._waits.seconds(),
            backlog_max=max((point.messages for point in backlog), default=0),
            backlog=backlog,
        )


class ScriptedMessage(NamedTuple):
    """A replayed message: its script, and the delay with which it was published."""

    script: list[ScriptStep]
    delay_us: int = 0


class _PendingRetry(NamedTuple):
    """The step that a nacked message plays next, and when it is due."""

    position: int
    due: int


class ConsumerSlots:
    """The slots of one subscription.

    `find_job` raises for a message that the replay has not published, which is then left unsettled.
    """

    def __init__(
        self,
        client: PartitionClient,
        queue: QueueInfo,
        subscription: str,
        find_job: Callable[[Message], Awaitable[ScriptedMessage]],
        *,
        count: int,
        typical_us: int,
        keys_in_turn: bool = False,
    ) -> None:
        self.tally = SubscriptionTally()
        self.settled = 0
        """The messages that have reached the end of their script."""
        self.keys_in_turn = queue.is_by_key or (
            # `key_slots` is how many messages of one key a worker may run at once.
            keys_in_turn and (pace_of(queue) or UNLIMITED).key_slots == 1
        )
        self._client = client
        self._queue = queue
        self._subscription = subscription
        self._find_job = find_job
        self._count = count
        fetched_ahead = _FETCHED_AHEAD if typical_us < _PREFETCHING_BELOW_US else 0
        self._prefetch = min(count + fetched_ahead, MAX_RECEIVE_MESSAGES)
        self._consumer = client.consumer(
            queue.name,
            subscription=subscription,
            prefetch=self._prefetch,
            # Neither large messages nor the queue's time limit may keep a slot from its script.
            prefetch_bytes=1 << 40,
            max_handling_time=VISIBILITY_US_MAX / SECOND,
        )
        self._retries: dict[tuple[int, int], _PendingRetry] = {}
        """By partition and offset."""
        self._behind: dict[bytes, deque[Message]] = {}
        """For each key that a slot is handling, its messages that wait for that slot."""
        self._behind_count = 0
        self._busy = 0
        self._expected_until = 0
        """The latest time at which a slot was busy or a message is known to be due."""

    def expect_at(self, time_us: int) -> None:
        """Note that a message may not be due before this time, so that waiting for it is no hang."""
        self._expected_until = max(self._expected_until, time_us)

    async def run(self, published: asyncio.Event) -> None:
        """Handle messages until `published` is set and none is left.

        Raises: Timeout if the subscription has messages that it does not deliver; RaftqError.
        """
        await self._consumer.open()
        # The messages of a killed task would otherwise be handled alone, as if they had crashed it.
        self._consumer.isolate_after(None)
        # This is no `async with` block, because that would nack a foreign message on the way out.
        try:
            await together([self._close_when_empty(published), *(self._slot() for _ in range(self._count))])
        finally:
            await self._consumer.close()

    async def _close_when_empty(self, published: asyncio.Event) -> None:
        await published.wait()
        self.expect_at(self._client.wall_us())
        while True:
            if not self._busy:
                description = await self._client.describe_queue(self._queue.name, subscription=self._subscription)
                if not description.depth:
                    await self._consumer.close()
                    return
                silent_us = self._client.wall_us() - self._expected_until
                if silent_us > self._silence_limit_us() and not self._busy:
                    raise Timeout(
                        f"subscription {self._subscription!r} of queue {self._queue.name!r} has "
                        f"{counted(description.depth, 'message', grouped=True)} left, but has delivered none for "
                        f"{silent_us / SECOND:.0f} s; the queue may have been paused, or have another "
                        "consumer or producer. `raftq queue why` tells; use --prefix for a queue of its own"
                    )
            await asyncio.sleep(_POLL_SECONDS)

    def _silence_limit_us(self) -> float:
        """How long a healthy queue may deliver nothing: a lost delivery expires, and a rate refills."""
        limit_us = self._queue.visibility_us + self._client.timeout * SECOND
        config = self._queue.config
        for rate in filter(None, (config.get("delivery_rate"), config.get("delivery_rate_per_key"))):
            limit_us += SECOND / float(parse_rate(rate, "delivery_rate"))
        return limit_us

    async def _slot(self) -> None:
        free_since = 0
        async for message in self._consumer:
            key = message.key if self.keys_in_turn else None
            if not key:
                free_since = await self._handle(message, free_since)
            elif key in self._behind:
                self._behind[key].append(message)
                self._count_behind(1)
            else:
                behind = self._behind[key] = deque[Message]()
                free_since = await self._handle(message, free_since)
                while behind:
                    following = behind.popleft()
                    self._count_behind(-1)
                    free_since = await self._handle(following, free_since)
                del self._behind[key]

    def _count_behind(self, change: int) -> None:
        """Raise the prefetch by the messages that wait for their key, so that they do not use up a slot's share."""
        self._behind_count += change
        self._consumer.prefetch = min(self._prefetch + self._behind_count, MAX_RECEIVE_MESSAGES)

    async def _handle(self, message: Message, free_since: int) -> int:
        """Play the message's next step, and return the time from which the slot counts as free."""
        self._busy += 1
        job = await self._find_job(message)
        place = (message.partition, message.offset)
        retry = self._retries.pop(place, None)
        if retry is None:
            # After a task was retried, only the queue knows how often the message has failed.
            position = min(message.failures, len(job.script) - 1)
            due = message.source.log_time_us(message.offset) + job.delay_us
        else:
            position = retry.position
            due = retry.due
        step = job.script[position]

        now = self._client.wall_us()
        started = min(max(due, free_since, now - TRIP_US_MAX), now)
        ended = started + step.hold  # `hold` is the handling time.
        is_wait_known = retry is not None or position == 0
        self.tally.add(step, due=due if is_wait_known else None, left=started)
        if ended > now:
            await asyncio.sleep((ended - now) / SECOND)

        if step.action is ScriptAction.NACK:
            retry_due = self._client.wall_us() + step.retry_delay
            self._retries[place] = _PendingRetry(position=position + 1, due=retry_due)
            self.expect_at(retry_due)
        else:
            self.settled += 1
        with suppress(StaleReceipt):  # The message is then delivered again.
            await self._settle(message, step)
        self.expect_at(self._client.wall_us())
        self._busy -= 1
        return ended

    async def _settle(self, message: Message, step: ScriptStep) -> None:
        if step.action is ScriptAction.ACK:
            await message.ack()
            return
        config = self._queue.config
        limit = limit_of(config, has_key=bool(message.key))
        is_at_limit = bool(limit) and message.failures + 1 >= limit
        if step.action is ScriptAction.DEAD_LETTER and not is_at_limit:
            await message.nack(reason=step.error, reject=True)
            return
        self._forget_behind(message)
        if step.action is ScriptAction.DEAD_LETTER:
            await message.nack(reason=step.error)
            return
        # A delay of 0 would select the queue's backoff, which the recorded delay already includes.
        delay_us = max(step.retry_delay, 1) if config.get("backoff_us") else step.retry_delay
        await message.nack(reason=step.error, delay=delay_us / SECOND, count=not is_at_limit)

    def _forget_behind(self, message: Message) -> None:
        """Drop the messages behind one that is nacked. In a queue ordered by key, the nack requeues them too."""
        if self._queue.is_by_key and (behind := self._behind.get(message.key or b"")):
            self._consumer.settled(list(behind))
            self._count_behind(-len(behind))
            behind.clear()


@dataclass(frozen=True)
class SlotCounts:
    """Checked amounts by name. A `Fraction` is a multiple, and an `int` a number of slots.

    A slot handles one message at a time. An amount is a number of slots, or a multiple of the recorded ones such as
    "2.5x". It is given for all subscriptions, for those of a QUEUE, or for one QUEUE~SUBSCRIPTION. The most exact
    name counts.
    """

    amounts: Mapping[str, int | Fraction] = field(default_factory=dict)
    given: Amount | dict[str, Amount] | None = None
    """The argument, for the report."""

    @classmethod
    def parse(cls, given: Amounts | None, argument: str, *, has_multiples: bool) -> "SlotCounts":
        """Check the amounts of an argument, which errors call `argument`. Raises: InvalidArgument."""
        if given is None:
            return cls()
        by_name = given if isinstance(given, Mapping) else {OTHERS: given}
        if not by_name or not all(isinstance(name, str) and name for name in by_name):
            raise InvalidArgument(f"{argument} needs names like QUEUE or QUEUE~SUBSCRIPTION")
        amounts = {name: _amount(amount, argument, has_multiples=has_multiples) for name, amount in by_name.items()}
        return cls(amounts, given=dict(given) if isinstance(given, Mapping) else given)

    @property
    def queues(self) -> list[str]:
        """The only queues that get slots; empty if all do."""
        if OTHERS in self.amounts:
            return []
        return sorted({split_pattern(name).queues for name in self.amounts})

    def covers(self, queue: str, subscription: str) -> bool:
        return self._amount(queue, subscription) is not None

    def number(self, queue: str, subscription: str) -> int | None:
        """The subscription's slots, if they are given as a number."""
        amount = self._amount(queue, subscription)
        return amount if isinstance(amount, int) else None

    def slots(self, queue: str, subscription: str, *, recorded: int) -> int:
        """The slots of a subscription that is covered. A multiple is rounded up."""
        amount = self._amount(queue, subscription)
        assert amount is not None
        if isinstance(amount, int):
            return amount
        # The estimate is 0 if no handler ended an attempt.
        return min(math.ceil(amount * max(recorded, 1)), SLOTS_MAX)

    def unused_names(self, subscriptions: Collection[tuple[str, str]]) -> list[str]:
        """The names that fit none of these pairs of a queue and a subscription."""
        fitting = {name for pair in subscriptions for name in _names_of(*pair)}
        return sorted(self.amounts.keys() - fitting - {OTHERS})

    def _amount(self, queue: str, subscription: str) -> int | Fraction | None:
        names = _names_of(queue, subscription)
        return next((self.amounts[name] for name in names if name in self.amounts), None)


def _names_of(queue: str, subscription: str) -> tuple[str, ...]:
    names = (f"{queue}{SEPARATOR}{subscription}", queue)
    # A flow (a multi-step workflow) takes no slot of a worker, but would block a played one for its whole life.
    return names if holds_flows(queue) else (*names, OTHERS)


def _amount(given: object, argument: str, *, has_multiples: bool) -> int | Fraction:
    if type(given) is int and 1 <= given <= SLOTS_MAX:
        return given
    is_multiple = isinstance(given, str) and _MULTIPLE.fullmatch(given)
    if has_multiples and is_multiple and (multiple := Fraction(str(given).removesuffix("x"))):
        return multiple
    alternative = " or a multiple like 2x" if has_multiples else ""
    raise InvalidArgument(f"{argument} must be a whole number from 1 to {SLOTS_MAX:,}{alternative}, not {given!r:.100}")


def amounts_of_flags(values: Sequence[str]) -> Amounts | None:
    """The amounts of a repeated flag, whose values are AMOUNT or NAME=AMOUNT. They are not checked yet."""
    by_name: dict[str, Amount] = {}
    for value in values:
        name, equals, amount = value.rpartition("=")
        by_name[name if equals else OTHERS] = int(amount) if _NUMBER.fullmatch(amount) else amount
    if by_name.keys() == {OTHERS}:
        return by_name[OTHERS]
    return by_name or None
