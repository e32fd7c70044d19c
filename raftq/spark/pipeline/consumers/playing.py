"""Runs one Spark task of `raftq replay --consumers`: it publishes some queues and simulates their consumers.

A slot is one simulated handler. It finds the recorded message that a delivered one copies (its origin), and
follows that message's script: the recorded handling time and outcome of each attempt.

Rules:

1. A slot settles a message only if this replay has published it. Any other ends the replay with an error,
   and is requeued without a failure.
2. A retried task continues. Its publisher rereads what is already stored without sending it, which gives the
   origins again, and the batches' headers tell where they were stored. Only the earlier attempt's waits are lost.
3. The backlog is the messages that were sent before the replayed span of time and had attempts in it. Finding
   them can take long, so they are published ahead of the schedule, with delays that make them due on it.
"""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from raftq.base.batch import read_header
from raftq.base.limits import SECOND
from raftq.base.task_groups import together
from raftq.client.message import Message
from raftq.errors import InvalidArgument
from raftq.spark.client import PipelineClient, producer_id
from raftq.spark.headers import addressees
from raftq.spark.pipeline import blocks, delivery_options
from raftq.spark.pipeline.consumers.figures import SubscriptionTally
from raftq.spark.pipeline.consumers.origins import MessageOrigins, SentMessage
from raftq.spark.pipeline.consumers.scripts import RecordedAttempt, ScriptStep, due_from, own_delay, scaled, script_of
from raftq.spark.pipeline.consumers.slot_counts import SlotCounts
from raftq.spark.pipeline.consumers.slots import ConsumerSlots, ScriptedMessage
from raftq.spark.pipeline.measurements import LatencyHistogram, SubscriptionReport
from raftq.spark.pipeline.recordings.recording import Recording
from raftq.spark.pipeline.replaying import player
from raftq.spark.pipeline.replaying.player import PublishResults, ReplaySchedule, ReplayTarget
from raftq.spark.pipeline.replaying.publish_listener import NumberedMessage, ReplayFlow
from raftq.spark.pipeline.replaying.wanted import SubscriptionFilters

_ACKNOWLEDGEMENT_SECONDS: Final = 1.0
"""A delivery can overtake the acknowledgement of its publish. After this long, the batch is read instead."""


class RecordedSubscription(NamedTuple):
    """A subscription that had deliveries. `queue` is its name in the source."""

    queue: str
    name: str
    attempts: int
    typical_us: int
    """The mean handling time."""
    slots: int
    """How many handled them: an estimate, unless the user has said."""
    is_doubtful: bool = False
    filter: str = ""
    """The canonical text of its filter."""
    keys_in_turn: bool = False
    """Whether its consumers took the messages of a key one at a time."""


class Fleet(NamedTuple):
    """The consumers to simulate. `speed` is None for "max"."""

    subscriptions: list[RecordedSubscription]
    counts: SlotCounts
    speed: float | None
    backlog_before: int | None = None
    """The start of the span, if its backlog is played too."""

    def slots(self, source: RecordedSubscription) -> int:
        return self.counts.slots(source.queue, source.name, recorded=source.slots)


@dataclass
class ConsumerResults:
    """What one task did. `problems` describes messages that were published but reached no slot."""

    played: PublishResults
    subscriptions: list[SubscriptionReport]
    problems: list[str]
    notes: list[str]


