"""Transactions: the acks and sends of one block take effect together or not at all.

Only receives leave the client before the block ends. The commit is one request to one Raft group
(`commit.py`), which concurrent transactions may share (`shared_commits.py`). Colocated queues
(`colocate_with`) have partitions in the same groups.

Rules:

1. `message.ack()` on a message received in the transaction is part of the transaction.
2. Messages that it received and did not acknowledge are requeued when it ends. After an exception
   all are, and that counts as a failure, so that a poison message becomes a dead letter. A refused
   commit counts only if its contents are invalid, because every later attempt would be refused too.
3. If the commit's outcome is unknown, messages return only through their visibility timeout.
4. A cancelled transaction requeues the messages that it received. If its commit is under way, either that
   comes first and the requeue does nothing, or the requeue comes first and aborts the commit.
5. A call that is still suspended when the block ends raises. It would otherwise succeed without being committed.
6. A message that is settled in any way before the commit aborts it.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from types import TracebackType
from typing import Final, Generic, Self, Unpack

from raftq.base.batch import Headers
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.text.parsing import Duration
from raftq.client import tracing
from raftq.client.consuming.receive import FindReceiver, Receiver, Receivers, check_receive
from raftq.client.consuming.settle import DirectSettler, notify_settled, ranges_of, record_losses, requeue, runs_of
from raftq.client.encryption import ExceptionText
from raftq.client.environment import SECOND_US
from raftq.client.message import AnyMessage, BaseMessage
from raftq.client.options import MessageOptions, visibility_us
from raftq.client.producing.outgoing import as_bytes, checked_key, encode_many, envelope_of
from raftq.client.producing.receipts import Receipts
from raftq.client.transactions.append import AppendArguments, stored_bodies
from raftq.client.transactions.commit import ClientParts, TransactionCommit
from raftq.client.transactions.shared_commits import Committer
from raftq.client.transactions.transaction_buffer import cross_group_error
from raftq.errors import AccessDenied, CrossGroupTransaction, InvalidArgument, MessageTooLarge, RaftqError

_REQUEUE_SECONDS_MIN = 0.5
"""The time to requeue messages after a commit that has used up the client's timeout."""
_INVALID_CONTENTS: Final = (CrossGroupTransaction, InvalidArgument, MessageTooLarge)


