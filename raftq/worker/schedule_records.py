"""Reads and changes what the cluster remembers of schedules. See docs/decisions/0091-records-of-schedules.md.

A tick is one scheduled time. A worker claims it in the record, sends it with a dedup id, and then confirms it.

1. While the queue knows a tick's id, any worker may send it again. So such a tick does not wait for a record that
   cannot be reached, and workers of 0.9.0, which keep none, send each tick once too.
2. An older tick is sent only under a new claim, after a search of the queue has not found it.
3. A claimed tick goes to no other queue until its claimant has given up, because that queue would not know its id.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from raftq import AsyncClient, AsyncFederatedClient, Receipt
from raftq.base import levels
from raftq.base.limits import SECOND
from raftq.base.schedule_records import ScheduleRecord, Tick
from raftq.base.text.display import escape
from raftq.client.internal.client_state import outside_of
from raftq.client.internal.control_requests import (
    BaseClient,
    ControlRequests,
    find_schedule_record,
    list_schedule_records,
    put_schedule_record,
)
from raftq.errors import QueueNotFound, RaftqError
from raftq.federation.internal.worker_client import home_of
from raftq.worker.past_ticks import PastTicks
from raftq.worker.schedule import TOLERANCE_US, Schedule
from raftq.worker.timing import Timing
from raftq.worker.worker_log import log

SEND_SECONDS: Final = 30.0
"""The timeout of a send. A longer one could retry a tick after its id has left the window."""
IN_FLIGHT_US: Final = round(2 * SEND_SECONDS * SECOND)
"""A send that has begun this long ago cannot be stored any more."""

_REQUEST_SECONDS: Final = 5.0
_PAUSE_US: Final = 30 * SECOND
"""How long a record that was out of reach is left alone, so that it delays only one tick."""
_CLAIM_POLL_SECONDS: Final = 0.25
_REMOVED_US: Final = 7 * 86_400 * SECOND


def is_overdue(record: ScheduleRecord, now: int) -> bool:
    """Whether a tick by the record's own times is due, and neither sent nor skipped."""
    timing = Timing.of(record)
    with suppress(StopIteration):  # A cron expression can match no further date.
        return timing is not None and record.done_until < now and timing.tick_after(record.done_until) <= now
    return False


def has_vanished(record: ScheduleRecord, schedules: Sequence[Schedule]) -> bool:
    """Whether none of the schedules would continue the record."""
    return not any(each.declared.key == record.key or each.declared.is_same_schedule(record) for each in schedules)


async def mark_removed(
    client: BaseClient[Any], application: str, queues: Sequence[str], schedules: Sequence[Schedule]
) -> None:
    """Mark the application's schedules that a starting worker of these queues lacks, or forget them after a week.

    Only the tools heed the mark, so that a rollback or a second program with this prefix loses no tick.
    """
    used = {*queues, *(each.queue for each in schedules)}
    requests, now = ControlRequests(client), outside_of(client).clock.wall()
    with suppress(RaftqError):
        for record in await list_schedule_records(client):
            is_own = record.application == application and record.queue in used
            if is_own and has_vanished(record, schedules) and (await client.whoami()).may("send", record.queue):
                is_stale = 0 < record.removed_at < now - _REMOVED_US and is_overdue(record, now - _REMOVED_US)
                removed_at = record.removed_at if record.removed_at >= record.done_until else now
                await put_schedule_record(requests, record, replace(record, removed_at=removed_at), forget=is_stale)


