"""Describes queue options as the dashboard shows and parses them: labels, units and form fields."""

import re
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from math import isfinite
from typing import Any, Final, NamedTuple

from raftq import QueueDescription, QueueSummary
from raftq.base.queue_options import BY_GROUP, GROUPS, OPTIONS, Kind, Option
from raftq.base.reserved_names import user_labels
from raftq.base.retry_defaults import spared_by_limit
from raftq.base.text.display import in_quotes, shortened
from raftq.base.text.parsing import (
    OPTIONS_NEEDING_UNIT,
    exact_duration,
    exact_size,
    parse_duration,
    parse_duration_with_unit,
    parse_size,
)
from raftq.base.text.rates import exact_rate, parse_rate
from raftq.errors import InvalidArgument
from raftq.gateway.sqs.sqs_queue import SqsQueue

Options = dict[str, Any]


class QueueSetting(NamedTuple):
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
    group: str = GROUPS[-1]
    """The heading that it is shown under."""

    @property
    def is_basic(self) -> bool:
        """Whether it is shown even with its default value."""
        return bool(self.attribute)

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
            needs_unit = self.name in (*OPTIONS_NEEDING_UNIT, "retain_seconds")  # Its label names no unit.
            parse = parse_duration_with_unit if needs_unit else parse_duration
            if not isfinite(seconds := parse(text, self.label)):
                raise InvalidArgument(f"{self.label} must be a finite duration")
            return seconds
        if self.kind == "rate":
            return exact_rate(parse_rate(text, self.label))
        if self.kind == "size":
            return parse_size(text, self.label)
        if self.kind == "count":
            if not re.fullmatch("[0-9]{1,18}", text):
                raise InvalidArgument(f"{self.label} is a whole number, not {in_quotes(shortened(text, 40))}")
            return int(text)
        if self.kind == "flag":
            if text not in ("true", "false"):
                raise InvalidArgument(f"{self.label} is true or false, not {in_quotes(shortened(text, 40))}")
            return text == "true"
        return text


def _setting(option: Option, attribute: str = "") -> QueueSetting:
    note = " Needs a key in the gateway's key file." if option.name == "encrypted" else ""
    return QueueSetting(
        option.name,
        option.title,
        option.values.kind,
        option.default,
        option.help + note,
        option.unset,
        option.values.choices,
        attribute,
        is_fixed=option.fixed is not None,
        group=option.group,
    )


_BASIC: Final = (
    _setting(OPTIONS["visibility_timeout"], "VisibilityTimeout"),
    _setting(OPTIONS["message_ttl"], "MessageRetentionPeriod"),
    _setting(OPTIONS["delay"], "DelaySeconds"),
    _setting(OPTIONS["max_message_bytes"], "MaximumMessageSize"),
    _setting(OPTIONS["dead_letter_queue"], "RedrivePolicy"),
    _setting(OPTIONS["delivery_limit"], "RedrivePolicy"),
    QueueSetting(
        "receive_wait",
        "Receive wait time",
        "duration",
        0,
        "How long a receive waits for a message by default.",
        attribute="ReceiveMessageWaitTimeSeconds",
        group=OPTIONS["visibility_timeout"].group,
    ),
    QueueSetting(
        "content_deduplication",
        "Content-based deduplication",
        "flag",
        False,
        "Deduplicate by the body if a message has no id.",
        attribute="ContentBasedDeduplication",
        group=OPTIONS["dedup_window"].group,
    ),
    _setting(OPTIONS["encrypted"], "SqsManagedSseEnabled"),
)
_ALL: Final = (*_BASIC, *(_setting(each) for each in BY_GROUP if all(each.name != basic.name for basic in _BASIC)))
_SHOWN_ONLY: Final = (
    *("min_partitions", "max_partitions", "partition_size", "colocate_with", "dedicated"),
    *("reorder_window", "paused", "implicit_limit"),
)
SETTINGS: Final = tuple(each for each in _ALL if each.name not in _SHOWN_ONLY)
_SQS_ONLY: Final = tuple(each.name for each in _BASIC if each.name not in OPTIONS)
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


def applicable(kind: str) -> list[QueueSetting]:
    """The settings of a queue of one of the `TYPES`."""
    if kind == "native":
        return [each for each in SETTINGS if each.name not in _SQS_ONLY]
    # A standard queue is always fair, and a FIFO queue serves its groups in its own way.
    left_out = (*_SET_BY_SQS, "fair", *(KEY_LIMITS if kind == "fifo" else ("content_deduplication",)))
    return [each for each in SETTINGS if each.name not in left_out]


def grouped(settings: Iterable[QueueSetting]) -> dict[str, list[QueueSetting]]:
    """The settings by heading, in the order of the headings."""
    groups: dict[str, list[QueueSetting]] = {}
    for each in sorted(settings, key=lambda each: GROUPS.index(each.group)):
        groups.setdefault(each.group, []).append(each)
    return groups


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
    groups: dict[str, list[tuple[str, str]]]
    """Labels and values by heading."""
    tags: dict[str, str]


def describe(description: QueueDescription) -> DescribedSettings:
    """The basic settings, and the others that differ from their defaults."""
    count = len(description.partitions)
    summary = QueueSummary(description.name, description.id, description.config, count, "")
    queue = SqsQueue(summary)
    tags = user_labels(queue.labels)
    groups: dict[str, list[tuple[str, str]]] = {each: [] for each in GROUPS}
    for group, label, text in _rows(queue, values_of(summary)):
        groups[group].append((label, text))
    return DescribedSettings(TYPES[type_of(queue)], groups, tags)


def _rows(queue: SqsQueue, values: Options) -> Iterator[tuple[str, str, str]]:
    basic = [each.name for each in applicable(type_of(queue)) if each.is_basic]
    for each in _ALL:
        value = values.pop(each.name, each.default)
        if each.name == "delivery_limit" and (spared := spared_by_limit(queue.config)):
            yield each.group, each.label, f"{each.shown(value)}, but unlimited for {spared}"
        elif each.name != "implicit_limit" and (each.name in basic or value != each.default):
            yield each.group, each.label, each.shown(value)
    values.pop("labels", None)
    for name, value in values.items():  # Options of a newer release.
        yield GROUPS[-1], name.replace("_", " ").capitalize(), str(value)
    if 0 < (created := queue.number("CreatedTimestamp")) < 1 << 35:
        yield GROUPS[-1], "Created", f"{datetime.fromtimestamp(created, UTC):%Y-%m-%d %H:%M} UTC"
