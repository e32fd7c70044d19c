"""Tracks the queue options that apply at a publish: delay, time to live, dedup window and size limit.

A mirror, or a move between clusters, publishes old messages again, and needs the options that each had then.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Self

from raftq.base.batch import DUE, EXPIRE, KEEPS_AGE, Batch, absolute_time
from raftq.base.limits import DEFAULT_MESSAGE_BYTES, LOG_TIME_SLEW
from raftq.base.wire import operations as ops


class PublishOptions(NamedTuple):
    """The options that affect a publish. The fields are named as in a stored configuration; 0 means none."""

    delay_us: int = 0
    message_ttl_us: int = 0
    dedup_window_us: int = 0
    max_message_bytes: int = DEFAULT_MESSAGE_BYTES

    @classmethod
    def of(cls, config: Mapping[str, Any]) -> Self:
        return cls(**{name: config[name] for name in cls._fields if name in config})

    def admitting(self, *others: "PublishOptions") -> Self:
        """These options, relaxed so that messages published under `others` are copied unharmed."""
        every: list[PublishOptions] = [self, *others]
        lifetimes = [each.message_ttl_us for each in every]
        return self._replace(
            message_ttl_us=max(lifetimes) if all(lifetimes) else 0,
            dedup_window_us=self.dedup_window_us or max((each.dedup_window_us for each in others), default=0),
            max_message_bytes=max(each.max_message_bytes for each in every),
        )

    def due(self, batch: Batch, appended: int, part: slice) -> list[int] | None:
        """When each message becomes ready, with 0 for at once. None if all are 0."""
        delay = batch.header.delay or self.delay_us
        if not (delay or batch.header.flags & DUE):
            return None
        return [absolute_time(each or delay, appended) for each in batch.due[part]]

    def expiry(self, batch: Batch, appended: int, part: slice) -> list[int] | None:
        """When each message expires, with 0 for never. None if all are 0."""
        own = 0 if batch.header.ttl == KEEPS_AGE else batch.header.ttl
        ttl = min(filter(None, (own, self.message_ttl_us)), default=0)
        if not (ttl or batch.header.flags & EXPIRE):
            return None
        return [
            min((absolute_time(value, appended) for value in (each, ttl) if value), default=0)
            for each in batch.expire[part]
        ]


class OptionHistory(NamedTuple):
    """The options of one partition by offset."""

    current: PublishOptions
    earlier: Sequence[tuple[int, PublishOptions | None]] = ()
    """Oldest first, each with the offset where it ends. None is unknown."""
    lead: Sequence[int] = (0, 0)
    """A log time that was ahead of the wall clock, and what the wall clock showed then."""

    @classmethod
    def read(cls, page: ops.Unsettled) -> Self:
        """Build the history from a response to `unsettled`."""
        return cls(
            PublishOptions(*page["options"]),
            [(stop, PublishOptions(*each) if each else None) for stop, each in page["earlier_options"]],
            page["lead"],
        )

    def wall_time(self, log_time: int) -> int:
        """Convert a log time to wall-clock time.

        Delays and lifetimes count from a log time, which can run ahead and means nothing to another cluster.
        """
        ahead, wall = self.lead
        elapsed = log_time - ahead
        return min(log_time, wall + elapsed + max(elapsed, 0) // (LOG_TIME_SLEW - 1))

    def known_at(self, offset: int) -> PublishOptions | None:
        return next((each for stop, each in self.earlier if offset < stop), self.current)

    def at(self, offset: int) -> PublishOptions:
        """Return the options of the message at `offset`. The current options stand in for unknown ones."""
        return self.known_at(offset) or self.current

    def since(self, offset: int) -> list[PublishOptions]:
        """Return all options that apply to some message from `offset` on."""
        earlier = [each or self.current for stop, each in self.earlier if offset < stop]
        return [*earlier, self.current]

    def assuming(self, options: PublishOptions, *, below: int | None = None) -> Self:
        """Return a history with `options` for the unknown offsets, or for those of them `below` an offset."""
        periods: list[tuple[int, PublishOptions | None]] = []
        for stop, each in self.earlier:
            if each is None:
                periods.append((stop if below is None else min(stop, below), options))
            periods.append((stop, each))
        return self._replace(earlier=periods)
