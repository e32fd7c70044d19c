"""Sends the messages of a worker's schedules when they are due, on the client's thread.

A tick is one scheduled time. Every worker sends every tick, with a dedup id, so the queue delivers it once.
`schedule_records.py` covers what the queue cannot: a new schedule, another queue, and ticks beyond its dedup window.

1. A tick is sent when it is due and not ahead, so nothing of a removed or changed schedule waits in
   the queue.
2. Before each send, the worker reads the queue's options and its cluster's time. So neither a wrong
   clock, a pause nor a shortened window makes it send a tick whose id the queue has forgotten.
3. On a federated queue, a tick's id or key selects its part, and only that part can tell whether it was sent. So a tick
   never goes to another. Each range of ids has a loop of its own, or one part's outage would stop all ticks.
4. Before each send, the worker warns if the header filter of its own subscription would drop the tick.

`PendingTicks` decides which tick is sent next, including catch-up after a start. Times are microseconds since 1970.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from raftq import AsyncClient, AsyncFederatedClient, FederatedQueue, QueueSummary
from raftq.base.backoff import Backoff
from raftq.base.env.clock import mocked_offset
from raftq.base.filters import FilterValue, Matcher, describe_filter
from raftq.base.limits import DEFAULT_MESSAGE_BYTES, SECOND
from raftq.base.reserved_names import SCHEDULE_HEADER, SCHEDULED_AT_HEADER
from raftq.base.schedule_records import Tick
from raftq.base.task_groups import together
from raftq.base.text.display import escape
from raftq.base.text.shell_commands import queue_command
from raftq.base.wire import operations as ops
from raftq.client.internal.client_state import keyring_of, outside_of
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.external_deliveries import Reconnector
from raftq.client.internal.setting_checks import ClientOptions
from raftq.errors import InvalidArgument, QueueFull, RaftqError, Timeout
from raftq.federation.internal.part_requests import call_any_part, key_ranges, on_available_parts
from raftq.federation.internal.worker_client import ClusterOptions
from raftq.worker.grants import check_may_send
from raftq.worker.past_ticks import PastTicks
from raftq.worker.schedule import Schedule
from raftq.worker.schedule_records import IN_FLIGHT_US, SEND_SECONDS, TickLedger
from raftq.worker.worker_log import log

_RETRY_US_MIN: Final = 60 * SECOND
"""Even with a `catch_up` of 0, a tick outlasts a failover."""
_RANGES_MAX: Final = 1_000

_CHECK_US: Final = 30 * SECOND
"""A long wait reads the cluster's time this often, in case a clock has stepped."""

_RETRY_SECONDS: Final = Backoff(first=0.1, limit=5.0)
_LOG_EVERY_US: Final = 60 * SECOND
_WRONG_CLOCK_US: Final = 10 * SECOND


def first_start(schedule: Schedule, now: int, done_until: int | None) -> int:
    """Return the time after which a starting worker sends ticks: of those that are missed, at most the latest.

    Without the `done_until` of a record, only the queue's dedup window keeps that tick from being repeated.
    """
    latest = schedule.timing.latest_tick(now)
    has_limit = schedule.limits_catch_up or done_until is None
    is_too_old = has_limit and now - latest >= schedule.catch_up_us
    return max(latest if is_too_old else latest - 1, done_until or 0)


