"""The blocking API: the same names and arguments as the asynchronous one, without await.

`Client` runs the asynchronous client on a private event-loop thread (`thread_bridge.py`). Its producers, consumers,
readers and transactions each wrap their asynchronous counterpart there, and a message's ack, nack and extend block.

Any thread may use the client. Calls from several threads share batches, as concurrent tasks do. `DirectSendPolicy`
decides when sends run directly on the caller's thread instead.
"""

import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from types import TracebackType
from typing import Any, Final, Generic, NamedTuple, Protocol, Self, TypeVar, Unpack, cast

from raftq.base.batch import Headers
from raftq.base.env.process import process_lock
from raftq.base.env.threads import current_hub, is_patched
from raftq.base.text.parsing import Duration
from raftq.client import tracing
from raftq.client.administration.cluster_admin import ClusterAdmin
from raftq.client.api import ClientOptions, FutureReceipt, QueueConsumer, QueueProducer
from raftq.client.client import AsyncClient, BaseClient
from raftq.client.consuming.consumer import Consumer
from raftq.client.lifetime import ManagedClient, close_options, keeping
from raftq.client.message import BaseMessage, Message, NackOptions, WrapSettler
from raftq.client.options import MessageOptions
from raftq.client.producing.direct_sends import DirectProducer, OneMessage
from raftq.client.producing.outgoing import OutgoingBatch
from raftq.client.producing.producer import Producer
from raftq.client.producing.receipts import Receipt, Receipts, receipt_in
from raftq.client.reading.reader import Reader
from raftq.client.thread_bridge import (
    BlockingBlock,
    BlockingWrapper,
    Bridge,
    BridgedSettler,
    bind,
    blocking,
    blocking_factory,
    blocking_receive,
    documented_by,
    with_signature,
)
from raftq.client.transactions.transaction import Transaction
from raftq.errors import ConnectionFailed, InvalidArgument, QueueNotFound

__all__ = [
    "BlockingConsumer",
    "BlockingMessage",
    "BlockingPendingReceipt",
    "BlockingProducer",
    "BlockingReader",
    "BlockingTransaction",
    "Client",
]

RUN_MIN: Final = 4
_RUN_MAX: Final = 256
"""At this length, attempts to borrow cost less than 1% of the time of a client that never gains from them."""

AnyClient = TypeVar("AnyClient", bound=ManagedClient)


class Settlement:
    """Records whether the application acked or rejected a message itself, as a worker's middleware may.

    As a context manager, it notes the calls of the message's `ack` and `nack` that the block makes.
    """

    __slots__ = ("_token", "is_acked", "is_rejected", "message")

    def __init__(self, message: BaseMessage) -> None:
        self.message = message
        self.is_acked = False
        self.is_rejected = False

    def __enter__(self) -> Self:
        self._token = _watched.set(self)
        return self

    def __exit__(self, *_error: object) -> None:
        _watched.reset(self._token)


_watched: Final = ContextVar[Settlement | None]("raftq_settlement", default=None)


def note_acked(message: BaseMessage) -> None:
    if (settlement := _watched.get()) is not None and settlement.message is message:
        settlement.is_acked = True


class BlockingMessage(BaseMessage):
    """A message from a blocking `Client`. Its fields are those of `Message`."""

    @property
    def is_lost(self) -> bool:
        """Whether another consumer may have the message by now; see `Message.is_lost`.

        Blocking code cannot be cancelled, so check this between the steps of long work.
        """
        state = self.source.state
        return state is not None and bool(state.loss(self.offset))

    @documented_by(Message.ack)
    def ack(self) -> None:
        own = self.source.settler
        assert isinstance(own, BridgedSettler)
        if tracing.is_enabled:
            with tracing.settle_span("ack", self):
                own.bridge.run(own.settle_ack([self]))
        elif not (own.bridge.is_running and own.settler.ack_nowait(self)):
            own.bridge.run(own.settle_ack([self]))
        note_acked(self)

    @documented_by(Message.nack)
    def nack(self, *, delay: Duration = 0.0, reason: str = "", count: bool = True, reject: bool = False) -> None:
        own = self.source.settler
        assert isinstance(own, BridgedSettler)
        work = own.settle_nack([self], delay=delay, reason=reason, count=count, reject=reject)
        with tracing.settle_span("nack", self) if tracing.is_enabled else nullcontext():
            own.bridge.run(work)
        if (settlement := _watched.get()) is not None and settlement.message is self:
            settlement.is_rejected = reject

    @documented_by(Message.extend)
    def extend(self, seconds: Duration) -> None:
        own = self.source.settler
        assert isinstance(own, BridgedSettler)
        own.bridge.run(own.settle_extend([self], seconds))


