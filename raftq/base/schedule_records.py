"""What a cluster remembers of a schedule of recurring messages. Nodes store it, workers change it and tools show it.

A tick is one scheduled time. Times are microseconds since 1970, by the cluster's clock.
"""

from typing import Annotated, Final

from msgspec import Meta, Struct

RECORD_BYTES_MAX: Final = 8_192

_Number = Annotated[int, Meta(ge=0, le=1 << 62)]


class Tick(Struct, frozen=True, array_like=True):
    """A tick that is about to be sent to `queue`, or has been."""

    due_at: _Number
    queue: str
    claimed_at: _Number
    """It was not sent before this, so the queue knows its dedup id for a `dedup_window` from then."""
    queue_end: _Number | None = None
    """The sum of the queue's next offsets at the claim, if known. While that stays, the tick is not there."""
    is_sent: bool = False
    position: tuple[_Number, _Number] | None = None
    """Its partition and offset, if it is sent and they are known."""
    has_succeeded: bool | None = None
    """Whether it was acknowledged; None until it has ended. The queue itself soon forgets that."""


class ScheduleRecord(Struct, frozen=True, array_like=True):
    """One schedule, as the worker that started last has declared it."""

    key: str
    """The queue and the name; see `key_of`."""
    application: str | None = None
    """The prefix of the application that declares it; None for a plain `Schedule`."""
    task: str = ""
    cron: str | None = None
    every_us: _Number = 0
    timezone: str | Annotated[int, Meta(gt=-86_400, lt=86_400)] | None = None
    """A name, or a fixed offset in seconds."""
    since: _Number = 0
    """No tick up to this time may be sent any more."""
    tick: Tick | None = None
    skipped: tuple[_Number, _Number] | None = None
    """The first and the last tick of the latest gap."""
    removed_at: _Number = 0
    """When a worker of its application has started without it."""
    revision: _Number = 0
    """Set by the cluster at each change; 0 if it is not stored."""

    @property
    def queue(self) -> str:
        return queue_of(self.key)

    @property
    def name(self) -> str:
        return self.key.partition(" ")[2]

    @property
    def times(self) -> tuple[object, ...]:
        return self.cron, self.every_us, self.timezone

    @property
    def done_until(self) -> int:
        """Every tick up to this time is sent or skipped, or older than the schedule."""
        sent = 0 if self.tick is None else self.tick.due_at - (not self.tick.is_sent)
        return max(self.since, sent, self.skipped[1] if self.skipped else 0)

    def is_same_schedule(self, other: "ScheduleRecord") -> bool:
        """Whether a record of another queue is this schedule, before or after a move.

        One that does something else is another program's. Sharing a record would cost both some of their ticks.
        A plain `Schedule` names neither an application nor a task, so nothing shows that it does the same.
        """
        if self.application is None:
            return False
        has_same_name = self.name == other.name and self.application == other.application
        return has_same_name and self.task == other.task and self.times == other.times


def key_of(queue: str, name: str) -> str:
    return f"{queue} {name}"


def queue_of(key: str) -> str:
    return key.partition(" ")[0]
