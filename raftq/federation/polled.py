"""A worker's consumer of a federated queue. The worker polls it in place of iterating."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Self, Unpack

from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.reconnect import Reconnect
from raftq.client.consuming.suspects import must_run_alone
from raftq.client.message import BaseMessage, Nack
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import ConnectionFailed, QueueNotFound, RaftqError
from raftq.federation.client import BaseFederatedClient
from raftq.federation.clusters.registry import Registry
from raftq.federation.consumer import FederatedConsumer
from raftq.federation.member import MemberClient
from raftq.federation.receiving import rotated


class PolledParts(FederatedConsumer[Any]):
    """Has the internal methods that `Consumer` has for a worker. The parts are polled round-robin.

    Each part's consumer isolates a suspect from its own messages, and this class from the others'.
    """

    def __init__(self, registry: Registry, queue: str, options: dict[str, Any]) -> None:
        super().__init__(registry, queue, options | {"reconnect": True})
        self._info: QueueInfo
        self._is_eligible: Callable[[BaseMessage], bool] = lambda _: False
        self._wake = asyncio.Event()
        self._running: dict[BaseMessage, tuple[MemberClient, Consumer[Any]]] = {}
        """The messages that were polled, at least until they are settled."""
        self._suspect: tuple[BaseMessage, Consumer[Any]] | None = None

    async def open(self) -> Self:
        """Wait for the home cluster and for one part. Raises: QueueNotFound."""
        reconnect = Reconnect(self._registry.outside, self._queue, enabled=True)
        self._info = await reconnect.run(self._first_info)
        return await super().open()

    async def _first_info(self) -> QueueInfo:
        registry = self._registry
        for member in map(
            registry.member, sorted((await registry.lookup(self._queue)).layout.parts)
        ):
            with suppress(ConnectionFailed, QueueNotFound):
                return await member.run(member.current_queue(self._queue))
        raise ConnectionFailed(f"no part of queue {self._queue!r} is available")

    def hand_out_only(
        self, is_eligible: Callable[[BaseMessage], bool], wake: asyncio.Event
    ) -> QueueInfo:
        self._is_eligible, self._wake = is_eligible, wake
        for consumer in self._parts.values():
            self._opened(consumer)
        return self._info

    def _opened(self, consumer: Consumer[Any]) -> None:
        consumer.hand_out_only(partial(self._may_run, consumer), self._wake)
        self._wake.set()

    def _notify(self) -> None:
        before = self._active
        super()._notify()
        if self._active != before or self._error:
            self._wake.set()

    def _may_run(self, consumer: Consumer[Any], message: BaseMessage) -> bool:
        if not self._is_eligible(message):
            return False
        if self._suspect and not self.is_unsettled(self._suspect[0]):
            self._suspect = None
        if self._suspect is None and must_run_alone(message):
            self._suspect = message, consumer
        if self._suspect is None:
            return True
        self._forget_settled()
        owners = [consumer, *(owner for _, owner in self._running.values())]
        return all(owner is self._suspect[1] for owner in owners)

    def _forget_settled(self) -> None:
        running = self._running.items()
        self._running = {each: part for each, part in running if part[1].is_unsettled(each)}

    async def current_info(self) -> QueueInfo | None:
        self._forget_settled()
        for member, consumer in self._active:
            with suppress(RaftqError):
                if info := await member.run(consumer.current_info()):
                    return info
        return None

    def poll(self) -> BaseMessage | None:
        for turn, part in enumerate(rotated(self._active, self._turn), self._turn + 1):
            try:
                message: BaseMessage | None = part[1].poll()
            except QueueNotFound:
                self._drop_part(part[0])
                continue
            if message:
                self._turn, self._running[message] = turn, part
                return message
        if self._error is not None:
            raise self._error
        return None

    def expect(self, readers: int) -> None:
        for _, consumer in self._active:
            consumer.expect(readers)

    def has_buffered(self) -> bool:
        return any(consumer.has_buffered() for _, consumer in self._active)

    def requeue_first_deliveries(self) -> bool:
        requeued = [consumer.requeue_first_deliveries() for _, consumer in self._active]
        return any(requeued)

    def is_unsettled(self, message: BaseMessage) -> bool:
        if part := self._running.get(message):
            return part[1].is_unsettled(message)
        return any(consumer.is_unsettled(message) for _, consumer in self._active)

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None:
        for message in messages:
            member, consumer = self._running.pop(message)
            await member.tolerant(consumer).settle_ack([message])

    async def settle_nack(self, messages: Sequence[BaseMessage], **how: Unpack[Nack]) -> None:
        for message in messages:
            member, consumer = self._running[message]
            await member.tolerant(consumer).settle_nack([message], **how)


class WorkerClient(BaseFederatedClient[Any]):
    """The federated client of a worker."""

    def polled_consumer(self, queue: str, **options: Any) -> PolledParts:
        consumer = PolledParts(self._registry, queue, options)
        self._resources.add_consumer(consumer)
        return consumer
