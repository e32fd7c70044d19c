"""Builds and parses the id of a job, `queue:partition:offset:token`, which applications and tools share.

The position finds the message without an index. Positions are reused, as by a queue that is created
again, and are easy to guess. So an id counts only if the message or its record has the same token.
The token of a job with a dedup id can recur too; see rule 4 in `raftq.jobs.calls.job_state`.
"""

import hashlib
import re
from typing import Final, NamedTuple, Self

from raftq.base.text.parsing import shown
from raftq.client.internal.messages import BaseMessage
from raftq.errors import JobNotFound
from raftq.jobs.calls.format import Call, call_id

_FORMAT: Final = re.compile(r"([\w.-]{1,80}):(0|[1-9]\d{0,3}):(0|[1-9]\d{0,17}):(.{1,64})", re.ASCII | re.DOTALL)


class JobId(NamedTuple):
    """A job's id. `queue` is the full name, with the application's prefix."""

    queue: str
    partition: int
    offset: int
    token: str

    @classmethod
    def parse(cls, text: object) -> Self:
        """Parse an id. Raises: JobNotFound for malformed text, because the text often comes from a URL."""
        found = _FORMAT.fullmatch(text) if isinstance(text, str) else None
        if found is None:
            raise JobNotFound(f"{shown(text)} is not the id of a job")
        queue, partition, offset, token = found.groups()
        return cls(queue, int(partition), int(offset), token)

    @classmethod
    def at(cls, call: Call, token: str, *, queue: str, partition: int, offset: int) -> Self:
        """Return the id of a call at a position.

        With a dedup id, the token is derived from that: a duplicate must get the id of its original, whose random
        token its sender cannot know.
        """
        if call.dedup_id:
            shared = ascii((call.dedup_id, partition, offset))
            token = hashlib.sha256(shared.encode()).hexdigest()[:32]
        return cls(queue, partition, offset, token)

    @classmethod
    def of(cls, call: Call, message: BaseMessage) -> Self:
        token = call_id(call, message)
        return cls.at(call, token, queue=message.queue, partition=message.partition, offset=message.offset)

    def __str__(self) -> str:
        return f"{self.queue}:{self.partition}:{self.offset}:{self.token}"


def not_found(job_id: object) -> JobNotFound:
    return JobNotFound(
        f"no job has the id {str(job_id)!r:.200}, or raftq has forgotten it. With keep_result=True, "
        "a job is remembered for results_ttl after its end"
    )
