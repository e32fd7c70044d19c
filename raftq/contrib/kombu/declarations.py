"""Translates the declaration of a kombu queue, with its RabbitMQ-style `x-` arguments, to raftq's queue options.

Arguments are also stored in the queue's key-value labels, so that processes that did not declare it know them.
Publishers apply the TTL and the length limits, because raftq's own would count the time of a
countdown, headers, and messages that are delayed or unacknowledged.

What the transport does not support is refused by name: ignoring it would change what a program means.
The table in `docs/reference/celery.md` is generated from these names.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, Self, cast

from amqp.exceptions import AMQPNotImplementedError, PreconditionFailed

from raftq.base.limits import MAX_DELIVERY_LIMIT, MAX_PRIORITIES, MIB, SECOND
from raftq.base.queue_options import DEFAULTS, DELIVERY_OPTIONS, KEY_OPTIONS, labels_of
from raftq.base.reserved_names import KOMBU_DECLARED_LABEL, KOMBU_NAME_LABEL, KOMBU_PRIORITY_LABEL, OwnLabels
from raftq.client.options import QueueOptions

EXCHANGE_TYPES: Final = ("direct", "topic", "fanout")
EXCHANGE_ARGUMENTS: Final = ("alternate-exchange",)

LIMIT_ARGUMENTS: Final = {"x-" + option.replace("_", "-"): option for option in DELIVERY_OPTIONS}
"""The arguments for fairness and for rate and concurrency limits, and the queue options that they set."""
NUMBER_ARGUMENTS: Final = (
    *("x-expires", "x-message-ttl", "x-max-length", "x-max-length-bytes"),
    *("x-max-priority", "x-delivery-limit"),
)
TEXT_ARGUMENTS: Final = ("x-queue-type", "x-overflow", "x-dead-letter-exchange", "x-dead-letter-routing-key")
QUEUE_ARGUMENTS: Final = (*NUMBER_ARGUMENTS, *TEXT_ARGUMENTS, *LIMIT_ARGUMENTS)
ARGUMENT_VALUES: Final = {
    "x-queue-type": ("classic", "quorum"),
    "x-overflow": ("drop-head", "reject-publish", "reject-publish-dlx"),
}

CLIENT_OPTIONS: Final = ("timeout", "tls_ca", "ssl_context", "user", "password", "token", "token_file", "credentials")
RETRY_OPTIONS: Final = (
    *("max_retries", "interval_start", "interval_step", "interval_max", "connect_retries_timeout"),
    *("errback", "callback", "on_revive", "retry_errors"),
)
"""kombu reads these itself, and copies each retry policy into the transport options."""
OWN_OPTIONS: Final = ("queue_name_prefix", "queue_options", "visibility_timeout", "gossip", "confirm_publish")
TRANSPORT_OPTIONS: Final = (*OWN_OPTIONS, *CLIENT_OPTIONS, *RETRY_OPTIONS)
SSL_OPTIONS: Final = ("ca_certs", "cert_reqs")

_NO_ENCRYPTION: Final = "the transport does not encrypt, so use raftq.jobs for tasks with secret arguments"
_REMEDIES: Final = {
    "x-single-active-consumer": "run one worker with `-c 1`, or set x-max-in-flight to 1",
    "virtual_host": "separate applications with the transport option queue_name_prefix",
    "on_return": "`mandatory=True` raises NotFound for an unroutable message",
    "expires_after": "declare the queue with x-expires",
    "encryption_keys": _NO_ENCRYPTION,
    "encrypted": _NO_ENCRYPTION,
}

Lifetime = Literal["permanent", "expiring", "auto-delete", "exclusive"]

QUORUM_DELIVERY_LIMIT: Final = 20
"""RabbitMQ's default for quorum queues."""
MIN_EXPIRY_SECONDS: Final = 300.0
"""Celery asks for 10 seconds, in which an outage would cost a live process its queue."""
UNCONSUMED_EXPIRY_SECONDS: Final = 86_400.0
"""How long an auto-delete queue without `x-expires` waits for its first consumer."""

_EXPIRES: Final = "x-expires"
_TTL: Final = "x-message-ttl"
_LENGTH: Final = "x-max-length"
_BYTES: Final = "x-max-length-bytes"
_OVERFLOW: Final = "x-overflow"
_PRIORITY: Final = "x-max-priority"
_LIMIT: Final = "x-delivery-limit"
_EXCHANGE: Final = "x-dead-letter-exchange"
_KEY: Final = "x-dead-letter-routing-key"
_FIXED: Final = (_TTL, _LENGTH, _BYTES, _OVERFLOW)
_ADDABLE: Final = (_LIMIT, _EXCHANGE, _KEY)
"""These can be added to an existing queue, because they discard nothing."""
_LABEL_CHARACTERS: Final = 256


