"""Defines and reads the notes in which workers tell the tools where jobs have failed.

They have a small log with the application's prefix. Nothing that runs a job depends on a note.
The log has no index of keys, so readers scan the newest messages.
"""

from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any, Final

import msgspec

from raftq.client.internal.message_walk import MessageStateRange, MessageWalker
from raftq.client.internal.messages import BaseMessage
from raftq.client.internal.requests import BaseClient
from raftq.errors import AccessDenied
from raftq.jobs.calls.decoding import decode_record
from raftq.jobs.calls.job_logs import call_digest

_NOTE_VALUES_MAX: Final = 200_000
_FAILURE_MESSAGES_MAX: Final = 50_000


class FailureNote(msgspec.Struct, array_like=True):
    """The place in the code where one attempt has failed. A message has a list of these."""

    job_digest: str
    """A hash of the job's id. The id itself would give the log's readers access to the job."""
    error_type: str
    location: str


def error_type(error: str) -> str:
    """Return the start of an error's text, which has none of a job's data."""
    return error.partition(":")[0][:80]


async def read_failure(client: BaseClient[Any], log: str, job_id: str, *, since: float) -> FailureNote | None:
    """Return the job's last note, if it was written after `since`. Raises: RaftqError."""
    found = None
    wanted = call_digest(job_id)
    async for message in _newest_messages(client, log, _FAILURE_MESSAGES_MAX, since=since):
        if wanted.encode() in message.body:
            with suppress(ValueError):
                notes = decode_record(message.body, list[FailureNote], max_values=_NOTE_VALUES_MAX)
                found = next((each for each in reversed(notes) if each.job_digest == wanted), found)
    return found


async def _newest_messages(
    client: BaseClient[Any], log: str, count: int, *, since: float = 0.0
) -> AsyncGenerator[BaseMessage]:
    messages = await MessageWalker.open(client, log)
    offsets = await messages.retained(0, since=since, newest=count)
    readable = unreadable = 0
    if offsets:
        async for step in messages.read(0, [MessageStateRange(offsets.start, offsets.stop, "unknown")]):
            readable += len(step.found)
            unreadable += step.unreadable
            for held in step.found:
                yield held.message
    if unreadable and not readable:
        raise AccessDenied(f"{log!r} cannot be decrypted; give its key with encryption_keys")
