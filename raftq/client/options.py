"""Declares and validates the options of sends and of queues, and converts their times to microseconds.

Durations are seconds, a `timedelta` or text like "30s". Timestamps are seconds since 1970, or an
aware `datetime`.
"""

from collections.abc import Callable, Mapping, MutableSequence, MutableSet, Sequence
from datetime import datetime, timedelta
from functools import lru_cache
from inspect import cleandoc
from math import isfinite
from typing import Any, Final, Literal, NamedTuple, TypedDict, TypeVar, cast

from raftq.base.env.clock import mocked_offset
from raftq.base.limits import DELAY_US_MAX, OFFSET_MAX, VISIBILITY_US_MAX
from raftq.base.queue_options import OPTIONS, options_of
from raftq.base.reserved_names import OwnLabels, check_user_labels, user_labels
from raftq.base.text.parsing import (
    Duration,
    Moment,
    Size,
    check_names,
    duration_us,
    normalize_choice,
    parse_choice,
    parse_duration,
    parse_size,
    parse_timestamp_us,
    shown,
    text_bytes,
)
from raftq.base.text.quantities import counted
from raftq.base.text.rates import Rate, parse_rate
from raftq.base.wire import operations as ops
from raftq.base.wire.requests import ACKS_NAMES, ACKS_QUEUE
from raftq.client.environment import SECOND_US
from raftq.errors import InvalidArgument

Start = Literal["earliest", "latest"] | int | float | datetime
"""A start position: an int is an offset; a datetime, or a float of seconds since 1970, is a time."""

SeekTarget = Start | timedelta | str
"""Where to seek: a `Start`, an age as a `timedelta`, or text such as "1d", "2030-12-24T18:00Z" or "0/17"."""

PRIORITY_MAX: Final = 255

_REFUSABLE: Final = ("delay", "deliver_at", "priority", "dedup_id")
"""Options that a queue may refuse, depending on its configuration."""

Argument = TypeVar("Argument")

_DEPTH_MAX: Final = 3
"""No valid argument is nested deeper than a filter among keyword arguments. An invalid one may contain itself."""


class MessageExtras(NamedTuple):
    """One message's own options. Times are in microseconds, and 0 means none."""

    time: int = 0
    due: int = 0
    priority: int = 0
    dedup: bytes | None = None


PLAIN: Final = MessageExtras()


class SharedOptions(NamedTuple):
    """The options that all messages of a batch share."""

    delay_us: int = 0
    ttl_us: int = 0
    acks: int = ACKS_QUEUE
    """The acknowledgement mode."""
    refusable: tuple[str, ...] = ()
    """The options in use that the queue may refuse. It refuses whole batches, so these are batched
    apart.
    """


NOTHING: Final = SharedOptions()


class MessageOptions(TypedDict, total=False):
    """Keyword options of `send` and `submit`. None means the default.

    Attributes:
        delay: Seconds until delivery, up to ten years. None or 0 uses the queue's delay.
        deliver_at: The delivery time, as an aware `datetime` or seconds since 1970.
        ttl: Seconds from the send until the message expires, which must cover `delay`.
            The queue's `message_ttl` applies if shorter.
        priority: 0 to the queue's `priorities` - 1. Higher values are delivered first.
        dedup_id: Only the first message with this id in the queue's `dedup_window` is delivered.
        timestamp: The creation time, as an aware `datetime` or seconds since 1970; by default now.
        acks: "quorum", "leader" or "none"; by default the queue's mode. The last two can lose
            messages when a leader fails.
    """

    delay: Duration | None
    deliver_at: Moment | None
    ttl: Duration | None
    priority: int
    dedup_id: str | bytes | None
    timestamp: Moment | None
    acks: str | None


class ManyOptions(TypedDict, total=False):
    """Keyword options of `send_many`, with the meanings in `MessageOptions`.

    `delay`, `deliver_at`, `ttl`, `priority` and `timestamp` take one value or a list with one per
    message. `dedup_id` is always a list, and `acks` one value.
    """

    delay: Duration | Sequence[Duration | None] | None
    deliver_at: Moment | Sequence[Moment | None] | None
    ttl: Duration | Sequence[Duration | None] | None
    priority: int | list[int]
    dedup_id: list[str] | list[bytes] | list[str | None] | list[str | bytes | None] | None
    timestamp: Moment | Sequence[Moment | None] | None
    acks: str | None


