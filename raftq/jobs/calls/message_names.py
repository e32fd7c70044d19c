"""Finds the message or the job that a user has named, for the commands and the dashboard.

A name is a position, a job id, a Django result id or an SQS message id. Every command and form that takes a message
accepts each form that raftq prints.
"""

import asyncio
import re
from collections.abc import Iterator
from contextlib import suppress
from hashlib import blake2b
from itertools import islice, zip_longest
from typing import Final, NamedTuple

from raftq import AsyncClient, PartitionDescription, Receipt
from raftq.base.ids import GENERATION_OFFSETS
from raftq.base.jumps import Jumps
from raftq.base.limits import OFFSET_MAX
from raftq.base.queue_options import labels_of
from raftq.base.reserved_names import DEAD_HEADER_PREFIX, SQS_CREATED_LABEL
from raftq.base.text.shell_commands import raftq_command
from raftq.client.internal.message_copies import BaseMessage
from raftq.client.internal.message_walk import MessageWalker
from raftq.client.internal.stored_messages import read_stored
from raftq.errors import AccessDenied, InvalidArgument, JobNotFound, QueueNotFound
from raftq.jobs.calls.finding import JobDetails, JobFinder
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.calls.job_summary import MessageLocation, origin_of

_POSITION: Final = re.compile(
    r"(?:<?message\ )? (?:(?P<queue>[\w.-]{1,80})[:/]|partition\ )?"
    r"(?P<partition>\d{1,9}) (?:[:/]|,?\ offset\ ) (?P<offset>\d{1,19}) (?:,\ \d+\ bytes>?)?",
    re.ASCII | re.VERBOSE,
)
_OFFSET: Final = re.compile(r"(?:offset )?([0-9]{1,19})")
_CALL_ID: Final = re.compile(r"[0-9a-f]{32}")
_SQS_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")

_SQS_IDS_MAX: Final = 200_000
_IDS_BETWEEN_PAUSES: Final = 1_000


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


async def find_job(client: AsyncClient, text: str, queue: str | None) -> JobDetails:
    """Return the job that `text` names. Raises: JobNotFound, and other kinds of RaftqError."""
    finder = JobFinder(client)
    try:
        name = parse_name(text)
    except InvalidArgument as error:
        raise JobNotFound(str(error)) from None
    if isinstance(name, JobId):
        story = await finder.by_id(name)
        # `seen` is the job as read from its message, and None if that is gone.
        if queue is not None and not (story.seen and story.seen.dead_letter_queue == queue):
            check_queue(name, queue)
        return story
    if isinstance(name, CallId):
        return await finder.by_call_id(name.text, queue)
    if queue is None and isinstance(name, NamedPosition):
        queue = name.queue
    if queue is None:
        raise InvalidArgument(f"{text!r:.60} does not name its queue; give that too, or a job's id")
    partition, offset, *_ = await find_message(client, queue, name)
    job = await finder.at(MessageLocation(queue, partition, offset))
    if job is None:
        raise JobNotFound(f"queue {queue!r} has no job at {partition}/{offset}")
    return await finder.by_id(job.id)


async def find_message(client: AsyncClient, queue: str, name: Name) -> Receipt | tuple[int, int]:
    """Return the position or the receipt of the named message in this queue. Raises: RaftqError."""
    if isinstance(name, SqsId):
        return await _with_sqs_id(client, queue, name.text)
    if isinstance(name, NamedPosition):
        check_queue(name, queue)
        if name.partition is None:
            raise InvalidArgument(f"an offset needs its partition, as in 0/{name.offset}")
        return name.partition, name.offset
    finder = JobFinder(client)
    if isinstance(name, JobId) and name.queue == queue and (job := await finder.at_id(name)):
        return job.held.receipt
    story = await find_job(client, name.text if isinstance(name, CallId) else str(name), queue)
    job = story.seen
    if job is not None and job.held.message.queue != queue:
        job = await finder.at_id(job.id)
    if job is None or job.held.message.queue != queue:
        raise JobNotFound(
            f"queue {queue!r} no longer has this job's message; try `{raftq_command('job show', story.id)}`"
        )
    return job.held.receipt