async def nack_async(message: BaseMessage, how: NackOptions) -> None:
    """Nack a blocking message from any event loop, without blocking it."""
    own = message.source.settler
    assert isinstance(own, BridgedSettler)
    with tracing.settle_span("nack", message) if tracing.is_enabled else nullcontext():
        await own.bridge.run_async(own.settle_nack([message], **how))


class MessageSource(Protocol):
    """A consumer or a reader."""

    async def __anext__(self) -> BlockingMessage: ...
    def put_back(self, message: BlockingMessage) -> None: ...


def next_message(bridge: Bridge, source: MessageSource) -> BlockingMessage:
    """Wait for the next message. An interrupted call skips none. Raises StopIteration at the end."""

    async def step() -> BlockingMessage | None:
        try:
            return await source.__anext__()
        except StopAsyncIteration:
            return None

    def put_back(missed: BlockingMessage | None) -> None:
        if missed is not None:
            source.put_back(missed)

    message = bridge.run(step(), put_back)
    if message is None:
        raise StopIteration
    return message


async def requeue_missed(messages: Sequence[BaseMessage]) -> None:
    """Requeue what an interrupted `receive` got, without counting a failure."""
    for settler in dict.fromkeys(message.source.settler for message in messages):
        own = [message for message in messages if message.source.settler is settler]
        await settler.settle_nack(own, delay=0.0, reason="", count=False, reject=False)


class BlockingPendingReceipt(BlockingWrapper[FutureReceipt]):
    """The future receipt of a message submitted to a `BlockingProducer`."""

    def done(self) -> bool:
        """Return whether the send has succeeded or failed."""
        return self._inner.done()

    def result(self) -> Receipt:
        """Wait for the receipt.

        Raises:
            RaftqError: The send failed.
        """

        async def wait() -> Receipt:
            return await self._inner

        return self._inner.result() if self._inner.done() else self._bridge.run(wait())


class BlockingProducer(BlockingBlock[QueueProducer]):
    """The blocking form of `Producer`: `with client.producer("orders") as producer`."""

    send = blocking(Producer.send)
    submit = blocking_factory(Producer.submit, BlockingPendingReceipt)
    send_many = blocking(Producer.send_many)
    flush = blocking(Producer.flush)


class BlockingConsumer(BlockingBlock[QueueConsumer[BlockingMessage]]):
    """An iterator over a subscription's messages; the blocking form of `Consumer`.

    Several threads may iterate and acknowledge. Messages are kept alive by the client's own thread,
    however long a handler blocks.
    """

    @property
    def prefetch(self) -> int:
        """The most unacknowledged messages; see `Consumer.prefetch`."""
        return self._inner.prefetch

    @prefetch.setter
    def prefetch(self, prefetch: int | None) -> None:
        self._bridge.call(lambda: setattr(self._inner, "prefetch", prefetch))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> BlockingMessage:
        bridge = self._bridge
        ready = self._inner.take_ready() if bridge.is_running and not bridge.abandoned else None
        if ready and tracing.is_enabled:
            tracing.received(ready)
        return ready or next_message(bridge, cast("MessageSource", self._inner))

    flush = blocking(Consumer.flush)
    close = blocking(Consumer.close)


class BlockingReader(BlockingBlock[Reader[BlockingMessage]]):
    """The blocking form of `Reader`: `for message in client.reader("orders")`."""

    def __init__(self, bridge: Bridge, inner: Reader[BlockingMessage]) -> None:
        super().__init__(bridge, inner)
        if inner.starts_latest:
            self.__enter__()

    @property
    @documented_by(Reader.next_offset)
    def next_offset(self) -> int | None:
        return self._inner.next_offset

    @property
    @documented_by(Reader.positions)
    def positions(self) -> dict[int, int]:
        return self._inner.positions

    def __iter__(self) -> Self:
        self._bridge.call(self._inner.__aiter__)
        return self

    def __next__(self) -> BlockingMessage:
        bridge = self._bridge
        ready = self._inner.take_ready() if bridge.is_running and not bridge.abandoned else None
        return ready or next_message(bridge, self._inner)

    @documented_by(Reader.close)
    def close(self) -> None:
        with suppress(ConnectionFailed, InvalidArgument):  # The client is closed.
            self._bridge.run(self._inner.close())

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    commit = blocking(Reader.commit)


