"""The public `Schedule`: when a recurring message is due, and what it contains."""

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, tzinfo
from typing import Any, Final

from raftq import QueueSummary
from raftq.base.limits import DEDUP_US_MAX, SECOND
from raftq.base.schedule_records import ScheduleRecord, key_of
from raftq.base.text.parsing import Duration, duration_us, shown
from raftq.base.wire.names import check_queue_name
from raftq.client.internal.own_sends import check_send
from raftq.errors import InvalidArgument
from raftq.worker.timing import Timing, micros_of

TOLERANCE_US: Final = 300 * SECOND
"""What a `dedup_window` needs beyond `catch_up`: a minute of retries, a minute for a send in flight,
and three minutes for differences between clocks.
"""

_RETRY_SECONDS: Final = 3_600.0


class Schedule:
    """A recurring message for `Worker(schedules=...)`: `raftq.Schedule("sweep", every="5m", queue="jobs")`.

    A tick is one scheduled time. Every worker that has the schedule sends each tick, and the queue delivers
    it once. The message's `timestamp` is the time of its tick. The header `raftq-schedule` has the name,
    and `raftq-scheduled-at` that time in ISO 8601.

    When daylight saving time begins or ends, a fixed time fires once: at 03:00 if 02:30 is skipped, and at the
    first 02:30 if it repeats. If the minute or hour starts with `*`, it fires whenever the local time matches.

    A changed or removed schedule runs until its last worker stops, and a tick that the old and the new one
    share is delivered once.
    A schedule's name and times are not encrypted.

    Args:
        name: The cluster remembers the last tick by it and `queue`. A new name or queue runs no earlier tick.
        queue: The queue to send to. Its `dedup_window` must be at least `min_dedup_window`.
        cron: Five fields as in a crontab, or six with the seconds first.
        every: In place of `cron`: seconds between ticks, at least 0.1, counted from 1970 in UTC.
        timezone: The zone of `cron`, such as "Europe/Paris". None means UTC.
        body: The message body.
        key: The message key. It selects the partition, so all workers must agree on it.
        headers: More headers for the message.
        priority: As for `send`.
        catch_up: A missed tick is skipped once it is this many seconds old. With None, the latest one is sent
            however old it is. A running worker retries each tick for this long, but at least for a minute,
            and with None for an hour.

    Attributes:
        min_dedup_window: The shortest `dedup_window` that `queue` may have, in whole seconds. It
            exceeds `catch_up`, or else an hour, plus five minutes. A queue with several schedules needs the largest.

    Raises:
        InvalidArgument: An argument is not valid.
    """

    def __init__(
        self,
        name: str,
        *,
        queue: str,
        cron: str | None = None,
        every: Duration | None = None,
        timezone: str | tzinfo | None = None,
        body: bytes = b"",
        key: bytes | None = None,
        headers: Mapping[str, Any] | None = None,
        priority: int = 0,
        catch_up: Duration | None = None,
    ) -> None:
        if not isinstance(name, str) or not name or not name.isprintable():
            raise InvalidArgument(f"a schedule's name is printable text, not {shown(name)}")
        self.name, self.queue, self.body, self.key, self.priority = name, queue, body, key, priority
        try:
            check_queue_name(queue)
            self.headers = _message_headers(body, key, headers, priority)
            self.timing = Timing(cron, every, timezone)
            longest_us = DEDUP_US_MAX - TOLERANCE_US - SECOND
            self.catch_up_us = duration_us(
                _RETRY_SECONDS if catch_up is None else catch_up, "catch_up", high_us=longest_us
            )
        except InvalidArgument as error:
            raise type(error)(f"schedule {name!r}: {error}") from None
        self.min_dedup_window = (self.catch_up_us + TOLERANCE_US) // SECOND + 1
        self.limits_catch_up = catch_up is not None
        self.application: str | None = None
        """Internal: the prefix of the application whose `task` this schedule runs."""
        self.task = ""
        self.has_key_per_tick = False
        """Internal: without `key`, a tick's dedup id is also its key, and selects the same partition."""
        self.expires_us: int | None = None
        """Internal: a tick's time to live, from when it is due."""
        self.adapt_to: Callable[[QueueSummary], None] | None = None
        """Internal: gets the queue before each tick, and may set `priority` and `has_key_per_tick`."""
        self.require_encryption: Callable[[QueueSummary], None] | None = None
        """Internal: gets the queue of a due tick, and refuses a plain one in place of the client's keys."""

    def __repr__(self) -> str:
        return f"<Schedule {self.name!r} for queue {self.queue!r}>"

    def next_tick(self, after: datetime) -> datetime:
        """The first tick that is later than `after`, an aware `datetime`, in the schedule's zone."""
        if not isinstance(after, datetime) or after.utcoffset() is None:
            raise InvalidArgument(f"after is a datetime with a time zone, not {shown(after)}")
        return self.local_time(self.tick_after(micros_of(after)))

    @property
    def declared(self) -> ScheduleRecord:
        """Internal: the schedule's record, without its history."""
        timing = self.timing
        key = key_of(self.queue, self.name)
        return ScheduleRecord(key, self.application, self.task, timing.cron, timing.every_us, timing.noted_zone)

    def dedup_id(self, tick_us: int) -> str:
        """Internal: workers of different releases must agree on this text."""
        return f"{self.name}@{self.local_time(tick_us).astimezone(UTC).isoformat()}"

    def tick_after(self, time_us: int) -> int:
        """Internal: `next_tick` in microseconds since 1970."""
        return self.timing.tick_after(time_us)

    def local_time(self, time_us: int) -> datetime:
        """Internal: microseconds since 1970 as a time in the schedule's zone."""
        return self.timing.local_time(time_us)


def check_schedules(schedules: Sequence[object]) -> None:
    """Refuse anything but `Schedule` objects with distinct names. Raises: InvalidArgument."""
    names = set()
    for each in schedules:
        if not isinstance(each, Schedule):
            raise InvalidArgument(f"a schedule is a raftq.Schedule, not {shown(each)}")
        if each.name in names:
            raise InvalidArgument(f"two schedules are called {each.name!r}; rename one")
        names.add(each.name)


def _message_headers(
    body: bytes, key: bytes | None, headers: Mapping[str, Any] | None, priority: int
) -> dict[str, Any]:
    """Return a copy of the headers, after refusing now what each send would refuse."""
    if not isinstance(body, bytes):
        raise InvalidArgument(f"body is bytes, not {type(body).__name__}; encode it first")
    check_send(key=key, headers=headers, options={"priority": priority})
    return dict(headers or {})
