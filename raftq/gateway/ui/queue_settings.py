"""Queue options as people read and type them: names, units and form fields."""

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from math import isfinite
from typing import Any, Final, Literal, NamedTuple

from raftq.client.results import QueueDescription, QueueSummary
from raftq.errors import InvalidArgument
from raftq.gateway.sqs.call import RESERVED, SqsQueue
from raftq.parsing import exact_duration, exact_size, parse_duration, parse_size
from raftq.rates import exact_rate, parse_rate

Kind = Literal["duration", "size", "count", "rate", "flag", "choice", "queue"]
Options = dict[str, Any]


class Setting(NamedTuple):
    """One option. `unset` is what an empty field means, if it may be empty."""

    name: str
    label: str
    kind: Kind
    default: Any = None
    help: str = ""
    unset: str = ""
    choices: Mapping[str, str] = {}
    attribute: str = ""
    """The SQS attribute that stands for it."""
    is_fixed: bool = False
    is_basic: bool = False

    def text(self, value: Any) -> str:
        """The value in a form field."""
        if self.kind == "flag":
            return "true" if value else "false"
        if value is None or (self.unset and not value):
            return ""
        if self.kind == "duration":
            return exact_duration(value)
        if self.kind == "rate":
            rate = exact_rate(parse_rate(value, self.label))
            return rate if isinstance(rate, str) else f"{rate}/s"
        return exact_size(value) if self.kind == "size" else str(value)

    def shown(self, value: Any) -> str:
        text = self.text(value)
        if self.kind == "flag":
            return "Yes" if value else "No"
        if self.kind == "count" and text:
            return f"{value:,}"
        return self.choices.get(text, text) or self.unset

    def parse(self, text: str) -> Any:
        """The option's value for a form field. Raises: InvalidArgument."""
        if not (text := text.strip()):
            if not self.unset:
                raise InvalidArgument(f"{self.label} needs a value")
            return None
        if self.kind == "duration":
            if not isfinite(seconds := parse_duration(text, self.label)):
                raise InvalidArgument(f"{self.label} must be a finite duration")
            return seconds
        if self.kind == "rate":
            return exact_rate(parse_rate(text, self.label))
        if self.kind == "size":
            return parse_size(text, self.label)
        if self.kind == "count":
            if not re.fullmatch("[0-9]{1,18}", text):
                raise InvalidArgument(f"{self.label} is a whole number, not {text!r:.40}")
            return int(text)
        if self.kind == "flag":
            if text not in ("true", "false"):
                raise InvalidArgument(f"{self.label} is true or false, not {text!r:.40}")
            return text == "true"
        return text


# fmt: off
SETTINGS: Final = (
    Setting("visibility_timeout", "Visibility timeout", "duration", 30,
            "How long a consumer has before a message is delivered again.",
            attribute="VisibilityTimeout", is_basic=True),
    Setting("message_ttl", "Message retention", "duration", None,
            "How long a message may wait before it expires.", "Unlimited",
            attribute="MessageRetentionPeriod", is_basic=True),
    Setting("delay", "Delivery delay", "duration", 0, "How long a new message stays hidden.",
            attribute="DelaySeconds", is_basic=True),
    Setting("max_message_bytes", "Maximum message size", "size", 1 << 20, "Such as 256 KiB.",
            attribute="MaximumMessageSize", is_basic=True),
    Setting("dead_letter_queue", "Dead-letter queue", "queue", None,
            "The queue that gets the messages that keep failing.", "None",
            attribute="RedrivePolicy", is_basic=True),
    Setting("delivery_limit", "Maximum deliveries", "count", 5,
            "A message is dead-lettered after this many failed deliveries.", "Unlimited",
            attribute="RedrivePolicy", is_basic=True),
    Setting("receive_wait", "Receive wait time", "duration", 0,
            "How long a receive waits for a message by default.",
            attribute="ReceiveMessageWaitTimeSeconds", is_basic=True),
    Setting("content_deduplication", "Content-based deduplication", "flag", False,
            "Deduplicate by the body if a message has no id.",
            attribute="ContentBasedDeduplication", is_basic=True),
    Setting("encrypted", "Encrypted", "flag", False, "Needs a key in the gateway's key file.",
            attribute="SqsManagedSseEnabled", is_fixed=True, is_basic=True),
    Setting("semantics", "Delivery rules", "choice", "native",
            "Whose rules apply where raftq and SQS differ.",
            choices={"native": "Native", "sqs": "SQS"}),
    Setting("partitions", "Partitions", "count", 1, "Can be raised, but not lowered."),
    Setting("ordering", "Ordering", "choice", "arrival", is_fixed=True, choices={
        "arrival": "By arrival", "key": "Strict per key (FIFO)", "timestamp": "By timestamp"}),
    Setting("priorities", "Priorities", "count", 1, "Up to 10.", is_fixed=True),
    Setting("dedup_window", "Deduplication window", "duration", None,
            "How long a deduplication id is remembered.", "Off"),
    Setting("on_expiry", "Expired messages", "choice", "dead_letter",
            choices={"dead_letter": "Dead-letter", "discard": "Discard"}),
    Setting("backoff", "First retry delay", "duration", None, "Doubles with each failure.", "None"),
    Setting("max_handling_time", "Maximum handling time", "duration", None,
            "How long a native consumer lets a handler keep a message.", "Unlimited"),
    Setting("fair", "Fair", "flag", False, "Serve the key with the fewest messages in flight first."),
    Setting("max_in_flight", "Maximum in flight", "count", None,
            "Unsettled messages of each subscription.", "Unlimited"),
    Setting("max_in_flight_per_key", "Maximum in flight per key", "count", unset="Unlimited"),
    Setting("delivery_rate", "Delivery rate", "rate", None, "Such as 10/s or 600/m.", "Unlimited"),
    Setting("delivery_burst", "Delivery burst", "count", None,
            "Deliveries that the rate allows at once.", "One second's worth"),
    Setting("delivery_rate_per_key", "Delivery rate per key", "rate", unset="Unlimited"),
    Setting("delivery_burst_per_key", "Delivery burst per key", "count", unset="One second's worth"),
    Setting("max_messages", "Backlog limit in messages", "count", unset="Unlimited"),
    Setting("max_bytes", "Backlog limit in bytes", "size", unset="Unlimited"),
    Setting("overflow", "When full", "choice", "reject", choices={
        "reject": "Reject new messages", "drop_oldest": "Discard the oldest",
        "dead_letter": "Dead-letter the oldest"}),
    Setting("retain", "Settled messages", "choice", "until_settled",
            choices={"until_settled": "Remove", "log": "Keep, as a log"}),
    Setting("retain_seconds", "Log retention time", "duration", unset="Unlimited"),
    Setting("retain_bytes", "Log retention size", "size", unset="Unlimited"),
    Setting("audit_retention", "Audit retention", "duration", 86_400,
            "How long settled messages stay on disk for audits."),
    Setting("compression", "Compression", "choice", "none",
            choices={"none": "None", "lz4": "LZ4", "zstd": "Zstandard"}),
    Setting("acks", "Acknowledge a send", "choice", "quorum", choices={
        "quorum": "Once a quorum has it", "leader": "Once the leader has it", "none": "At once"}),
    Setting("protected", "Protected from deletion", "flag", False),
)
_SHOWN_ONLY: Final = (
    Setting("paused", "Paused", "flag", False),
    Setting("min_partitions", "Fewest open partitions", "count"),
    Setting("max_partitions", "Most open partitions", "count"),
    Setting("partition_size", "Partition size", "size"),
    Setting("reorder_window", "Reorder window", "duration"),
    Setting("colocate_with", "Colocated with", "queue"),
    Setting("dedicated", "Dedicated Raft groups", "flag"),
)
# fmt: on
_SQS_ONLY: Final = ("receive_wait", "content_deduplication")
_SET_BY_SQS: Final = ("ordering", "priorities", "dedup_window", "on_expiry", "partitions")
SHARED_LIMITS: Final = ("max_in_flight", "delivery_rate", "delivery_burst")
KEY_LIMITS: Final = tuple(f"{name}_per_key" for name in SHARED_LIMITS)
SQS_DEFAULTS: Final[Options] = {"message_ttl": 4 * 86_400, "delivery_limit": None}
TYPES: Final = {"standard": "SQS standard", "fifo": "SQS FIFO", "native": "Native"}


