"""The interface of a job queue in the benchmarks, which the drivers for raftq and RabbitMQ implement.

It uses a queue as an application would: through the broker's public client, with default settings.
"""

import struct
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, Literal, NamedTuple, Protocol

Failure = Literal["retry", "reject"]
"""How a worker fails a job: to be retried after `RETRY_SECONDS`, or dead-lettered."""

RETRY_SECONDS: Final = 3_600
WAIT_SECONDS: Final = 60.0
"""The longest wait for a response or for the next message of a backlog."""
JOB_BYTES: Final = 100
BATCHES_IN_FLIGHT: Final = 6
"""How many batches a sender keeps in flight to saturate a queue."""
_JOB: Final = struct.Struct(f"Q{JOB_BYTES - 8}x")


class QueueFeatures(NamedTuple):
    """What a workload needs from a queue."""

    partitions: int = 1
    priorities: int = 1
    key_order: bool = False
    delays: bool = False
    dedup: bool = False
    failure: Failure | None = None
    colocate_with: str | None = None
    quota_bytes_per_second: int | None = None


def job_body(number: int) -> bytes:
    return _JOB.pack(number)


def job_numbers(bodies: Iterable[bytes]) -> list[int]:
    return [number for (number,) in _JOB.iter_unpack(b"".join(bodies))]


class DeliveryCheck:
    """Checks that each of the jobs 0 to `jobs` - 1 is received once."""

    def __init__(self, jobs: int) -> None:
        self._seen = bytearray(jobs)
        self.jobs = jobs
        self.missing = jobs
        self.duplicates = 0

    def add(self, numbers: Iterable[int]) -> None:
        seen = self._seen
        for number in numbers:
            if seen[number]:
                self.duplicates += 1
            else:
                seen[number] = 1
                self.missing -= 1

    def fields(self) -> dict[str, int]:
        return {"lost": self.missing, "duplicates": self.duplicates}

    def __str__(self) -> str:
        return f"{self.jobs - self.missing} of {self.jobs} messages were delivered"


class SingleSender(Protocol):
    """Sends one message at a time. A send returns when the broker has acknowledged it."""

    async def send(self, body: bytes) -> object: ...


class JobSender(SingleSender, Protocol):
    """A sender that also sends batches."""

    async def send_many(self, bodies: Sequence[bytes], **options: Any) -> object:
        """Send a batch. `options` are those of raftq's `send_many`, with one value per message."""


class JobQueue(Protocol):
    """A queue of one broker. It can be pickled, for use in another process."""

    def batch_messages(self, message_bytes: int) -> int:
        """How many messages to pass to `send_many` for the highest rate."""

    def sender(self) -> AbstractAsyncContextManager[JobSender]: ...

    async def work(self, number: int, handle: Callable[[bytes], None], ready: Callable[[], None]) -> None:
        """Run worker `number` on its own connection, and ack each job, until cancelled."""

    async def drain(self, check: DeliveryCheck, failure: Failure | None = None) -> None:
        """Receive and ack in batches until `check` is complete. `failure` fails the odd jobs."""

    async def count_failed(self) -> int:
        """The messages that wait for a retry or are dead letters."""


class RaftCounters(NamedTuple):
    """The totals so far of a broker's Raft groups."""

    entries: int
    elections: int
    memory_bytes: int
    """What one node uses."""