class BlockingTransaction(BlockingBlock[Transaction[BlockingMessage]]):
    """The blocking form of `Transaction`: `with client.transaction() as tx`."""

    @property
    @documented_by(Transaction.receipts)
    def receipts(self) -> Receipts:
        return self._inner.receipts

    receive = blocking_receive(Transaction.receive, BlockingMessage, requeue_missed)
    send = blocking(Transaction.send)
    append = blocking(Transaction.append)
    ack = blocking(Transaction.ack)


class _BorrowedProducer(NamedTuple):
    producer: DirectProducer
    queue: str
    bridge: Bridge
    calls: int
    """How many calls `bridge` had passed to the event loop, including the one that borrowed the connection."""


class DirectSendPolicy:
    """Counts a client's runs of sends, and sends directly once a run is long enough.

    Any thread may call it. Threads that race can only miscount a run.

    A direct send (`producing/direct_sends.py`) saves two thread switches. For that, the caller borrows the producer's
    connection from the event loop.

    Rules:

    1. The connection is borrowed after a run of sends to one queue, with no other call of the client between them.
    2. Any other call stops the direct sends, so none of them overtakes a message that was submitted before it.
    3. Borrowing costs about as much as a few direct sends save. If it was refused or hardly used, the next run
       must be twice as long. So concurrent, rare and slow sends stay with the loop, where they share batches.
    4. A greenlet must let the others run while it waits, so it never sends directly.
    """

    def __init__(self, client: BaseClient[Any]) -> None:
        self._lend = client._lend_producer  # noqa: SLF001 - a part of the client, outside its public API.
        self._lent: _BorrowedProducer | None = None
        self._queue = ""
        self._calls = 0
        """What `bridge.calls` will be at the next send, if no other call comes between."""
        self._run = 0
        self._run_needed = RUN_MIN

    def send(self, bridge: Bridge, queue: str, message: Callable[[], OneMessage]) -> Receipt | None:
        """Return the receipt, or None if nothing is stored and the caller must send through the loop.

        Raises: RaftqError, as an ordinary send.
        """
        if tracing.is_enabled or current_hub() is not None:
            return None
        lent = self._lent
        if lent is None or (lent.queue, lent.bridge, lent.calls) != (queue, bridge, bridge.calls):
            lent = self._count_run(bridge, queue)
        if lent is None or not bridge.takes_calls:
            return None
        result = lent.producer.send(message())
        if isinstance(result, OutgoingBatch):
            return _finish(lent, result)
        return result

    def _count_run(self, bridge: Bridge, queue: str) -> _BorrowedProducer | None:
        """Count a send that has no borrowed connection, and borrow one if the run is long enough."""
        last, self._lent = self._lent, None
        calls = bridge.calls
        is_in_run = (queue, calls) == (self._queue, self._calls)
        self._queue = queue
        self._calls = calls + 1
        self._run = self._run + 1 if is_in_run else 0
        if last is not None:
            self._adjust_run_needed(last.producer.sends)
        if self._run < self._run_needed or is_patched():
            return None
        self._run = 0
        producer = bridge.call(partial(self._lend, queue))
        if producer is None:
            self._adjust_run_needed(0)
            return None
        lent = self._lent = _BorrowedProducer(producer, queue, bridge, calls + 1)
        return lent if bridge.calls == lent.calls else None

    def _adjust_run_needed(self, direct_sends: int) -> None:
        """Set the length of the next run by how much the last borrowed connection was used (rule 3)."""
        has_paid = direct_sends >= RUN_MIN
        self._run_needed = RUN_MIN if has_paid else min(2 * self._run_needed, _RUN_MAX)