class Unsupported(PreconditionFailed, AMQPNotImplementedError):
    """A call on a channel uses something that the transport does not support."""


def unsupported_text(kind: str, name: object) -> str:
    remedy = _REMEDIES.get(str(name), "see what is supported in docs/reference/celery.md")
    return f"raftq does not support the {kind} {name!r:.100}; {remedy}"


def check_supported(
    kind: str, given: Iterable[object] | None, known: Collection[str], error: type = Unsupported
) -> None:
    """Raise `error` for the first name in `given` that is not `known`."""
    for name in given or ():
        if name not in known:
            raise error(unsupported_text(kind, name))


def refuse_unsupported(kind: str, error: type = Unsupported, /, **given: object) -> None:
    """Raise `error` for the first of these that is set."""
    check_supported(kind, [name for name, value in given.items() if value], (), error)


@dataclass(frozen=True)
class QueueSettings:
    """What the transport needs to know about an existing queue. Times are in seconds."""

    name: str
    lifetime: str | None
    """The `Lifetime` with which it was created; None if kombu has not created it."""
    expires: float | None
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
    limits_in_flight: bool

    @property
    def is_bounded(self) -> bool:
        return self.max_length is not None or self.max_bytes is not None

    @property
    def may_expire(self) -> bool:
        return self.lifetime not in (None, "permanent")

    @classmethod
    def of(cls, name: str, config: Mapping[str, Any]) -> Self:
        """Read the configuration of the queue `name`. It omits options that have their default."""
        labels = labels_of(config)
        numbers = {key: int(value) for key, value in labels.items() if value.isdecimal()}
        limit = config.get("delivery_limit", DEFAULTS["delivery_limit"]) or None
        is_limit_named = "delivery_limit" in config and not config.get("implicit_limit")
        return cls(
            name=labels.get(KOMBU_NAME_LABEL, name),
            lifetime=labels.get(KOMBU_DECLARED_LABEL),
            expires=numbers[_EXPIRES] / 1000 if _EXPIRES in numbers else None,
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
        )