class TickLedger:
    """One worker's access to the record of one schedule. `now` reads the cluster's clock."""

    def __init__(self, schedule: Schedule, client: AsyncClient | AsyncFederatedClient, now: Callable[[], int]) -> None:
        self.has_record = False
        """False below feature level 10, and for a user who may not send in the home cluster of a federation."""
        self._schedule = schedule
        self._client = client
        self._now = now
        self._home = client if isinstance(client, AsyncClient) else home_of(client)
        self._requests = ControlRequests(self._home, _REQUEST_SECONDS)
        self._since = 0
        self._sent: Tick | None = None
        """The newest tick that is known to be sent. Each change brings a record up to it."""
        self._paused = range(0)
        self._has_warned = False

    async def open(self, started_at: int, past: PastTicks, *, window_us: int) -> int | None:
        """Declare the schedule, and return the record's `done_until`; None without one. Raises: RaftqError."""
        schedule = self._schedule
        self._since = started_at
        if not await self._may_have_record():
            return None
        record, noted_at = await self._read(), 0
        if record is None or is_overdue(record, started_at):
            self._sent = await past.newest(schedule, self._now())
            noted_at = await past.noted_at(schedule) or 0
            if noted_at and not (record or self._sent):  # Below feature level 10, later ticks have left no note.
                noted_at = max(noted_at, started_at - window_us + IN_FLIGHT_US)
            self._since = noted_at or (self._sent.due_at if self._sent else started_at)

        def declare(record: ScheduleRecord) -> ScheduleRecord:
            since = max(record.since, noted_at)
            # With other times, a tick from before the change runs only in place of a missed one.
            if record.times != schedule.declared.times and not is_overdue(replace(record, since=since), started_at):
                since = max(since, started_at)
            history = {"tick": record.tick, "skipped": record.skipped, "revision": record.revision}
            return replace(schedule.declared, since=since, **history)

        record = await self._change(declare)
        self._since, self.has_record = record.since, True
        return record.done_until

    async def update(self, given_up_until: int) -> None:
        """Record the ticks up to this time that nobody has sent as skipped, and the outcome of the last one."""

        async def update() -> None:
            self.has_record = self.has_record or await self._may_have_record()
            if self.has_record:
                record = await self._change(partial(self._with_gap, given_up_until))
                await self._note_outcome(record.tick)

        await self._if_reachable(update)

    async def claim(self, tick: Tick, *, window_us: int) -> Tick | None:
        """Return the claim under which the tick may be sent, or None if it must not be. Raises: RaftqError."""
        claim: Tick | None = tick

        async def take() -> None:
            nonlocal claim
            claim = await self._claim(tick, window_us)

        if self._now() - tick.due_at > window_us - IN_FLIGHT_US:
            return await self._claim(tick, window_us) if self.has_record else None
        if self.has_record:
            await self._if_reachable(take)
        return claim

    async def confirm(self, claim: Tick, receipt: object) -> None:
        """Record that the tick is sent. If that fails, the next change does it."""
        position = (receipt.partition, receipt.offset) if isinstance(receipt, Receipt) else None
        self._note_sent(replace(claim, is_sent=True, position=position))
        if self.has_record:
            await self._if_reachable(partial(self._change, lambda record: record))

    async def _claim(self, tick: Tick, window_us: int) -> Tick | None:
        while True:
            record = await self._change(lambda record: record)
            last, now = record.tick, self._now()
            known_from = now - window_us + IN_FLIGHT_US
            if tick.due_at <= record.since:
                return None
            if last is not None and last.due_at > tick.due_at:
                return tick if last.queue == tick.queue and tick.due_at >= known_from else None
            earlier = last if last is not None and last.due_at == tick.due_at else None
            if earlier is not None:
                if earlier.is_sent:
                    return None
                if earlier.queue == tick.queue and earlier.claimed_at >= known_from:
                    return earlier
                if now < earlier.claimed_at + IN_FLIGHT_US:
                    await asyncio.sleep(_CLAIM_POLL_SECONDS)
                    continue
            claim = tick
            if earlier is not None or tick.due_at < known_from:
                if found := await self._find(earlier or tick, tick.queue_end, is_claimed=earlier is not None):
                    self._note_sent(replace(found, is_sent=True))
                    await self._change(lambda record: record)
                    return None
                claim = replace(tick, claimed_at=self._now())
            elif last is not None and last.queue != tick.queue:
                claim = replace(tick, claimed_at=now)
            if await put_schedule_record(self._requests, self._schedule.declared, self._with_tick(record, claim)):
                return claim

    async def _find(self, tick: Tick, own_end: int | None, *, is_claimed: bool) -> Tick | None:
        """Return the tick if it was sent. A claim counts as sent if nothing can show that it was not."""
        schedule, past = self._schedule, PastTicks(self._client)
        if is_claimed and tick.queue == schedule.queue and own_end is not None and own_end == tick.queue_end:
            return None
        if found := await past.look_up(schedule, tick.queue, [tick.due_at]):
            return found
        scan = await past.scan(tick.queue, max(tick.due_at, tick.claimed_at - TOLERANCE_US) - SECOND)
        if (found := scan.ticks.get(schedule.name)) and found.due_at >= tick.due_at:
            return found
        if is_claimed and not scan.is_complete:
            log.warning(
                "schedule %r: a worker has stopped while it sent the tick of %s, and the queue cannot tell "
                "any more whether that has arrived; it is not sent again",
                schedule.name,
                schedule.local_time(tick.due_at).isoformat(),
            )
            return tick
        return None

    def _note_sent(self, tick: Tick) -> None:
        if self._sent is None or not tick.due_at < self._sent.due_at <= self._now() + TOLERANCE_US:
            self._sent = tick

    def _with_tick(self, record: ScheduleRecord, tick: Tick) -> ScheduleRecord:
        since, skipped = record.since, record.skipped
        if record.tick is not None and record.tick.queue != tick.queue:
            since = max(since, min(record.tick.due_at, tick.due_at - 1))
        # A worker that has run all along retries ticks that a starting one has given up.
        if skipped and skipped[1] >= tick.due_at:
            before = self._schedule.timing.latest_tick(tick.due_at - 1)
            skipped = (skipped[0], before) if skipped[0] <= before else None
        return replace(record, since=since, tick=tick, skipped=skipped)

    def _with_gap(self, until: int, record: ScheduleRecord) -> ScheduleRecord:
        timing = self._schedule.timing
        first = timing.tick_after(record.done_until)
        if first > until or record.times != self._schedule.declared.times:
            return record
        if record.skipped and record.skipped[1] == record.done_until:
            first = record.skipped[0]
        return replace(record, skipped=(first, timing.latest_tick(until)))

    async def _note_outcome(self, tick: Tick | None) -> None:
        if tick is None or tick.position is None or tick.has_succeeded is not None:
            return
        if tick.queue != self._schedule.queue or not self._schedule.task or not isinstance(self._client, AsyncClient):
            return
        [status] = await self._client.message_status(tick.queue, [tick.position])
        if status.state in {"acked", "discarded", "unknown"}:
            ended = replace(tick, has_succeeded=status.state == "acked")
            await self._change(lambda record: replace(record, tick=ended) if record.tick == tick else record)

    async def _change(self, change: Callable[[ScheduleRecord], ScheduleRecord]) -> ScheduleRecord:
        """Apply a change by compare-and-set, and return the record as it is stored."""
        schedule = self._schedule
        stored = await self._read()
        while (record := change(self._up_to_date(stored))) != stored:
            is_stored = await put_schedule_record(self._requests, schedule.declared, record)
            if is_stored and record.skipped and record.skipped[1] > (stored.done_until if stored else 0):
                first, last = (schedule.local_time(each).isoformat() for each in record.skipped)
                log.warning("schedule %r has skipped its ticks from %s to %s", schedule.name, first, last)
            stored = await self._read()
        return record

    def _up_to_date(self, stored: ScheduleRecord | None) -> ScheduleRecord:
        now, sent = self._now(), self._sent
        record = stored or replace(self._schedule.declared, since=self._since)
        # The cluster's clock has been ahead. The schedule must not stand still until that time has come.
        if record.done_until > now + TOLERANCE_US:
            record = replace(record, since=now - TOLERANCE_US, tick=None, skipped=None)
        if sent is None or sent.due_at > now + TOLERANCE_US:
            return record
        last = record.tick
        is_newer = last is None or (last.due_at, last.is_sent) < (sent.due_at, True)
        return self._with_tick(record, sent) if is_newer else record

    async def _read(self) -> ScheduleRecord | None:
        return await find_schedule_record(self._requests, self._schedule.declared)

    async def _may_have_record(self) -> bool:
        if not await self._requests.applies(levels.SCHEDULES):
            return False
        user = await self._home.whoami()
        if not user.may("send", self._schedule.queue):
            self._warn(f"user {user.name!r} may not send to its queue in the federation's home cluster")
        return user.may("send", self._schedule.queue)

    async def _if_reachable(self, work: Callable[[], Awaitable[object]]) -> None:
        """Do the work, unless the record is out of reach (rule 1)."""
        if self._now() in self._paused:
            return
        try:
            with suppress(QueueNotFound):  # The send reports it.
                await work()
        except RaftqError as error:
            self._paused = range(self._now(), self._now() + _PAUSE_US)
            if not error.retriable:
                self._warn(str(error))

    def _warn(self, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "the cluster does not remember the ticks of schedule %r: %s", self._schedule.name, escape(reason)
            )
