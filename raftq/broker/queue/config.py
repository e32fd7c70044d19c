"""A queue's configuration, `QueueConfig`, and its validation.

The options are declared in `base/queue_options.py`. This module checks them, alone and combined, whenever a queue is
created or updated and whenever a stored configuration is read.

Rules:
1. An unknown or out-of-range option is rejected, never ignored.
2. Users give seconds and None. Fields hold whole microseconds (suffix `_us`), and 0 for "none".
3. A limit is split over the partitions exactly: the shares add up to the limit.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from functools import lru_cache
from numbers import Real
from operator import attrgetter
from typing import Any, Final

from raftq.base import retry_defaults, subscription_policy
from raftq.base.ids import PartitionNumber
from raftq.base.limits import BACKOFF_US_MAX, MAX_QUEUE_NAME, SECOND
from raftq.base.queue_options import (
    DEFAULTS,
    ENCODING_OPTIONS,
    KEY_OPTIONS,
    LABEL_PREFIX,
    OPTIONS,
    ORDER_OPTIONS,
    STORED,
    AllowedValues,
    Option,
    SubscriptionPolicy,
    labels_ask_for_encryption,
)
from raftq.base.subscription_policy import POLICY_OPTIONS
from raftq.base.text.rates import exact_rate, parse_rate
from raftq.errors import InvalidArgument, InvalidQueueName

DEFAULT_SUBSCRIPTION: Final = "default"
MAX_LABELS: Final = 64
MAX_LABEL_CHARACTERS: Final = 256
UNTIL_SETTLED: Final = "until_settled"
LOG: Final = "log"
"""Values of `retain`: keep messages until every subscription has finished them, or beyond that."""
BY_ARRIVAL: Final = "arrival"
BY_KEY: Final = "key"
BY_TIME: Final = "timestamp"
"""Values of `ordering`."""
REJECT: Final = "reject"
DROP_OLDEST: Final = "drop_oldest"
DEAD_LETTER: Final = "dead_letter"
"""Values of `overflow`. DEAD_LETTER is also a value of `on_expiry`."""
DISCARD: Final = "discard"
NATIVE: Final = "native"
SQS: Final = "sqs"
"""Values of `semantics`. SQS needs feature level 3."""
DEFAULT_REORDER_US: Final = SECOND
_NAME: Final = re.compile(rf"(?!\.|__)[A-Za-z0-9._-]{{1,{MAX_QUEUE_NAME}}}", re.ASCII)


def check_queue_name(name: object) -> str:
    """Return the name if it is a valid queue name. Raises: InvalidQueueName."""
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise InvalidQueueName(f"{name!r} is not a valid queue name. {InvalidQueueName.__doc__}")
    return name


def check_subscription_name(name: object) -> str:
    """Return the name if it follows the rules for queue names. Raises: InvalidArgument."""
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise InvalidArgument(
            f"{name!r} is not a valid subscription name: 1 to {MAX_QUEUE_NAME} of A-Z a-z 0-9 . _ - , "
            "starting neither with '.' nor with '__'"
        )
    return name


@dataclass(slots=True, frozen=True, kw_only=True)
class QueueConfig:
    """A queue's configuration. Create it with `from_user` or `from_map`, which validate it."""

    partitions: int = DEFAULTS["partitions"]
    min_partitions: int = DEFAULTS["min_partitions"]
    max_partitions: int = DEFAULTS["max_partitions"]
    partition_size: int = DEFAULTS["partition_size"]
    retain: str = DEFAULTS["retain"]
    retain_seconds_us: int = DEFAULTS["retain_seconds_us"]
    retain_bytes: int = DEFAULTS["retain_bytes"]
    audit_retention_us: int = DEFAULTS["audit_retention_us"]
    visibility_timeout_us: int = DEFAULTS["visibility_timeout_us"]
    max_handling_time_us: int = DEFAULTS["max_handling_time_us"]
    delivery_limit: int = DEFAULTS["delivery_limit"]
    dead_letter_queue: str = DEFAULTS["dead_letter_queue"]
    message_ttl_us: int = DEFAULTS["message_ttl_us"]
    on_expiry: str = DEFAULTS["on_expiry"]
    delay_us: int = DEFAULTS["delay_us"]
    priorities: int = DEFAULTS["priorities"]
    ordering: str = DEFAULTS["ordering"]
    reorder_window_us: int = DEFAULTS["reorder_window_us"]
    dedup_window_us: int = DEFAULTS["dedup_window_us"]
    max_message_bytes: int = DEFAULTS["max_message_bytes"]
    max_messages: int = DEFAULTS["max_messages"]
    max_bytes: int = DEFAULTS["max_bytes"]
    overflow: str = DEFAULTS["overflow"]
    compression: str = DEFAULTS["compression"]
    encrypted: bool = DEFAULTS["encrypted"]
    backoff_us: int = DEFAULTS["backoff_us"]
    colocate_with: str = DEFAULTS["colocate_with"]
    acks: str = DEFAULTS["acks"]
    dedicated: bool = DEFAULTS["dedicated"]
    protected: bool = DEFAULTS["protected"]
    semantics: str = DEFAULTS["semantics"]
    fair: bool = DEFAULTS["fair"]
    paused: bool = DEFAULTS["paused"]
    max_in_flight: int = DEFAULTS["max_in_flight"]
    max_in_flight_per_key: int = DEFAULTS["max_in_flight_per_key"]
    delivery_rate: int | str = DEFAULTS["delivery_rate"]
    delivery_rate_per_key: int | str = DEFAULTS["delivery_rate_per_key"]
    delivery_burst: int = DEFAULTS["delivery_burst"]
    delivery_burst_per_key: int = DEFAULTS["delivery_burst_per_key"]
    index_keys: bool = DEFAULTS["index_keys"]
    keep_last: int = DEFAULTS["keep_last"]
    forget_keys: bool = DEFAULTS["forget_keys"]
    max_backoff_us: int = DEFAULTS["max_backoff_us"]
    implicit_limit: bool = DEFAULTS["implicit_limit"]
    expires_after_us: int = DEFAULTS["expires_after_us"]
    labels: dict[str, str] = field(default_factory=dict)

    @classmethod
    def from_user(cls, options: Mapping[str, Any]) -> "QueueConfig":
        """Parse options in user units: seconds, None, True.

        Raises: InvalidArgument, which names the option and its range.
        """
        return _consistent(cls(**_read(options)))

    def updated(self, options: Mapping[str, Any]) -> "QueueConfig":
        """A copy with some options changed, given in user units. Raises: InvalidArgument."""
        changed = _read(options)
        counts = [changed.pop(name, 0) for name in ("partitions", "max_partitions")]
        if any(0 < count < self.partitions for count in counts):
            lowered = "partitions" if 0 < counts[0] < self.partitions else "max_partitions"
            raise InvalidArgument(
                f"{lowered} cannot be changed to fewer than the present {self.partitions}; create another queue"
            )
        if max(counts) > self.partitions:
            changed["partitions"] = counts[0] or counts[1]
            if counts[1] or self.max_partitions:
                changed["max_partitions"] = counts[1] or counts[0]
                changed.setdefault("min_partitions", self.min_partitions or self.partitions)
            _check_growth(self, replace(self, **changed))
        for name in ORDER_OPTIONS:
            if name in changed and changed[name] != getattr(self, name):
                raise InvalidArgument(
                    f"{name} cannot be changed: it determines the order of stored messages; create another queue"
                )
        for name in ENCODING_OPTIONS:
            if name in changed and changed[name] != getattr(self, name):
                raise InvalidArgument(f"{name} cannot be changed after a queue is created; create another queue")
        window = changed.get("reorder_window_us", self.reorder_window_us)
        if self.ordering == BY_TIME and (window or DEFAULT_REORDER_US) < self.reorder_window_us:
            raise InvalidArgument(
                "reorder_window can only become longer: shortening it would deliver waiting messages out of order"
            )
        if "backoff" in options and "max_backoff" not in options and changed.get("implicit_limit", self.implicit_limit):
            changed["max_backoff_us"] = retry_defaults.default_cap_us(changed["backoff_us"])
        if changed.get("retain") == UNTIL_SETTLED:
            changed = dict.fromkeys(_LOG_BOUNDS, 0) | changed
        for rate, burst in _BURSTS.items():
            if not changed.get(rate, True):
                changed.setdefault(burst, 0)
        return _consistent(replace(self, **changed))

    @property
    def wants_marked(self) -> bool:
        """As `wants_marked_bodies`, which takes the stored form."""
        return not self.encrypted and labels_ask_for_encryption(self.labels)

    def to_map(self) -> dict[str, str | int | bool]:
        """The flat map that the log stores: the fields that differ from their defaults."""
        result: dict[str, str | int | bool] = {}
        for name, default in DEFAULTS.items():
            value = getattr(self, name)
            if value != default:
                result[name] = value
        result |= {LABEL_PREFIX + name: self.labels[name] for name in sorted(self.labels)}
        return result

    @classmethod
    def from_map(cls, encoded: Mapping[str, Any]) -> "QueueConfig":
        """Parse a `to_map` result, which may be untrusted or from another version. Raises: InvalidArgument."""
        values: dict[str, Any] = {}
        labels: dict[str, str] = {}
        for name, value in encoded.items():
            if name.startswith(LABEL_PREFIX):
                labels[name.removeprefix(LABEL_PREFIX)] = value
            elif name in STORED:
                values[name] = _checked(STORED[name], value)
            else:
                raise InvalidArgument(f"a queue has no option {name!r}; upgrade raftq")
        return _consistent(cls(**values, labels=_checked_labels(labels)))

    def for_subscription(self, policy: SubscriptionPolicy) -> "QueueConfig":
        """The configuration as it applies to a subscription with this policy."""
        if not policy.text:
            return self
        return replace(self, **subscription_policy.overrides(self.to_map(), policy))

    def differs_in_order(self, other: "QueueConfig") -> bool:
        """Whether the two configurations order messages differently."""
        return any(getattr(self, name) != getattr(other, name) for name in ORDER_OPTIONS)

    @property
    def is_plain(self) -> bool:
        """Whether messages without delivery options are ready at once, in arrival order, and never expire."""
        return (
            self.ordering == BY_ARRIVAL
            and self.priorities == 1
            and not self.delay_us
            and not self.message_ttl_us
            and not self.is_sqs
            and not self.needs_keys
        )

    @property
    def is_predictable(self) -> bool:
        """Whether the leader can predict deliveries before it applies them; see `queue.prediction`.

        That is so if every option that may affect a delivery has its default.
        """
        return bool(_delivery_options(self) == _DEFAULT_DELIVERY_OPTIONS)

    @property
    def is_sqs(self) -> bool:
        """Whether the queue follows the rules of Amazon SQS where those differ."""
        return self.semantics == SQS

    @property
    def needs_keys(self) -> bool:
        """Whether deliveries are scheduled or limited by key."""
        return bool(self.fair or self.max_in_flight_per_key or self.delivery_rate_per_key)

    @property
    def is_sqs_standard(self) -> bool:
        """Whether it is a standard SQS queue, which is fair as soon as a message has a key, whatever `fair` says."""
        return self.semantics == SQS and self.ordering == BY_ARRIVAL

    @property
    def is_sqs_fifo(self) -> bool:
        """Whether it is an SQS FIFO queue. The order in which its keys are unblocked is part of the state."""
        return self.semantics == SQS and self.ordering == BY_KEY

    @property
    def is_limit_unasked(self) -> bool:
        """Whether the queue names neither a delivery limit nor a dead-letter queue (`retry_defaults`, rule 4)."""
        return self.implicit_limit and not self.dead_letter_queue

    @property
    def has_default_pause(self) -> bool:
        """Whether its backoff is that of a queue that names none."""
        return (self.backoff_us, self.max_backoff_us) == retry_defaults.DEFAULT_PAUSE_US

    @property
    def longest_pause_us(self) -> int:
        """The pause at which the backoff stops growing."""
        return max(self.max_backoff_us or BACKOFF_US_MAX, self.backoff_us)

    @property
    def is_log(self) -> bool:
        """Whether settled messages are retained."""
        return self.retain == LOG

    @property
    def is_bounded(self) -> bool:
        """Whether it has `max_messages` or `max_bytes`."""
        return bool(self.max_messages or self.max_bytes)

    @property
    def removes_keys(self) -> bool:
        """Whether the leader removes superseded messages or forgets keys by itself."""
        return self.keep_last > 0 or self.forget_keys

    def retained_bytes_share(self, partition: PartitionNumber) -> int:
        """The partition's share of retain_bytes; 0 is no limit."""
        return share(self.retain_bytes, self.partitions, partition)

    def messages_share(self, partition: PartitionNumber) -> int:
        """The partition's share of max_messages; 0 is no limit."""
        return share(self.max_messages, self.partitions, partition)

    def bytes_share(self, partition: PartitionNumber) -> int:
        """The partition's share of max_bytes; 0 is no limit."""
        return share(self.max_bytes, self.partitions, partition)