class _PlayedSubscription:
    """A subscription's slots, and its recorded figures for the messages that were published so far."""

    def __init__(self, source: RecordedSubscription, slots: ConsumerSlots) -> None:
        self.source = source
        self.slots = slots
        self.messages = 0
        self._assumed = 0
        self._left_waiting = 0
        self._handling = LatencyHistogram()
        self._recorded = SubscriptionTally()

    def add(self, script: list[ScriptStep]) -> None:
        self.messages += 1
        for step in script:
            self._recorded.add(step, due=step.due, left=step.left)
            self._left_waiting += step.is_left_waiting
            if step.is_assumed:  # Nothing was recorded, so it has the typical handling time.
                self._assumed += 1
            elif step.is_recorded:
                self._handling.add(step.hold / SECOND)  # `hold` is the handling time.

    def report(self, target_queue: str, slots: int) -> SubscriptionReport:
        return SubscriptionReport(
            queue=target_queue,
            subscription=self.source.name,
            messages=self.messages,
            assumed=self._assumed,
            handling_seconds=self._handling.percentiles_seconds(),
            estimate_is_doubtful=self.source.is_doubtful,
            recorded=self._recorded.figures(self.source.slots),
            replayed=self.slots.tally.figures(slots),
            left_waiting=self._left_waiting,
            replayed_all_wait_seconds=self.slots.tally.all_wait_seconds(),
            keys_in_turn=self.slots.keys_in_turn,
        )


