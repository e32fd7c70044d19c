"""Declares the methods that the single-cluster and the federated clients share, as protocols for type checkers.

`AsyncClient` documents each method. The blocking clients wrap the same methods.
"""

from collections.abc import Awaitable, Iterable, Mapping, Sequence
from pathlib import Path
from ssl import SSLContext
from types import TracebackType
from typing import Protocol, Self, TypedDict, Unpack

from raftq.base.batch import Headers
from raftq.base.filters import Filter
from raftq.base.text.parsing import Duration, Size
from raftq.client.consuming.delivery_leases import Lease, LeaseResult
from raftq.client.encryption import Keys
from raftq.client.environment import Outside
from raftq.client.message import BaseMessage, Message_co
from raftq.client.options import ManyOptions, MessageOptions, QueueOptions, SeekTarget, Start, SubscriptionOptions
from raftq.client.producing.receipts import Receipt
from raftq.client.results import (
    ChangedMessages,
    ConsumerInfo,
    DeadLetter,
    QueueDescription,
    QueueSummary,
    Redriven,
    SeekResult,
    SubscriptionUpdate,
)
from raftq.client.transport.client_tls import Trust
from raftq.client.transport.credentials import Credentials

Messages = Iterable[BaseMessage] | BaseMessage


class ClientOptions(TypedDict, total=False):
    """The keyword arguments of `AsyncClient`."""

    name: str | None  # How operators see the client.
    timeout: Duration
    outside: Outside | None  # Replaces the clock, network and randomness, for the simulator.
    dead_letter_queue: str | None
    encryption_keys: Keys | None
    tls_ca: Trust | None
    ssl_context: SSLContext | None
    user: str | None
    password: str | None
    token: str | None
    credentials: Credentials | None
    token_file: str | Path | None
    act_as: str | None  # The user whose permissions an administrator takes on.
    ledger: str | Path | None  # A file that records acknowledged publishes, for audits.


class AsyncBlock(Protocol):
    """An object that `async with` opens and closes."""

    async def __aenter__(self) -> Self: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...


class QueueProducer(AsyncBlock, Protocol):
    """A `Producer` or a `FederatedProducer`."""

    async def open(self) -> Self: ...
    async def flush(self) -> None: ...

    async def send(
        self, body: bytes, *, key: bytes | None = ..., headers: Headers | None = ..., **options: Unpack[MessageOptions]
    ) -> Receipt: ...

    async def submit(
        self, body: bytes, *, key: bytes | None = ..., headers: Headers | None = ..., **options: Unpack[MessageOptions]
    ) -> "FutureReceipt": ...

    async def send_many(
        self,
        bodies: Sequence[bytes],
        *,
        keys: Sequence[bytes | None] | bytes | None = ...,
        headers: Sequence[Headers | None] | Headers | None = ...,
        **options: Unpack[ManyOptions],
    ) -> Sequence[Receipt]: ...


class FutureReceipt(Awaitable[Receipt], Protocol):
    """The result of `submit`."""

    def done(self) -> bool: ...
    def result(self) -> Receipt: ...


class QueueConsumer(AsyncBlock, Protocol[Message_co]):
    """A `Consumer` or a `FederatedConsumer`."""

    @property
    def prefetch(self) -> int: ...
    @prefetch.setter
    def prefetch(self, prefetch: int | None) -> None: ...
    async def open(self) -> Self: ...
    async def flush(self) -> None: ...
    async def close(self) -> None: ...
    def __aiter__(self) -> Self: ...
    async def __anext__(self) -> Message_co: ...

    def take_ready(self) -> Message_co | None:
        """Internal: the next message, if it needs no work on the event loop. Thread-safe."""