class PendingTicks:
    """The ticks after `start` that one worker has yet to send.

    It keeps ranges of sent ticks instead of the latest one, because its clock may step. After a step
    back it repeats nothing, and after a step forward that is undone it continues where it was.
    Only if the clock steps across hundreds of gaps can it reach a range that has been forgotten.

    `is_own` selects some of the schedule's ticks. It must select one sooner or later.
    """

    def __init__(self, schedule: Schedule, start: int, is_own: Callable[[int], bool] = lambda _tick: True) -> None:
        self.awaited: int | None = None
        """The tick that the sender has last announced, until it is sent."""
        self.has_record = False
        """Whether the cluster can tell if a tick of any age was sent."""
        self._schedule = schedule
        self.is_own = is_own
        self._age_max = max(schedule.catch_up_us, _RETRY_US_MIN)
        self._sent: list[tuple[int, int]] = []
        """The first and last tick of each range, in order."""
        self._start = self._origin = start
        """Only later ticks are sent. After the clock has stepped back before `_origin`, this follows the clock."""

    def _after(self, time: int) -> int:
        tick = self._schedule.tick_after(time)
        while not self.is_own(tick):
            tick = self._schedule.tick_after(tick)
        return tick

    def given_up_until(self, now: int) -> int:
        """The time up to which this worker sends no tick any more."""
        self._start = min(self._start, now) if now < self._origin else self._origin
        too_old = now - self._age_max
        if self.has_record and not self._schedule.limits_catch_up:
            too_old = min(too_old, self._schedule.timing.latest_tick(now) - 1)
        return max(self._start, too_old)

    def next(self, now: int) -> int:
        """The oldest tick that is still to be sent. It may be in the future."""
        tick = self._after(self.given_up_until(now))
        for first, last in self._sent:
            if first <= tick <= last:
                tick = self._after(last)
        return tick

    def sent(self, tick: int) -> None:
        self.awaited = None
        at = bisect_left(self._sent, (tick, tick))
        if at and self._after(self._sent[at - 1][1]) == tick:
            self._sent[at - 1] = self._sent[at - 1][0], tick
        else:
            self._sent.insert(at, (tick, tick))
        if len(self._sent) > _RANGES_MAX:
            # After a step back, the earliest range may be the one in use.
            farthest = 0 if at > _RANGES_MAX // 2 else -1
            del self._sent[farthest]


class TickFilterWarning:
    """Checks each schedule against the subscription's filter, and warns once for each filter.

    `wanted` is the text of the worker's own `filter`, with which it creates a missing subscription.
    """

    def __init__(self, queues: Sequence[str], subscription: str, wanted: str) -> None:
        self._queues = queues
        self._subscription = subscription
        self._wanted = wanted
        self._checked: dict[tuple[str, str], str] = {}
        """By queue and schedule, the last filter that was checked, so that each warning comes once."""

    def check(self, schedule: Schedule, headers: Mapping[str, FilterValue], filters: Mapping[str, str]) -> None:
        """Compare a tick's headers with the filter. `filters` are those of its queue, by subscription."""
        text = filters.get(self._subscription, self._wanted)
        identity = schedule.queue, schedule.name
        if schedule.queue not in self._queues or self._checked.get(identity) == text:
            return
        self._checked[identity] = text
        if not Matcher([text]).match(headers):
            log.warning(
                "this worker sends the ticks of schedule %r, but will not get them: the subscription "
                "%r has the filter %s. Give the raftq.Schedule headers that match, or another queue",
                schedule.name,
                self._subscription,
                describe_filter(text),
            )


class ScheduleSender:
    """Sends all of a worker's schedules through a client of its own. `cluster_options` selects a federation."""

    def __init__(
        self,
        schedules: Sequence[Schedule],
        url: str | None,
        options: ClientOptions,
        cluster_options: ClusterOptions | None,
        filter_warning: TickFilterWarning | None = None,
    ) -> None:
        # A message that goes to the client's `dead_letter_queue` loses its dedup id.
        own: dict[str, Any] = {**options, "timeout": SEND_SECONDS, "dead_letter_queue": None}
        self._client = (
            AsyncClient(url, **own)
            if cluster_options is None
            else AsyncFederatedClient(url, cluster_options=cluster_options, **own)
        )
        self._senders = [_TickSender(each, self._client, filter_warning) for each in schedules]

    async def open(self) -> None:
        """Wait for the cluster. Raises: RaftqError if a queue cannot take its schedule."""
        past = PastTicks(self._client)
        await together(each.open(past) for each in self._senders)

    async def run(self) -> None:
        """Send until it is cancelled. Errors are only logged, because the handlers can still work."""
        await together(each.run(only_due=False) for each in self._senders)

    async def send_due(self) -> list[RaftqError]:
        """Send the ticks that are due, through any outage. Returns the errors of queues that refuse theirs."""
        refusals = await together(each.run(only_due=True) for each in self._senders)
        return [each for each in refusals if each is not None]

    async def close(self) -> None:
        """A send in flight is not awaited, so that an outage does not hold up a shutdown."""
        await self._client.close(flush=False)


