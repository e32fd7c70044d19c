"""Translates the RabbitMQ-style `x-` arguments with which kombu declares a queue to raftq's queue options.

Arguments are also stored in the queue's key-value labels, so that processes that did not declare it know them.
Publishers apply the TTL and the length limits, because raftq's own would count the time of a
countdown, headers, and messages that are delayed or unacknowledged.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, Self

from amqp.exceptions import PreconditionFailed

from raftq.base.labels import OwnLabels
from raftq.base.limits import MAX_DELIVERY_LIMIT, MAX_PRIORITIES, MIB, SECOND
from raftq.base.queue_options import DEFAULTS, labels_of
from raftq.base.reserved_names import KOMBU_DECLARED_LABEL, KOMBU_NAME_LABEL, KOMBU_PRIORITY_LABEL
from raftq.client.options import QueueOptions
from raftq.contrib.kombu import legacy, limits

Lifetime = Literal["permanent", "expiring", "auto-delete", "exclusive"]

QUORUM_DELIVERY_LIMIT: Final = 20
"""RabbitMQ's default for quorum queues."""

_EXPIRES: Final = "x-expires"
_TTL: Final = "x-message-ttl"
_LENGTH: Final = "x-max-length"
_BYTES: Final = "x-max-length-bytes"
_OVERFLOW: Final = "x-overflow"
_LIMIT: Final = "x-delivery-limit"
_EXCHANGE: Final = "x-dead-letter-exchange"
_KEY: Final = "x-dead-letter-routing-key"
_HARMLESS: Final = (_LIMIT, _EXCHANGE, _KEY)
"""These can be added to an existing queue, because they discard nothing."""
_OVERFLOWS: Final = ("drop-head", "reject-publish", "reject-publish-dlx")
_LABEL_CHARACTERS: Final = 256


@dataclass(frozen=True)
class QueueSettings:
    """What the transport needs to know about an existing queue. Times are in seconds."""

    name: str
    has_priorities: bool
    max_priority: int | None
    ttl: float | None
    native_ttl: float | None
    max_length: int | None
    max_bytes: int | None
    overflow: str
    delivery_limit: int | None
    counts_requeues: bool
    dead_letter_exchange: str | None
    dead_letter_key: str | None
    limits_in_flight: bool = False
    may_expire: bool = False
    expires: float | None = None
    """The `x-expires` with which the queue was created, if that is recorded."""

    @property
    def is_bounded(self) -> bool:
        return self.max_length is not None or self.max_bytes is not None

    @classmethod
    def of(cls, name: str, config: Mapping[str, Any]) -> Self:
        """Read the configuration of the queue `name`. It omits options that have their default."""
        labels = labels_of(config)
        numbers = {key: int(value) for key, value in labels.items() if value.isdecimal()}
        limit = config.get("delivery_limit", DEFAULTS["delivery_limit"]) or None
        is_limit_named = "delivery_limit" in config and not config.get("implicit_limit")
        return cls(
            name=labels.get(KOMBU_NAME_LABEL, name),
            has_priorities=config.get("priorities", 1) > 1,
            max_priority=numbers.get(KOMBU_PRIORITY_LABEL),
            ttl=numbers[_TTL] / 1000 if _TTL in numbers else None,
            native_ttl=config.get("message_ttl_us", 0) / SECOND or None,
            max_length=numbers.get(_LENGTH),
            max_bytes=numbers.get(_BYTES),
            overflow=labels.get(_OVERFLOW, "drop-head"),
            delivery_limit=limit,
            # In kombu a requeue need not be a failure, so it counts only against a limit that someone has named.
            counts_requeues=bool(limit) and (is_limit_named or _LIMIT in labels),
            dead_letter_exchange=labels.get(_EXCHANGE),
            dead_letter_key=labels.get(_KEY),
            limits_in_flight="max_in_flight" in config or "max_in_flight_per_key" in config,
            may_expire=may_expire(config),
            expires=numbers[_EXPIRES] / 1000 if _EXPIRES in numbers else None,
        )


