"""What the transport supports. Everything else is refused by name: ignoring it would change what a program means.

The table in `docs/reference/celery.md` is generated from these names.
"""

from collections.abc import Collection, Iterable
from typing import Final

from amqp.exceptions import AMQPNotImplementedError, PreconditionFailed

from raftq.base.queue_options import DELIVERY_OPTIONS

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
    "x-single-active-consumer": "run one worker with `-c 1`, or set x-max-in-flight to 1 with acks_late",
    "virtual_host": "separate applications with the transport option queue_name_prefix",
    "on_return": "`mandatory=True` raises NotFound for an unroutable message",
    "expires_after": "declare the queue with x-expires",
    "encryption_keys": _NO_ENCRYPTION,
    "encrypted": _NO_ENCRYPTION,
}


class Unsupported(PreconditionFailed, AMQPNotImplementedError):
    """A call on a channel uses something that the transport does not support."""


def problem(kind: str, name: object) -> str:
    remedy = _REMEDIES.get(str(name), "see what is supported in docs/reference/celery.md")
    return f"raftq does not support the {kind} {name!r:.100}; {remedy}"


def check(kind: str, given: Iterable[object] | None, known: Collection[str], error: type = Unsupported) -> None:
    """Raise `error` for the first name in `given` that is not `known`."""
    for name in given or ():
        if name not in known:
            raise error(problem(kind, name))


def refuse(kind: str, error: type = Unsupported, /, **given: object) -> None:
    """Raise `error` for the first of these that is set."""
    check(kind, [name for name, value in given.items() if value], (), error)