async def find_past_position(client: AsyncClient, queue: str, name: Name) -> tuple[int, int]:
    """Return the named position for a message's history. Raises: RaftqError.

    A history outlasts its message and needs no receive permission, so a job's id is trusted if the message
    cannot be read.
    """
    if isinstance(name, JobId) and name.queue == queue:
        stored = None
        with suppress(AccessDenied, QueueNotFound):
            stored = await read_stored(client, queue, partition=name.partition, offset=name.offset)
        if stored is None or stored.is_absent:  # Hidden from readers, as after `delete_key`.
            return name.partition, name.offset
    partition, offset, *_ = await find_message(client, queue, name)
    return partition, offset


def check_queue(name: NamedPosition | JobId, queue: str) -> None:
    """Check that the name is not of a message in another queue. Raises: InvalidArgument."""
    if name.queue not in {None, queue}:
        raise InvalidArgument(f"that message belongs to the queue {name.queue!r}, not to {queue!r}")


async def recent_position(client: AsyncClient, queue: str, sqs_id: str) -> tuple[int, int] | None:
    """Return the position with this SQS id, if it is among the queue's newest.

    An SQS id is a hash of a position, so positions can be tried without reading any message.
    """
    identity = await _sqs_identity(client, queue)
    rows = (await client.describe_queue(queue)).partitions
    newest_first = zip_longest(*map(_newest_first, rows))
    positions = (
        (row.partition, offset)
        for offsets in newest_first
        for row, offset in zip(rows, offsets, strict=True)
        if offset is not None
    )
    for count, position in enumerate(islice(positions, _SQS_IDS_MAX), 1):
        if sqs_id_at(identity, *position) == sqs_id:
            return position
        if count % _IDS_BETWEEN_PAUSES == 0:
            await asyncio.sleep(0)
    return None


def _newest_first(row: PartitionDescription) -> Iterator[int]:
    """Yield the offsets of all messages that a partition has had."""
    jumps = Jumps.of(row.jumps)
    first_end = jumps[0].start if jumps else row.next_offset
    # Below feature level 10, a group that is restarted empty begins at a multiple of `GENERATION_OFFSETS`.
    first = first_end - first_end % GENERATION_OFFSETS
    for start, stop in reversed(list(jumps.missing(first, row.next_offset))):
        yield from reversed(range(start, stop))


async def _with_sqs_id(client: AsyncClient, queue: str, sqs_id: str) -> Receipt | tuple[int, int]:
    if position := await recent_position(client, queue, sqs_id):
        return position
    [stats] = await client.queue_stats(queue)
    identities = {}
    for name in (queue, *(stats.dead_letter_sources or ())):
        with suppress(AccessDenied, QueueNotFound):
            identities[name] = await _sqs_identity(client, name)
    messages = await MessageWalker.open(client, queue)
    for partition in range(messages.partitions):
        # All unfinished messages.
        steps = messages.walk(partition, range(OFFSET_MAX), tried=None, keeps=lambda _: True)
        async for step in steps:
            for held in step.found:
                if _sqs_id(held.message, identities) == sqs_id:
                    return held.receipt
    raise InvalidArgument(f"queue {queue!r} has no message with the id {sqs_id}")


def _sqs_id(message: BaseMessage, identities: dict[str, str]) -> str:
    """Return a message's SQS id. A dead letter keeps the id that it had in its first queue."""
    match str(message.headers.get(DEAD_HEADER_PREFIX + "first-position", "")).rsplit(" ", 2):
        case [identity, partition, offset]:
            return sqs_id_at(identity, partition, offset)
    origin = origin_of(message)
    if origin is None or origin.queue not in identities:
        origin = MessageLocation(message.queue, message.partition, message.offset)
    return sqs_id_at(identities.get(origin.queue, ""), origin.partition, origin.offset)


async def _sqs_identity(client: AsyncClient, queue: str) -> str:
    summary = await client.get_queue(queue)
    labels = labels_of(summary.config)
    return f"{queue} {summary.id} {labels.get(SQS_CREATED_LABEL, '')}"
