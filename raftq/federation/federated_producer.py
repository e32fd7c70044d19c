"""The buffering producer of a federated queue.

It collects submitted messages into lists, and has `sending.py` route each list to the queue's parts: one
ordinary queue on each of its clusters.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Generator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Final, NamedTuple, Self, Unpack

from raftq.base.batch import Headers
from raftq.base.call_errors import own_copy
from raftq.base.coalescing import SingleFlight
from raftq.base.env.process import thread_id
from raftq.base.task_groups import race, shielded
from raftq.client import tracing
from raftq.client.options import ManyOptions, MessageOptions
from raftq.client.producing.outgoing import Envelope, as_bytes, encode_many, envelope_of
from raftq.client.producing.producer import BUFFER_BYTES, LimitLookups, too_large_error
from raftq.client.producing.submit_failures import SubmitFailures, UntoldFailures, is_success
from raftq.client.transport.retry import final_error
from raftq.errors import InvalidArgument, MessageTooLarge, RaftqError
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.member_client import MemberClient
from raftq.federation.part_producer import EncodedMessages, SingleMessages
from raftq.federation.sending import FederatedReceipt, FederatedReceipts, FederatedSender, SendCall

_MESSAGE_OVERHEAD: Final = 512
_LIMIT_SECONDS: Final = 1.0
_REPORT_SECONDS: Final = 0.2
"""Lets a send that has timed out report its own, more exact error."""
_FULL_BYTES: Final = 1024 * 1024
"""A buffer of this size is sent before its linger is over."""

_ResultsByPosition = Mapping[int, FederatedReceipt | RaftqError]


class _FutureReceipt(asyncio.Future[FederatedReceipt]):
    """The future of a submitted message, which notes when the program gets its error."""

    untold: UntoldFailures | None = None

    def result(self) -> FederatedReceipt:
        self._note_told()
        return super().result()

    def exception(self) -> BaseException | None:
        self._note_told()
        return super().exception()

    def __await__(self) -> Generator[Any, None, FederatedReceipt]:
        self._note_told()  # If it is not done yet, the waking task calls `result`.
        return super().__await__()

    def _note_told(self) -> None:
        untold, self.untold = self.untold, None
        if untold is not None:
            untold.count -= 1


class _SubmittedMessage(NamedTuple):
    body: bytes
    envelope: Envelope
    receipt: _FutureReceipt
    until: float
    """When its timeout ends, on the clock of `Registry.now`."""
    is_awaited: bool
    """`send` raises its failure, so `flush` does not."""


class _WaitingMessage(NamedTuple):
    """A message that waits for space in the buffer."""

    body: bytes
    envelope: Envelope
    is_awaited: bool
    until: float
    added: asyncio.Future[asyncio.Future[FederatedReceipt]]


class FederatedProducer:
    """The `Producer` of a federated queue. Create it with `AsyncFederatedClient.producer`.

    One list of messages is in flight at a time, so rerouting keeps their order.
    """

    def __init__(
        self, registry: Registry, sender: FederatedSender, queue: str, linger: float | None, window: int
    ) -> None:
        self.queue = queue
        self._registry = registry  # Has each queue's parts (its layout), and the clusters' clients.
        self._sender = sender
        self._linger = linger and min(linger, registry.timeout / 2)
        self._max_bytes: int | None = None
        """The queue's `max_message_bytes`; None if no part has responded."""
        self._limit_lookups = SingleFlight[None]()
        self._turns = LimitLookups()
        self._outage: RaftqError | None = None
        """The error of the last list, if it timed out."""
        self._window = window
        self._buffer: list[_SubmittedMessage] = []
        self._bytes = 0
        self._waiting: deque[_WaitingMessage] = deque()
        self._call: SendCall | None = None
        """Sends the first messages of the buffer. It outlives a cancelled task, to avoid duplicates."""
        self._is_due = asyncio.Event()
        """Ends the linger early."""
        self._failures = SubmitFailures(queue)
        self._task: asyncio.Task[None] | None = None
        self._thread = 0
        self._is_closed = False
        self._is_left = False
        """Whether the program has left its block, and so will not flush again."""

    async def open(self) -> Self:
        """Look up the queue; entering the block does this. Raises: QueueNotFound."""
        await self._learn_limit()
        self._is_closed = self._is_left = False
        return self

    async def _learn_limit(self) -> None:
        await self._limit_lookups.run(None, self._fetch_limit, seconds=self._registry.timeout)

    async def _fetch_limit(self) -> None:
        """Fetch `max_message_bytes` from the first part that responds. If none does, sending checks the size."""
        registry = self._registry
        layout = (await registry.lookup(self.queue)).layout
        limits: list[int] = []

        async def request_limit(member: MemberClient) -> None:
            try:
                info = await member.run(member.current_queue(self.queue))
            except RaftqError:
                await asyncio.sleep(_LIMIT_SECONDS)
            else:
                limits.append(info.max_message_bytes)

        requests = [partial(request_limit, registry.member(name)) for name in registry.available(layout.writable)]
        if requests:
            await race([*requests, partial(asyncio.sleep, min(_LIMIT_SECONDS, registry.timeout))])
        self._max_bytes = max(limits, default=None)

    async def _check_size(self, size: int) -> None:
        """Wait for the earlier calls, and look the limit up if the size exceeds it: it may have been raised."""
        await self._turns.wait_turn(self._learn_limit if self._seems_too_large(size) else None)
        self._check_open()
        if self._max_bytes is not None and size > self._max_bytes:
            raise too_large_error(self.queue, size, self._max_bytes)

    def _seems_too_large(self, size: int) -> bool:
        return self._max_bytes is not None and size > self._max_bytes

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._is_closed = True
        self._is_due.set()
        try:
            # A forked child that exits leaves the messages to its parent.
            if kind is None or (is_success(error) and not self._registry.resources.router.is_closed):
                await self.flush()
        finally:
            self._is_left = True
            self._unregister_if_done()

    def _unregister_if_done(self) -> None:
        """Unregister once the program knows the result of every message. The next `submit` registers again."""
        if not self._buffer:
            if self._is_left:
                self._failures.log()
            if not self._failures.unreported:
                self._registry.resources.producers.discard(self)

    async def send(
        self,
        body: bytes,
        *,
        key: bytes | None = None,
        headers: Headers | None = None,
        **options: Unpack[MessageOptions],
    ) -> FederatedReceipt:
        """Publish one message after those submitted before it, and wait for its receipt."""
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(self.send, body, key=key, **options)
            return await tracing.SendSpan(self.queue, None, headers).send(work)
        envelope = envelope_of(key, headers, options, self._registry.outside.clock)
        if self._linger:
            receipt = await self._offer(as_bytes(body), envelope, is_awaited=True)
            limit = asyncio.timeout(self._registry.timeout + _REPORT_SECONDS)
            try:
                async with limit:
                    return await receipt
            except TimeoutError:
                if limit.expired():
                    raise final_error(None, self._registry.timeout, unknown=True) from None
                raise
        return (await self._send_now(SingleMessages([as_bytes(body)], [envelope])))[0]

    async def send_many(
        self,
        bodies: Sequence[bytes],
        *,
        keys: Sequence[bytes | None] | bytes | None = None,
        headers: Sequence[Headers | None] | Headers | None = None,
        **options: Unpack[ManyOptions],
    ) -> FederatedReceipts:
        """Publish a list after the messages submitted before it."""
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(self.send_many, bodies, keys=keys, **options)
            return await tracing.batch_span(self.queue, None, headers, bodies).send(work)
        clock = self._registry.outside.clock
        return await self._send_now(encode_many(bodies, keys, headers, options, clock))

    async def _send_now(self, messages: EncodedMessages) -> FederatedReceipts:
        self._check_open()
        until = self._registry.now() + self._registry.timeout
        if self._turns.waiting:
            await self._turns.wait_turn(None)
        await self.drain()
        return await self._finish(SendCall(self.queue, messages, self._window), until)

    def _check_open(self) -> None:
        self._registry.check_open()
        if self._is_closed:
            raise InvalidArgument(f"the producer for {self.queue!r} is closed; open another one")

    async def submit(
        self,
        body: bytes,
        *,
        key: bytes | None = None,
        headers: Headers | None = None,
        **options: Unpack[MessageOptions],
    ) -> asyncio.Future[FederatedReceipt]:
        """Buffer one message, waiting only for buffer space. `flush` raises what failed.

        Raises:
            MessageTooLarge: The body exceeds the queue's `max_message_bytes`.
            InvalidArgument: An argument is invalid.
        """
        if tracing.is_enabled and tracing.is_outermost():
            span = tracing.SendSpan(self.queue, None, headers)
            receipt = await span.begin(partial(self.submit, body, key=key, **options))
            receipt.add_done_callback(lambda done: span.end_with(partial(asyncio.Future.result, done)))
            return receipt
        envelope = envelope_of(key, headers, options, self._registry.outside.clock)
        return await self._offer(as_bytes(body), envelope, is_awaited=False)

    async def _offer(self, body: bytes, envelope: Envelope, *, is_awaited: bool) -> asyncio.Future[FederatedReceipt]:
        """Buffer a message as soon as there is space."""
        if self._is_closed or self._task is None or thread_id() != self._thread:
            self._check_open()
        if self._turns.waiting or self._seems_too_large(len(body)):
            await self._check_size(len(body))
        until = self._registry.now() + self._registry.timeout
        if self._bytes < BUFFER_BYTES and not self._waiting:
            return self._add(body, envelope, until, is_awaited=is_awaited)
        message = _WaitingMessage(body, envelope, is_awaited, until, asyncio.Future())
        self._waiting.append(message)
        self._hurry()
        return await message.added

    def _add_waiting(self) -> None:
        """Add the waiting messages for which there is space, in order. Only their callers wake up."""
        while self._waiting and self._bytes < BUFFER_BYTES:
            body, envelope, is_awaited, until, added = self._waiting.popleft()
            if not (is_awaited and self._outage):  # In an outage, the wait counts for a `send`.
                until = self._registry.now() + self._registry.timeout
            if not added.cancelled():
                try:
                    self._check_open()
                    added.set_result(self._add(body, envelope, until, is_awaited=is_awaited))
                except RaftqError as error:
                    added.set_exception(error)

    def _add(
        self, body: bytes, envelope: Envelope, until: float, *, is_awaited: bool
    ) -> asyncio.Future[FederatedReceipt]:
        message = _SubmittedMessage(body, envelope, _FutureReceipt(), until, is_awaited)
        self._registry.resources.producers.add(self)
        self._buffer.append(message)
        self._bytes += len(body) + envelope.size + _MESSAGE_OVERHEAD
        if self._task is None or self._task.done():
            self._start()
        if self._linger and self._bytes >= _FULL_BYTES:
            self._is_due.set()
        return message.receipt

    async def flush(self) -> None:
        """Wait for all submitted messages. Raises: ExceptionGroup of the failures."""
        self._registry.resources.router.check_loop()
        await self.drain()
        try:
            self._failures.raise_all()
        finally:
            self._registry.resources.producers.review(self._failures)
            self._unregister_if_done()

    def log_failures(self) -> None:
        """Internal: warn of the submitted messages that are not known to be stored."""
        stored = {} if self._call is None else self._call.receipts()
        pending = [each for position, each in enumerate(self._buffer) if position not in stored]
        self._failures.log(sum(not message.is_awaited for message in pending))
        self._unregister_if_done()

    def stop(self, error: RaftqError) -> None:
        """Internal: fail all pending sends with `error`."""
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()
        unsent = type(error)(str(error), outcome="not_applied", reason=error.reason)
        results = {} if self._call is None else self._call.failure(error).by_position
        self._resolve({**dict.fromkeys(range(len(self._buffer)), unsent), **results})
        self._add_waiting()

    def ended(self, _error: RaftqError) -> None:
        """Internal: the client was closed or forked. The registry has the error for later sends."""
        self._is_closed = True

    def _start(self) -> asyncio.Task[None]:
        self._is_due.clear()
        self._thread = thread_id()
        self._task = asyncio.create_task(self._send_buffered())
        return self._task

    def _hurry(self) -> asyncio.Task[None]:
        """End the linger, and return the task that empties the buffer."""
        # `asyncio.run` cancels the task before an unclosed client is flushed.
        task = self._start() if self._task is None or self._task.done() else self._task
        self._is_due.set()
        return task

    async def drain(self) -> None:
        """Internal: as `flush`, but keep the failures."""
        while self._buffer:
            task = self._hurry()
            await shielded(asyncio.gather(task, return_exceptions=True))
            if not task.cancelled():
                task.result()
                return

    async def _send_buffered(self) -> None:
        if self._linger:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._linger):
                    await self._is_due.wait()
        while self._buffer:
            self._resolve(await self._send_list())
        self._task = None
        self._add_waiting()  # They get another task, or a flush could wait for this one for ever.
        self._unregister_if_done()

    async def _send_list(self) -> _ResultsByPosition:
        """Send the buffered messages, or go on with an interrupted call."""
        if self._call is None:
            bodies = [message.body for message in self._buffer]
            envelopes = [message.envelope for message in self._buffer]
            self._call = SendCall(self.queue, SingleMessages(bodies, envelopes), self._window)
            self._call.is_resumable = True
            # Its timeout is fixed only if a caller waits.
            self._call.is_bounded = any(message.is_awaited for message in self._buffer)
        call = self._call
        last = self._buffer[len(call.messages.bodies) - 1]
        try:
            await self._finish(call, last.until)
        except RaftqError as error:
            return error.by_position
        return call.receipts()

    def _resolve(self, results: _ResultsByPosition) -> None:
        """Take the first messages from the buffer, and give each its own result."""
        messages = self._buffer[: len(results)]
        del self._buffer[: len(results)]
        self._call = None
        submitted = Counter[RaftqError]()
        for position, message in enumerate(messages):
            self._bytes -= len(message.body) + message.envelope.size + _MESSAGE_OVERHEAD
            result = results[position]
            if not isinstance(result, RaftqError):
                if not message.receipt.done():
                    message.receipt.set_result(result)
                continue
            if isinstance(result, MessageTooLarge):
                self._max_bytes = 0  # The next `submit` looks it up.
            if not message.is_awaited:
                submitted[result] += 1
            if not message.receipt.done():
                message.receipt.set_exception(own_copy(result))
                message.receipt.exception()  # Awaiting a receipt is optional.
                if not message.is_awaited:
                    message.receipt.untold = self._failures.untold
        for error, count in submitted.items():
            self._failures.add(error, count)
            self._registry.resources.producers.review(self._failures)

    async def _finish(self, call: SendCall, until: float) -> FederatedReceipts:
        """Send a list. After one has timed out, the next ones get only what is left of their own timeout."""
        left, outage = until - self._registry.now(), self._outage
        limit = asyncio.timeout(left if outage else None)
        if outage and left <= 0 and not call.in_flight:
            raise call.failure(outage)
        try:
            async with limit:
                receipts = await self._sender.finish(call)
        except RaftqError as error:
            self._outage = error if error.retriable else None
            raise
        except TimeoutError:
            assert outage is not None
            raise call.failure(outage) from None
        self._outage = None
        return receipts