class _TickSender:
    """Sends the ticks of one schedule, by the cluster's clock."""

    def __init__(
        self,
        schedule: Schedule,
        client: AsyncClient | AsyncFederatedClient,
        filter_warning: TickFilterWarning | None,
    ) -> None:
        self._filter_warning = filter_warning
        self._schedule = schedule
        self._client = client
        self._outside = outside_of(client)
        self._clock = self._outside.clock
        self._started_at = self._clock.monotonic()
        self._log_at: int = self._started_at
        self._offset_us = 0
        """How far the cluster's clock is ahead of this machine's."""
        self._highest_us: int | None = None
        """The most that the cluster's clock has been ahead of the monotonic one."""
        self._ranges: list[Callable[[bytes], bool]] = [lambda _id: True]
        """The ranges of dedup ids among which the ticks are divided. A schedule's `key` puts all in one."""
        self._has_logged_next_run = False
        self._ledger = TickLedger(schedule, client, self._now)
        self._start = 0
        """Only later ticks are sent."""

    async def open(self, past: PastTicks) -> None:
        async def check() -> None:
            queue = await self._check_queue()
            await self._check_parts()
            if not self._schedule.key:
                self._ranges = await key_ranges(self._client, self._schedule.queue)
            await self._describe()
            started_at = self._now() - (self._clock.monotonic() - self._started_at)
            if queue.config.get("encrypted") and self._schedule.task:
                self._schedule.task = self._schedule.name  # Like a tick's headers, the record is not encrypted.
            done_until = await self._ledger.open(started_at, past, window_us=queue.config["dedup_window_us"])
            self._start = first_start(self._schedule, started_at, done_until)

        try:
            await Reconnector(self._outside, self._schedule.queue, enabled=True).run(check)
        except RaftqError as error:
            raise self._named(error) from error

    async def _check_parts(self) -> None:
        """Check each cluster of a federated queue: each has its own users and options, and a tick may go to any."""
        queue = self._schedule.queue

        async def check(member: BaseClient[Any]) -> None:
            _check_fit(self._schedule, await member.get_queue(queue))
            await check_may_send(member, queue)

        if isinstance(self._client, AsyncFederatedClient):
            await on_available_parts(self._client, queue, check)
        else:
            await check_may_send(self._client, queue)

    async def _describe(self) -> ops.Described:
        """Return the raw description of the queue, and follow the cluster's time, which it has."""
        queue, asked_at = self._schedule.queue, self._clock.wall()
        described = await call_any_part(self._client, queue, ops.DESCRIBE_QUEUE(name=queue))
        self._follow_clock(described, asked_at)
        return described

    def _named(self, error: RaftqError) -> RaftqError:
        return type(error)(f"schedule {self._schedule.name!r}: {error}")

    async def run(self, *, only_due: bool) -> RaftqError | None:
        """Keep sending ticks. With `only_due`, return None once none is due, or else the queue's refusal."""
        refusals = await together(self._run_range(each, only_due=only_due) for each in self._ranges)
        return next((each for each in refusals if each is not None), None)

    async def _run_range(self, has_id: Callable[[bytes], bool], *, only_due: bool) -> RaftqError | None:
        def is_own(tick: int) -> bool:
            return has_id(self._schedule.dedup_id(tick).encode())

        ticks, pause = PendingTicks(self._schedule, self._start, is_own), 0.0
        while True:
            try:
                queue = await self._check_queue()
                described = await self._describe()
                self._check_filter(described)
                ticks.has_record = self._ledger.has_record
                await self._ledger.update(ticks.given_up_until(self._now()))
                if (tick := self._next(ticks)) <= self._now():
                    await self._send_once(tick, queue, described)
                    ticks.sent(tick)
            except RaftqError as error:
                is_refusal = isinstance(error, QueueFull) or not error.retriable
                if only_due and is_refusal:
                    return self._named(error)
                self._log_failure(error)
                await asyncio.sleep(pause := _RETRY_SECONDS.after(pause))
            else:
                pause = 0.0
                wait_us = self._next(ticks) - self._now()
                if only_due and wait_us > 0:
                    return None
                await asyncio.sleep(min(wait_us, _CHECK_US) / SECOND)

    async def _send_once(self, tick: int, queue: QueueSummary, described: ops.Described) -> None:
        window_us = queue.config["dedup_window_us"]
        if self._schedule.require_encryption is not None:
            self._schedule.require_encryption(queue)
        if self._now() - tick <= window_us - IN_FLIGHT_US:
            self._check_age(tick, window_us)
        is_whole = isinstance(self._client, AsyncClient) and not described.get("next")
        end = sum(each["next_offset"] for each in described["partitions"]) if is_whole else None
        if claim := await self._ledger.claim(Tick(tick, self._schedule.queue, tick, end), window_us=window_us):
            self._check_age(claim.claimed_at, window_us)
            await self._ledger.confirm(claim, await self._send(tick))

    def _now(self) -> int:
        return self._clock.wall() + self._offset_us

    async def _check_queue(self) -> QueueSummary:
        """Check that the queue still suits the schedule, and return it."""
        queue = await self._client.get_queue(self._schedule.queue)
        if self._schedule.adapt_to is not None:
            self._schedule.adapt_to(queue)
        _check_fit(self._schedule, queue)
        if self._schedule.require_encryption is not None and isinstance(self._client, AsyncClient):
            keyring_of(self._client).expect(queue.name, is_encrypted=bool(queue.config.get("encrypted")))
        return queue

    def _check_age(self, claimed_at: int, window_us: int) -> None:
        """Refuse a tick whose id may have left the dedup window: after a pause, or a step back of the cluster's clock.

        The window runs on the log's own time, which never steps back. If this machine's clock has fallen back too,
        the step was a correction, and its ticks are new.
        """
        if self._now() - claimed_at > window_us - IN_FLIGHT_US:
            raise Timeout("the worker has stood still for longer than the dedup_window")
        now: int = self._clock.wall()
        if self._highest_us is not None:
            now = min(now, self._clock.monotonic() + self._highest_us)
        if now - claimed_at > window_us - IN_FLIGHT_US:
            raise InvalidArgument(
                f"the cluster's clock has fallen back by {(now - self._now()) / SECOND:.0f} s, "
                "which is too much for the dedup_window; correct the clocks of its nodes"
            )

    def _check_filter(self, described: ops.Described) -> None:
        if self._filter_warning is not None:
            headers = self._headers(self._schedule.tick_after(self._now()))
            self._filter_warning.check(self._schedule, headers, described.get("filters", {}))

    def _follow_clock(self, described: ops.Described, asked_at: int) -> None:
        """Change the offset only as far as the reply proves it wrong, since a reply may be slow."""
        previous = self._offset_us
        statuses = described["outlooks"].values()  # One for each subscription.
        if (time := max((each["now"] for each in statuses), default=None)) is not None:
            self._offset_us = min(max(previous, time - self._clock.wall()), time - asked_at)
            ahead_us = time - self._clock.monotonic()
            self._highest_us = max(ahead_us, self._highest_us or ahead_us)
        if min(abs(self._offset_us), abs(self._offset_us - previous)) > _WRONG_CLOCK_US:
            log.warning(
                "this machine's clock differs from the cluster's by %+.0f s; schedule %r follows the cluster's",
                -self._offset_us / SECOND,
                self._schedule.name,
            )

    def _next(self, ticks: PendingTicks) -> int:
        """Return the next tick. Every worker sends every tick, so the routine ones are logged at DEBUG."""
        schedule, tick = self._schedule, ticks.next(self._now())
        is_recorded = ticks.has_record and len(self._ranges) == 1  # The ledger logs those that nobody has sent.
        if ticks.awaited is not None and ticks.awaited < tick and not is_recorded:
            missed = schedule.local_time(ticks.awaited).isoformat()
            log.warning("schedule %r skips its ticks from %s, which are too old", schedule.name, missed)
        if ticks.awaited != tick:
            ticks.awaited = tick
            due_at = schedule.local_time(tick).isoformat()
            if tick <= self._now():
                log.info("schedule %r: sending the tick of %s, unless it was sent", schedule.name, due_at)
            elif not ticks.is_own(schedule.tick_after(self._now())):
                pass  # The loop of another range has the next run.
            elif self._has_logged_next_run:
                log.debug("schedule %r: next run at %s", schedule.name, due_at)
            else:
                self._has_logged_next_run = True
                log.info("schedule %r: next run at %s", schedule.name, due_at)
        return tick

    def _log_failure(self, error: RaftqError) -> None:
        if self._clock.monotonic() >= self._log_at:
            self._log_at = self._clock.monotonic() + _LOG_EVERY_US
            report = log.warning if error.retriable else log.error
            report("schedule %r cannot send, retrying: %s", self._schedule.name, escape(str(error)))

    def _headers(self, tick: int) -> dict[str, FilterValue]:
        schedule = self._schedule
        time = schedule.local_time(tick)
        headers = {SCHEDULE_HEADER: schedule.name, SCHEDULED_AT_HEADER: time.isoformat()}
        return {**schedule.headers, **headers}

    async def _send(self, tick: int) -> object:
        schedule = self._schedule
        time = schedule.local_time(tick)
        # `send` subtracts a test's offset.
        deliver_at: float | None = (tick + mocked_offset()) / SECOND
        delay = ttl = None
        if schedule.expires_us is not None:
            ttl = (tick + schedule.expires_us - self._now()) / SECOND
            if ttl <= 0:
                log.info("schedule %r: the tick of %s has expired", schedule.name, time.isoformat())
                # The queue's `on_expiry` applies. The delay keeps it from being ready meanwhile.
                delay = ttl = 1 / SECOND
                deliver_at = None
        dedup_id = schedule.dedup_id(tick)
        return await self._client.send(
            schedule.queue,
            schedule.body,
            key=schedule.key or (dedup_id.encode() if schedule.has_key_per_tick else None),
            headers=self._headers(tick),
            priority=schedule.priority,
            timestamp=time,
            delay=delay,
            deliver_at=deliver_at,
            ttl=ttl,
            dedup_id=dedup_id,
            acks="quorum",
        )