class QueueDeclaration:
    """How a connection declared a queue. `overrides` is the transport option `queue_options`.

    Raises: PreconditionFailed.
    """

    def __init__(
        self, name: str, arguments: Mapping[str, Any], overrides: QueueOptions, *, auto_delete: bool, exclusive: bool
    ) -> None:
        self.name = name
        self._given = _checked(arguments)
        expires = self._given.get(_EXPIRES, 0) / 1000
        self.lifetime: Lifetime = "permanent"
        self.expiry_seconds: float | None = None
        """How long the queue outlives its last use."""
        if exclusive:
            self.lifetime, self.expiry_seconds = "exclusive", MIN_EXPIRY_SECONDS
        elif auto_delete or expires:
            self.lifetime = "auto-delete" if auto_delete else "expiring"
            self.expiry_seconds = max(expires or UNCONSUMED_EXPIRY_SECONDS, MIN_EXPIRY_SECONDS)
        self._overrides: QueueOptions = overrides if self.lifetime == "permanent" else {}

    def new_options(self, relay_queue: str) -> QueueOptions:
        """Return the options of a new queue, without its expiry. In `relay_queue`, dead letters wait to be routed."""
        given, overrides = self._given, self._overrides
        limits, labels = self._changed_limits({})
        labels |= {key: str(given[key]) for key in (*_FIXED, *_ADDABLE, _EXPIRES) if key in given}
        labels[KOMBU_DECLARED_LABEL] = self.lifetime
        if scale := self._priority_scale():
            labels[KOMBU_PRIORITY_LABEL] = scale
        options: QueueOptions = {
            "priorities": MAX_PRIORITIES,
            "delivery_limit": self._delivery_limit(),
            "backoff": None,  # As in RabbitMQ, a requeued message returns at once.
            "on_expiry": "discard",
            "max_message_bytes": 16 * MIB,
            **overrides,
            **limits,
        }
        if given.get(_PRIORITY):
            _refuse_with_priorities(options, "remove it, or x-max-priority")
        if any(options.get(option) for option in KEY_OPTIONS) and "priorities" not in overrides:
            options["priorities"] = 1
        if _EXCHANGE in given:
            self._add_dead_lettering(options, labels, relay_queue)
        if limit := overrides.get("delivery_limit"):
            labels.setdefault(_LIMIT, str(limit - 1))
        options["labels"] = OwnLabels({**(overrides.get("labels") or {}), **labels})
        return options

    def conflicts(self, config: Mapping[str, Any]) -> list[str]:
        """Return the arguments that an existing queue cannot take."""
        given, labels = self._given, {_OVERFLOW: "drop-head"} | labels_of(config)
        compared = [key for key in given if key in _FIXED or (key in _ADDABLE and key in labels)]
        found = [key for key in compared if labels.get(key) != str(given[key])]
        is_same_range = config.get("priorities", 1) > 1 and labels.get(KOMBU_PRIORITY_LABEL) == self._priority_scale()
        if given.get(_PRIORITY) and not is_same_range:
            found.append(_PRIORITY)
        return found

    def changed_options(self, config: Mapping[str, Any], relay_queue: str) -> QueueOptions:
        """Return what this declaration changes in an existing queue."""
        before = labels_of(config)
        options, limit_labels = self._changed_limits(before)
        if config.get("priorities", 1) > 1:
            remedy = f"queue {self.name!r} was created with them; delete it, or use another name"
            _refuse_with_priorities(options, remedy)
        added = {key: str(self._given[key]) for key in _ADDABLE if key in self._given and key not in before}
        labels = before | limit_labels | added
        is_unlimited = config.get("delivery_limit") == 0 and _LIMIT not in labels
        if "delivery_limit" not in self._overrides and (_LIMIT in added or (is_unlimited and self._delivery_limit())):
            options["delivery_limit"] = self._delivery_limit()
        # Deleting a queue first removes its dead-letter queue, and may have been interrupted after that.
        if _EXCHANGE in added or (_EXCHANGE in labels and not config.get("dead_letter_queue")):
            self._add_dead_lettering(options, labels, relay_queue)
        if labels != before:
            options["labels"] = OwnLabels(labels)
        return options

    def _changed_limits(self, labels: Mapping[str, str]) -> tuple[QueueOptions, dict[str, str]]:
        """The options for fairness and limits that differ from their last declaration, and their new labels.

        An unchanged argument sets nothing, so restarting a worker does not undo what an operator has set or paused.
        """
        given, names = self._given, LIMIT_ARGUMENTS
        changed = {key: str(given[key]) for key in names if key in given and labels.get(key) != str(given[key])}
        return cast("QueueOptions", {names[key]: given[key] for key in changed}), changed

    def _priority_scale(self) -> str | None:
        highest = self._given.get(_PRIORITY, 0)
        return str(highest) if highest > MAX_PRIORITIES else None

    def _delivery_limit(self) -> int | None:
        """RabbitMQ counts redeliveries, and raftq counts deliveries."""
        default = QUORUM_DELIVERY_LIMIT if self._given.get("x-queue-type") == "quorum" else -1
        limit: int = self._given.get(_LIMIT, default)
        return None if limit < 0 else min(limit + 1, MAX_DELIVERY_LIMIT)

    def _add_dead_lettering(self, options: QueueOptions, labels: dict[str, str], relay_queue: str) -> None:
        labels[KOMBU_NAME_LABEL] = self.name[:_LABEL_CHARACTERS]
        options.update({"dead_letter_queue": relay_queue, "on_expiry": "dead_letter"})


def _checked(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments that are set, with whole numbers. None removes a limit, so those arguments keep it."""
    check_supported("queue argument", arguments, QUEUE_ARGUMENTS)
    found = {name: each for name, each in arguments.items() if each is not None or name in LIMIT_ARGUMENTS}
    for name, value in found.items():
        if name in NUMBER_ARGUMENTS:
            try:
                found[name] = int(value)
            except TypeError, ValueError, OverflowError:
                raise PreconditionFailed(f"{name} must be a number, not {value!r:.100}") from None
            least = 1 if name == _EXPIRES else 0
            if found[name] < least and name != _LIMIT:
                raise PreconditionFailed(f"{name} must be at least {least}, not {value!r:.100}")
        elif name in ARGUMENT_VALUES:
            check_supported(name, [value], ARGUMENT_VALUES[name])
        elif name in TEXT_ARGUMENTS and not (isinstance(value, str) and len(value) < _LABEL_CHARACTERS):
            raise PreconditionFailed(f"{name} must be text of at most 255 characters")
    if _KEY in found and _EXCHANGE not in found:
        raise PreconditionFailed(f"{_KEY} needs {_EXCHANGE}")
    return found


def _refuse_with_priorities(options: Mapping[str, Any], remedy: str) -> None:
    for argument, option in LIMIT_ARGUMENTS.items():
        if option in KEY_OPTIONS and options.get(option):
            raise PreconditionFailed(f"{argument} cannot be combined with priorities: {remedy}")