class QueueClient(AsyncBlock, Protocol[Message_co]):
    """An `AsyncClient` or an `AsyncFederatedClient`: the annotation for code that takes either."""

    timeout: float

    async def connect(self) -> Self: ...
    async def close(self, *, flush: bool = ..., goodbye: bool = ...) -> None: ...

    async def send(
        self,
        queue: str,
        body: bytes,
        *,
        key: bytes | None = ...,
        headers: Headers | None = ...,
        **options: Unpack[MessageOptions],
    ) -> Receipt: ...

    async def send_many(
        self,
        queue: str,
        bodies: Sequence[bytes],
        *,
        keys: Sequence[bytes | None] | bytes | None = ...,
        headers: Sequence[Headers | None] | Headers | None = ...,
        **options: Unpack[ManyOptions],
    ) -> Sequence[Receipt]: ...

    def producer(
        self, queue: str, *, name: str | None = ..., linger: Duration | None = ..., window: int = ...
    ) -> QueueProducer: ...

    async def receive(
        self,
        queue: str,
        *,
        max_messages: int = ...,
        wait: Duration = ...,
        subscription: str = ...,
        visibility_timeout: Duration | None = ...,
    ) -> Sequence[Message_co]: ...

    def consumer(
        self,
        queue: str,
        *,
        subscription: str = ...,
        filter: Filter | None = ...,  # noqa: A002
        prefetch: int | None = ...,
        prefetch_bytes: Size = ...,
        visibility_timeout: Duration | None = ...,
        max_handling_time: Duration | None = ...,
        auto_ack: bool = ...,
        reconnect: bool = ...,
    ) -> QueueConsumer[Message_co]: ...

    async def ack(self, messages: Messages) -> None: ...
    async def extend(self, messages: Messages, seconds: Duration) -> None: ...

    async def nack(
        self, messages: Messages, *, delay: Duration = ..., reason: str = ..., count: bool = ..., reject: bool = ...
    ) -> None: ...

    # A lease is an SQS-style delivery: it outlives this client, and any client can settle it by its handle.
    async def lease(
        self,
        queue: str,
        *,
        max_messages: int = ...,
        wait: Duration = ...,
        subscription: str = ...,
        visibility_timeout: Duration | None = ...,
        request_id: str | None = ...,
    ) -> list[Lease]: ...

    async def ack_leases(self, queue: str, handles: Iterable[str], *, subscription: str = ...) -> list[LeaseResult]: ...

    async def set_lease_timeouts(
        self, queue: str, timeouts: Iterable[tuple[str, Duration]], *, subscription: str = ...
    ) -> list[LeaseResult]: ...

    async def create_queue(
        self, name: str, *, exist_ok: bool = False, **options: Unpack[QueueOptions]
    ) -> QueueSummary: ...
    async def update_queue(self, name: str, **options: Unpack[QueueOptions]) -> QueueSummary: ...
    async def pause_queue(self, name: str, *, subscription: str | None = ...) -> QueueSummary: ...
    async def resume_queue(self, name: str, *, subscription: str | None = ...) -> QueueSummary: ...
    async def delete_queue(self, name: str, *, force: bool = ...) -> None: ...
    async def get_queue(self, name: str) -> QueueSummary: ...
    async def list_queues(self) -> Sequence[QueueSummary]: ...
    @property
    def name(self) -> str: ...

    async def consumers(self, name: str, *, subscription: str = ...) -> list[ConsumerInfo]: ...
    async def describe_queue(self, name: str, *, subscription: str = ...) -> QueueDescription: ...
    async def purge_queue(self, name: str, *, subscription: str = ...) -> int: ...
    async def purge_dead(self, name: str, *, subscription: str = ...) -> int: ...
    async def purge_leases(self, queue: str, *, subscription: str = ...) -> int: ...
    async def unsubscribe(self, name: str, subscription: str, *, force: bool = ...) -> None: ...

    async def seek(
        self,
        name: str,
        subscription: str,
        *,
        to: SeekTarget,
        partition: int | None = ...,
        force: bool = ...,
        dry_run: bool = ...,
    ) -> SeekResult: ...

    async def update_subscription(
        self,
        name: str,
        subscription: str,
        *,
        filter: Filter | None = ...,  # noqa: A002
        inherit: Iterable[str] = ...,
        dry_run: bool = ...,
        **options: Unpack[SubscriptionOptions],
    ) -> SubscriptionUpdate: ...

    async def subscribe(
        self,
        name: str,
        subscription: str,
        *,
        start: Start | None = ...,
        expires_after: Duration | None = ...,
        filter: Filter | None = ...,  # noqa: A002
        **options: Unpack[SubscriptionOptions],
    ) -> None: ...

    async def update_labels(
        self, name: str, changes: Mapping[str, str | None], *, expected: Mapping[str, str | None] | None = ...
    ) -> bool: ...

    async def dead_letters(
        self,
        name: str,
        *,
        subscription: str = ...,
        reason: str | None = ...,
        limit: int | None = ...,
        partition: int | None = ...,
        after_offset: int | None = ...,
    ) -> Sequence[DeadLetter]: ...

    async def cancel(
        self, name: str, receipts: Receipt | Iterable[Receipt | tuple[int, int]], *, ready: bool = ...
    ) -> int: ...

    async def skip(
        self, name: str, receipts: Receipt | Iterable[Receipt | tuple[int, int]], *, subscription: str = ...
    ) -> ChangedMessages: ...

    async def redeliver(
        self, name: str, receipts: Receipt | Iterable[Receipt | tuple[int, int]], *, subscription: str = ...
    ) -> ChangedMessages: ...

    async def redrive(
        self,
        name: str,
        *,
        subscription: str = ...,
        reason: str | None = ...,
        partition: int | None = ...,
        offsets: Iterable[Receipt | tuple[int, int]] | None = ...,
        dry_run: bool = ...,
    ) -> Redriven: ...