def _check_fit(schedule: Schedule, queue: QueueSummary) -> None:
    if problem := schedule_problem(schedule, queue):
        raise InvalidArgument(f"queue {queue.name!r} {problem}")


def schedule_problem(schedule: Schedule, queue: QueueSummary) -> str | None:
    """Why the queue would refuse a tick, or might deliver it twice."""
    needed = schedule.min_dedup_window
    if (window := queue.config.get("dedup_window_us", 0) / SECOND) < needed:
        return (
            f"has a dedup_window of {window:g} s, and needs at least {needed} s: more than catch_up "
            f"plus 5 minutes for clocks and retries. Run "
            f"`{queue_command('update', queue.name, '--dedup-window', str(max(needed, 86_400)) + 's')}`, "
            "or lower catch_up"
        )
    if isinstance(queue, FederatedQueue) and queue.prefer == "availability":
        return 'has prefer="availability", so an outage may duplicate a tick; use a queue with prefer="order"'
    if queue.options.get("ordering") == "timestamp":
        return 'has ordering="timestamp", which accepts no deliver_at; use another queue'
    if schedule.priority and queue.config.get("priorities", 1) == 1:
        return "has no priorities; remove the schedule's priority"
    if len(schedule.body) > (queue.config.get("max_message_bytes") or DEFAULT_MESSAGE_BYTES):
        return "has a max_message_bytes below the size of the body; raise it"
    return None
