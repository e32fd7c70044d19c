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
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple

from raftq.base.limits import MAX_RECEIVE_MESSAGES, SECOND, VISIBILITY_US_MAX
from raftq.base.retry_defaults import limit_of
from raftq.base.task_groups import together
from raftq.base.text.plurals import counted
from raftq.base.text.rates import parse_rate
from raftq.client.consuming.pace import UNLIMITED, pace_of
from raftq.client.message import Message
from raftq.client.partitions import PartitionClient
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import StaleReceipt, Timeout
from raftq.spark.pipeline.consumers.figures import SubscriptionTally
from raftq.spark.pipeline.consumers.scripts import ScriptAction, ScriptStep

SLOTS_MAX: Final = MAX_RECEIVE_MESSAGES
TRIP_US_MAX: Final = 20_000
_PREFETCHING_BELOW_US: Final = 10_000
"""The typical handling time below which the slots fetch ahead (rule 1)."""
_FETCHED_AHEAD: Final = 500
_POLL_SECONDS: Final = 0.25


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