class QueueOptions(TypedDict, total=False):
    """Keyword options of `create_queue` and `update_queue`. For a limit, None means unlimited.

    docs/reference/queue-options.md gives their units, bounds and defaults.
    """

    partitions: int
    min_partitions: int
    max_partitions: int
    partition_size: Size | None
    retain: str
    retain_seconds: Duration | None
    retain_bytes: Size | None
    audit_retention: Duration
    visibility_timeout: Duration
    max_handling_time: Duration | None
    delivery_limit: int | None
    dead_letter_queue: str | None
    message_ttl: Duration | None
    on_expiry: str
    delay: Duration
    priorities: int
    ordering: str
    reorder_window: Duration
    dedup_window: Duration
    max_message_bytes: Size
    max_messages: int | None
    max_bytes: Size | None
    overflow: str
    compression: str | None
    encrypted: bool
    backoff: Duration | None
    colocate_with: str | None
    acks: str
    dedicated: bool
    protected: bool
    semantics: str
    fair: bool
    paused: bool
    max_in_flight: int | None
    max_in_flight_per_key: int | None
    delivery_rate: Rate | None
    delivery_rate_per_key: Rate | None
    delivery_burst: int | None
    delivery_burst_per_key: int | None
    index_keys: bool
    keep_last: int | None
    forget_keys: bool
    max_backoff: Duration | None
    implicit_limit: bool
    expires_after: Duration | None
    labels: Mapping[str, str | None]


QueueOptions.__doc__ = "\n    ".join(
    (
        f"{cleandoc(QueueOptions.__doc__ or '')}\n\nAttributes:",
        *(f"{each.name}: {each.description}" for each in OPTIONS.values()),
        "labels: Up to 64 names and values for your own use. An update keeps the others, and None removes one.",
    )
)


class SubscriptionOptions(TypedDict, total=False):
    """The options that a subscription can have of its own. One that it does not have follows the queue.

    Attributes:
        paused: Deliver nothing to it. A pause of the queue holds too.
        visibility_timeout: How long until an unsettled message is redelivered, in seconds.
        delivery_limit: Failed deliveries before a message is dead-lettered, with or without a key; None is unlimited.
        backoff: The delay before the first retry, in seconds. It doubles up to the queue's `max_backoff`.
        max_in_flight: Most messages in flight, split evenly over the partitions; None is unlimited.
        delivery_rate: Most deliveries, per second or like "600/m", with a burst of one second; None is unlimited.
    """

    paused: bool
    visibility_timeout: Duration
    delivery_limit: int | None
    backoff: Duration | None
    max_in_flight: int | None
    delivery_rate: Rate | None


def visibility_us(seconds: Duration | None) -> int:
    """Convert a visibility timeout. None becomes 0, which selects the queue's setting.

    Raises: InvalidArgument.
    """
    if seconds is None:
        return 0
    return max(duration_us(seconds, "visibility_timeout", high_us=VISIBILITY_US_MAX), 1)


def read_start(start: Start) -> str | int | dict[str, int]:
    """Convert a start position to its form in a CONTROL request. Raises: InvalidArgument."""
    if isinstance(start, (float, datetime)):
        return {"time": parse_timestamp_us(start, "start")}
    if isinstance(start, str) and (word := normalize_choice(start)) in ("earliest", "latest"):
        return word
    if type(start) is int and 0 <= start <= OFFSET_MAX:
        return start
    raise InvalidArgument(
        "start must be 'earliest', 'latest', an offset, or a time (a datetime, or a float "
        f"with seconds since 1970), not {shown(start)}"
    )


def read_acks(acks: object) -> int:
    """Convert an acknowledgement mode to its wire value. None selects the queue's mode.

    Raises: InvalidArgument.
    """
    if acks is None:
        return ACKS_QUEUE
    if acks not in ACKS_NAMES:
        acks = parse_choice(acks, reversed(ACKS_NAMES), "acks")
    return ACKS_NAMES.index(acks)


def read_queue_options(options: Mapping[str, object]) -> dict[str, object]:
    """Convert a queue's options to seconds, bytes and canonical spelling. The cluster checks the ranges.

    Raises: InvalidArgument.
    """
    check_names(options, QueueOptions)
    check_user_labels(options.get("labels"))
    config: dict[str, object] = {}
    for name, value in options.items():
        kind = "labels" if name == "labels" else OPTIONS[name].values.kind
        bounds = "a finite number"
        if kind == "duration" and value is not None:
            value = parse_duration(value, name)
            bounds = f"at most {OPTIONS[name].values.high // SECOND_US} seconds"
        elif kind == "size" and isinstance(value, str):
            value = parse_size(value, name)
        elif kind == "choice" and isinstance(value, str):
            value = normalize_choice(value)
        elif isinstance(value, Mapping):
            value = dict(value)
        if isinstance(value, float) and not isfinite(value):
            raise InvalidArgument(f"{name} must be {bounds}, not {value!r}")
        config[name] = value
    return config


