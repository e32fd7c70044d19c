"""Validates SQS queue attributes, and maps them to a raftq queue's options and labels, and back.

An attribute with a matching raftq option becomes that option; the others are stored as labels (like tags).
"""

import json
import re
from collections.abc import Mapping
from typing import Any, Final

from raftq.base.limits import SECOND
from raftq.base.queue_options import DEFAULTS
from raftq.base.reserved_names import SQS_LABEL_PREFIX
from raftq.gateway.sqs import permissions, redrive, sse
from raftq.gateway.sqs.call import SqsCall
from raftq.gateway.sqs.errors import SqsError, bad_attribute
from raftq.gateway.sqs.sqs_queue import KMS_KEY, MANAGED_SSE, MAX_MESSAGE_BYTES, SqsQueue

MAX_DELAY: Final = 900
MAX_VISIBILITY: Final = 43_200
MAX_WAIT: Final = 20
DEFAULT_RETENTION: Final = 4 * 86_400
_MAX_RETENTION: Final = 14 * 86_400

_RANGES: Final = {
    "DelaySeconds": (0, MAX_DELAY),
    "MaximumMessageSize": (1024, MAX_MESSAGE_BYTES),
    "MessageRetentionPeriod": (60, _MAX_RETENTION),
    "ReceiveMessageWaitTimeSeconds": (0, MAX_WAIT),
    "VisibilityTimeout": (0, MAX_VISIBILITY),
    sse.KEY_REUSE: (60, 86_400),
}
_FLAG: Final = ("false", "true")
_FIFO_CHOICES: Final = {
    "ContentBasedDeduplication": _FLAG,
    "DeduplicationScope": ("queue", "messageGroup"),
    "FifoThroughputLimit": ("perQueue", "perMessageGroupId"),
}
"""The first choice is the default."""
_CHOICES: Final = {"FifoQueue": _FLAG, MANAGED_SSE: _FLAG, **_FIFO_CHOICES}
_LABELLED: Final = ("MaximumMessageSize", "ReceiveMessageWaitTimeSeconds", *_FIFO_CHOICES, *sse.NAMES)
_DOCUMENTS: Final = ("Policy", redrive.POLICY, redrive.ALLOW)
_UNSHOWN: Final = {"FifoQueue": "false", sse.KEY_REUSE: sse.DEFAULT_KEY_REUSE}
"""The defaults of attributes that `describe` may leave out. For any other, the default is ""."""
_TIMES: Final = ("CreatedTimestamp", "LastModifiedTimestamp")

COUNTS: Final = {
    "ApproximateNumberOfMessages": "ready",
    "ApproximateNumberOfMessagesNotVisible": "in_flight",
    "ApproximateNumberOfMessagesDelayed": "delayed",
}
NAMES: Final = frozenset(("All", "QueueArn", KMS_KEY, *_DOCUMENTS, *_TIMES, *COUNTS, *_RANGES, *_CHOICES))


def unknown(name: str) -> SqsError:
    return SqsError("InvalidAttributeName", f"Unknown Attribute {name}.")


def normalize(given: Mapping[str, str], *, is_fifo: bool, is_new: bool) -> dict[str, str]:
    """Validate attributes, and spell their values as `describe` does."""
    values = {}
    for name, text in given.items():
        if name in _RANGES:
            low, high = _RANGES[name]
            if not (re.fullmatch("[0-9]{1,10}", text) and low <= int(text) <= high):
                raise bad_attribute(name, f"Must be an integer from {low} to {high}.")
            text = str(int(text))
        elif name in _CHOICES and (is_fifo or name not in _FIFO_CHOICES):
            text = {each.lower(): each for each in _CHOICES[name]}.get(text.lower(), "")
            if not text:
                raise bad_attribute(name, f"Must be {' or '.join(_CHOICES[name])}.")
        elif name in (redrive.POLICY, redrive.ALLOW):
            text = redrive.normalize(name, text, is_new=is_new)
        elif name == "Policy":
            permissions.check_syntax(text)
        elif name == KMS_KEY:
            if not re.fullmatch("[!-~]{0,256}", text):
                raise bad_attribute(name, "Must be a key id, alias or ARN of up to 256 characters.")
        else:
            raise unknown(name)
        values[name] = text
    return sse.complete(values)