def type_of(queue: SqsQueue) -> str:
    """One of `TYPES`, by how the queue was created."""
    if not queue.is_from_gateway:
        return "native"
    return "fifo" if queue.is_fifo else "standard"


def applicable(kind: str) -> list[Setting]:
    """The settings of a queue of one of the `TYPES`."""
    if kind == "native":
        return [each for each in SETTINGS if each.name not in _SQS_ONLY]
    # A standard queue is always fair, and a FIFO queue serves its groups in its own way.
    left_out = (
        *_SET_BY_SQS,
        "fair",
        *(KEY_LIMITS if kind == "fifo" else ("content_deduplication",)),
    )
    return [each for each in SETTINGS if each.name not in left_out]


def values_of(summary: QueueSummary) -> Options:
    """The value of every setting, with the defaults."""
    queue = SqsQueue(summary)
    values: Options = {each.name: each.default for each in SETTINGS} | dict(summary.options)
    if type_of(queue) != "native":
        values["max_message_bytes"] = queue.max_message_bytes
        values["encrypted"] = queue.is_encrypted or queue.is_marked
        values["receive_wait"] = queue.number("ReceiveMessageWaitTimeSeconds")
        values["content_deduplication"] = queue.setting("ContentBasedDeduplication") == "true"
        if values["visibility_timeout"] <= 0.001:
            values["visibility_timeout"] = 0
    return values


class DescribedSettings(NamedTuple):
    """A queue's settings for reading."""

    kind: str
    rows: list[tuple[str, str]]
    tags: dict[str, str]


def describe(description: QueueDescription) -> DescribedSettings:
    """The basic settings, and the others that differ from their defaults."""
    count = len(description.partitions)
    summary = QueueSummary(description.name, description.id, description.config, count, "")
    queue = SqsQueue(summary)
    tags = {key: text for key, text in queue.labels.items() if not key.startswith(RESERVED)}
    return DescribedSettings(TYPES[type_of(queue)], list(_rows(queue, values_of(summary))), tags)


def _rows(queue: SqsQueue, values: Options) -> Iterator[tuple[str, str]]:
    basic = [each.name for each in applicable(type_of(queue)) if each.is_basic]
    for each in (*SETTINGS, *_SHOWN_ONLY):
        value = values.pop(each.name, each.default)
        if each.name in basic or value != each.default:
            yield each.label, each.shown(value)
    values.pop("labels", None)
    for name, value in values.items():  # Options of a newer release.
        yield name.replace("_", " ").capitalize(), str(value)
    if 0 < (created := queue.number("CreatedTimestamp")) < 1 << 35:
        yield "Created", f"{datetime.fromtimestamp(created, UTC):%Y-%m-%d %H:%M} UTC"
