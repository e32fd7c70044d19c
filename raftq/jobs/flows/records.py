"""Reads the results of a flow's step with many jobs in one scan of the result log, not one read per job.

A flow is a workflow of jobs in steps. Its runner needs every result of a step before it begins the next.

Rules:

1. The scan begins where the log ended before the step was first sent. A later start could
   miss the record that counts, which need not be a job's last.
2. The scan only saves work. After an error, or in a log that is busy with other jobs, each key is read.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from raftq.base.limits import KIB
from raftq.client.internal.messages import BaseMessage
from raftq.client.internal.requests import BaseClient
from raftq.errors import RaftqError
from raftq.jobs.calls.flows.plan import PlannedCall

_MEMBERS_MIN: Final = 32
"""For fewer jobs, the requests of a scan cost more than it saves."""

_BYTES_PER_MEMBER: Final = 4 * KIB
"""A scan gives up after this many bytes per job. Reading them takes about as long as reading one key."""


class StepRecords:
    """The records that one step's jobs have in the log of results."""

    def __init__(self, client: BaseClient[Any], log_name: str) -> None:
        self._client = client
        self._log_name = log_name
        self._found: dict[bytes, list[bytes]] = {}
        """By key. It is empty unless a scan is under way."""
        self._next_offset = 0
        self._log_id = 0
        self._bytes_left = 0

    async def begin(self, calls: Sequence[PlannedCall]) -> None:
        """Begin a scan for these calls, none of which may have been sent before."""
        self.end()
        if len(calls) < _MEMBERS_MIN:
            return
        with suppress(RaftqError):
            log = await self._client.describe_queue(self._log_name)
            if len(log.partitions) == 1:
                self._found = {_key(each.call.id or ""): [] for each in calls}
                self._next_offset = log.partitions[0].next_offset
                self._log_id = log.id
                self._bytes_left = len(calls) * _BYTES_PER_MEMBER

    def end(self) -> None:
        self._found = {}

    async def catch_up(self) -> None:
        """Read to the log's end. Call it after learning that jobs have ended, and before `take`."""
        if not self._found:
            return
        reader = self._client.reader(
            self._log_name, partition=0, start=self._next_offset, follow=False, skip_duplicates=False
        )
        try:
            async for message in reader:
                if not self._note(message):
                    self.end()
                    break
        except RaftqError:
            self.end()
        finally:
            await reader.close()

    def _note(self, message: BaseMessage) -> bool:
        """Note a record, and return whether the scan can go on."""
        self._next_offset = message.offset + 1
        self._bytes_left -= len(message.body)
        if (records := self._found.get(message.key or b"")) is not None:
            records.append(message.body)
        return self._bytes_left >= 0 and message.source.target.queue_id == self._log_id

    def take(self, token: str) -> list[bytes]:
        """Return a call's records from the scan, once. If there are none, the caller reads its key."""
        return self._found.pop(_key(token), [])


def _key(token: str) -> bytes:
    return token.encode(errors="backslashreplace")