class Transaction(DirectSettler, Generic[AnyMessage]):
    """Acks and sends that commit atomically; see `AsyncClient.transaction`.

    Leaving the block commits, and an exception aborts. If the commit raises `TransactionAborted`
    or `Conflict`, nothing was applied. All queues must be colocated (see `colocate_with`).
    """

    def __init__(
        self, parts: ClientParts, committer: Committer, find_receiver: FindReceiver[AnyMessage], seconds: float
    ) -> None:
        self._receipts = Receipts([])
        super().__init__(parts.settling)
        self._parts = parts
        self._router = parts.router
        self._sessions = parts.sessions
        self._committer = committer
        self._seconds = seconds
        self._is_open = False
        self._was_used = False
        self._find_receiver = find_receiver
        self._commit = TransactionCommit(parts, seconds)
        self._spans: dict[int, tracing.SendSpan] = {}
        """By the position of their message. They end with the transaction."""

    @cached_property
    def _receivers(self) -> Receivers[AnyMessage]:
        # Lazy, because it is a reference cycle, which would keep the sent bodies in memory.
        return Receivers[AnyMessage](self._router, self._find_receiver, self)

    @property
    def receipts(self) -> Receipts:
        """After the commit, one receipt for each message sent or appended, in order."""
        return self._receipts

    async def __aenter__(self) -> Self:
        if self._is_open or self._was_used or self._receivers:
            raise InvalidArgument("a transaction can be entered only once; begin another one")
        self._is_open = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._is_open = False
        try:
            if isinstance(error, Exception):
                reason = ExceptionText.of(error)
                await self._commit.requeue(self._commit.received, reason, count=True)
            elif error is not None:
                # Cancelled or interrupted: requeue in the background, without counting a failure.
                requeue(self._sessions, runs_of(self._commit.received))
            else:
                await self._finish()
        except BaseException as failure:
            error = error or failure
            raise
        finally:
            for position, span in self._spans.items():
                if error is None:
                    span.succeed(self._receipts[position])
                else:
                    span.fail(error)
            self._spans.clear()
            record_losses(self._commit.received, "its transaction has ended")
            self._was_used = bool(self._commit.locations)
            # A message refers to its transaction, and the garbage collector would never free that cycle.
            # The commit is replaced and not emptied, or a task that still has it could send only a part.
            self._commit = TransactionCommit(self._parts, self._seconds)

    # --- Receiving, sending and acknowledging ------------------------------------------------

    async def receive(
        self,
        queue: str,
        *,
        max_messages: int = 1,
        wait: Duration = 0.0,
        subscription: str = DEFAULT_SUBSCRIPTION,
        visibility_timeout: Duration | None = None,
    ) -> list[AnyMessage]:
        """Receive from the transaction's Raft group or, if it has none yet, any that has messages.

        Args:
            queue: The name of the queue.
            max_messages: The most messages to return.
            wait: Seconds to wait for the first message.
            subscription: The name of the subscription.
            visibility_timeout: Seconds until unsettled messages are redelivered. None uses the
                queue's setting.

        Raises:
            CrossGroupTransaction: The partition is in another group (raised by the commit at the latest).
            QueueNotFound: The queue does not exist.
        """
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(
                self.receive,
                queue,
                max_messages=max_messages,
                wait=wait,
                subscription=subscription,
                visibility_timeout=visibility_timeout,
            )
            return await tracing.receive(work, queue, subscription, self._router.server)
        self._check_open()
        wait = check_receive(max_messages, wait)
        timeout_us = visibility_us(visibility_timeout)

        found = await self._receivers.receive(
            queue,
            subscription,
            self._pin,
            max_messages=max_messages,
            wait=wait,
            seconds=self._seconds,
            visibility_us=timeout_us,
            one_group=True,
        )
        if not self._is_open:
            requeue(self._sessions, runs_of(found))
            self._check_open()
        if (first := self._commit.first) is not None:
            # A group that relays also delivers from the partitions that did not move with the first.
            group_of = self._commit.locations.group_of  # Where a message's partition is now.
            if group_of(first) != first.source.target.group:
                others = [each for each in found if group_of(each) != group_of(first)]
                requeue(self._sessions, runs_of(others))
                found = [each for each in found if group_of(each) == group_of(first)]
        self._commit.received |= dict.fromkeys(found)
        await self._enter(found)
        return found

    async def send(
        self,
        queue: str,
        body: bytes,
        *,
        key: bytes | None = None,
        headers: Headers | None = None,
        **options: Unpack[MessageOptions],
    ) -> None:
        """Publish one message when the transaction commits.

        Args:
            queue: The name of the queue.
            body: The message body.
            key: Selects the partition. Without one, a partition in the transaction's group is used.
            headers: Names and values delivered with the message.
            **options: See `MessageOptions`.

        Raises:
            CrossGroupTransaction: The partition is in another group (raised by the commit at the latest).
            QueueNotFound: The queue does not exist.
        """
        if tracing.is_enabled and tracing.is_outermost():
            span = tracing.SendSpan(queue, self._router.server, headers)
            await span.begin(partial(self.send, queue, body, key=key, **options))
            self._spans[len(self._commit.buffer) - 1] = span
            return
        self._check_open()
        body = as_bytes(body)
        envelope = envelope_of(checked_key(key), headers, options, self._router.outside.clock)
        info = await self._router.queue(queue, self._seconds)
        try:
            [stored] = stored_bodies(self._router, info, [body])
        except AccessDenied, MessageTooLarge:
            info = await self._router.recent_queue(queue, self._seconds)  # It may allow more now.
            [stored] = stored_bodies(self._router, info, [body])
        self._check_open()
        if seal := self._router.sealer(info):
            envelope = envelope.sealed(seal)
        self._commit.buffer.add(info, stored, envelope)
        self._commit.locations.add(info.name, info.id)

    async def append(
        self,
        log: str,
        bodies: Sequence[bytes],
        *,
        keys: Sequence[bytes | None] | bytes | None = None,
        headers: Sequence[Headers | None] | Headers | None = None,
        partition: int | None = None,
        expected_offset: int | None = None,
        expected_versions: Mapping[bytes, int | None] | None = None,
        expected_queue_id: int | None = None,
    ) -> None:
        """Store messages at consecutive offsets of one partition when the transaction commits.

        Conditions refer to the state before the transaction, and apply even without `bodies`. If one
        fails, the commit raises `Conflict`.

        Args:
            log: The name of the queue.
            bodies: The message bodies.
            keys: One key for all messages, or a list with one per message.
            headers: One mapping for all messages, or a list with one per message.
            partition: By default that of the keys, or 0 if there are none.
            expected_offset: The offset that must be the partition's next. With several, give `partition` or a key.
            expected_versions: The versions that keys must have, from `read_key`, a receipt or a
                `Conflict`. None stands for a key that was never written. The queue needs `index_keys`.
            expected_queue_id: The `id` that the queue must have, such as a receipt's `queue_id`.

        Raises:
            InvalidArgument: An argument is invalid, or the keys are in several partitions.
            QueueNotFound: The queue does not exist, or does not have the expected id.
        """
        if tracing.is_enabled and tracing.is_outermost() and bodies:
            work = partial(
                self.append, log, bodies, keys=keys, partition=partition,
                expected_offset=expected_offset, expected_versions=expected_versions,
                expected_queue_id=expected_queue_id,
            )  # fmt: skip
            span = tracing.batch_span(log, self._router.server, headers, bodies)
            await span.begin(work)
            self._spans[len(self._commit.buffer) - 1] = span
            return
        self._check_open()
        messages = encode_many(bodies, keys, headers, {}, self._router.outside.clock)
        arguments = AppendArguments(log, messages, partition, expected_offset, expected_versions, expected_queue_id)
        append = await arguments.prepare(self._router, self._seconds)
        self._check_open()
        self._commit.append(append)

    async def ack(self, messages: Iterable[BaseMessage] | BaseMessage) -> None:
        """Acknowledge messages when the transaction commits, even if received outside it.

        Args:
            messages: One received message, or several.

        Raises:
            CrossGroupTransaction: The partition is in another group (raised by the commit at the latest).
        """
        self._check_open()
        found = [messages] if isinstance(messages, BaseMessage) else list(messages)
        runs_of(found)  # Validate now rather than at the commit.
        await self._enter(found)
        self._check_open()
        self._commit.acked |= dict.fromkeys(found)

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None:
        """Internal: `message.ack()` joins the transaction; nacks and extensions are sent at once."""
        await self.ack(messages)

    def settled(self, messages: Sequence[BaseMessage]) -> None:
        """Internal: these messages no longer need requeueing."""
        for message in messages:
            self._commit.received.pop(message, None)

    # --- The group ---------------------------------------------------------------------------

    def _check_open(self) -> None:
        if not self._is_open:
            raise InvalidArgument("the transaction is not open; use it in a `with` or `async with` block")

    async def _pin(self, receiver: Receiver[AnyMessage]) -> None:
        """Receive through the first message's session, if there is one. Raises: CrossGroupTransaction."""
        first = self._commit.first
        locations = self._commit.locations
        queue = receiver.info
        if first is None:
            return
        locations.add(queue.name, queue.id)
        await locations.align()
        if not locations.has_partition(queue, locations.group_of(first)):
            await locations.refresh()
            await locations.confirm()
        group = locations.group_of(first)
        if not locations.has_partition(queue, group):
            raise cross_group_error(queue.name, group)
        through = first.source.target.group  # It delivered `first`, and relays after a move.
        receiver.pin_to(through, relayed_to=None if group == through else group)

    async def _enter(self, messages: Sequence[BaseMessage]) -> None:
        locations = self._commit.locations
        for message in messages:
            target = message.source.target
            locations.add(target.queue, target.queue_id)
            first = self._commit.first = self._commit.first or message
            if target.group == first.source.target.group:
                continue
            await locations.align()
            if locations.group_of(message) != locations.group_of(first):
                await locations.confirm()
            if locations.group_of(message) != locations.group_of(first):
                raise cross_group_error(message.queue, locations.group_of(first))

    # --- Committing --------------------------------------------------------------------------

    async def _finish(self) -> None:
        commit = self._commit
        left = [message for message in commit.received if message not in commit.acked]
        is_empty = not (commit.acked or commit.buffer)
        if not is_empty:
            await self._apply()
        if left:
            await commit.requeue(left, "", count=False)
        if is_empty and commit.buffer.conditional:
            raise InvalidArgument("a transaction with conditions needs a message or an ack")

    async def _apply(self) -> None:
        commit = self._commit
        clock = self._router.outside.clock
        began_us = clock.monotonic()
        try:
            with self._settling.committing(commit.acked):
                stored = await self._committer.commit(commit)
        except asyncio.CancelledError:
            requeue(self._sessions, runs_of(commit.received))
            raise
        except RaftqError as error:
            if error.outcome == "not_applied" and commit.received:
                seconds_left = self._seconds - (clock.monotonic() - began_us) / SECOND_US
                is_failure = isinstance(error, _INVALID_CONTENTS)
                reason = str(error) if is_failure else ""
                with suppress(TimeoutError):
                    async with asyncio.timeout(max(seconds_left, _REQUEUE_SECONDS_MIN)):
                        await commit.requeue(commit.received, reason, count=is_failure)
            raise
        self._receipts = stored.receipts()
        commit.buffer.set_versions(self._receipts)
        if acked := list(commit.acked):
            notify_settled(acked, ranges_of(acked))
