"""What a queue can be told to be, once for `raftq queue create` and `update`.

Rule: a command passes on only what was given: everything else is the cluster's to decide.
"""

from typing import Any, Final

from raftq.cli.framework.declared import optional
from raftq.cli.framework.options import DURATION, SIZE
from raftq.errors import InvalidArgument

DELIVERY: Final = "Handing out"
ORDER: Final = "Order"
TIME: Final = "Time"
LIMITS: Final = "Limits"
SHARING: Final = "Fairness and delivery limits"
KEEPING: Final = "Keeping"
OTHER: Final = "Other"


FIXED: Final[dict[str, Any]] = {
    "ordering": optional(
        str,
        ORDER,
        "Delivery order: arrival, key or timestamp. With key, a key has one delivery in flight, "
        "which can hold several of its messages: handle them in order.",
    ),
    "colocate_with": optional(
        str, ORDER, "Use the Raft groups of this queue, to allow transactions across both."
    ),
    "dedicated": optional(
        bool,
        OTHER,
        "Give each partition its own Raft group, for busy queues.",
        "--dedicated/--shared",
    ),
    "encrypted": optional(
        bool,
        OTHER,
        "Clients encrypt bodies. Set RAFTQ_ENCRYPTION_KEYS to NAME=KEY, with a key of 64 hex digits.",
        "--encrypted/--readable",
    ),
    "priorities": optional(int, ORDER, "Number of priorities, up to 10. They are numbered from 0."),
}
"""What a queue is made with, and keeps."""

CHANGEABLE: Final[dict[str, Any]] = {
    "partitions": optional(
        int,
        ORDER,
        "Number of partitions (1 to 1024). Can be raised, not lowered.",
        "--partitions",
        "-p",
        min=1,
    ),
    "max_partitions": optional(
        int, ORDER, "Number of partitions of an elastic queue, which opens them as load grows."
    ),
    "partition_size": optional(
        int, ORDER, "An elastic queue opens another partition at 80% of this backlog.", **SIZE
    ),
    "min_partitions": optional(
        int,
        ORDER,
        "Fewest partitions that an elastic queue uses for messages without a key.",
    ),
    "reorder_window": optional(
        float,
        ORDER,
        "Seconds that messages are held for sorting, with --ordering timestamp.",
        **DURATION,
    ),
    "visibility_timeout": optional(
        float,
        DELIVERY,
        "Seconds until an unsettled message is redelivered.",
        **DURATION,
    ),
    "max_handling_time": optional(
        float,
        DELIVERY,
        "Seconds that a consumer may spend on one message; 0 means no limit.",
        **DURATION,
    ),
    "delivery_limit": optional(
        int, DELIVERY, "Failed deliveries before a message is dead-lettered; 0 means no limit."
    ),
    "dead_letter_queue": optional(
        str, DELIVERY, "Forward dead letters to this queue; '' keeps them in their own."
    ),
    "backoff": optional(
        float,
        DELIVERY,
        "Seconds before the first retry, doubled with each failure; 0 retries at once.",
        **DURATION,
    ),
    "fair": optional(
        bool,
        SHARING,
        "Deliver next from the key with the fewest messages in flight.",
        "--fair/--no-fair",
    ),
    "max_in_flight": optional(
        int, SHARING, "Most unsettled messages of each subscription; 0 means no limit."
    ),
    "max_in_flight_per_key": optional(
        int, SHARING, "Most unsettled messages of each key; 0 means no limit."
    ),
    "delivery_rate": optional(
        str,
        SHARING,
        "Most deliveries of each subscription, per second or like 600/m; 0 means no limit.",
        metavar="RATE",
    ),
    "delivery_rate_per_key": optional(
        str, SHARING, "Most deliveries of each key; 0 means no limit.", metavar="RATE"
    ),
    "delivery_burst": optional(
        int, SHARING, "Deliveries that --delivery-rate allows at once; 0 is one second's worth."
    ),
    "delivery_burst_per_key": optional(int, SHARING, "The same for --delivery-rate-per-key."),
    "paused": optional(
        bool, SHARING, "Deliver nothing until `raftq queue resume`.", "--paused/--no-paused"
    ),
    "delay": optional(float, TIME, "Default delivery delay, in seconds.", **DURATION),
    "message_ttl": optional(
        float, TIME, "Seconds until an unsettled message expires; 0 means never.", **DURATION
    ),
    "on_expiry": optional(str, TIME, "What to do with expired messages: dead_letter or discard."),
    "dedup_window": optional(
        float,
        TIME,
        "Seconds that a --dedup-id is remembered. Duplicates are not delivered.",
        **DURATION,
    ),
    "max_messages": optional(int, LIMITS, "Backlog limit in messages; 0 means no limit."),
    "max_bytes": optional(int, LIMITS, "Backlog limit in bytes; 0 means no limit.", **SIZE),
    "overflow": optional(
        str,
        LIMITS,
        "What a full queue does: reject new messages, drop_oldest, or dead_letter the oldest.",
    ),
    "compression": optional(str, OTHER, "none, lz4 or zstd. Clients need the `compression` extra."),
    "max_message_bytes": optional(int, LIMITS, "Maximum size of a message body, in bytes.", **SIZE),
    "acks": optional(
        str,
        KEEPING,
        "Default acknowledgement mode: quorum, leader or none. The last two can lose messages.",
    ),
    "retain": optional(str, KEEPING, "until_settled, or log to keep settled messages readable."),
    "retain_seconds": optional(
        float,
        KEEPING,
        "Make the queue a log that retains messages for this many seconds; 0 means no limit.",
        **DURATION,
    ),
    "retain_bytes": optional(
        int, KEEPING, "Make the queue a log that retains this many bytes; 0 means no limit.", **SIZE
    ),
    "audit_retention": optional(
        float, KEEPING, "Seconds for which settled messages are kept for audits.", **DURATION
    ),
    "semantics": optional(
        str,
        DELIVERY,
        "native, or sqs to follow Amazon SQS on retention, retries and message groups.",
    ),
    "protected": optional(
        bool, OTHER, "Protect the queue from deletion.", "--protected/--unprotected"
    ),
    "label": optional(
        list[str], OTHER, "A label for your own use. Repeatable.", "--label", metavar="NAME=VALUE"
    ),
}


def given(options: dict[str, Any]) -> Any:
    """What the client takes, of what was given.

    Raises: InvalidArgument.
    """
    chosen = {name: value for name, value in options.items() if value is not None}
    texts = chosen.pop("label", None)
    if texts:
        chosen["labels"] = dict(map(_label, texts))
    return chosen


def _label(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise InvalidArgument(f"--label {text!r} must be NAME=VALUE")
    return name, value