def checked(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments that are stored, with whole numbers. Raises: PreconditionFailed."""
    found: dict[str, Any] = {}
    for name in (_TTL, _LENGTH, _BYTES, _LIMIT):
        if (value := arguments.get(name)) is not None:
            try:
                found[name] = int(value)
            except (TypeError, ValueError, OverflowError):
                raise PreconditionFailed(f"{name} must be a number, not {value!r:.100}") from None
            if found[name] < 0 and name != _LIMIT:
                raise PreconditionFailed(f"{name} must be at least 0, not {value!r:.100}")
    for name in (_OVERFLOW, _EXCHANGE, _KEY):
        if (value := arguments.get(name)) is not None:
            if not isinstance(value, str) or len(value) >= _LABEL_CHARACTERS:
                raise PreconditionFailed(f"{name} must be text of at most 255 characters")
            found[name] = value
    if found.get(_OVERFLOW, _OVERFLOWS[0]) not in _OVERFLOWS:
        raise PreconditionFailed(f"{_OVERFLOW} must be one of {', '.join(_OVERFLOWS)}")
    if _KEY in found and _EXCHANGE not in found:
        raise PreconditionFailed(f"{_KEY} needs {_EXCHANGE}")
    return found


def _delivery_limit(arguments: Mapping[str, Any]) -> int | None:
    """RabbitMQ counts redeliveries, and raftq counts deliveries."""
    default = QUORUM_DELIVERY_LIMIT if arguments.get("x-queue-type") == "quorum" else -1
    limit: int = checked(arguments).get(_LIMIT, default)
    return None if limit < 0 else min(limit + 1, MAX_DELIVERY_LIMIT)


def _dead_lettering(relay_queue: str) -> QueueOptions:
    return {"dead_letter_queue": relay_queue, "on_expiry": "dead_letter"}


def new_options(
    name: str, arguments: Mapping[str, Any], overrides: QueueOptions, relay_queue: str, lifetime: Lifetime
) -> QueueOptions:
    """Return the options of a new queue. In `relay_queue`, dead letters wait to be routed."""
    given = checked(arguments)
    labels = {key: str(value) for key, value in given.items()}
    labels[KOMBU_DECLARED_LABEL] = lifetime
    if lifetime == "expiring":
        labels[_EXPIRES] = f"{float(arguments[_EXPIRES]):.0f}"
    if (highest := int(arguments.get("x-max-priority") or 0)) > MAX_PRIORITIES:
        labels[KOMBU_PRIORITY_LABEL] = str(highest)
    options: QueueOptions = {
        "priorities": MAX_PRIORITIES,
        "delivery_limit": _delivery_limit(arguments),
        "backoff": None,  # As in RabbitMQ, a requeued message returns at once.
        "on_expiry": "discard",
        "max_message_bytes": 16 * MIB,
    }
    options.update(overrides)
    limit_options, limit_labels = limits.changes(arguments, {})
    options.update(limit_options)
    labels |= limit_labels
    if highest:
        limits.refuse_with_priorities(options, "remove it, or x-max-priority")
    if limits.needs_keys(options) and "priorities" not in overrides:
        options["priorities"] = 1
    if _EXCHANGE in given:
        labels[KOMBU_NAME_LABEL] = name[:_LABEL_CHARACTERS]
        options.update(_dead_lettering(relay_queue))
    if limit := overrides.get("delivery_limit"):
        labels.setdefault(_LIMIT, str(limit - 1))
    options["labels"] = OwnLabels({**(overrides.get("labels") or {}), **labels})
    return options


def changed_options(
    name: str, arguments: Mapping[str, Any], overrides: QueueOptions, relay_queue: str, config: Mapping[str, Any]
) -> tuple[QueueOptions, list[str]]:
    """Return what a declaration changes in an existing queue, and the arguments that conflict."""
    given, before = checked(arguments), labels_of(config)
    options, limit_labels = limits.changes(arguments, before)
    labels, conflicts = before | limit_labels, []
    if config.get("priorities", 1) > 1:
        remedy = f"queue {name!r} was created with them; delete it, or use another name"
        limits.refuse_with_priorities(options, remedy)
    for key, value in given.items():
        if before.get(key) == str(value):
            continue
        if key not in before and key in _HARMLESS:
            labels[key] = str(value)
        # The queue may have a limit as a plain option, without its label.
        elif key == _TTL and config.get("message_ttl_us") == value * 1000:
            labels[key], options["message_ttl"] = str(value), None
        elif key == _LENGTH and config.get("max_messages") == value:
            labels[key], options["max_messages"] = str(value), None
            labels[_OVERFLOW] = "drop-head" if "overflow" in config else "reject-publish"
        elif key == _BYTES and config.get("max_bytes") == value:
            labels[key], options["max_bytes"] = str(value), None
            labels[_OVERFLOW] = "drop-head" if "overflow" in config else "reject-publish"
        elif key != _OVERFLOW or labels.get(key, value) != value:
            conflicts.append(key)
    is_unlimited = config.get("delivery_limit") == 0 and _LIMIT not in labels
    is_limit_new = _LIMIT in labels and _LIMIT not in before
    if "delivery_limit" not in overrides and (is_limit_new or (is_unlimited and _delivery_limit(arguments))):
        options["delivery_limit"] = _delivery_limit(arguments)
    # Deleting a queue first removes its dead-letter queue, and may have been interrupted after that.
    if _EXCHANGE in labels and (_EXCHANGE not in before or not config.get("dead_letter_queue")):
        labels[KOMBU_NAME_LABEL] = name[:_LABEL_CHARACTERS]
        options.update(_dead_lettering(relay_queue))
    if labels != before:
        options["labels"] = OwnLabels(labels)
    return options, conflicts


def may_be_created_as(config: Mapping[str, Any], *lifetimes: Lifetime) -> bool:
    """Whether kombu has created the queue with one of these lifetimes, or with one that it did not record."""
    return labels_of(config).get(KOMBU_DECLARED_LABEL) in (*lifetimes, legacy.UNKNOWN_LIFETIME)


def may_expire(config: Mapping[str, Any]) -> bool:
    return may_be_created_as(config, "expiring", "auto-delete", "exclusive")


def was_created_as(config: Mapping[str, Any], lifetime: Lifetime) -> bool:
    return labels_of(config).get(KOMBU_DECLARED_LABEL) == lifetime


def was_declared(config: Mapping[str, Any]) -> bool:
    """Whether the labels record the arguments with which the queue was declared."""
    return KOMBU_DECLARED_LABEL in labels_of(config)
