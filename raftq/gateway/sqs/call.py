"""The context that every SQS operation gets (`SqsCall`): the caller's client, URL parsing and cached queue metadata.

The entries of a batch operation are validated here too, and its response is built. A single operation is a batch of
one.
"""

import asyncio
import re
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
from async_lru import alru_cache

from raftq.client.internal.call_results import require_complete
from raftq.client.internal.setting_checks import Keyring
from raftq.errors import InvalidQueueName, QueueNotFound, RaftqError
from raftq.gateway.clients import GatewayClient, queue_names
from raftq.gateway.memory import GatewayMemory, MemoryClaim, MemoryOwner
from raftq.gateway.settings import Settings
from raftq.gateway.sqs.errors import SqsError, invalid
from raftq.gateway.sqs.handle_changes import LeaseChanger
from raftq.gateway.sqs.polling import Pollers
from raftq.gateway.sqs.publishing import SqsPublisher
from raftq.gateway.sqs.sqs_queue import SEPARATOR, SqsQueue, SqsSubscription, is_valid_name, split_name

Json = dict[str, Any]

_DESCRIBE_SECONDS: Final = 2.0
_CACHE_SECONDS: Final = 1.0
CACHE_AGE_SECONDS: Final = 1.2
"""The most that a cache entry lags behind the cluster, however long its reply took."""

_URL: Final = re.compile(r"(?:(?:https?://[^/]+)?(?:/[^/]+)*/([^/]+)/)?([^/]+)/?")
_URL_WITHOUT_PATH: Final = re.compile(r"https?://[^/]+/?")
_ARN: Final = re.compile(r"arn:aws[a-z-]{0,16}:sqs:[a-z0-9-]{1,32}:([0-9]*):([^:]+)")

MAX_BATCH: Final = 10
_ENTRY_ID: Final = re.compile(r"[A-Za-z0-9_-]{1,80}")

Outcome = Json | SqsError


class RequestShape(msgspec.Struct, rename="pascal", forbid_unknown_fields=True):
    """Base of request shapes."""


class QueueRequest(RequestShape):
    """A request about one queue."""

    queue_url: str


class QueueCache:
    """Queue metadata as each client may see it. Concurrent misses share one request."""

    def __init__(self) -> None:
        self._entry = alru_cache(maxsize=10_000, ttl=_CACHE_SECONDS)(_fetch_entry)
        self.has_own_timeout = alru_cache(maxsize=10_000, ttl=_CACHE_SECONDS)(_has_own_timeout)

    async def get(self, client: GatewayClient, name: str) -> SqsQueue:
        """Return the queue, at most `CACHE_AGE_SECONDS` out of date. Raises: QueueNotFound."""
        oldest = asyncio.get_running_loop().time() - CACHE_AGE_SECONDS
        asked_at, queue = await self._entry(client, name, None)
        while asked_at < oldest:
            asked_at, queue = await self._entry(client, name, asked_at)
        return queue

    def clear(self) -> None:
        self._entry.cache_clear()
        self.has_own_timeout.cache_clear()


async def _fetch_entry(client: GatewayClient, name: str, _replaces: float | None) -> tuple[float, SqsQueue]:
    """Fetch a queue for the cache. `_replaces` is in the key, so all who reject an entry share its successor."""
    asked_at = asyncio.get_running_loop().time()
    return asked_at, await fetch(client, name)


async def _has_own_timeout(client: GatewayClient, queue: str, subscription: str) -> bool:
    """Whether the subscription has a visibility timeout of its own. If that is unknown, the cluster's applies."""
    try:
        async with asyncio.timeout(_DESCRIBE_SECONDS):
            description = await client.describe_queue(queue, subscription=subscription)
    except RaftqError, TimeoutError:
        return True
    return "visibility_timeout" in description.policy


async def fetch(client: GatewayClient, name: str) -> SqsQueue:
    """Look up a queue without the cache. One that is being deleted counts as missing. Raises: QueueNotFound."""
    try:
        summary = await client.get_queue(name)
    except InvalidQueueName:
        raise QueueNotFound from None
    if summary.state == "deleting":
        raise QueueNotFound
    return SqsQueue(summary)


