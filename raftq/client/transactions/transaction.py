"""Transactions: the acks and sends of one block take effect together or not at all.

Only receives leave the client before the block ends. The commit is one request to one group,
numbered in the client's session there, so it can be retried and is applied once. The group is that
of the first message received or acknowledged. Colocated queues (`colocate_with`) have partitions in
the same groups.

Rules:

1. `message.ack()` on a message received in the transaction is part of the transaction.
2. Messages that it received and did not acknowledge are requeued when it ends. After an exception
   all are, and that counts as a failure, so that a poison message becomes a dead letter. A refused
   commit does not count as a failure.
3. If the commit's outcome is unknown, messages return only through their visibility timeout.
4. When its partitions move, a transaction stays with the session that received its messages, whose
   group relays it. Messages from before and after a move have different sessions, and abort it.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from types import TracebackType
from typing import Generic, Self, Unpack, cast

from raftq.batch import Headers, read_header
from raftq.client import tracing
from raftq.client.compat import older_nodes
from raftq.client.consuming.receive import FindReceiver, Receiver, Receivers, check_receive
from raftq.client.consuming.settle import (
    DirectSettler,
    Runs,
    Settling,
    notify_settled,
    ranges_of,
    receipts_of,
    requeue,
    runs_of,
    stale_error,
)
from raftq.client.hybrid_clock import HybridClock
from raftq.client.message import AnyMessage, BaseMessage, DeliveryReceipt
from raftq.client.options import MessageOptions, visibility_us
from raftq.client.ports import Outside
from raftq.client.producing.many import as_bytes
from raftq.client.producing.outgoing import sent_batch
from raftq.client.producing.receipts import Receipts
from raftq.client.results import DEFAULT_SUBSCRIPTION
from raftq.client.transactions.append import Append, prepare_append
from raftq.client.transactions.locations import Locations, Placements
from raftq.client.transactions.transaction_buffer import TransactionBuffer, cross_group_error
from raftq.client.transport.crowding import UNASKED_BYTES_MAX, Write
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.routing import QUEUE_CACHE_US, Router
from raftq.client.transport.session import CommandHeader, EncodedRequest, Sessions
from raftq.errors import (
    Conflict,
    ConnectionFailed,
    CrossGroupTransaction,
    InvalidArgument,
    ProtocolError,
    QueueFull,
    QueueNotFound,
    RaftqError,
    SessionExpired,
    TransactionAborted,
)
from raftq.ids import GroupId, QueueId
from raftq.parsing import Duration
from raftq.wire import requests, transactions
from raftq.wire.errors import WireError
from raftq.wire.frames import Frame, FrameKind

_REQUEUE_SECONDS_MIN = 0.5
"""The time to requeue messages after a commit that has used up the client's timeout."""


class _GroupDiedError(Exception):
    """No attempt was applied, and another group can take the transaction."""


class _CommitDeadline(RetryDeadline):
    """Stops retrying when `can_move` says so or on `no_retry`, unless an attempt may have been applied."""

    __slots__ = ("can_move", "no_retry")

    def __init__(self, outside: Outside, seconds: float, explain: Callable[[], str]) -> None:
        super().__init__(outside, seconds, explain)
        self.can_move: Callable[[], bool] = lambda: False
        self.no_retry: tuple[type[RaftqError], ...] = ()

    def pause_us(self, error: WireError, *, repeatable: bool = True) -> int:
        pause = super().pause_us(error, repeatable=repeatable)
        if not self.unknown and isinstance(error, self.no_retry):
            raise error
        if not self.unknown and self.can_move():
            raise _GroupDiedError
        return pause