def _finish(lent: _BorrowedProducer, batch: OutgoingBatch) -> Receipt | None:
    try:
        if not lent.bridge.run(lent.producer.finish(batch)):
            return None
    except ConnectionFailed, InvalidArgument:
        if lent.bridge.is_running:
            raise  # A signal handler has raised it.
        # Another thread has closed the client, which may have waited for the batch first.
        if not batch.is_done:
            problem = "the client was closed during the call"
            raise ConnectionFailed(problem, outcome="unknown") from None
    try:
        return receipt_in(batch, 0)
    except QueueNotFound as error:
        if error.outcome != "not_applied":
            raise
        return None  # An ordinary send looks for a new queue of this name, or uses the fallback.


class BaseBlockingClient(Generic[AnyClient]):
    """The base of the blocking clients. `create` builds the asynchronous one."""

    def __init__(self, create: Callable[[WrapSettler], AnyClient]) -> None:
        bridges: list[Bridge] = []  # A bridge is the private thread with its event loop.
        # Refers to the list and not to `self`, so that a dropped client is freed at once.
        self._inner = create(lambda settler: BridgedSettler(bridges[-1], settler))
        bridges.append(Bridge.for_this_process(self._inner))
        self._bridges = bridges
        self.timeout = self._inner.timeout

    @property
    def _bridge(self) -> Bridge:
        """The thread of this process; a forked child starts its own on first use."""
        if self._bridges[-1].is_inherited:
            with process_lock():
                if self._bridges[-1].is_inherited:
                    self._bridges.append(Bridge(self._inner))
        return self._bridges[-1]

    @documented_by(AsyncClient.connect)
    def connect(self) -> Self:
        self._bridge.run(self._inner.connect())
        return self

    @documented_by(AsyncClient.close)
    def close(self, *, flush: bool = True, goodbye: bool = True) -> None:
        if sys.is_finalizing():  # It was flushed at exit, and its thread no longer runs.
            return
        bridge = self._bridge
        try:
            with suppress(ConnectionFailed, InvalidArgument):  # Another call has closed it.
                bridge.run_unchecked(self._inner.close(flush=flush, goodbye=goodbye))
        finally:
            bridge.stop()

    def __enter__(self) -> Self:
        try:
            return self.connect()
        except BaseException:
            self.close(flush=False)  # A dial may have succeeded just after the timeout.
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with keeping(error):
            self.close(**close_options(error))


class BlockingClusterAdmin(BlockingWrapper[ClusterAdmin]):
    """`Client.cluster`. See `ClusterAdmin`; `on_progress` runs on the client's own thread."""

    rebalance = blocking(ClusterAdmin.rebalance)
    move_partition = blocking(ClusterAdmin.move_partition)
    partition_moves = blocking(ClusterAdmin.partition_moves)
    cancel_move = blocking(ClusterAdmin.cancel_move)
    standbys = blocking(ClusterAdmin.standbys)
    promote = blocking(ClusterAdmin.promote)
    drain = blocking(ClusterAdmin.drain)
    remove = blocking(ClusterAdmin.remove)
    transfer = blocking(ClusterAdmin.transfer)
    what_if = blocking(ClusterAdmin.what_if)
    raise_level = blocking(ClusterAdmin.raise_level)
    abandon = blocking(ClusterAdmin.abandon)
    configure = blocking(ClusterAdmin.configure)
    wait = blocking(ClusterAdmin.wait)
    log_leases = blocking(ClusterAdmin.log_leases)
    end_log_leases = blocking(ClusterAdmin.end_log_leases)