@dataclass(slots=True)
class SqsCall:
    """One authenticated request."""

    settings: Settings
    cache: QueueCache
    keyring: Keyring
    client: GatewayClient
    user: str | None
    base_url: str
    invocation_id: str
    """The same in all of an SDK's retries of one call."""
    spawn: Callable[[Coroutine[Any, Any, None]], None]
    """Starts a task that is cancelled when the gateway stops."""
    abandoned: Callable[[], Coroutine[Any, Any, None]]
    """Returns when the caller disconnects, or their access key is deleted."""
    has_valid_key: Callable[[], Coroutine[Any, Any, bool]]
    """Whether the caller's access key still exists, for work that outlasts the request."""
    task_client: Callable[[str], AbstractAsyncContextManager[GatewayClient]] | None = None
    """Opens the client of a move task out of the named queue. Without it, the task uses `client`."""
    trace_header: str = ""
    """The request's X-Amzn-Trace-Id."""
    publisher: SqsPublisher = field(default_factory=SqsPublisher)  # Sends messages.
    """This and the next two are the same in calls that may share requests to the cluster."""
    pollers: Pollers = field(default_factory=Pollers)  # Serves long polls.
    # Deletes messages, and changes their visibility.
    lease_changer: LeaseChanger = field(default_factory=LeaseChanger)
    response_claim: MemoryClaim = field(
        default_factory=lambda: MemoryClaim(GatewayMemory().responses, MemoryOwner(None))
    )
    """The memory that the response takes."""
    own_client: Callable[[], AbstractAsyncContextManager[GatewayClient]] | None = None
    """Opens a client with the gateway's permissions, to record what the caller was allowed to do."""
    warning: str = ""
    """For the response's header `x-raftq-warning`."""
    queue_name: str | None = None
    messages: int = 0
    is_duplicate: bool = False
    """Whether the last message that was sent had a known deduplication id."""

    def url(self, name: str) -> str:
        return f"{self.base_url}/{self.settings.account}/{name}"

    def arn(self, name: str) -> str:
        return f"arn:aws:sqs:{self.settings.region}:{self.settings.account}:{name}"

    def name_in_arn(self, arn: str) -> str:
        """Return the queue name in an ARN of this account. There is one set of queues, so any region will do."""
        match = _ARN.fullmatch(arn)
        if match is None:
            raise invalid(f"Expected an ARN like {self.arn('NAME')}, not {arn!r}.")
        if match[1] != self.settings.account:
            raise invalid(
                f"{arn} is not in the account {self.settings.account}; change the ARN, or start "
                "the gateway with another --account."
            )
        return match[2]

    def name_in_url(self, url: str) -> str:
        """The SQS name in a URL, or a bare name itself. The URL's host is never used."""
        if _URL_WITHOUT_PATH.fullmatch(url):
            raise QueueNotFound
        match = _URL.fullmatch(url) if len(url) < 1000 else None
        if match is None:
            raise SqsError("InvalidAddress", f"Expected a queue URL like {self.url('NAME')}.")
        if match[1] not in (None, self.settings.account):
            raise QueueNotFound
        return match[2]

    async def queue(self, url: str, *, cached: bool = False) -> SqsQueue:
        """The queue of an operation that concerns all of its subscriptions."""
        subscription = await self.subscription(url, cached=cached)
        if subscription.is_selected:
            raise SqsError(
                "UnsupportedOperation",
                f"The name selects the subscription {subscription.name}, and this operation is for "
                f"the whole queue. Use {self.url(subscription.queue.name)}.",
            )
        return subscription.queue

    async def subscription(self, url: str, *, cached: bool = False) -> SqsSubscription:
        """The subscription that a URL or a bare name refers to. Only its queue is looked up."""
        sqs_name = self.name_in_url(url)
        names = split_name(sqs_name)  # `orders~billing` is a subscription of `orders`.
        if not is_valid_name(names.subscription):
            raise QueueNotFound
        queue = await (self.cache.get if cached else fetch)(self.client, names.queue)
        self.queue_name = queue.name
        return SqsSubscription(queue, names.subscription, is_selected=SEPARATOR in sqs_name)

    async def sources_of(self, queue: SqsQueue) -> list[str]:
        """The caller's queues that have `queue` as their dead-letter queue."""
        return require_complete(await queue_names(self.client, dead_letter_queue=queue.name))

    def stored_body(self, queue: SqsQueue, body: bytes) -> bytes:
        """Return the body to publish, encrypted if the gateway does that for this queue; see `attributes.py`."""
        return self.keyring.seal_marked(queue.name, body) if queue.is_marked else body

    def require_key(self, queue: SqsQueue) -> None:
        if (queue.is_encrypted or queue.is_marked) and not self.settings.has_key(queue.name):
            raise SqsError("KmsNotFound", "The queue is encrypted; give the gateway --encryption-key-file.")


def check_batch(entries: Sequence[Any]) -> None:
    if not entries:
        raise SqsError("EmptyBatchRequest", "The batch must have at least one entry.")
    if len(entries) > MAX_BATCH:
        raise SqsError(
            "TooManyEntriesInBatchRequest",
            f"Maximum number of entries per request are {MAX_BATCH}. You have sent {len(entries)}.",
        )
    if not all(_ENTRY_ID.fullmatch(entry.id) for entry in entries):
        raise SqsError(
            "InvalidBatchEntryId",
            "A batch entry id can only contain alphanumeric characters, hyphens and underscores. "
            "It can be at most 80 letters long.",
        )
    if len({entry.id for entry in entries}) < len(entries):
        raise SqsError("BatchEntryIdsNotDistinct", "Two batch entries have the same Id.")


def batch_result(call: SqsCall, entries: Sequence[Any], outcomes: Sequence[Outcome]) -> Json:
    successful, failed = [], []
    for entry, each in zip(entries, outcomes, strict=True):
        if isinstance(each, SqsError):
            fault = {"SenderFault": each.is_sender_fault, "Code": each.code, "Message": str(each)}
            failed.append({"Id": entry.id, **fault})
        else:
            successful.append({"Id": entry.id, **each})
    call.messages = len(successful)
    return {"Successful": successful, "Failed": failed}


def single_result(call: SqsCall, outcomes: Sequence[Outcome]) -> Json:
    if isinstance(outcome := outcomes[0], SqsError):
        raise outcome
    call.messages = 1
    return outcome