def shared_config(encoded: Mapping[str, str | int | bool]) -> QueueConfig:
    """Parse a map as `from_map` does, but usually return one object for equal maps. Do not change its labels."""
    # The types tell True from 1.
    return _from_items(tuple(encoded.items()), tuple(map(type, encoded.values())))


@lru_cache(maxsize=256)
def _from_items(items: tuple[tuple[str, Any], ...], _types: tuple[type, ...]) -> QueueConfig:
    return QueueConfig.from_map(dict(items))


_PREDICTABLE_OPTIONS: Final = frozenset((
    "partitions", "min_partitions", "max_partitions", "partition_size", "retain", "retain_seconds_us",
    "retain_bytes", "audit_retention_us", "visibility_timeout_us", "max_handling_time_us",
    "delivery_limit", "dead_letter_queue", "on_expiry", "backoff_us", "max_message_bytes",
    "compression", "colocate_with", "acks", "dedicated", "protected", "labels", "priorities",
    "dedup_window_us", "max_backoff_us", "implicit_limit", "expires_after_us",
))  # fmt: skip
"""The options that predictions allow for. Any other, and so any new one, must have its default."""
_delivery_options: Final = attrgetter(
    *[each.name for each in fields(QueueConfig) if each.name not in _PREDICTABLE_OPTIONS]
)
_DEFAULT_DELIVERY_OPTIONS: Final = _delivery_options(QueueConfig())