def public_options(config: ops.StoredConfig) -> QueueOptions:
    """Convert a stored configuration to arguments of `create_queue`.

    Unlike in `options_of`, rates are numbers per second, no limit is None, and raftq's own labels are left out.
    """
    options = options_of(config)
    if labels := user_labels(options.pop("labels", {})):
        options["labels"] = labels
    for name in options.keys() & OPTIONS.keys():
        value, allowed = options[name], OPTIONS[name].values
        if allowed.kind == "rate" and isinstance(value, str):
            rate = parse_rate(value, name)
            options[name] = float(rate) if parse_rate(float(rate), name) == rate else value
        elif allowed.or_none and allowed.default and value == 0:
            options[name] = None
    return cast("QueueOptions", options)


def read_options(options: Mapping[str, Any], now: int) -> tuple[MessageExtras, SharedOptions]:
    """Split a message's options into its own and its batch's. `now` is the wall-clock time.

    Raises: InvalidArgument.
    """
    priority, acks = options.get("priority"), options.get("acks")
    if len(options) == 2 and type(priority) is int and type(acks) is str:
        return _read_priority_and_acks(priority, acks)
    return _read_options(options, now)


@lru_cache(64)
def _read_priority_and_acks(priority: int, acks: str) -> tuple[MessageExtras, SharedOptions]:
    """Read and cache the only two options of a plain job. Their meaning does not depend on the time."""
    return _read_options({"priority": priority, "acks": acks}, 0)


def _read_options(options: Mapping[str, Any], now: int) -> tuple[MessageExtras, SharedOptions]:
    check_names(options, MessageOptions)
    _check_one_time(options)
    extras = MessageExtras(
        parse_timestamp_us(options.get("timestamp"), "timestamp"),
        _due_us(options.get("deliver_at"), now),
        _priority(options.get("priority", 0)),
        _dedup(options.get("dedup_id")),
    )
    refusable = tuple(name for name in _REFUSABLE if options.get(name) is not None)
    shared = SharedOptions(
        _delay_us(options.get("delay")), _ttl_us(options.get("ttl")), read_acks(options.get("acks")), refusable
    )
    if shared.ttl_us:
        _check_due_in_time(shared.delay_us, ttl_us=shared.ttl_us)
    return (PLAIN if extras == PLAIN else extras), shared


class ManyExtras(NamedTuple):
    """The options of many messages, in columns. An unused column is None."""

    times: list[int] | None
    due: list[int] | None
    expire: list[int] | None
    priorities: list[int] | None
    dedup: list[bytes | None] | None
    shared: SharedOptions


def read_many_options(options: Mapping[str, Any], count: int, now: int) -> ManyExtras:
    """Like `read_options`, for `count` messages. Raises: InvalidArgument."""
    check_names(options, ManyOptions)
    _check_one_time(options)
    if isinstance(options.get("dedup_id"), (str, bytes)) and count > 1:
        raise InvalidArgument(
            "dedup_id must be a list with an id for each message; with one id, only the first would be delivered"
        )

    def column(name: str, read: Callable[[Any], Any]) -> Any:
        value = options.get(name)
        values = each(value, count, name)
        if values is not None:
            return list(map(read, values))
        return None if value is None else [read(value)] * count

    def duration(name: str, read: Callable[[Any], int]) -> tuple[list[int] | None, int]:
        """Return a column of durations, or None and one duration for all."""
        value = options.get(name)
        values = each(value, count, name)
        return (None, read(value)) if values is None else (list(map(read, values)), 0)

    delays, delay = duration("delay", _delay_us)
    ttls, ttl = duration("ttl", _ttl_us)
    if (delays or delay) and (ttls or ttl):
        for delay_us, ttl_us in zip(delays or [delay] * count, ttls or [ttl] * count, strict=True):
            _check_due_in_time(delay_us, ttl_us=ttl_us)
    return ManyExtras(
        column("timestamp", lambda value: parse_timestamp_us(value, "timestamp")),
        column("deliver_at", lambda value: _due_us(value, now)) if delays is None else delays,
        ttls,
        column("priority", _priority),
        column("dedup_id", _dedup),
        SharedOptions(delay, ttl, read_acks(options.get("acks"))),
    )