class Transaction(DirectSettler, Generic[AnyMessage]):
    """Acks and sends that commit atomically; see `AsyncClient.transaction`.

    Leaving the block commits, and an exception aborts. If the commit raises `TransactionAborted`
    or `Conflict`, nothing was applied. All queues must be colocated (see `colocate_with`).
    """

    def __init__(
        self,
        router: Router,
        sessions: Sessions,
        times: HybridClock,
        settling: Settling,
        find_receiver: FindReceiver[AnyMessage],
        seconds: float,
    ) -> None:
        self._receipts = Receipts([])
        self._router = router
        self._sessions = sessions
        self._settling = settling
        self._seconds = seconds
        self._is_open = False
        self._first: BaseMessage | None = None
        """The first message received or acknowledged. It determines the group."""
        self._locations = Locations(router, seconds)
        self._find_receiver = find_receiver
        self._received: dict[BaseMessage, None] = {}
        """Requeued at the end unless acknowledged."""
        self._acked: dict[BaseMessage, None] = {}
        self._buffer = TransactionBuffer(router.outside, times)
        self._spans: dict[int, tracing.SendSpan] = {}
        """By the position of their message. They end with the transaction."""

    @cached_property
    def _receivers(self) -> Receivers[AnyMessage]:
        # Lazy, because it is a reference cycle, which would keep an append's bodies in memory.
        return Receivers[AnyMessage](self._router, self._find_receiver, self)

    @property
    def receipts(self) -> Receipts:
        """After the commit, one receipt for each message sent or appended, in order."""
        return self._receipts

    async def __aenter__(self) -> Self:
        if self._is_open or self._receivers or self._locations or self._buffer:
            raise InvalidArgument("a transaction can be entered only once; begin another one")
        self._is_open = True
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._is_open = False
        try:
            if isinstance(error, Exception):
                reason = str(error) or type(error).__name__
                await self._requeue(self._received, reason, count=True)
            elif error is not None:
                # Cancelled or interrupted: requeue in the background, without counting a failure.
                requeue(self._sessions, runs_of(self._received))
            else:
                await self._commit()
                self._buffer.set_versions(self._receipts)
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
            self._received.clear()
            self._acked.clear()
            self._first = None  # A message refers to its transaction, and is not garbage collected.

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
        held_us = visibility_us(visibility_timeout)

        found = await self._receivers.receive(
            queue,
            subscription,
            self._pin,
            max_messages=max_messages,
            wait=wait,
            seconds=self._seconds,
            visibility_us=held_us,
            one_group=True,
        )
        if (first := self._first) is not None:
            # A group that relays also delivers from the partitions that did not move with the first.
            group_of = self._locations.group_of
            if group_of(first) != first.source.target.group:
                others = [each for each in found if group_of(each) != group_of(first)]
                requeue(self._sessions, runs_of(others))
                found = [each for each in found if group_of(each) == group_of(first)]
        self._received |= dict.fromkeys(found)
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
            self._spans[len(self._buffer) - 1] = span
            return
        self._check_open()
        info = await self._router.queue(queue, self._seconds)
        seal = self._router.keyring.sealer(queue, is_encrypted=info.is_encrypted)
        body = body if seal is None else seal(as_bytes(body))
        self._buffer.add(info, body, key, headers, options)
        self._locations.add(info.name, info.id)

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
            expected_offset: The offset that must be the partition's next.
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
            self._spans[len(self._buffer) - 1] = span
            return
        self._check_open()
        given = (log, bodies, keys, headers, partition, expected_offset, expected_versions)
        self._add(await prepare_append(self._router, self._seconds, *given, expected_queue_id))

    def _add(self, append: Append) -> None:
        self._buffer.append(append)
        self._locations.add(append.queue.name, append.queue.id)

    async def commit_append(
        self, append: Append, spent_us: int = 0, no_retry: tuple[type[RaftqError], ...] = ()
    ) -> Receipts:
        """Internal: commit just this append, without a block. `spent_us` counts against the timeout."""
        self._add(append)
        await self._commit(spent_us, no_retry)
        return self._receipts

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
        self._acked |= dict.fromkeys(found)

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None:
        """Internal: `message.ack()` joins the transaction; nacks and extensions are sent at once."""
        await self.ack(messages)

    def settled(self, messages: Sequence[BaseMessage]) -> None:
        """Internal: these messages no longer need requeueing."""
        for message in messages:
            self._received.pop(message, None)

    # --- The group ---------------------------------------------------------------------------

    def _check_open(self) -> None:
        if not self._is_open:
            raise InvalidArgument(
                "the transaction is not open; use it in a `with` or `async with` block"
            )

    async def _pin(self, receiver: Receiver[AnyMessage]) -> None:
        """Receive through the first message's session, if there is one. Raises: CrossGroupTransaction."""
        first, locations, queue = self._first, self._locations, receiver.info
        if first is None:
            return
        locations.add(queue.name, queue.id)
        await locations.align()
        if not locations.has_partition(queue, locations.group_of(first)):
            await locations.refresh()
        group = locations.group_of(first)
        if not locations.has_partition(queue, group):
            raise cross_group_error(queue.name, group)
        through = first.source.target.group
        receiver.pin_to(through, relayed_to=None if group == through else group)

    async def _enter(self, messages: Sequence[BaseMessage]) -> None:
        locations = self._locations
        for message in messages:
            target = message.source.target
            locations.add(target.queue, target.queue_id)
            first = self._first = self._first or message
            if target.group == first.source.target.group:
                continue
            await locations.align()
            if locations.group_of(message) != locations.group_of(first):
                raise cross_group_error(message.queue, locations.group_of(first))

    # --- Committing --------------------------------------------------------------------------

    async def _commit(self, spent_us: int = 0, no_retry: tuple[type[RaftqError], ...] = ()) -> None:
        left = [message for message in self._received if message not in self._acked]
        if self._acked or self._buffer:
            deadline = _CommitDeadline(self._router.outside, self._seconds, self._router.explain)
            deadline.postpone(-spent_us)
            deadline.no_retry = no_retry
            try:
                await self._commit_somewhere(deadline)
            except RaftqError as error:
                if deadline.unknown and not isinstance(
                    error.__cause__, TransactionAborted | Conflict
                ):
                    # An earlier attempt may have been applied, unless the group says that none was.
                    error.outcome = "unknown"
                if isinstance(error, QueueNotFound):
                    # The queue may have been recreated, so the next transaction looks it up.
                    for queue in self._buffer.queues():
                        self._router.forget(queue)
                if error.outcome == "not_applied" and self._received:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(max(deadline.left(), _REQUEUE_SECONDS_MIN)):
                            await self._requeue(self._received, "", count=False)
                raise
            if acked := list(self._acked):
                notify_settled(acked, ranges_of(acked))
        if left:
            await self._requeue(left, "", count=False)
        if self._buffer.conditional and not (self._acked or self._buffer):
            raise InvalidArgument("a transaction with conditions needs a message or an ack")

    async def _commit_somewhere(self, deadline: _CommitDeadline) -> None:
        """A transaction that only sends messages without a key can leave a dead group."""
        while True:
            await self._locations.align()
            planned_with = self._locations.placements()
            self._buffer.follow_moves(self._router.latest)
            try:
                if self._first is None:
                    group = self._buffer.group(self._router.dead_groups)
                else:
                    group = self._locations.group_of(self._first)
                deadline.can_move = partial(self._can_leave, group, planned_with)
                return await self._commit_in(group, deadline)
            except _GroupDiedError:
                continue
            except Conflict as error:
                raise self._buffer.explain(error) from error
            except ProtocolError as error:
                if older_nodes.lacks_conditions(error):
                    raise older_nodes.too_old("conditional appends need raftq 0.5") from error
                raise
            except TransactionAborted as error:
                if len({each.partition for each in self._acked}) > 1:
                    await self._locations.refresh()
                self._check_not_separated(error)
                raise
            except CrossGroupTransaction as error:
                if deadline.unknown:
                    raise
                await self._locations.refresh()
                if self._locations.placements() == planned_with:
                    self._check_not_separated(error)
                    raise

    def _check_not_separated(self, error: RaftqError) -> None:
        """Raises: TransactionAborted if a move has separated messages that one group delivered."""
        messages = self._received | self._acked
        if len(set(map(self._locations.group_of, messages))) > 1:
            raise TransactionAborted(
                "a move has put the partitions of this transaction's messages into different groups. "
                "Nothing of the transaction was applied: receive again and retry",
                failed=tuple(each.receipt for each in self._acked),
            ) from error

    def _can_leave(self, group: GroupId, planned_with: Placements) -> bool:
        if self._first is not None:
            return False
        dead = self._router.dead_groups
        if group in dead:  # It cannot relay to partitions that have left it.
            for queue in self._buffer.queues():
                self._router.suspect_move(queue, QUEUE_CACHE_US)
        has_moved = self._locations.placements() != planned_with
        return has_moved or (group in dead and not dead >= set(self._buffer.groups()))

    async def _commit_in(self, group: GroupId, deadline: RetryDeadline) -> None:
        """Commit to partitions in `group`, through the session that received the messages."""
        runs = runs_of(self._acked) if self._acked else {}
        through = next((target.group for target in runs), group)
        if any(target.group != through for target in runs):
            raise await self._abort_split(group)
        acks = tuple(
            transactions.Acks(target.queue_id, target.subscription, tuple(items))
            for target, items in runs.items()
        )
        acked_partition = next((message.partition for message in self._acked), None)
        batches, positions = self._buffer.batches(group, acked_partition)
        conditions = self._buffer.conditions(group)
        all_ranges = [(each.queue, *item) for each in acks for item in each.items]

        def make(header: CommandHeader) -> EncodedRequest:
            if any(target.session != header.session for target in runs):
                raise TransactionAborted(failed=tuple(all_ranges))
            request = transactions.Commit(
                through,
                header.session,
                header.attachment,
                header.number,
                header.wanted,
                acks,
                tuple(batches),
                conditions,
            )
            return FrameKind.COMMIT, transactions.encode_commit(request)

        session = self._sessions.of(through)
        write = _write_of(batches)
        while True:
            try:
                reply = await session.command(make, _committed, deadline, None, write=write)
                break
            except SessionExpired as error:
                if deadline.unknown:
                    raise
                if runs:
                    raise _aborted(runs, all_ranges, deadline.full) from error
                # The transaction acks nothing from the expired session, so a new one will do.
                await deadline.after(ConnectionFailed(str(error)))
            except TransactionAborted as error:
                raise _aborted(runs, error.failed or all_ranges, deadline.full) from error
        stored = [
            requests.Published(
                reply.group or through, each.partition, each.base_offset, each.count,
                requests.ACKS_QUORUM, False, reply.term, reply.index, reply.chain,
            )
            for each in reply.batches
        ]  # fmt: skip
        sent = []
        for data, published in zip(batches, stored, strict=True):
            sent.append(sent_batch(self._router.cluster, data, published))
            if self._router.ledger is not None:
                self._router.ledger.record(data, published)
        self._receipts = Receipts(stored, positions, sent)

    async def _abort_split(self, group: GroupId) -> TransactionAborted:
        """Requeue the messages that were received before their partition moved to `group`."""
        earlier = [each for each in self._acked if each.source.target.group != group]
        await self._requeue(earlier, "", count=False)
        return TransactionAborted(
            "a partition moved between the deliveries of this transaction's messages. Nothing of "
            "the transaction was applied: receive again and retry",
            failed=tuple(each.receipt for each in earlier),
        )

    async def _requeue(self, messages: Iterable[BaseMessage], reason: str, *, count: bool) -> None:
        """Nack messages. Errors are ignored: the delivery has ended, or its visibility timeout will."""
        try:
            await self._settling.nack(messages, delay=0.0, reason=reason, count=count, reject=False)
        except RaftqError:
            pass


def _write_of(batches: Sequence[bytes]) -> Write | None:
    """What the batches need room for. The session fills in the sender."""
    size = sum(map(len, batches))
    if size <= UNASKED_BYTES_MAX:
        return None
    header = read_header(batches[0])
    return Write(queue=header.queue, partition=header.partition, sender=0, size=size)


def _committed(frame: Frame) -> transactions.Committed:
    return transactions.decode_committed(frame.body)


def _aborted(
    runs: Runs, stale: Sequence[object], full: QueueFull | None
) -> TransactionAborted | QueueFull:
    """Build the error that lists the stale messages, or QueueFull if they expired waiting for space."""
    if full is not None:
        return QueueFull(f"{full}. The transaction's deliveries expired while it waited for space")
    targets = {
        (target.queue_id, *item[:2]): target for target, items in runs.items() for item in items
    }
    failed: list[DeliveryReceipt] = []
    for queue, *fields in cast("Sequence[Sequence[int]]", stale):
        item = requests.Item._make(fields)
        failed += receipts_of(targets[QueueId(queue), item.partition, item.delivery], [item])
    return TransactionAborted(
        f"{stale_error(failed)}. Nothing of the transaction was applied: receive again and retry",
        failed=tuple(failed),
    )
