"""The federated clients of applications and their workers, which poll each part of a queue.

The worker's scheduler decides when to fetch. It gets one feed for each part: the queue on one cluster.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Self, Unpack

from raftq.client.consuming.consumer import Consumer, DefersNack
from raftq.client.consuming.scheduler import MessageScheduler
from raftq.client.message import BaseMessage, NackOptions
from raftq.client.transport.retry import Reconnector
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import ConnectionFailed, QueueNotFound, RaftqError
from raftq.federation.client import BaseFederatedClient
from raftq.federation.clusters.registry_cache import ClusterOptions, Registry
from raftq.federation.federated_consumer import FederatedConsumer
from raftq.federation.member_client import ClusterClient, MemberClient

__all__ = [
    "BaseFederatedClient",
    "ClusterOptions",
    "MemberClient",
    "PolledParts",
    "WorkerClient",
    "home_of",
    "member_of",
]


class PolledParts(FederatedConsumer[Any]):
    """A federated consumer with the internal methods that `Consumer` offers to a worker."""

    def __init__(self, registry: Registry, queue: str, options: dict[str, Any]) -> None:
        super().__init__(registry, queue, options | {"reconnect": True})
        self.info: QueueInfo

    @property
    def queue(self) -> str:
        return self._queue

    @property
    def consumers(self) -> list[Consumer[Any]]:
        """The consumers of the present parts."""
        return list(self._parts.values())

    def join(
        self,
        scheduler: MessageScheduler,
        changed: Callable[[], None],  # Makes the scheduler run.
        defers_nack: DefersNack | None = None,  # Whether the worker will send a nack later itself.
    ) -> None:
        self._scheduler, self._schedule = scheduler, changed
        self._defers_nack = defers_nack

    async def open(self) -> Self:
        """Wait for the home cluster and for one part. Raises: QueueNotFound."""
        reconnect = Reconnector(self._registry.outside, self._queue, enabled=True)
        self.info = await reconnect.run(self._first_info)
        await super().open()
        for _, consumer in self._active:
            self.info = consumer.info  # It has the subscription's own options too.
        return self

    async def _first_info(self) -> QueueInfo:
        registry = self._registry
        for member in map(registry.member, sorted((await registry.lookup(self._queue)).layout.parts)):
            with suppress(ConnectionFailed, QueueNotFound):
                return await member.run(member.current_queue(self._queue))
        raise ConnectionFailed(f"no part of queue {self._queue!r} is available")

    def _created(self, consumer: Consumer[Any]) -> None:
        consumer.feed.set_available(False)  # A feed is a consumer's buffer and demand.
        consumer.join(self._scheduler, self._schedule, self._defers_nack)

    def _forget(self, consumer: Consumer[Any]) -> None:
        with suppress(ValueError):
            self._scheduler.feeds.remove(consumer.feed)

    def _share(self) -> None:
        active = [consumer for _, consumer in self._active]
        for consumer in [*self._parts.values(), *self._former]:
            consumer.feed.set_available(consumer in active)
        self._schedule()

    def review(self) -> None:
        """Carry out what the scheduler has decided."""
        for member, consumer in list(self._parts.items()):
            try:
                consumer.review()
            except QueueNotFound:
                self._drop_part(member)
        if self._error is not None:
            raise self._error

    async def current_info(self) -> QueueInfo | None:
        found = None
        for member, consumer in self._active:
            with suppress(RaftqError):
                info = await member.run(consumer.current_info())
                found = found or info
        return found

    def _holding(self, message: BaseMessage) -> Iterator[tuple[MemberClient, Consumer[Any]]]:
        """The part that has delivered the message, as long as it extends it."""
        parts = [*self._parts.items(), *((member, each) for each, member in self._former.items())]
        return (
            (member, consumer)
            for member, consumer in parts
            if consumer.has_unsettled() and consumer.feed.unacked.holds(message)
        )

    def is_unsettled(self, message: BaseMessage) -> bool:
        return any(consumer.is_unsettled(message) for _, consumer in self._holding(message))

    async def start_suspect(self, suspect: BaseMessage) -> bool:
        """Record that a suspect is being handled: a message that was in flight at a consumer's crash or hang."""
        for member, consumer in self._holding(suspect):
            try:
                return await member.run(consumer.start_suspect(suspect))
            except RaftqError:
                consumer.settled([suspect])  # No longer extended, so it expires.
        return False

    async def finish_suspect(self, suspect: BaseMessage) -> None:
        for member, consumer in self._active:
            with suppress(RaftqError):
                await member.run(consumer.finish_suspect(suspect))

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None:
        for message in messages:
            for member, consumer in self._holding(message):
                # `tolerant` does not wait for a cluster that is down.
                await member.tolerant(consumer).settle_ack([message])

    async def settle_nack(self, messages: Sequence[BaseMessage], **how: Unpack[NackOptions]) -> None:
        for message in messages:
            for member, consumer in self._holding(message):
                await member.tolerant(consumer).settle_nack([message], **how)


class WorkerClient(BaseFederatedClient[Any]):
    """The federated client of a worker."""

    async def members_with(self, queue: str) -> list[MemberClient]:
        """Return the clusters that have a part of the queue. Raises: RaftqError."""
        layout = (await self._registry.lookup(queue)).layout
        return list(map(self._registry.member, sorted(layout.parts)))

    async def registered_members(self) -> list[MemberClient]:
        """Return the federation's clusters, except those that this client's options rule out. Raises: RaftqError."""
        members = []
        for name in sorted(await self._registry.list_clusters()):
            with suppress(RaftqError):
                members.append(self._registry.member(name))
        return members

    def polled_consumer(self, queue: str, **options: Any) -> PolledParts:
        return PolledParts(self._registry, queue, options)


def home_of(client: BaseFederatedClient[Any]) -> ClusterClient:
    """Return the client of the federation's home cluster."""
    return client._registry.home  # noqa: SLF001


def member_of(client: Any, receipt: Any) -> MemberClient:
    """Return a federated client's client of the cluster that has given it this receipt."""
    member: MemberClient = client._registry.member(receipt.cluster)  # noqa: SLF001
    return member
