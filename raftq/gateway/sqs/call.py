"""What an operation works with: the caller's client, queue names and cached queue metadata."""

import re
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

import msgspec
from async_lru import alru_cache

from raftq.client.answers import QueueSummary
from raftq.client.client import AsyncClient
from raftq.client.encryption import OVERHEAD_BYTES
from raftq.errors import InvalidQueueName, QueueNotFound
from raftq.gateway.settings import Settings
from raftq.gateway.sqs.errors import SqsError, invalid
from raftq.limits import DEFAULT_MESSAGE_BYTES, MIB

Json = dict[str, Any]

MAX_MESSAGE_BYTES: Final = MIB
RESERVED: Final = "aws:"
"""Labels with this prefix hold the gateway's state. AWS forbids it in tags."""
CACHE_SECONDS: Final = 1.0

_URL: Final = re.compile(r"(?:(?:https?://[^/]+)?/([^/]+)/)?([^/]+)/?")


class Shape(msgspec.Struct, rename="pascal", forbid_unknown_fields=True):
    """Base of request shapes."""


class QueueRequest(Shape):
    """A request about one queue."""

    queue_url: str


class Queue:
    """A raftq queue in SQS terms."""

    def __init__(self, summary: QueueSummary) -> None:
        self.name = summary.name
        self.id = summary.id
        self.partitions = summary.partitions
        self.config = config = summary.config
        self.is_fifo = config.get("ordering") == "key"
        self.is_encrypted = bool(config.get("encrypted"))
        self.deduplicates = bool(config.get("dedup_window_us"))
        self.dead_letter_queue: str | None = config.get("dead_letter_queue")

    @cached_property
    def labels(self) -> dict[str, str]:
        items = self.config.items()
        return {key.removeprefix("label:"): text for key, text in items if key.startswith("label:")}

    @cached_property
    def max_message_bytes(self) -> int:
        native: int = self.config.get("max_message_bytes", DEFAULT_MESSAGE_BYTES)
        native -= OVERHEAD_BYTES * self.is_encrypted
        return min(native, self.number("MaximumMessageSize") or MAX_MESSAGE_BYTES)

    def setting(self, name: str) -> str:
        """An attribute that is stored as a label; empty if it is not set."""
        return self.labels.get(RESERVED + name, "")

    def settings(self, prefix: str) -> dict[str, str]:
        """The settings whose names start with `prefix`, by the rest of their names."""
        start, items = RESERVED + prefix, sorted(self.labels.items())
        return {key.removeprefix(start): text for key, text in items if key.startswith(start)}

    def number(self, name: str) -> int:
        text = self.setting(name)
        return int(text) if text.isdecimal() else 0


class QueueCache:
    """Queue metadata as each client may see it. Concurrent misses share one request."""

    def __init__(self) -> None:
        self.get = alru_cache(maxsize=10_000, ttl=CACHE_SECONDS)(fetch)

    def clear(self) -> None:
        self.get.cache_clear()


async def fetch(client: AsyncClient, name: str) -> Queue:
    """Raises: QueueNotFound."""
    try:
        summary = await client.get_queue(name)
    except InvalidQueueName:
        raise QueueNotFound from None
    if summary.state == "deleting":
        raise QueueNotFound
    return Queue(summary)


@dataclass(slots=True)
class Call:
    """One authenticated request."""

    settings: Settings
    cache: QueueCache
    client: AsyncClient
    user: str | None
    base_url: str
    invocation_id: str
    """The same in all of an SDK's retries of one call."""
    spawn: Callable[[Coroutine[Any, Any, None]], None]
    """Starts a task that is cancelled when the gateway stops."""
    abandoned: Callable[[], Coroutine[Any, Any, None]]
    """Returns when the caller disconnects, their access key is deleted or the gateway stops."""
    has_valid_key: Callable[[], Coroutine[Any, Any, bool]]
    """Whether the caller's access key still exists, for work that outlasts the request."""
    queue_name: str | None = None
    messages: int = 0

    def url(self, name: str) -> str:
        return f"{self.base_url}/{self.settings.account}/{name}"

    def arn(self, name: str) -> str:
        return f"arn:aws:sqs:{self.settings.region}:{self.settings.account}:{name}"

    def name_in_arn(self, arn: str) -> str:
        name = arn.rpartition(":")[2]
        if arn != self.arn(name):
            raise invalid(f"Expected an ARN like {self.arn('NAME')}, not {arn!r}.")
        return name

    async def queue(self, url: str, *, cached: bool = False) -> Queue:
        """The queue that a URL or a bare name refers to. The URL's host is never used."""
        match = _URL.fullmatch(url) if len(url) < 1000 else None
        if match is None:
            raise SqsError("InvalidAddress", f"Expected a queue URL like {self.url('NAME')}.")
        if match[1] not in (None, self.settings.account):
            raise QueueNotFound
        queue = await (self.cache.get if cached else fetch)(self.client, match[2])
        self.queue_name = queue.name
        return queue

    async def sources_of(self, queue: Queue) -> list[str]:
        """The caller's queues that have `queue` as their dead-letter queue."""
        queues = map(Queue, await self.client.list_queues())
        return [each.name for each in queues if each.dead_letter_queue == queue.name]

    def require_key(self, queue: Queue) -> None:
        if queue.is_encrypted and not self.settings.has_key(queue.name):
            raise SqsError(
                "KmsNotFound", "The queue is encrypted; give the gateway --encryption-key-file."
            )