class PlayedConsumers:
    """The simulated consumers of one task. It is the `PublishListener` of that task's publisher."""

    def __init__(
        self,
        client: PipelineClient,
        target: ReplayTarget,
        recording: Recording,
        fleet: Fleet,
        origins: MessageOrigins,
        schedule: ReplaySchedule | None,
    ) -> None:
        self._schedule = schedule
        self._client = client
        self._target = target
        self._recording = recording
        self._fleet = fleet
        self._origins = origins
        self._is_resumed = False
        self._published = asyncio.Event()
        self._noted = asyncio.Event()
        """Wakes the slots that wait for the origin of a message."""
        self._by_queue: dict[str, list[_PlayedSubscription]] = {name: [] for name in recording.queues}
        for source in fleet.subscriptions:
            if source.queue in recording.queues:
                slots = ConsumerSlots(
                    client,
                    target.queues[source.queue],
                    source.name,
                    partial(self._find_job, source),
                    count=fleet.slots(source),
                    typical_us=source.typical_us,
                    keys_in_turn=source.keys_in_turn,
                )
                self._by_queue[source.queue].append(_PlayedSubscription(source, slots))
        self._filters = {
            queue: SubscriptionFilters({one.source.name: one.source.filter for one in subscriptions})
            for queue, subscriptions in self._by_queue.items()
        }

    async def run(self) -> ConsumerResults:
        async def publish() -> None:
            played.append(await player.play(self._target, self._schedule, self._recording, self))
            self._published.set()
            self._noted.set()

        played: list[PublishResults] = []
        subscriptions = [one for of_queue in self._by_queue.values() for one in of_queue]
        await together([*(one.slots.run(self._published) for one in subscriptions), publish()])
        consumed = ConsumerResults(played[0], subscriptions=[], problems=[], notes=[])
        for subscription in subscriptions:
            queue = self._target.queues[subscription.source.queue]
            slots = self._fleet.slots(subscription.source)
            consumed.subscriptions.append(subscription.report(queue.name, slots))
            where = f"queue {queue.name!r}: subscription {subscription.source.name!r}"
            missing = subscription.messages - subscription.slots.settled
            if self._is_resumed:
                consumed.notes.append(
                    f"{where} was interrupted when its task failed; the replayed attempts, waits and "
                    "backlog are those since Spark retried it"
                )
            elif missing > 0:
                cause = "or another consumer took them"
                if queue.config.get("dedup_window_us"):
                    cause = "perhaps as duplicates of an earlier run; use another --prefix"
                consumed.problems.append(f"{where} dropped {missing:,} replayed messages, {cause}")
        return consumed

    def _script(self, source: RecordedSubscription, attempts: list[RecordedAttempt]) -> list[ScriptStep]:
        return script_of(attempts, typical=source.typical_us, speed=self._fleet.speed)

    # --- What the publisher reports ------------------------------------------------------------

    def divide(self, queue: str, partition: int, rows: pa.RecordBatch) -> tuple[pa.RecordBatch, pa.RecordBatch]:
        """The rows of the backlog, and those of the span. The other earlier ones are left out."""
        is_earlier = self._is_earlier(rows)
        if not is_earlier.any():
            return rows[:0], rows
        offsets = rows["offset"].to_numpy()
        among = range(int(offsets.min()), int(offsets.max()) + 1)
        unfinished = [
            offset
            for subscription in self._by_queue[queue]
            for offset in self._origins.offsets(queue, subscription.source.name, partition, among)
        ]
        return rows.filter(is_earlier & np.isin(offsets, unfinished)), rows.filter(~is_earlier)

    def _is_earlier(self, rows: pa.RecordBatch) -> np.ndarray:
        return blocks.micros(rows["log_time"]) < (self._fleet.backlog_before or 0)

    def sending(self, first: NumberedMessage, rows: pa.RecordBatch, *, is_stored: bool) -> list[int] | None:
        """Note the origins of the rows, and return their delays as the column `due` of a batch."""
        # A flow is the messages from one source partition to one target partition, numbered by their producer.
        if not self._by_queue[first.flow.queue]:
            return delivery_options.columns_of(rows).due
        self._is_resumed |= is_stored
        offsets = blocks.to_list(rows["offset"])
        uninterested = self._uninterested(first.flow.queue, rows)
        # `divide` has kept the backlog's rows apart from the others.
        is_backlog = bool(self._is_earlier(rows).any())
        lead_us = self._us_until_start() if is_backlog else None
        add = partial(self._add, first.flow, is_stored=is_stored, lead_us=lead_us)
        messages = [
            SentMessage(offset, add(offset, names)) for offset, names in zip(offsets, uninterested, strict=True)
        ]
        self._origins.note_sent(first, messages)
        self._noted.set()
        delays = [message.delay_us for message in messages]
        return delays if any(delays) else None

    def _us_until_start(self) -> int:
        if self._schedule is None:
            return 0
        return round(self._schedule.start * SECOND) - self._client.wall_us()

    def _uninterested(self, queue: str, rows: pa.RecordBatch) -> list[frozenset[str]]:
        """For each row, the subscriptions that filter it out, or ignore it as another's redriven dead letter."""
        uninterested = self._filters[queue].uninterested(rows)
        names = {subscription.source.name for subscription in self._by_queue[queue]}
        times = blocks.micros(rows["timestamp"])
        for row, addressee in addressees(rows["raw_headers"], times).items():
            if addressee.queue == self._target.queues[queue].name:
                uninterested[row] |= names - {addressee.subscription}
        return uninterested

    def _add(
        self, flow: ReplayFlow, offset: int, uninterested: frozenset[str], *, is_stored: bool, lead_us: int | None
    ) -> int:
        """Count a message in the recorded figures, and return the delay to publish it with.

        A message of the backlog has a `lead_us`, which is the time until the schedule starts.
        """
        subscriptions = [one for one in self._by_queue[flow.queue] if one.source.name not in uninterested]
        delays = []
        retry_delay_us = 0
        for subscription in subscriptions:
            source = subscription.source
            attempts = self._origins.attempts(flow.queue, source.name, flow.source_partition, offset)
            if lead_us is not None:
                attempts = due_from(attempts, self._fleet.backlog_before or 0)
            script = self._script(source, attempts)
            subscription.add(script)
            if (delay := own_delay(attempts)) is not None:
                delays.append(delay)
            if is_stored:  # The task's earlier attempt may have nacked it.
                retry_delay_us = max(retry_delay_us, *(step.retry_delay for step in script))
        # In a subscription that began later, a message was due later. The shortest delay is its own.
        delay_us = self._delay_in_target(flow.queue, min(delays, default=0), lead_us or 0)
        for subscription in subscriptions:
            subscription.slots.expect_at(self._client.wall_us() + max(delay_us, retry_delay_us))
        return delay_us

    def _delay_in_target(self, queue: str, recorded_us: int, lead_us: int) -> int:
        target = self._target.queues[queue].config
        orderings = (self._recording.queues[queue].config.get("ordering"), target.get("ordering"))
        if "timestamp" in orderings:
            # Such a queue has no delays. What the recording shows is its reorder window.
            return max(lead_us, 0)
        delay_us = max(lead_us + scaled(recorded_us, self._fleet.speed), 0)
        # A delay of 0 would select the queue's delay, which the recorded one already includes.
        return max(delay_us, 1) if target.get("delay_us") else delay_us

    def stored(self, first: NumberedMessage, offsets: range) -> None:
        if self._by_queue[first.flow.queue]:
            self._origins.note_stored(first, offsets)
            self._noted.set()

    # --- What the slots call -------------------------------------------------------------------

    async def _find_job(self, source: RecordedSubscription, message: Message) -> ScriptedMessage:
        """Look up a delivered message's script. Raises InvalidArgument if this replay has not published it."""
        numbered = await self._find_number(source.queue, message)
        while (sent := self._origins.sent(numbered)) is None:
            if self._published.is_set():
                raise _foreign(message)
            await self._next_note()
        attempts = self._origins.attempts(source.queue, source.name, numbered.flow.source_partition, sent.offset)
        return ScriptedMessage(self._script(source, attempts), sent.delay_us)

    async def _find_number(self, queue: str, message: Message) -> NumberedMessage:
        look_up = partial(self._origins.numbered, queue, message.partition, message.offset)
        if (numbered := look_up()) is not None:
            return numbered
        with suppress(TimeoutError):
            async with asyncio.timeout(_ACKNOWLEDGEMENT_SECONDS):
                while look_up() is None and not self._published.is_set():
                    await self._next_note()
        if look_up() is None:
            await self._read_headers(queue, message)
        if (numbered := look_up()) is None:
            raise _foreign(message)
        return numbered

    async def _next_note(self) -> None:
        self._noted.clear()
        await self._noted.wait()

    async def _read_headers(self, queue: str, message: Message) -> None:
        """Note where the replay's batches are, for one response that begins with the message's."""
        source_partitions: Mapping[int, int] = {
            producer_id(self._target.producer_name(partition)): partition
            for partition in range(self._recording.queues[queue].partitions)
        }
        info = self._target.queues[queue]
        end = (await self._client.held(info, message.partition)).stop
        reading = self._client.raw_batches(info, message.partition, range(message.offset, end))
        async with aclosing(reading) as responses:
            response = await anext(responses, None)
        for batch in response or ():
            header = read_header(batch.data)
            if header.producer in source_partitions:
                flow = ReplayFlow(
                    queue, source_partition=source_partitions[header.producer], target_partition=message.partition
                )
                offsets = range(batch.base_offset, batch.base_offset + header.count)
                self.stored(NumberedMessage(flow, header.sequence), offsets)


def _foreign(message: Message) -> InvalidArgument:
    return InvalidArgument(
        f"queue {message.queue!r} got a message from another producer (partition {message.partition}, "
        f"offset {message.offset}), which was left unsettled; use --prefix to replay into a queue of its own"
    )


async def rehearse(
    column: str, backlog_before: int | None, recording: Recording, attempts: Iterable[bytes]
) -> int | None:
    """Do what `play` does before its first message, so that the driver can time it.

    Returns the recorded time at which the schedule starts.
    """
    MessageOrigins(attempts).close()
    if backlog_before is None:
        return await player.first_time(column, recording)
    await player.read_until(backlog_before, recording)
    return backlog_before


async def play(
    target: ReplayTarget, schedule: ReplaySchedule | None, fleet: Fleet, recording: Recording, attempts: Iterable[bytes]
) -> ConsumerResults:
    """Publish the queues of a recording, and consume them until their subscriptions are empty."""
    with closing(MessageOrigins(attempts)) as origins:
        async with target.connection.client() as client:
            client.leave_bodies_encrypted()
            return await PlayedConsumers(client, target, recording, fleet, origins, schedule).run()