_LOG_BOUNDS: Final = ("retain_seconds_us", "retain_bytes")
_SHARED_LIMITS: Final = ("max_messages", "max_bytes", "retain_bytes")
_SHARED_DELIVERY_LIMITS: Final = ("max_in_flight", "delivery_burst")
_BURSTS: Final = {"delivery_rate": "delivery_burst", "delivery_rate_per_key": "delivery_burst_per_key"}
_DAY_SECONDS: Final = 86_400
_POLICY_FIELDS: Final = frozenset(OPTIONS[name].stored_name for name in POLICY_OPTIONS)


def _read(options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert options in user units to fields, validating each on its own. Raises: InvalidArgument."""
    values: dict[str, Any] = {}
    for name, value in options.items():
        if name == "labels":
            values["labels"] = _checked_labels(value)
            continue
        option = OPTIONS.get(name)
        if option is None:
            raise InvalidArgument(f"a queue has no option {name!r}")
        if option.values.kind == "duration":
            value = _microseconds(option, value)
        values[option.stored_name] = _checked(option, value)
    if "retain" not in values and any(values.get(name) for name in (*_LOG_BOUNDS, "keep_last")):
        values["retain"] = LOG
    if "backoff_us" in values:
        values.setdefault("max_backoff_us", 0)  # The default's cap would cut a named backoff short.
    if values.get("implicit_limit"):
        values.setdefault("delivery_limit", retry_defaults.DELIVERY_LIMIT)
    if "delivery_limit" in values:
        # Another limit is a named one, even among the options of a queue whose limit is implicit.
        is_default = values["delivery_limit"] == retry_defaults.DELIVERY_LIMIT
        values["implicit_limit"] = is_default and values.get("implicit_limit", False)
    return values


def read_policy_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a subscription's options from user units to their stored form. Raises: InvalidArgument."""
    return {name: value for name, value in _read(options).items() if name in _POLICY_FIELDS}


def check_policy_text(text: str) -> str:
    """Return the text of a policy if it is canonical, and its options are in range. Raises: InvalidArgument."""
    try:
        options = subscription_policy.own_options(SubscriptionPolicy(text=text))
    except ValueError, RecursionError:
        options = None
    if isinstance(options, dict) and options.keys() <= _POLICY_FIELDS:
        checked = {name: _checked(STORED[name], value) for name, value in options.items()}
        if subscription_policy.policy_text(checked) == text:
            return text
    raise InvalidArgument(f"{text!r:.100} is not the policy of a subscription")


def _check_growth(before: QueueConfig, after: QueueConfig) -> None:
    """Check that more partitions would break no guarantee of the queue. Raises: InvalidArgument."""
    if before.ordering != BY_ARRIVAL:
        raise InvalidArgument(
            f"partitions cannot be raised with ordering={before.ordering!r}: keys would move to "
            "other partitions, which breaks the order per key; send to a new queue, and consume it "
            "once this one is empty"
        )
    if before.index_keys:
        raise InvalidArgument(
            "partitions cannot be raised with index_keys: keys would move to other partitions, "
            "away from their messages and versions; create another queue"
        )
    if after.dedup_window_us:
        raise InvalidArgument(
            "partitions cannot be raised with a dedup_window: ids would move to other partitions, "
            "which breaks deduplication; create another queue"
        )
    for name in "max_in_flight", "max_in_flight_per_key", "delivery_rate_per_key":
        if getattr(before, name) and getattr(after, name):
            raise InvalidArgument(
                f"partitions cannot be raised with {name}: the old and the new partitions together "
                "could exceed it; remove it, raise the partitions, and set it again"
            )
    for name in ("retain_bytes",) if after.overflow == REJECT else _SHARED_LIMITS:
        needed = -(-getattr(before, name) // before.partitions) * after.partitions
        if 0 < getattr(after, name) < needed:
            raise InvalidArgument(
                f"partitions cannot be raised unless {name} is raised to {needed} too: it is split "
                "over the partitions, and a smaller share would discard messages"
            )


def _consistent(config: QueueConfig) -> QueueConfig:
    """Check the options against each other, and fill in those that follow from others. Raises: InvalidArgument."""
    if not config.is_log and (config.retain_seconds_us or config.retain_bytes):
        raise InvalidArgument(
            f"retain_seconds and retain_bytes apply to a log and cannot be combined with retain={config.retain!r}"
        )
    _check_key_removal(config)
    if config.dedicated and config.colocate_with:
        raise InvalidArgument("give colocate_with or dedicated, not both")
    if config.protected and config.expires_after_us:
        raise InvalidArgument("a protected queue cannot expire: give protected or expires_after, and clear the other")
    if config.encrypted and config.compression != "none":
        raise InvalidArgument("compression cannot be combined with encrypted=True: encrypted data cannot be compressed")
    config = _consistent_order(_consistent_partitions(config))
    _check_delivery_limits(config)
    for name in _SHARED_LIMITS + _SHARED_DELIVERY_LIMITS:
        limit = getattr(config, name)
        if limit and limit < config.partitions:
            raise InvalidArgument(
                f"{name} is split over the partitions: {limit} is less than the {config.partitions} partitions"
            )
    return config


def _check_key_removal(config: QueueConfig) -> None:
    if config.removes_keys and not config.index_keys:
        name = "keep_last" if config.keep_last else "forget_keys"
        raise InvalidArgument(f"{name} needs a queue that was created with index_keys=True")
    if config.keep_last and not config.is_log:
        raise InvalidArgument(
            f"keep_last applies to a log and cannot be combined with retain={config.retain!r}; remove one of them"
        )


def _check_delivery_limits(config: QueueConfig) -> None:
    for name in [name for name in KEY_OPTIONS if getattr(config, name)]:
        if config.priorities > 1 or config.ordering == BY_TIME:
            other = "priorities" if config.priorities > 1 else "ordering='timestamp'"
            raise InvalidArgument(f"{name} cannot be combined with {other}: both decide which message is next")
        if config.is_sqs_fifo:
            raise InvalidArgument(
                f"{name} cannot be combined with an SQS FIFO queue: SQS serves its message groups "
                "one at a time; use semantics='native'"
            )
    for rate, name in _BURSTS.items():
        burst, stored = getattr(config, name), getattr(config, rate)
        if burst and not stored:
            raise InvalidArgument(f"{name} needs a {rate}")
        if burst > parse_rate(stored, rate) * 365 * _DAY_SECONDS:
            raise InvalidArgument(f"{name} must be at most a year's worth of {rate}")


def _consistent_partitions(config: QueueConfig) -> QueueConfig:
    """Check and complete the partition counts.

    An elastic queue (one with `min_partitions` below `max_partitions`) starts with all its partitions, so no key
    ever moves. With equal bounds it is an ordinary queue.
    """
    if not config.min_partitions and not config.max_partitions:
        if config.partition_size:
            raise InvalidArgument("partition_size is for elastic queues; give max_partitions too")
        return config
    most, least = config.max_partitions or config.partitions, config.min_partitions or 1
    if config.partitions not in {1, most}:
        raise InvalidArgument(
            f"max_partitions={most} sets the partition count: leave partitions out, or give the same value"
        )
    if least > most:
        raise InvalidArgument(f"min_partitions={least} is more than max_partitions, which is {most}")
    if least == most:
        return replace(config, partitions=most, min_partitions=0, max_partitions=0, partition_size=0)
    for name in (*_SHARED_LIMITS, "max_in_flight", "delivery_rate"):
        if getattr(config, name):
            raise InvalidArgument(
                f"{name} is split evenly over the partitions, and an elastic queue does not "
                f"fill them evenly: remove it, or set min_partitions={most}"
            )
    return replace(config, partitions=most, min_partitions=least, max_partitions=most)


def _consistent_order(config: QueueConfig) -> QueueConfig:
    if config.is_sqs and (config.priorities > 1 or config.ordering == BY_TIME):
        other = "priorities" if config.priorities > 1 else "ordering='timestamp'"
        raise InvalidArgument(f"semantics='sqs' cannot be combined with {other}")
    if config.ordering != BY_TIME:
        if config.reorder_window_us:
            raise InvalidArgument("reorder_window is for queues with ordering='timestamp'")
        return config
    for name, is_there in (("priorities", config.priorities > 1), ("delay", config.delay_us)):
        if is_there:
            raise InvalidArgument(f"{name} and ordering='timestamp' contradict each other")
    if config.reorder_window_us:
        return config
    return replace(config, reorder_window_us=DEFAULT_REORDER_US)


def share(limit: int, partitions: int, partition: PartitionNumber) -> int:
    """Return one partition's part of a limit. The parts of all partitions add up to the limit."""
    return limit // partitions + (partition < limit % partitions)


def _microseconds(option: Option, value: object) -> int:
    if value is None:
        return 0
    if type(value) is bool or not isinstance(value, Real):
        raise InvalidArgument(f"{option.name} must be a number of seconds, not {value!r}")
    try:
        return round(value * SECOND)  # type: ignore[call-overload, no-any-return]
    except (ValueError, OverflowError) as error:
        raise InvalidArgument(f"{option.name} must be {_seconds_range(option.values)}, not {value!r}") from error


def _seconds_range(allowed: AllowedValues) -> str:
    return f"{_seconds(allowed.low)} to {_seconds(allowed.high)} seconds"


def _seconds(micros: int) -> str:
    """Format microseconds as seconds, without rounding."""
    sign, rest = "-" * (micros < 0), abs(micros)
    return sign + f"{rest // SECOND}.{rest % SECOND:06}".rstrip("0").rstrip(".")


def _checked(option: Option, value: object) -> object:
    """Validate one field's value, given in the field's units. Raises: InvalidArgument."""
    name, allowed = option.name, option.values
    if allowed.kind == "flag":
        if type(value) is not bool:
            raise InvalidArgument(f"{name} must be true or false, not {value!r}")
        return value
    if allowed.kind == "queue":
        if value is None or value == "" or (isinstance(value, str) and _NAME.fullmatch(value)):
            return value or ""
        raise InvalidArgument(f"{name} must be the name of another queue, not {value!r:.100}")
    if allowed.kind == "rate":
        rate = parse_rate(0 if value is None else value, name)
        if rate and not 1 <= rate * _DAY_SECONDS <= allowed.high * _DAY_SECONDS:
            raise InvalidArgument(f"{name} must be 1/d to {allowed.high}/s, or 0 for none")
        return exact_rate(rate)
    if allowed.kind == "choice":
        value = allowed.default if value is None else value
        if isinstance(value, str) and value in allowed.choices:
            return value
        raise InvalidArgument(f"{name} must be one of {', '.join(allowed.choices)}, not {value!r}")
    if value is None and allowed.or_none:
        return 0
    if type(value) is not int:
        raise InvalidArgument(f"{name} must be a whole number, not {value!r}")
    # Python refuses to format very large integers.
    is_long = abs(value) >> 64
    if allowed.kind == "duration":
        if allowed.low <= value <= allowed.high:
            return value
        written = "a number of more than 64 bits" if is_long else _seconds(value)
        raise InvalidArgument(f"{name} must be {_seconds_range(allowed)}, not {written}")
    if is_long:
        raise InvalidArgument(f"{name} is a number of more than 64 bits")
    if allowed.low <= value <= allowed.high or (not value and allowed.or_none):
        return value
    none = ", or 0 for none" if allowed.or_none else ""
    raise InvalidArgument(f"{name} must be {allowed.low} to {allowed.high}{none}, not {value}")


def _checked_labels(labels: object) -> dict[str, str]:
    if labels is None:
        return {}
    if not isinstance(labels, Mapping) or len(labels) > MAX_LABELS:
        raise InvalidArgument(f"labels must be a map of at most {MAX_LABELS} strings")
    for name, value in labels.items():
        for text in (name, value):
            if not isinstance(text, str) or len(text) > MAX_LABEL_CHARACTERS:
                raise InvalidArgument(
                    f"a label's name and value must be text of at most {MAX_LABEL_CHARACTERS} characters, not {text!r}"
                )
    return dict(labels)
