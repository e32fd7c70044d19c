"""The buffering producer of a federated queue.

It collects submitted messages into lists, and has `sending.py` route each list to the queue's parts: one
ordinary queue on each of its clusters.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from types import TracebackType
from typing import Any, Final, NamedTuple, Self, Unpack

from raftq.batch import Headers
from raftq.client import tracing
from raftq.client.options import ManyOptions, MessageOptions, read_options
from raftq.client.producing.encoding import as_bytes, check_extras
from raftq.client.producing.failures import SubmitFailures
from raftq.client.producing.producer import BUFFER_BYTES, too_large_error
from raftq.client.transport.retry import final_error
from raftq.env.process import thread_id
from raftq.errors import InvalidArgument, MessageTooLarge, RaftqError
from raftq.federation.clusters.registry import Registry
from raftq.federation.member import MemberClient
from raftq.federation.receiving import race
from raftq.federation.sending import FederatedReceipt, FederatedReceipts, FederatedSender, SendCall

_MESSAGE_OVERHEAD: Final = 512
_LIMIT_SECONDS: Final = 1.0
_REPORT_SECONDS: Final = 0.2
"""Lets a send that has timed out report its own, more exact error."""
_FULL_BYTES: Final = 1024 * 1024
"""A buffer of this size is sent before its linger is over."""


class _SubmittedMessage(NamedTuple):
    body: bytes
    key: bytes | None
    headers: Headers | None
    options: dict[str, Any]
    receipt: asyncio.Future[FederatedReceipt]
    until: float
    """When its timeout ends, on the clock of `Registry.now`."""
    is_awaited: bool = False
    """`send` raises its failure, so `flush` does not."""


class FederatedProducer:
    """The `Producer` of a federated queue. Create it with `AsyncFederatedClient.producer`.

    One list of messages is in flight at a time, so rerouting keeps their order.
    """

    def __init__(
        self,
        registry: Registry,
        sender: FederatedSender,
        queue: str,
        linger: float | None,
        window: int,
    ) -> None:
        self.queue = queue
        self._registry = registry  # Has each queue's parts (its layout), and the clusters' clients.
        self._sender = sender
        self._linger = linger and min(linger, registry.timeout / 2)
        self._max_bytes: int | None = None
        """The queue's `max_message_bytes`; None if no part has responded."""
        self._list_max: int | None = None
        """Limits the next list, while the message that is too large is being found."""
        self._outage: RaftqError | None = None
        """The error of the last list, if it timed out."""
        self._window = window
        self._buffer: deque[_SubmittedMessage] = deque()
        self._bytes = 0
        self._call: SendCall | None = None
        """Sends the first messages of the buffer. It outlives a cancelled task, to avoid duplicates."""
        self._is_due = asyncio.Event()
        """Ends the linger early."""
        self._failures = SubmitFailures(queue)
        self._task: asyncio.Task[None] | None = None
        self._thread = 0
        self._is_closed = False

    async def open(self) -> Self:
        """Look up the queue; entering the block does this. Raises: QueueNotFound."""
        await self._learn_limit()
        self._is_closed = False
        return self

    async def _learn_limit(self) -> None:
        """Fetch `max_message_bytes` from the first part that responds. If none does, sending checks the size."""
        registry = self._registry
        layout = (await registry.lookup(self.queue)).layout
        self._max_bytes = None

        async def request_limit(member: MemberClient) -> None:
            try:
                info = await member.run(member.current_queue(self.queue))
            except RaftqError:
                await asyncio.sleep(_LIMIT_SECONDS)
            else:
                self._max_bytes = info.max_message_bytes

        requests = [
            partial(request_limit, registry.member(name))
            for name in registry.available(layout.writable)
        ]
        if requests:
            await race([*requests, partial(asyncio.sleep, min(_LIMIT_SECONDS, registry.timeout))])

    async def _check_size(self, size: int) -> None:
        await self._learn_limit()  # It may have been raised.
        self._check_open()
        if self._max_bytes is not None and size > self._max_bytes:
            raise too_large_error(self.queue, size, self._max_bytes)

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._is_closed = True
        self._is_due.set()
        if kind is None:
            await self.flush()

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
        if self._linger:
            receipt = await self.submit(body, key=key, headers=headers, **options)
            self._buffer[-1] = self._buffer[-1]._replace(is_awaited=True)
            limit = asyncio.timeout(self._registry.timeout + _REPORT_SECONDS)
            try:
                async with limit:
                    return await receipt
            except TimeoutError:
                if limit.expired():
                    raise final_error(None, self._registry.timeout, unknown=True) from None
                raise
        return (await self._send_now([body], [key], headers, {**options}))[0]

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
        return await self._send_now(bodies, keys, headers, {**options})

    async def _send_now(
        self, bodies: object, keys: object, headers: object, options: dict[str, Any]
    ) -> FederatedReceipts:
        self._check_open()
        until = self._registry.now() + self._registry.timeout
        await self.drain()
        call = self._sender.prepare(self.queue, bodies, keys, headers, options, self._window)
        return await self._finish(call, until)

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
            receipt.add_done_callback(lambda done: span.end_with(done.result))
            return receipt
        if self._is_closed or self._task is None or thread_id() != self._thread:
            self._check_open()
        check_extras([key], [headers])
        if options:
            read_options(options, self._registry.home.wall_us())
        if self._bytes >= BUFFER_BYTES:
            await self.drain()
        body = as_bytes(body)
        if self._max_bytes is not None and len(body) > self._max_bytes:
            await self._check_size(len(body))
        until = self._registry.now() + self._registry.timeout
        message = _SubmittedMessage(body, key, headers, {**options}, asyncio.Future(), until)
        self._registry.resources.producers.add(self)
        self._buffer.append(message)
        self._bytes += len(body) + _MESSAGE_OVERHEAD
        if self._task is None or self._task.done():
            self._start()
        if self._linger and self._bytes >= _FULL_BYTES:
            self._is_due.set()
        return message.receipt

    async def flush(self) -> None:
        """Wait for all submitted messages. Raises: ExceptionGroup of the failures."""
        self._registry.resources.router.check_loop()
        await self.drain()
        if not self._buffer:
            self._registry.resources.producers.discard(self)
        self._failures.raise_all()

    def log_failures(self) -> None:
        """Internal: warn of the submitted messages that are not known to be stored."""
        self._failures.log(_count_submitted(self._buffer))

    def stop(self, error: RaftqError) -> None:
        """Internal: fail all pending sends with `error`."""
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()
        if self._buffer:
            unknown = type(error)(str(error), outcome="unknown")
            self._failures.add(unknown, _count_submitted(self._buffer))
            _fail(self._buffer, unknown)
            self._buffer.clear()

    def ended(self, _error: RaftqError) -> None:
        """Internal: the client was closed or forked. The registry has the error for later sends."""
        self._is_closed = True

    def _start(self) -> asyncio.Task[None]:
        self._is_due.clear()
        self._thread = thread_id()
        self._task = asyncio.create_task(self._send_buffered())
        return self._task

    async def drain(self) -> None:
        """Internal: as `flush`, but keep the failures."""
        while self._buffer:
            # `asyncio.run` cancels the task before an unclosed client is flushed.
            task = self._start() if self._task is None or self._task.done() else self._task
            self._is_due.set()
            await asyncio.shield(asyncio.gather(task, return_exceptions=True))
            if not task.cancelled():
                task.result()
                return

    async def _send_buffered(self) -> None:
        if self._linger:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._linger):
                    await self._is_due.wait()
        while self._buffer:
            some = self._next_messages()
            again = await self._send(some)
            self._call = None
            for _ in some:
                self._bytes -= len(self._buffer.popleft().body) + _MESSAGE_OVERHEAD
            self._buffer.extendleft(reversed(again))
            self._bytes += sum(len(each.body) + _MESSAGE_OVERHEAD for each in again)
            if self._list_max and not again:
                self._list_max = min(2 * self._list_max, len(self._buffer)) or None
        self._task = None

    def _next_messages(self) -> list[_SubmittedMessage]:
        """The messages of an interrupted call, or else the first ones with the same option names."""
        if self._call is not None:
            return list(islice(self._buffer, len(self._call.columns["bodies"])))
        first, some = self._buffer[0].options, []
        for message in islice(self._buffer, self._list_max):
            own = message.options
            if own.keys() != first.keys() or own.get("acks") != first.get("acks"):
                break
            some.append(message)
        return some

    async def _send(self, messages: list[_SubmittedMessage]) -> list[_SubmittedMessage]:
        """Send a list and resolve its receipts. Returns the messages to send again."""
        bodies, keys, headers, options, futures, _, are_awaited = zip(*messages, strict=True)
        columns = {
            name: value if name == "acks" else [each[name] for each in options]
            for name, value in options[0].items()
        }
        try:
            call = self._call = self._call or self._sender.prepare(
                self.queue, bodies, keys, headers, columns, self._window
            )
            # The call may be resumed after a cancellation. Its timeout is fixed only if a caller waits.
            call.is_resumable, call.is_bounded = True, any(are_awaited)
            receipts = await self._finish(call, messages[-1].until)
        except RaftqError as error:
            if isinstance(error, MessageTooLarge):
                self._max_bytes = 0  # The next `submit` looks it up.
                if self._call and len(messages) > 1 and error.outcome == "not_applied":
                    return self._split(messages, self._call, error)
            if 0 < len(error.failed) < len(messages):
                error.outcome = "unknown"
            if not all(are_awaited):
                self._failures.add(error, _count_submitted(messages))
            _fail(messages, error)
            return []
        for future, receipt in zip(futures, receipts, strict=True):
            if not future.done():
                future.set_result(receipt)
        return []

    def _split(
        self, messages: list[_SubmittedMessage], call: SendCall, error: MessageTooLarge
    ) -> list[_SubmittedMessage]:
        """Return the unsent messages of a list that failed as too large, and halve the next to find the culprit.

        `submit` had accepted them, so the limit differs between the parts or has changed.
        """
        failed, receipts = set(error.failed), FederatedReceipts(len(messages), call.done)
        for position, message in enumerate(messages):
            if position not in failed and not message.receipt.done():
                message.receipt.set_result(receipts[position])
        self._list_max = max(len(failed) // 2, 1)
        return [message for at, message in enumerate(messages) if at in failed]

    async def _finish(self, call: SendCall, until: float) -> FederatedReceipts:
        """Send a list. After one has timed out, the next ones get only what is left of their own timeout."""
        left, outage = until - self._registry.now(), self._outage
        limit = asyncio.timeout(left if outage else None)
        everything = tuple(range(len(call.columns["bodies"])))
        if outage and left <= 0 and not call.in_flight:
            raise type(outage)(str(outage), outcome="not_applied", failed=everything)
        try:
            async with limit:
                receipts = await self._sender.finish(call)
        except RaftqError as error:
            self._outage = error if error.retriable else None
            raise
        except TimeoutError:
            assert outage is not None
            raise type(outage)(str(outage), outcome="unknown", failed=everything) from None
        self._outage = None
        return receipts


def _fail(messages: Sequence[_SubmittedMessage], error: RaftqError) -> None:
    for message in messages:
        if not message.receipt.done():
            message.receipt.set_exception(error)
            message.receipt.exception()  # Awaiting a receipt is optional.


def _count_submitted(messages: Sequence[_SubmittedMessage]) -> int:
    return sum(not message.is_awaited for message in messages)