def _check_one_time(options: Mapping[str, Any]) -> None:
    if options.get("delay") is not None and options.get("deliver_at") is not None:
        raise InvalidArgument("give delay or deliver_at, not both")


def _check_due_in_time(delay_us: int, *, ttl_us: int) -> None:
    """Refuse a `delay` beyond the message's own `ttl`, or it would be confirmed and never delivered.

    The queue's options and the client's clock play no part: either can be wrong here, and would refuse a valid send.
    """
    if 0 < ttl_us < delay_us:
        raise InvalidArgument(
            f"the message would expire before it is due: its ttl of {ttl_us / SECOND_US:g} s starts at the send, "
            f"and its delay is {delay_us / SECOND_US:g} s; add the delay to the ttl"
        )


def _delay_us(delay: Duration | None) -> int:
    return 0 if delay is None else duration_us(delay, "delay")


def _ttl_us(ttl: Duration | None) -> int:
    if ttl is None:
        return 0
    ttl_us = duration_us(ttl, "ttl")
    if not ttl_us and parse_duration(ttl, "ttl") == 0:
        raise InvalidArgument("ttl must be above 0 seconds, or None for no expiry")
    return ttl_us or 1


def _due_us(deliver_at: Moment | None, now: int) -> int:
    due = parse_timestamp_us(deliver_at, "deliver_at")
    if due:  # Under a test's frozen clock, an hour after its `now()` is an hour from now.
        due = max(due - mocked_offset(), 1)
    if due > now + DELAY_US_MAX:
        raise InvalidArgument(
            f"deliver_at must be at most {DELAY_US_MAX // SECOND_US} seconds from now, not {deliver_at}"
        )
    # A small number would be read as a delay. Such times are all in the past, so round up.
    return max(due, DELAY_US_MAX + 1) if due else 0


def _priority(priority: object) -> int:
    if not isinstance(priority, int) or not 0 <= priority <= PRIORITY_MAX:
        raise InvalidArgument(f"priority must be 0 to {PRIORITY_MAX}, not {shown(priority)}")
    return priority


def _dedup(dedup_id: object) -> bytes | None:
    if isinstance(dedup_id, str):
        dedup_id = text_bytes(dedup_id, "dedup_id")
    if dedup_id is not None and (not isinstance(dedup_id, bytes) or not dedup_id):
        raise InvalidArgument(f"dedup_id must be non-empty text or bytes, not {dedup_id!r:.100}")
    return dedup_id


def check_number(value: object, name: str) -> None:
    """Check that the value is an integer that fits 63 bits and is not negative. Raises: InvalidArgument."""
    if type(value) is not int or not 0 <= value < 1 << 63:
        raise InvalidArgument(f"{name} must be an integer from 0 to 2**63 - 1, not {value!r:.100}")


def each_key(keys: object, count: int) -> list[bytes | None] | None:
    """Return one key per message from a list or a single key, or None if there are no keys.

    Raises: InvalidArgument.
    """
    if keys is None or isinstance(keys, (list, tuple)):
        return each(keys, count, "keys")
    if isinstance(keys, bytes):
        return [keys] * count
    raise InvalidArgument(f"keys must be a list with a key for each message, or one key, not {keys!r:.100}")


def each(value: object, count: int, name: str) -> list[Any] | None:
    """Return a list with one value per message, or None if `value` is a single one for all.

    Raises: InvalidArgument.
    """
    if not isinstance(value, (list, tuple)):
        return None
    if len(value) != count:
        raise InvalidArgument(f"{name} has {counted(len(value), 'item')} for {counted(count, 'message')}")
    return list(value)


def own_argument(argument: Argument) -> Argument:
    """Copy the containers and buffers in an argument. It is not validated, and stays invalid if it was."""
    return cast("Argument", _copied(argument, _DEPTH_MAX))


def _copied(value: object, depth: int) -> object:
    if isinstance(value, bytes | str | int | None):
        return value
    if isinstance(value, bytearray):
        return bytearray(value)
    if isinstance(value, memoryview):
        return memoryview(bytes(value))
    if not depth:
        return value
    if isinstance(value, OwnLabels):
        return OwnLabels(value)
    if isinstance(value, Mapping):
        return {name: _copied(item, depth - 1) for name, item in value.items()}
    if isinstance(value, MutableSequence):
        return [_copied(item, depth - 1) for item in value]
    if isinstance(value, MutableSet):
        return set(value)
    if type(value) is tuple:  # A subclass, such as `Receipt`, is a value.
        return tuple(_copied(item, depth - 1) for item in value)
    return value
