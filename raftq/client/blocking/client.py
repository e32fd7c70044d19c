"""The blocking client: the asynchronous one, run on a private event-loop thread.

Any thread may use it. Calls from several threads share batches, as concurrent tasks do.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Generic, Self, TypeVar, Unpack

from raftq.base.batch import Headers
from raftq.base.env.process import process_lock
from raftq.client.administration.cluster import ClusterAdmin
from raftq.client.api import ClientOptions
from raftq.client.blocking.bridge import Bridge, BridgedSettler
from raftq.client.blocking.consumer import BlockingConsumer
from raftq.client.blocking.lone_sends import DirectSendPolicy
from raftq.client.blocking.message import BlockingMessage, requeue_missed
from raftq.client.blocking.producer import BlockingProducer
from raftq.client.blocking.reader import BlockingReader
from raftq.client.blocking.transaction import BlockingTransaction
from raftq.client.blocking.wrappers import (
    BlockingWrapper,
    bind,
    blocking,
    blocking_factory,
    blocking_receive,
    documented_by,
    with_signature,
)
from raftq.client.client import AsyncClient, BaseClient
from raftq.client.lifetime import ManagedClient, close_options, keeping
from raftq.client.message import WrapSettler
from raftq.client.options import MessageOptions
from raftq.client.producing.direct import OneMessage
from raftq.client.producing.receipts import Receipt
from raftq.errors import ConnectionFailed, InvalidArgument

AnyClient = TypeVar("AnyClient", bound=ManagedClient)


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
