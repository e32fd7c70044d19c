"""Parses the text by which a user names a message: a position, a job id, a Django result id or an SQS id.

Every command and form that takes a message accepts each form that raftq prints. `resolving` then finds it.
"""

import re
from contextlib import suppress
from hashlib import blake2b
from typing import Final, NamedTuple

from raftq.errors import InvalidArgument, JobNotFound
from raftq.jobs.calls.ids import JobId

_POSITION: Final = re.compile(
    r"(?:<?message\ )? (?:(?P<queue>[\w.-]{1,80})[:/]|partition\ )?"
    r"(?P<partition>\d{1,9}) (?:[:/]|,?\ offset\ ) (?P<offset>\d{1,19}) (?:,\ \d+\ bytes>?)?",
    re.ASCII | re.VERBOSE,
)
_OFFSET: Final = re.compile(r"(?:offset )?([0-9]{1,19})")
_CALL_ID: Final = re.compile(r"[0-9a-f]{32}")
_SQS_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class NamedPosition(NamedTuple):
    """A position as the user gave it, perhaps without its queue or partition."""

    queue: str | None
    partition: int | None
    offset: int


class CallId(NamedTuple):
    """The id of a Django task's result, which is also the last part of a job's id."""

    text: str


class SqsId(NamedTuple):
    """The id that the gateway and the dashboard give a message."""

    text: str


Name = NamedPosition | JobId | CallId | SqsId


def parse_name(text: str) -> Name:
    """Tell which kind of name the text is, and parse it. Raises: InvalidArgument."""
    text = text.strip()
    if found := _POSITION.fullmatch(text):
        return NamedPosition(found["queue"], int(found["partition"]), int(found["offset"]))
    if found := _OFFSET.fullmatch(text):
        return NamedPosition(None, None, int(found[1]))
    if _CALL_ID.fullmatch(text.lower()):
        return CallId(text.lower())
    if _SQS_ID.fullmatch(text.lower()):
        return SqsId(text.lower())
    with suppress(JobNotFound):
        return JobId.parse(text)
    raise InvalidArgument(f"{text!r:.60} is neither the id of a job or a message, nor a PARTITION/OFFSET such as 0/17")


def sqs_id_at(queue: str, partition: object, offset: object) -> str:
    """Return the SQS message id of a position, which is a hash in the form of a UUID.

    `queue` has the queue's name, id and time of creation, separated by spaces.
    """
    position = f"{queue} {partition} {offset}".encode()
    digest = bytearray(blake2b(position, digest_size=16).digest())
    digest[6] = digest[6] & 0x0F | 0x40  # The version and the variant of a random UUID.
    digest[8] = digest[8] & 0x3F | 0x80
    parts = digest[:4], digest[4:6], digest[6:8], digest[8:10], digest[10:]
    return "-".join(part.hex() for part in parts)