class Client(BaseBlockingClient[BaseClient[BlockingMessage]]):
    """A blocking client: `with raftq.Client("raftq://host:7400") as client`.

    It has the arguments and methods of `AsyncClient`, without `await`. Threads may share it. In a
    forked child it opens connections of its own.
    """

    @with_signature(AsyncClient.__init__)
    def __init__(self, url: str | None = None, **options: Unpack[ClientOptions]) -> None:
        super().__init__(partial(BaseClient, url, BlockingMessage, **options))
        self._lone_sends = DirectSendPolicy(self._inner)
        """Sends on the caller's own thread during a run of single sends, which saves two thread switches."""

    @property
    def name(self) -> str:
        """The name by which `consumers` and `why` show this client."""
        return self._inner.name

    @property
    def cluster(self) -> BlockingClusterAdmin:
        """Rebalance the cluster, and drain or remove nodes."""
        return BlockingClusterAdmin(self._bridge, self._inner.cluster)

    receive = blocking_receive(AsyncClient.receive, BlockingMessage, requeue_missed)
    producer = blocking_factory(AsyncClient.producer, BlockingProducer)
    consumer = blocking_factory(AsyncClient.consumer, BlockingConsumer)
    reader = blocking_factory(AsyncClient.reader, BlockingReader)
    transaction = blocking_factory(AsyncClient.transaction, BlockingTransaction)

    @documented_by(AsyncClient.send)
    def send(
        self,
        queue: str,
        body: bytes,
        *,
        key: bytes | None = None,
        headers: Headers | None = None,
        **options: Unpack[MessageOptions],
    ) -> Receipt:
        bridge = self._bridge
        message = partial(OneMessage, body, key, headers, options)
        receipt = self._lone_sends.send(bridge, queue, message)
        if receipt is not None:
            return receipt
        bound = bind(self._inner.send, queue, body, key=key, headers=headers, **options)
        return bridge.run(bound())

    send_many = blocking(AsyncClient.send_many)
    append = blocking(AsyncClient.append)
    trim = blocking(AsyncClient.trim)
    delete_key = blocking(AsyncClient.delete_key)
    read_key = blocking(BaseClient[BlockingMessage].read_key)
    partition_of = blocking(AsyncClient.partition_of)
    cancel = blocking(AsyncClient.cancel)
    ack = blocking(AsyncClient.ack)
    nack = blocking(AsyncClient.nack)
    extend = blocking(AsyncClient.extend)
    lease = blocking(AsyncClient.lease)
    ack_leases = blocking(AsyncClient.ack_leases)
    set_lease_timeouts = blocking(AsyncClient.set_lease_timeouts)
    purge_leases = blocking(AsyncClient.purge_leases)

    create_queue = blocking(AsyncClient.create_queue)
    update_queue = blocking(AsyncClient.update_queue)
    pause_queue = blocking(AsyncClient.pause_queue)
    resume_queue = blocking(AsyncClient.resume_queue)
    update_labels = blocking(AsyncClient.update_labels)
    delete_queue = blocking(AsyncClient.delete_queue)
    get_queue = blocking(AsyncClient.get_queue)
    list_queues = blocking(AsyncClient.list_queues)
    describe_queue = blocking(AsyncClient.describe_queue)
    queue_stats = blocking(AsyncClient.queue_stats)
    why = blocking(AsyncClient.why)
    consumers = blocking(AsyncClient.consumers)
    largest_keys = blocking(AsyncClient.largest_keys)
    message_status = blocking(AsyncClient.message_status)
    purge_queue = blocking(AsyncClient.purge_queue)
    subscribe = blocking(AsyncClient.subscribe)
    seek = blocking(AsyncClient.seek)
    update_subscription = blocking(AsyncClient.update_subscription)
    unsubscribe = blocking(AsyncClient.unsubscribe)
    cursors = blocking(AsyncClient.cursors)
    drop_cursor = blocking(AsyncClient.drop_cursor)
    dead_letters = blocking(AsyncClient.dead_letters)
    redrive = blocking(AsyncClient.redrive)
    skip = blocking(AsyncClient.skip)
    redeliver = blocking(AsyncClient.redeliver)
    purge_dead = blocking(AsyncClient.purge_dead)
    replace_node = blocking(AsyncClient.replace_node)
    status = blocking(AsyncClient.status)

    whoami = blocking(AsyncClient.whoami)
    create_user = blocking(AsyncClient.create_user)
    delete_user = blocking(AsyncClient.delete_user)
    list_users = blocking(AsyncClient.list_users)
    set_password = blocking(AsyncClient.set_password)
    grant = blocking(AsyncClient.grant)
    revoke = blocking(AsyncClient.revoke)
    create_token = blocking(AsyncClient.create_token)
    list_tokens = blocking(AsyncClient.list_tokens)
    revoke_token = blocking(AsyncClient.revoke_token)
    create_access_key = blocking(AsyncClient.create_access_key)
    list_access_keys = blocking(AsyncClient.list_access_keys)
    delete_access_key = blocking(AsyncClient.delete_access_key)
    signing_key = blocking(AsyncClient.signing_key)
    set_quota = blocking(AsyncClient.set_quota)
    list_quotas = blocking(AsyncClient.list_quotas)
