"""Transactions: what is acknowledged and sent in one block takes effect together, or not at all.

Theory of operation. Until the block ends nothing of it leaves the client but receives. Then everything
goes to one group in one request, under a number of this client's session there: it is repeated until it
is answered, and applied once. A transaction is in the group of the first messages that were received or
acknowledged in it; queues that lie together (`colocate_with`) have partitions there.

Rules:

1. What was received in it belongs to it: a message's own `ack` is the transaction's.
2. What it received and did not acknowledge goes back when it ends. After an exception all that it
   received does, counted as a failure: that is how a message that cannot be handled becomes a dead
   letter. A commit that is refused counts against nobody.
3. When nobody can say what became of a commit, nothing goes back but by the visibility timeout.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Final, Generic, Self, Unpack, cast

from raftq.batch import Headers
from raftq.client import tracing
from raftq.client.gathered import Gathered, apart
from raftq.client.hybrid_clock import HybridClock
from raftq.client.many import as_bytes
from raftq.client.message import AnyMessage, BaseMessage, DeliveryReceipt
from raftq.client.options import MessageOptions, visibility_us
from raftq.client.ports import Outside
from raftq.client.receipts import Receipts
from raftq.client.receive import FindReceiver, Receiver, Receivers, check_receive
from raftq.client.retry import Patience
from raftq.client.routing import Router
from raftq.client.session import By, Made, Sessions
from raftq.client.settle import (
    AtOnce,
    Runs,
    Settling,
    give_back,
    receipts_of,
    runs_of,
    stale_error,
    stretches_of,
    tell_settled,
)
from raftq.errors import (
    ConnectionFailed,
    InvalidArgument,
    QueueFull,
    QueueNotFound,
    RaftqError,
    SessionExpired,
    TransactionAborted,
)
from raftq.ids import GroupId
from raftq.parsing import Duration
from raftq.wire import requests, transactions
from raftq.wire.errors import WireError
from raftq.wire.frames import Frame, FrameKind

DEFAULT_SUBSCRIPTION: Final = "default"


class _GroupDiedError(Exception):
    """No attempt was applied, and another group can take the transaction."""


class _CommitPatience(Patience):
    """Stops retrying when `can_move` says so, unless an attempt may have been applied."""

    __slots__ = ("can_move",)

    def __init__(self, outside: Outside, seconds: float) -> None:
        super().__init__(outside, seconds)
        self.can_move: Callable[[], bool] = lambda: False

    def pause_us(self, error: WireError, *, repeatable: bool = True) -> int:
        pause = super().pause_us(error, repeatable=repeatable)
        if not self.unknown and self.can_move():
            raise _GroupDiedError
        return pause


class Transaction(AtOnce, Generic[AnyMessage]):
    """Acks and sends that commit atomically; see `AsyncClient.transaction`.

    Leaving the block commits, and an exception aborts. If the commit raises `TransactionAborted`,
    nothing was applied. All queues must be colocated (see `colocate_with`).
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
        self._group: GroupId | None = None
        self._receivers = Receivers[AnyMessage](router, find_receiver, self)
        self._received: dict[BaseMessage, None] = {}
        """What goes back if it is not acknowledged."""
        self._acked: dict[BaseMessage, None] = {}
        self._gathered = Gathered(router.outside, times)

    @property
    def receipts(self) -> Receipts:
        """After the commit, one receipt for each message sent, in order."""
        return self._receipts

    async def __aenter__(self) -> Self:
        if self._is_open or self._receivers or self._group is not None or self._gathered:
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
                await self._give_back(self._received, reason, count=True)
            elif error is not None:
                # Cancelled or interrupted: nobody waits, and the messages are not to blame.
                give_back(self._sessions, runs_of(self._received))
            else:
                await self._commit()
        finally:
            self._received.clear()
            self._acked.clear()

    # --- The user's side ---------------------------------------------------------------------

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
        self._check_open()
        wait = check_receive(max_messages, wait)
        held_us = visibility_us(visibility_timeout)

        def check(receiver: Receiver[AnyMessage]) -> None:
            if self._group is not None and not receiver.stay_in(self._group):
                raise apart(queue, self._group)

        found = await self._receivers.receive(
            queue,
            subscription,
            check,
            max_messages=max_messages,
            wait=wait,
            seconds=self._seconds,
            visibility_us=held_us,
            one_group=True,
        )
        self._received |= dict.fromkeys(found)
        self._enter(found)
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
        self._check_open()
        info = await self._router.queue(queue, self._seconds)
        seal = self._router.keyring.sealer(queue, is_encrypted=info.is_encrypted)
        body = body if seal is None else seal(as_bytes(body))
        if tracing.is_enabled:
            headers = tracing.with_context(headers)
        self._gathered.add(info, body, key, headers, options)

    async def ack(self, messages: Iterable[BaseMessage] | BaseMessage) -> None:
        """Acknowledge messages when the transaction commits, even if received outside it.

        Args:
            messages: One received message, or several.

        Raises:
            CrossGroupTransaction: The partition is in another group (raised by the commit at the latest).
        """
        self._check_open()
        found = [messages] if isinstance(messages, BaseMessage) else list(messages)
        runs_of(found)  # Refuses what cannot be acknowledged now, not at the end.
        self._enter(found)
        self._acked |= dict.fromkeys(found)

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None:
        """What `message.ack()` of a message received in it calls; all else it asks for is done at once."""
        await self.ack(messages)

    def settled(self, messages: Sequence[BaseMessage]) -> None:
        """There is nothing to give back of these any more."""
        for message in messages:
            self._received.pop(message, None)

    # --- The group ---------------------------------------------------------------------------

    def _check_open(self) -> None:
        if not self._is_open:
            raise InvalidArgument("this transaction is over, or was not entered: use `async with`")

    def _enter(self, messages: Sequence[BaseMessage]) -> None:
        for message in messages:
            group = message.source.target.group
            if self._group is None:
                self._group = group
            elif group != self._group:
                raise apart(message.queue, self._group)

    # --- Committing --------------------------------------------------------------------------

    async def _commit(self) -> None:
        left = [message for message in self._received if message not in self._acked]
        if self._acked or self._gathered:
            patience = _CommitPatience(self._router.outside, self._seconds)
            try:
                await self._commit_somewhere(patience)
            except RaftqError as error:
                if patience.unknown and not isinstance(error.__cause__, TransactionAborted):
                    # An attempt before may have been applied, unless the group says that none was.
                    error.outcome = "unknown"
                if isinstance(error, QueueNotFound):
                    # The next transaction asks anew: the queue may have been made again.
                    for queue in self._gathered.queues():
                        self._router.forget(queue)
                if error.outcome == "not_applied":
                    await self._give_back(self._received, "", count=False)
                raise
            acked = list(self._acked)
            tell_settled(acked, stretches_of(acked))
        await self._give_back(left, "", count=False)

    async def _commit_somewhere(self, patience: _CommitPatience) -> None:
        """A transaction that only sends messages without a key can leave a dead group."""
        while True:
            group = self._group or self._gathered.group(self._router.dead_groups)
            patience.can_move = partial(self._can_leave, group)
            with suppress(_GroupDiedError):
                return await self._commit_in(group, patience)

    def _can_leave(self, group: GroupId) -> bool:
        dead = self._router.dead_groups
        return self._group is None and group in dead and not dead >= set(self._gathered.groups())

    async def _commit_in(self, group: GroupId, patience: Patience) -> None:
        runs = runs_of(self._acked)
        acks = tuple(
            transactions.Acks(target.queue_id, target.subscription, tuple(items))
            for target, items in runs.items()
        )
        beside = next((message.partition for message in self._acked), None)
        batches, positions = self._gathered.batches(group, beside)
        all_of_it = [(each.queue, *item) for each in acks for item in each.items]

        def make(by: By) -> Made:
            if any(target.session != by.session for target in runs):
                raise TransactionAborted(failed=tuple(all_of_it))
            request = transactions.Commit(
                group, by.session, by.attachment, by.number, by.wanted, acks, tuple(batches)
            )
            return FrameKind.COMMIT, transactions.encode_commit(request)

        while True:
            try:
                reply = await self._sessions.of(group).command(make, _committed, patience, None)
                break
            except SessionExpired as error:
                if patience.unknown:
                    raise
                if runs:
                    raise _aborted(runs, all_of_it, patience.full) from error
                # It holds nothing of the old session: a new one does as well.
                await patience.after(ConnectionFailed(str(error)))
            except TransactionAborted as error:
                raise _aborted(runs, error.failed or all_of_it, patience.full) from error
        self._receipts = Receipts(
            [
                requests.Published(
                    group, each.partition, each.base_offset, each.count, requests.ACKS_QUORUM, False,
                    reply.term, reply.index, reply.chain,
                )
                for each in reply.batches
            ],
            positions,
        )  # fmt: skip
        if self._router.ledger is not None:
            for data, published in zip(batches, self._receipts.batches, strict=True):
                self._router.ledger.record(data, published)

    async def _give_back(
        self, messages: Iterable[BaseMessage], reason: str, *, count: bool
    ) -> None:
        """What is not held any more is somebody else's; what cannot be given back comes back later."""
        try:
            await self._settling.nack(messages, delay=0.0, reason=reason, count=count, reject=False)
        except RaftqError:
            pass


def _committed(frame: Frame) -> transactions.Committed:
    return transactions.decode_committed(frame.body)


def _aborted(
    runs: Runs, stale: Sequence[object], full: QueueFull | None
) -> TransactionAborted | QueueFull:
    """Names the messages that are not held any more; or the queue that was full while they all were."""
    if full is not None:
        return QueueFull(f"{full}. The transaction's deliveries expired while it waited for space")
    targets = {item.delivery: target for target, items in runs.items() for item in items}
    failed: list[DeliveryReceipt] = []
    for _, *fields in cast("Sequence[Sequence[int]]", stale):
        item = requests.Item._make(fields)
        failed += receipts_of(targets[item.delivery], [item])
    return TransactionAborted(
        f"{stale_error(failed)}. Nothing of the transaction was applied: receive again and retry",
        failed=tuple(failed),
    )