def check_combination(values: Mapping[str, str]) -> None:
    per_group = values.get("FifoThroughputLimit") == "perMessageGroupId"
    if per_group and values.get("DeduplicationScope") != "messageGroup":
        raise bad_attribute("FifoThroughputLimit", "It needs the DeduplicationScope messageGroup.")


def visibility_timeout(queue: SqsQueue) -> float:
    """Return the queue's visibility timeout in seconds. raftq's minimum of one millisecond stands for 0."""
    micros: int = queue.config.get("visibility_timeout_us", DEFAULTS["visibility_timeout_us"])
    return micros / SECOND if micros > 1000 else 0


def describe(call: SqsCall, queue: SqsQueue) -> dict[str, str]:
    """All attributes except the message counts."""
    config = queue.config
    values = {
        "QueueArn": call.arn(queue.name),
        "DelaySeconds": config.get("delay_us", 0) // SECOND,
        "MaximumMessageSize": queue.max_message_bytes,
        "MessageRetentionPeriod": config.get("message_ttl_us", _MAX_RETENTION * SECOND) // SECOND,
        "VisibilityTimeout": round(visibility_timeout(queue)),
        **{name: queue.number(name) for name in (*_TIMES, "ReceiveMessageWaitTimeSeconds")},
    }
    if queue.is_fifo:
        values["FifoQueue"] = "true"
        values |= {name: queue.setting(name) or each[0] for name, each in _FIFO_CHOICES.items()}
    values |= sse.describe(queue) | redrive.describe(call, queue) | permissions.describe(call, queue)
    return {name: str(value) for name, value in values.items()}


def differences(call: SqsCall, queue: SqsQueue, values: Mapping[str, str]) -> list[str]:
    """The names of the normalized attributes that have another value in `queue`."""
    return differing(describe(call, queue), values)


def differing(described: dict[str, str], values: Mapping[str, str]) -> list[str]:
    """The names of the normalized attributes that have another value among the `described` ones."""
    present = _UNSHOWN | described

    def is_equal(name: str, text: str) -> bool:
        other = present.get(name, "")
        are_documents = name in _DOCUMENTS and text and other
        return bool(json.loads(text) == json.loads(other) if are_documents else text == other)

    return [name for name, text in values.items() if not is_equal(name, text)]


def labels_for(call: SqsCall, queue: SqsQueue | None, values: Mapping[str, str]) -> dict[str, str | None]:
    """The label changes that normalized attributes stand for. `queue` is None for a new one."""
    labels = {SQS_LABEL_PREFIX + name: values[name] or None for name in _LABELLED if name in values}
    if values.get(sse.KEY_REUSE) == sse.DEFAULT_KEY_REUSE:
        labels[SQS_LABEL_PREFIX + sse.KEY_REUSE] = None
    if "Policy" in values:
        labels |= permissions.labels_for(queue, values["Policy"])
    return labels | redrive.labels_for(call, queue, values)


def options_for(values: Mapping[str, str], target: SqsQueue | None) -> dict[str, Any]:
    """The queue options that normalized attributes stand for. `target` is the RedrivePolicy's."""
    options: dict[str, Any] = {}
    if text := values.get("DelaySeconds"):
        options["delay"] = int(text)
    if text := values.get("MessageRetentionPeriod"):
        options |= {"message_ttl": int(text), "on_expiry": "discard"}
    if text := values.get("VisibilityTimeout"):
        options["visibility_timeout"] = int(text) or 0.001
    if redrive.POLICY in values:
        options |= redrive.options_for(values[redrive.POLICY], target)
    return options
