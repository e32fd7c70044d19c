"""The connection to one cluster of a federation, and this client's view of its health."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, ClassVar, Final, NamedTuple, TypeVar, Unpack

from raftq.client.leases import Lease
from raftq.client.message import BaseMessage, Message, Nack, Settler
from raftq.client.partitions import PartitionClient
from raftq.client.producer import Producer
from raftq.client.queue_info import QueueInfo, queue_info
from raftq.client.url import parse_url
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    ClusterMismatch,
    ConnectionFailed,
    QueueNotFound,
    RaftqError,
)
from raftq.ids import ClusterId
from raftq.parsing import Duration
from raftq.placement.federation import ClusterRecord

log = logging.getLogger("raftq.federation")

PROBE_INTERVAL_SECONDS: Final = 0.4
PROBE_SECONDS: Final = 1.0
"""A cluster is down after two probes in a row have failed."""

Result = TypeVar("Result")


class MessageStyle(NamedTuple):
    """Whether received messages have asynchronous or blocking methods."""

    kind: type[BaseMessage] = Message
    wrap: Callable[[Settler], Any] = lambda settler: settler


class ClusterClient(PartitionClient):
    """A client of one cluster, with the operations that federations and mirrors use."""

    async def current_queue(self, name: str) -> QueueInfo:
        """Look a queue up on the metadata leader. Raises: QueueNotFound."""
        return queue_info((await self.call("metadata", queue=name, fresh=True))["queues"][0])

    def __init__(self, url: str | None = None, **options: Any) -> None:
        super().__init__(url, **options)
        self._url = url

    @property
    def public_url(self) -> str:
        """The URL without credentials."""
        return parse_url(self._url).public_url

    def pin(self, cluster_id: str) -> None:
        """Refuse every other cluster. Call before connecting."""
        self._router.cluster = ClusterId(int(cluster_id, 16))


class Member(ClusterClient):
    """A registered cluster. Probing starts with the first call of `run`."""

    def __init__(self, record: ClusterRecord, style: MessageStyle, **options: Any) -> None:
        super().__init__(record.url, **options)
        self.pin(record.id)

        class FederatedMessage(style.kind):  # type: ignore[name-defined, misc]
            cluster: ClassVar[str] = record.name

        self._kind = FederatedMessage
        self._wrap = style.wrap
        self.name = record.name
        self.problem: RaftqError | None = None
        """Why it is down."""
        self._needs_users = options.get("act_as") is not None
        self._probing: asyncio.Task[None] | None = None
        self._calls: dict[asyncio.Timeout, None] = {}
        self._part_producers: dict[tuple[int, bool], Producer] = {}

    def _as_settler(self, settler: Settler) -> Settler:
        wrapped: Settler = self._wrap(
            settler if settler is self else _ConsumerSettler(settler, self.run)
        )
        return wrapped

    async def probe(self, seconds: float) -> None:
        """Raises: RaftqError unless the cluster's metadata group has a quorum."""
        await self._router.call({"do": "metadata", "fresh": True}, seconds)

    async def reach(self) -> None:
        """Wait up to the timeout for the cluster. Raises: RaftqError, naming the cluster."""
        try:
            await self.probe(self.timeout)
        except RaftqError as error:
            kind = ConnectionFailed if error.retriable else type(error)
            raise kind(f"cluster {self.name!r} is unavailable: {error}") from error
        self.problem = None
        if self._needs_users:
            await self._check_users()

    async def _watch(self) -> None:
        failures = 0
        while not self._router.is_closed:
            try:
                await self.probe(PROBE_SECONDS)
            except RaftqError as error:
                failures += 1
                if failures < 2 or self._router.is_closed:
                    continue
                self._went_down(error)
            else:
                if self.problem is not None:
                    log.info("cluster %r is available again", self.name)
                failures, self.problem = 0, None
            await asyncio.sleep(PROBE_INTERVAL_SECONDS)

    def _went_down(self, error: RaftqError) -> None:
        if self.problem is None:
            log.warning("cluster %r is unavailable: %s", self.name, error)
        self.problem = error
        calls, self._calls = self._calls, {}
        for call in calls:
            call.reschedule(0)
        for queue, fails_over in list(self._part_producers):
            if fails_over:
                self._part_producers.pop((queue, fails_over)).stop(self.unavailable())

    def unavailable(self) -> RaftqError:
        is_refused = isinstance(self.problem, AuthenticationFailed)
        kind = AuthenticationFailed if is_refused else ConnectionFailed
        return kind(f"cluster {self.name!r} is unavailable: {self.problem}")

    async def run(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Await `work`. Raises: ConnectionFailed as soon as the cluster is down."""
        if self._probing is None:
            self._probing = asyncio.create_task(self._watch())
        limit = asyncio.timeout(None)
        try:
            if self.problem is not None:
                raise self.unavailable()
            async with limit:
                self._calls[limit] = None
                if self._needs_users:
                    await self._check_users()
                return await work
        except ClusterMismatch as error:
            self._calls.pop(limit, None)
            self._went_down(error)
            raise self.unavailable() from error
        except TimeoutError:
            if not limit.expired():
                raise
            lost = self.unavailable()
            lost.outcome = "unknown"
            raise lost from None
        finally:
            self._calls.pop(limit, None)
            work.close()

    async def _check_users(self) -> None:
        if (await self.whoami()).name is None:
            raise AccessDenied(f"cluster {self.name!r} has no users to act as; secure it first")
        self._needs_users = False

    async def part_producer(self, queue: str, queue_id: int, *, fails_over: bool) -> Producer:
        """A shared producer. One that `fails_over` gives up when the cluster goes down."""
        key = queue_id, fails_over
        if key not in self._part_producers:
            producer = Producer(self._router, self._times, queue, seconds=self.timeout)
            await self.run(producer.open())
            if producer.queue_id != queue_id:
                raise QueueNotFound(f"queue {queue!r} was replaced on cluster {self.name!r}")
            if self._part_producers.setdefault(key, producer) is producer:
                others = [each for each in self._resources.producers if not each.is_done]
                self._resources.producers = [*others, producer]
        return self._part_producers[key]

    def forget_producer(self, queue_id: int, *, fails_over: bool) -> None:
        self._part_producers.pop((queue_id, fails_over), None)

    def qualify(self, lease: Lease) -> Lease:
        """Add the cluster's name to a lease's handle and message."""
        message = self._kind(lease.message.body, lease.message.offset, lease.message.source)
        return lease._replace(handle=f"{lease.handle}.{self.name}", message=message)

    async def wait_for_messages(self, queue: str, subscription: str, seconds: float) -> None:
        """Return when a message may be ready, without taking it."""
        receiver, _ = await self._receiver(queue, subscription, self)
        await receiver.news(seconds)

    async def shut_down(self, *, flush: bool, goodbye: bool) -> None:
        """Close without waiting for a cluster that is down."""
        if self._probing is not None:
            with suppress(RaftqError):
                await self.run(self.close(flush=flush, goodbye=goodbye))
            self._probing.cancel()
            await asyncio.gather(self._probing, return_exceptions=True)
        self._resources.consumers = []
        await self.close(flush=False, goodbye=False)


class _ConsumerSettler:
    """Keeps a lost or moved part from stalling the handler. Its messages are delivered again."""

    def __init__(
        self,
        settler: Settler,
        run: Callable[[Coroutine[Any, Any, None]], Coroutine[Any, Any, None]],
    ) -> None:
        self._settler = settler
        self._run = run

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None:
        if rest := [each for each in messages if not self._settler.ack_nowait(each)]:
            with suppress(ConnectionFailed, QueueNotFound):
                await self._run(self._settler.settle_ack(rest))

    async def settle_nack(self, messages: Sequence[BaseMessage], **how: Unpack[Nack]) -> None:
        try:
            await self._run(self._settler.settle_nack(messages, **how))
        except (ConnectionFailed, QueueNotFound):
            self._settler.settled(messages)  # No longer extended, so they expire.

    async def settle_extend(self, messages: Sequence[BaseMessage], seconds: Duration) -> None:
        await self._run(self._settler.settle_extend(messages, seconds))

    def settled(self, messages: Sequence[BaseMessage]) -> None:
        self._settler.settled(messages)

    def ack_nowait(self, message: BaseMessage) -> bool:
        return self._settler.ack_nowait(message)
