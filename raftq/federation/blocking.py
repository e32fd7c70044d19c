"""The blocking client of a federation: the asynchronous one on a private thread."""

from functools import partial
from typing import TYPE_CHECKING, Unpack

from raftq.client.api import ClientOptions
from raftq.client.blocking import (
    BaseBlockingClient,
    BlockingConsumer,
    BlockingPendingReceipt,
    BlockingProducer,
    requeue_missed,
)
from raftq.client.thread_bridge import blocking, blocking_factory, blocking_receive
from raftq.federation.client import AsyncFederatedClient, BaseFederatedClient
from raftq.federation.clusters.registry_cache import ClusterOptions
from raftq.federation.federated_producer import FederatedProducer
from raftq.federation.message import BlockingFederatedMessage
from raftq.federation.sending import FederatedReceipt


class BlockingFederatedPendingReceipt(BlockingPendingReceipt):
    """The future receipt of a message submitted to a `BlockingFederatedProducer`."""

    if TYPE_CHECKING:

        def result(self) -> FederatedReceipt: ...


_send_many = blocking(FederatedProducer.send_many)


class BlockingFederatedProducer(BlockingProducer):
    """The blocking form of `FederatedProducer`. Its receipts have the attribute `cluster`."""

    send = blocking(FederatedProducer.send)
    submit = blocking_factory(FederatedProducer.submit, BlockingFederatedPendingReceipt)
    send_many = _send_many  # type: ignore[assignment]  # `FederatedReceipts` has no `batches`.


class BlockingFederatedConsumer(BlockingConsumer):
    """The blocking form of `FederatedConsumer`. Its messages have the attribute `cluster`."""

    if TYPE_CHECKING:

        def __next__(self) -> BlockingFederatedMessage: ...


class FederatedClient(BaseBlockingClient[BaseFederatedClient[BlockingFederatedMessage]]):
    """The blocking form of `AsyncFederatedClient`: `with raftq.FederatedClient(home) as client`.

    Threads may share it. In a forked child it opens connections of its own.
    """

    def __init__(
        self, url: str | None = None, *, cluster_options: ClusterOptions | None = None, **options: Unpack[ClientOptions]
    ) -> None:
        kind = BlockingFederatedMessage
        super().__init__(partial(BaseFederatedClient, url, kind, cluster_options=cluster_options, **options))

    @property
    def name(self) -> str:
        """The name by which `consumers` and `why` show this client."""
        return self._inner.name

    receive = blocking_receive(AsyncFederatedClient.receive, BlockingFederatedMessage, requeue_missed)
    producer = blocking_factory(AsyncFederatedClient.producer, BlockingFederatedProducer)
    consumer = blocking_factory(AsyncFederatedClient.consumer, BlockingFederatedConsumer)

    send = blocking(AsyncFederatedClient.send)
    send_many = blocking(AsyncFederatedClient.send_many)
    append = blocking(AsyncFederatedClient.append)
    read_key = blocking(AsyncFederatedClient.read_key)
    delete_key = blocking(AsyncFederatedClient.delete_key)
    trim = blocking(AsyncFederatedClient.trim)
    ack = blocking(AsyncFederatedClient.ack)
    nack = blocking(AsyncFederatedClient.nack)
    extend = blocking(AsyncFederatedClient.extend)
    lease = blocking(AsyncFederatedClient.lease)
    ack_leases = blocking(AsyncFederatedClient.ack_leases)
    set_lease_timeouts = blocking(AsyncFederatedClient.set_lease_timeouts)
    purge_leases = blocking(AsyncFederatedClient.purge_leases)
    create_queue = blocking(AsyncFederatedClient.create_queue)
    get_queue = blocking(AsyncFederatedClient.get_queue)
    list_queues = blocking(AsyncFederatedClient.list_queues)
    consumers = blocking(AsyncFederatedClient.consumers)
    describe_queue = blocking(AsyncFederatedClient.describe_queue)
    update_queue = blocking(AsyncFederatedClient.update_queue)
    pause_queue = blocking(AsyncFederatedClient.pause_queue)
    resume_queue = blocking(AsyncFederatedClient.resume_queue)
    update_labels = blocking(AsyncFederatedClient.update_labels)
    delete_queue = blocking(AsyncFederatedClient.delete_queue)
    subscribe = blocking(AsyncFederatedClient.subscribe)
    seek = blocking(AsyncFederatedClient.seek)
    update_subscription = blocking(AsyncFederatedClient.update_subscription)
    unsubscribe = blocking(AsyncFederatedClient.unsubscribe)
    purge_queue = blocking(AsyncFederatedClient.purge_queue)
    dead_letters = blocking(AsyncFederatedClient.dead_letters)
    cancel = blocking(AsyncFederatedClient.cancel)
    redrive = blocking(AsyncFederatedClient.redrive)
    skip = blocking(AsyncFederatedClient.skip)
    redeliver = blocking(AsyncFederatedClient.redeliver)
    purge_dead = blocking(AsyncFederatedClient.purge_dead)
    add_cluster = blocking(AsyncFederatedClient.add_cluster)
    drain_cluster = blocking(AsyncFederatedClient.drain_cluster)
    remove_cluster = blocking(AsyncFederatedClient.remove_cluster)
    add_shard = blocking(AsyncFederatedClient.add_shard)
    remove_shard = blocking(AsyncFederatedClient.remove_shard)
    move_queue = blocking(AsyncFederatedClient.move_queue)
    cancel_move = blocking(AsyncFederatedClient.cancel_move)
    status = blocking(AsyncFederatedClient.status)
