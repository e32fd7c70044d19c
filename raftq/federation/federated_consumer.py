"""The consumer of a federated queue.

It runs one ordinary consumer for each *part*, merges their messages, and opens and
closes them as parts move.
"""

import asyncio
from collections import deque
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Final, Generic, Self

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.placement.federation_layout import Layout
from raftq.base.task_groups import cancel_all, race, together
from raftq.client import tracing
from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.consumer_acks import deliver_cancellation, postpone_cancellation
from raftq.client.consuming.scheduler import share_readers
from raftq.client.consuming.settle import settle_error
from raftq.errors import ConnectionFailed, InvalidArgument, QueueNotFound, RaftqError
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.federated_receives import rotated
from raftq.federation.member_client import MemberClient
from raftq.federation.message import AnyFederated
from raftq.federation.part_subscriptions import PartSubscriptions, PausedSubscriptions

_FOLLOW_SECONDS: Final = 0.2


class FederatedConsumer(Generic[AnyFederated]):
    """The `Consumer` of a federated queue. `prefetch` and `prefetch_bytes` apply to each cluster.

    Without `reconnect`, iteration raises ConnectionFailed once every part has been unavailable for
    the client's timeout.
    """

    def __init__(self, registry: Registry, queue: str, options: dict[str, Any]) -> None:
        self._template = registry.home.consumer(queue, **options)
        """Never opened: it validates the options."""
        self._registry = registry
        self._queue = queue
        # Creates the subscription in parts that lack it.
        self._subscriptions = PartSubscriptions(registry)
        self._paused = PausedSubscriptions(registry)
        self._subscription: str = options.get("subscription", DEFAULT_SUBSCRIPTION)
        self._reconnects = bool(options.get("reconnect"))
        self._options: dict[str, Any] = options | {"reconnect": True}
        self._parts: dict[MemberClient, Consumer[AnyFederated]] = {}
        self._former: dict[Consumer[AnyFederated], MemberClient] = {}
        """Former parts. Their consumers fetch nothing, but extend the timeouts of unsettled messages."""
        self._active: list[tuple[MemberClient, Consumer[AnyFederated]]] = []
        self._taken: deque[AnyFederated] = deque()
        self._changed = asyncio.Event()
        self._error: Exception | None = None
        self._following: asyncio.Task[None] | None = None
        self._turn = 0
        self._readers = 0
        self._closing = asyncio.Lock()
        """A second close waits for the first, which may still be sending acks."""
        self._rest_of_close: asyncio.Task[None] | None = None
        self.is_closed = False

    @property
    def prefetch(self) -> int:
        """The most unacknowledged messages from each cluster; see `Consumer.prefetch`."""
        return self._template.prefetch

    @prefetch.setter
    def prefetch(self, prefetch: int | None) -> None:
        self._template.prefetch = prefetch
        for consumer in self._parts.values():
            consumer.prefetch = prefetch
        self._options["prefetch"] = prefetch

    @property
    def is_open(self) -> bool:
        """Internal: whether closing the client must close it."""
        return not self.is_closed

    async def open(self) -> Self:
        """Start fetching; entering the block does this. Raises: QueueNotFound."""
        await self._registry.lookup(self._queue)
        if self._following is None and not self.is_closed:
            self._registry.resources.consumers.add(self)
            self._following = asyncio.create_task(self._follow())
        return self

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.is_closed = True
        try:
            await self._close(error)
        except asyncio.CancelledError:
            # Otherwise the parts' consumers would keep their prefetched messages until the client closes.
            self._rest_of_close = asyncio.create_task(self._close(None))
            raise

    async def _close(self, error: BaseException | None) -> None:
        async with self._closing:
            await self._shut_down(error)

    async def _shut_down(self, error: BaseException | None) -> None:
        if self._following is not None:
            await cancel_all([self._following])
        while self._taken and not self._options.get("auto_ack"):
            message = self._taken.popleft()
            with suppress(RaftqError):
                member = self._registry.member(message.cluster)
                await member.run(member.nack(message, count=False))
        self._former |= {consumer: member for member, consumer in self._parts.items()}
        self._parts.clear()
        self._notify()
        await asyncio.gather(*(self._close_part(each, error) for each in list(self._former)))
        self._registry.resources.consumers.discard(self)
        self._notify()

    async def close(self) -> None:
        """Send pending acks, requeue prefetched messages and end the iteration."""
        if self.is_open:
            self._registry.resources.router.check_loop()
        await self.__aexit__(None, None, None)

    async def flush(self) -> None:
        """Wait until all acks so far are committed on the clusters that are available.

        Raises: StaleReceipt, whose `failed` lists the late acks of all clusters.
        """
        self._registry.resources.router.check_loop()
        errors: list[RaftqError] = []

        async def flush_part(member: MemberClient, consumer: Consumer[AnyFederated]) -> None:
            try:
                with suppress(ConnectionFailed, QueueNotFound):
                    await member.run(consumer.flush())
            except RaftqError as error:
                errors.append(error)

        former = [(member, consumer) for consumer, member in self._former.items()]
        await together(flush_part(*part) for part in former + self._active)
        if errors:
            raise settle_error(errors)

    async def _follow(self) -> None:
        """Keep one consumer open for each readable part, until this consumer closes or fails."""
        registry = self._registry
        working = registry.now()
        try:
            while True:
                layout = (await registry.lookup(self._queue)).layout
                # These are the clients of the clusters whose parts no move has paused.
                members = list(map(registry.member, layout.readable))
                for member in [each for each in self._parts if each not in members]:
                    self._drop_part(member)
                unopened = [each for each in members if each not in self._parts]
                refusal = await self._subscribe(layout) if unopened else None
                await asyncio.gather(
                    *(self._close_part(each) for each in list(self._former) if self._is_done(each)),
                    *(self._open_part(each) for each in unopened if not refusal),
                )
                self._notify()
                await self._paused.keep(self._queue, self._subscription, layout)
                if not members or self._reconnects:
                    working = registry.now()
                elif self._active:  # A lost cluster stays active until its probes have failed.
                    working = max(working, *(member.responded_at for member, _ in self._active))
                elif registry.now() > working + registry.timeout:
                    raise refusal or ConnectionFailed(
                        f"no part of queue {self._queue!r} is available; see `raftq federation status`"
                    )
                await asyncio.sleep(_FOLLOW_SECONDS)
        except Exception as error:  # Otherwise the iteration would wait forever.
            self._error = error
            self._notify()

    async def _subscribe(self, layout: Layout) -> RaftqError | None:
        """Check that every part has the subscription. Return the error if no part may be opened yet."""
        try:
            await self._subscriptions.ensure(self._queue, self._subscription, layout)
        except RaftqError as error:
            if not (error.retriable or isinstance(error, QueueNotFound)):
                raise
            return error
        return None

    async def _open_part(self, member: MemberClient) -> None:
        consumer: Consumer[Any] = member.consumer(self._queue, **self._options)
        self._created(consumer)
        try:
            # `run` fails as soon as the cluster is down.
            self._parts[member] = await member.run(consumer.open())
        except ConnectionFailed, QueueNotFound:
            self._forget(consumer)
            return
        if consumer.prefetch != self.prefetch:  # It was set meanwhile.
            consumer.prefetch = self._options["prefetch"]
        self._notify()

    def _created(self, consumer: Consumer[AnyFederated]) -> None:
        consumer.changed = self._share
        consumer.unserved_callers = self._unserved_callers

    def _unserved_callers(self) -> int:
        """Count the callers for which `auto_ack` has no message yet. Each of them waits in every part."""
        return self._readers - len(self._taken) - sum(consumer.promised for _, consumer in self._active)

    def _forget(self, consumer: Consumer[AnyFederated]) -> None:
        """A hook for subclasses, called when a part's consumer has closed or has failed to open."""

    def _share(self) -> None:
        """Divide the waiting callers among the parts' consumers, round-robin, so that each fetches for some."""
        consumers = [consumer for _, consumer in self._active]
        # A feed is a consumer's buffer and demand. `review` makes it fetch for that many callers.
        slots = share_readers([each.feed for each in consumers], self._readers - len(self._taken))
        for consumer in self._parts.values():
            consumer.review(slots.get(consumer.feed, 0))

    def _drop_part(self, member: MemberClient) -> None:
        """Requeue what was prefetched from a part, and fetch no more."""
        if consumer := self._parts.pop(member, None):
            consumer.prefetch = 0
            self._former[consumer] = member
            self._notify()

    def _is_done(self, consumer: Consumer[AnyFederated]) -> bool:
        """Whether a former part can be closed. With `auto_ack`, that would lose the messages of an ack in flight."""
        if self._options.get("auto_ack"):
            return not consumer.feed.buffer.acking
        return not consumer.has_unsettled()

    async def _close_part(self, consumer: Consumer[AnyFederated], error: BaseException | None = None) -> None:
        member = self._former[consumer]
        with suppress(RaftqError):
            await member.run(consumer.__aexit__(None, error, None))
        with suppress(TimeoutError):  # If the cluster is down, only stop the consumer's tasks.
            async with asyncio.timeout(_FOLLOW_SECONDS):
                await consumer.close()
        # With `auto_ack` these are acknowledged already, so nobody else will get them.
        self._taken.extend(iter(consumer.take_ready, None))
        self._former.pop(consumer, None)
        self._forget(consumer)

    def _notify(self) -> None:
        # A member has a `problem` while its cluster is down.
        active = [part for part in self._parts.items() if part[0].problem is None]
        if active != self._active or self._taken or self.is_closed or self._error:
            self._active = active
            self._changed.set()
            self._changed = asyncio.Event()
            self._share()

    def take_ready(self) -> AnyFederated | None:
        """Internal: the next message, if it needs no work on the event loop. Thread-safe."""
        if self._taken:  # They come first.
            return None
        for _, consumer in self._active:
            if message := consumer.take_ready():
                return message
        return None

    def put_back(self, message: AnyFederated) -> None:
        """Internal: the application did not get this message, so it is the next one again."""
        self._taken.appendleft(message)
        self._notify()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AnyFederated:
        if not self._options.get("auto_ack"):
            return await self._next_message()
        await deliver_cancellation()
        try:
            return await self._next_message()
        except asyncio.CancelledError:
            if len(self._taken) <= self._readers:
                raise
            postpone_cancellation()  # Nobody else would get the message that was acknowledged for this caller.
            return self._taken.popleft()

    async def _next_message(self) -> AnyFederated:
        while not self._taken:
            if message := self.take_ready():
                if tracing.is_enabled:  # Otherwise the member's consumer traces it.
                    tracing.received(message)
                return message
            if self._following is None and not self.is_closed:
                raise InvalidArgument("enter the consumer first: `async with client.consumer(...)`")
            if self._error is not None:
                raise self._error
            if self.is_closed:
                raise StopAsyncIteration
            self._registry.check_open()
            self._turn += 1
            gone: list[MemberClient] = []
            takes = [partial(self._take, *part, gone) for part in rotated(self._active, self._turn)]
            self._readers += 1
            is_polled = True
            try:
                self._share()
                await race([*takes, self._changed.wait])
                is_polled = False
            finally:
                self._readers -= 1
                for consumer in self._parts.values():  # A lost race is no caller that gave up.
                    consumer.feed.caller_left(gave_up=is_polled)
                self._share()
            for member in gone:
                self._drop_part(member)
        return self._taken.popleft()

    async def _take(self, member: MemberClient, consumer: Consumer[AnyFederated], gone: list[MemberClient]) -> None:
        try:
            self._taken.append(await anext(consumer))
            self._share()
        except StopAsyncIteration, QueueNotFound:
            if self._parts.get(member) is consumer:
                gone.append(member)
