"""Says which field of a refused form is wrong, in the words of its label.

The cluster names a field by its option, and the SQS operations by its attribute. Where an error names none, the
action says which one it was using, with `blaming`.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from raftq.errors import InvalidArgument, InvalidQueueName, JobNotFound, MessageTooLarge, QueueExists, RaftqError
from raftq.gateway.sqs.errors import SqsError
from raftq.gateway.ui.queue_settings import SETTINGS

LABELS: Final = {each.name: each.label for each in SETTINGS} | {
    "queue": "Name",
    "body": "Body",
    "key": "Key or group",
    "dedup_id": "Deduplication id",
    "priority": "Priority",
    "attributes": "Headers or attributes",
    "destination": "Destination",
    "rate": "Messages per second",
    "message": "Message",
    "to": "Go on from",
    "confirm": "Name, to confirm",
    "user": "Name",
    "queues": "Queues",
    "expires_in": "Expires in",
    "current": "Current password",
    "password": "Password",
    "repeated": "Repeat it",
}
"""The fields in which a visitor types."""
PASSWORDS: Final = ("current", "password", "repeated")
"""These are never sent back."""

_PARAMETERS: Final = {each.attribute: each.name for each in SETTINGS if each.attribute} | {
    "RedrivePolicy": "dead_letter_queue",
    "maxReceiveCount": "delivery_limit",
    "MessageBody": "body",
    "MessageGroupId": "key",
    "MessageDeduplicationId": "dedup_id",
    "DestinationArn": "destination",
    "MaxNumberOfMessagesPerSecond": "rate",
}
_NAMED: Final = {each.name for each in SETTINGS} | {"dedup_id", "priority", "rate", "expires_in"}
# A name of one word is also an ordinary word, except at the start or before "=". What is quoted was typed.
_NAME: Final = re.compile(r"""'[^']*'|"[^"]*"|`[^`]*`|^[a-z_]+\b|\b[a-z]+(?:_[a-z]+)+\b|\b[a-z]+(?==)""")


class WrongField(Exception):
    """An error that one field's value has caused."""

    def __init__(self, field: str, error: RaftqError | SqsError) -> None:
        super().__init__(field, error)
        self.field = field
        self.error = error


@contextmanager
def blaming(field: str) -> Iterator[None]:
    """Raise `WrongField` if the block refuses a value."""
    try:
        yield
    except (InvalidArgument, InvalidQueueName, JobNotFound, MessageTooLarge, QueueExists) as error:
        raise WrongField(field, error) from error
    except SqsError as error:
        if error.name.startswith(("Invalid", "Missing", "ResourceNotFound", "QueueNameExists")):
            raise WrongField(field, error) from error
        raise


class PostedForm(dict[str, str]):
    """A refused form as it was typed. `wrong` is the field to mark, if any, and `problem` says why."""

    def __init__(self, fields: Mapping[str, str], *, action: str = "", problem: str = "", wrong: str = "") -> None:
        super().__init__({name: text for name, text in fields.items() if name not in PASSWORDS})
        self.action = action
        """Its path, which tells the forms of one page apart."""
        self.problem = problem
        self.wrong = wrong


def explain(error: RaftqError | SqsError, fields: Mapping[str, str], blamed: str = "") -> tuple[str, str]:
    """Return the wrong field or "", and the error's text with labels in place of the names of fields."""
    labels = labels_in(fields)
    if isinstance(error, SqsError):
        parameter = "maxReceiveCount" if "maxReceiveCount" in error.reason else error.parameter
        if (field := _PARAMETERS.get(parameter, "")) in labels:
            reason = error.reason.replace(f"Invalid value for {parameter}: ", "").replace(parameter, "It")
            return field, f"{labels[field]}: {reason[:1].lower()}{reason[1:]}"
        return blamed, str(error).removeprefix("One or more parameters are invalid. Reason: ")
    if not isinstance(error, InvalidArgument):
        return blamed, str(error)
    named: list[str] = []

    def labelled(match: re.Match[str]) -> str:
        if match[0] not in _NAMED or match[0] not in labels:
            return match[0]
        named.append(match[0])
        return f'"{labels[match[0]]}"' if match.start() else labels[match[0]]

    text = _NAME.sub(labelled, str(error))
    return next(iter(named), blamed), text


def labels_in(fields: Mapping[str, str]) -> dict[str, str]:
    """The label of each field of this form in which the visitor types."""
    labels = {name: LABELS[name] for name in fields if name in LABELS}
    if "body" in fields and "delay" in fields:
        labels["delay"] = "Delay"  # A message's, not the queue's.
    if "type" not in fields:
        labels.pop("queue", None)  # Only the form that creates a queue lets its name be typed.
    return labels
