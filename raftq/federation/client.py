"""The asynchronous client of a federation: several clusters behind one name.

It routes each call to the clusters that have a *part* of the queue: an ordinary queue of the same name.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, Generic, Self, Unpack
from zlib import crc32

from raftq.base.batch import Headers
from raftq.base.call_errors import errors_in
from raftq.base.filters import Filter
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.text.parsing import Duration, Size, text_bytes
from raftq.client import tracing
from raftq.client.api import ClientOptions, Messages
from raftq.client.consuming.delivery_leases import Lease, LeaseResult
from raftq.client.consuming.prefetch import DEFAULT_PREFETCH_BYTES
from raftq.client.consuming.receive import check_receive
from raftq.client.consuming.settle import error_about, settle_error
from raftq.client.lifetime import ManagedClient
from raftq.client.message import BaseMessage, WrapSettler
from raftq.client.options import ManyOptions, MessageOptions
from raftq.client.producing.outgoing import as_bytes, encode_many, envelope_of
from raftq.client.producing.producer import DEFAULT_WINDOW, check_batching
from raftq.errors import InvalidArgument, RaftqError
from raftq.federation.clusters.registry_cache import ClusterOptions, Registry
from raftq.federation.federated_consumer import FederatedConsumer
from raftq.federation.federated_producer import FederatedProducer
from raftq.federation.federated_queues import QueueAdministration
from raftq.federation.federated_receives import FederatedReceiver, settle_leases
from raftq.federation.federation_admin import FederationAdministration, ShardAdministration
from raftq.federation.member_client import MemberClient
from raftq.federation.message import AnyFederated, FederatedMessage, cluster_of
from raftq.federation.moves import exact_move
from raftq.federation.part_producer import SingleMessages
from raftq.federation.part_subscriptions import refuse_filter
from raftq.federation.sending import FederatedReceipt, FederatedReceipts, FederatedSender, SendCall


class BaseFederatedClient(
    QueueAdministration, FederationAdministration, ShardAdministration, ManagedClient, Generic[AnyFederated]
):
    """The implementation that the asynchronous and the blocking federated client share.

    `kind` is the class of received messages. It and `wrap_settler` are as for `BaseClient`.
    """

    def __init__(
        self,
        url: str | None,
        kind: type[AnyFederated],
        wrap_settler: WrapSettler = lambda settler: settler,
        *,
        cluster_options: ClusterOptions | None = None,
        **options: Unpack[ClientOptions],
    ) -> None:
        self._use(Registry(url, {**options}, cluster_options or {}, kind, wrap_settler))

    def _use(self, registry: Registry) -> None:
        # Caches each queue's parts (its layout), and has the members' clients.
        self._registry = registry
        self.timeout = registry.timeout
        self._sender = FederatedSender(registry)
        self._receiver = FederatedReceiver(registry)
        self._manage(registry.resources)
        registry.watch_move = exact_move.watch_move  # Takes over a queue's move if that stalls.
        registry.keep_open = self._finalizer

    @property
    def name(self) -> str:
        """The name by which `consumers` and `why` show this client."""
        return self._registry.home.name

    def _reopen(self) -> None:
        self._use(self._registry.after_fork())

    async def connect(self) -> Self:
        """Load the registry. Raises: ConnectionFailed, AuthenticationFailed."""
        await self._registry.list_queues(first_page=True)
        return self

    async def send(
        self,
        queue: str,
        body: bytes,
        *,
        key: bytes | None = None,
        headers: Headers | None = None,
        **options: Unpack[MessageOptions],
    ) -> FederatedReceipt:
        """Publish one message. Its key, or else its dedup id, decides the cluster."""
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(self.send, queue, body, key=key, **options)
            return await tracing.SendSpan(queue, None, headers).send(work)
        envelope = envelope_of(key, headers, options, self._registry.outside.clock)
        call = SendCall(queue, SingleMessages([as_bytes(body)], [envelope]))
        return (await self._sender.finish(call))[0]

    async def send_many(
        self,
        queue: str,
        bodies: Sequence[bytes],
        *,
        keys: Sequence[bytes | None] | bytes | None = None,
        headers: Sequence[Headers | None] | Headers | None = None,
        **options: Unpack[ManyOptions],
    ) -> FederatedReceipts:
        """Publish a list, split evenly. An error has the unacknowledged positions in `failed`."""
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(self.send_many, queue, bodies, keys=keys, **options)
            return await tracing.batch_span(queue, None, headers, bodies).send(work)
        messages = encode_many(bodies, keys, headers, options, self._registry.outside.clock)
        return await self._sender.finish(SendCall(queue, messages))

    async def append(self, /, log: str, *_args: object, **_options: object) -> None:
        """Refuse any `_args` and `_options` with InvalidArgument: versions do not span clusters."""
        raise _needs_one_cluster("append to", log)

    async def read_key(self, /, log: str, *_args: object, **_options: object) -> None:
        """Refuse any `_args` and `_options` with InvalidArgument: versions do not span clusters."""
        raise _needs_one_cluster("read a key of", log)

    async def delete_key(self, /, log: str, *_args: object, **_options: object) -> None:
        """Refuse any `_args` and `_options` with InvalidArgument: a key index does not span clusters."""
        raise _needs_one_cluster("delete a key of", log)

    async def trim(self, /, log: str, *_args: object, **_options: object) -> None:
        """Refuse any `_args` and `_options` with InvalidArgument: offsets do not span clusters."""
        raise _needs_one_cluster("trim", log)

    def producer(
        self, queue: str, *, name: str | None = None, linger: Duration | None = None, window: int = DEFAULT_WINDOW
    ) -> FederatedProducer:
        """A buffering producer: `async with client.producer("orders") as producer`.

        Raises:
            InvalidArgument: A `name` is given, or an argument is out of range.
        """
        if name is not None:
            raise InvalidArgument(
                "a federated producer cannot have a name, because sequence numbers and fencing do "
                "not span clusters; use dedup_id, or connect a client to one member"
            )
        seconds = check_batching(linger, window)
        return FederatedProducer(self._registry, self._sender, queue, seconds, window)

    def consumer(
        self,
        queue: str,
        *,
        subscription: str = DEFAULT_SUBSCRIPTION,
        filter: Filter | None = None,  # noqa: A002
        prefetch: int | None = None,
        prefetch_bytes: Size = DEFAULT_PREFETCH_BYTES,
        visibility_timeout: Duration | None = None,
        max_handling_time: Duration | None = None,
        auto_ack: bool = False,
        reconnect: bool = False,
    ) -> FederatedConsumer[AnyFederated]:
        """Iterate over the messages of all parts. The prefetch limits apply to each cluster.

        A federated queue takes no `filter`.
        """
        refuse_filter(filter)
        options = {
            "subscription": subscription,
            "prefetch": prefetch,
            "prefetch_bytes": prefetch_bytes,
            "visibility_timeout": visibility_timeout,
            "max_handling_time": max_handling_time,
            "auto_ack": auto_ack,
            "reconnect": reconnect,
        }
        return FederatedConsumer[AnyFederated](self._registry, queue, options)

    async def receive(
        self,
        queue: str,
        *,
        max_messages: int = 1,
        wait: Duration = 0.0,
        subscription: str = DEFAULT_SUBSCRIPTION,
        visibility_timeout: Duration | None = None,
    ) -> list[AnyFederated]:
        """Take up to `max_messages` from the available parts, waiting `wait` seconds for the first."""
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(
                self.receive,
                queue,
                max_messages=max_messages,
                wait=wait,
                subscription=subscription,
                visibility_timeout=visibility_timeout,
            )
            return await tracing.receive(work, queue, subscription, None)

        taken: dict[MemberClient, list[Any]] = {}

        async def take(member: MemberClient, count: int) -> list[Any]:
            taken[member] = await member.receive(
                queue, max_messages=count, subscription=subscription, visibility_timeout=visibility_timeout
            )
            return taken[member]

        try:
            return await self._receiver.receive(
                queue,
                subscription,
                take,
                max_messages=max_messages,
                wait=check_receive(max_messages, wait),
                turn=self._registry.outside.entropy.bits(30),  # Selects the part to ask first.
                subscriptions=self._subscriptions,
            )
        except asyncio.CancelledError:
            for member, messages in taken.items():
                member.requeue(messages)
            raise

    async def _by_cluster(
        self, items: Messages, work: Callable[[MemberClient, list[Any]], Coroutine[Any, Any, Any]]
    ) -> None:
        """Run `work` for each cluster's messages.

        All finish before one raises, so a lost one affects no other.
        """
        names: dict[str, list[Any]] = {}
        for item in items if isinstance(items, Iterable) else [items]:
            names.setdefault(cluster_of(item), []).append(item)
        shares = {self._registry.member(name): some for name, some in names.items()}

        async def settle_on(member: MemberClient, some: list[Any]) -> None:
            try:
                await member.run(work(member, some))
            except RaftqError as error:
                receipts = [each.receipt for each in some if isinstance(each, BaseMessage)]
                raise error_about(error, error.failed or receipts) from error

        settles = (settle_on(member, some) for member, some in shares.items())
        if errors := errors_in(await asyncio.gather(*settles, return_exceptions=True)):
            raise settle_error(errors)

    async def ack(self, messages: Messages) -> None:
        """Acknowledge messages. Raises: StaleReceipt; ConnectionFailed if a cluster is lost."""
        if tracing.is_enabled and tracing.is_outermost():
            await tracing.settle(self.ack, "ack", messages, None)
            return
        await self._by_cluster(messages, MemberClient.ack)

    async def nack(
        self, messages: Messages, *, delay: Duration = 0.0, reason: str = "", count: bool = True, reject: bool = False
    ) -> None:
        """Report a failure; see `Message.nack`."""
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(self.nack, delay=delay, reason=reason, count=count, reject=reject)
            await tracing.settle(work, "nack", messages, None)
            return
        how: dict[str, Any] = {"delay": delay, "reason": reason, "count": count, "reject": reject}
        await self._by_cluster(messages, lambda member, some: member.nack(some, **how))

    async def extend(self, messages: Messages, seconds: Duration) -> None:
        """Extend the visibility timeout of messages to at least `seconds` from now."""
        await self._by_cluster(messages, lambda member, some: member.extend(some, seconds))

    async def lease(
        self,
        queue: str,
        *,
        max_messages: int = 1,
        wait: Duration = 0.0,
        subscription: str = DEFAULT_SUBSCRIPTION,
        visibility_timeout: Duration | None = None,
        request_id: str | None = None,
    ) -> list[Lease]:
        """Receive messages that any client of this federation can settle by handle."""
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(
                self.lease,
                queue,
                max_messages=max_messages,
                wait=wait,
                subscription=subscription,
                visibility_timeout=visibility_timeout,
                request_id=request_id,
            )
            return await tracing.receive(work, queue, subscription, None)
        request = request_id or f"{self._registry.outside.entropy.bits(128):x}"

        async def take(member: MemberClient, count: int) -> list[Lease]:
            found = await member.lease(
                queue,
                max_messages=count,
                subscription=subscription,
                visibility_timeout=visibility_timeout,
                request_id=request,
            )
            return [member.qualify(each) for each in found]  # Appends ".CLUSTER" to each handle.

        return await self._receiver.receive(
            queue,
            subscription,
            take,
            max_messages=max_messages,
            wait=check_receive(max_messages, wait),
            turn=crc32(text_bytes(request, "request_id")),
        )

    async def ack_leases(
        self, queue: str, handles: Iterable[str], *, subscription: str = DEFAULT_SUBSCRIPTION
    ) -> list[LeaseResult]:
        """Acknowledge leased messages.

        A lease survives a move of the queue.
        """
        return await settle_leases(
            self._registry,
            queue,
            [(handle, 0) for handle in handles],
            lambda member, pairs: member.ack_leases(queue, [handle for handle, _ in pairs], subscription=subscription),
        )

    async def set_lease_timeouts(
        self, queue: str, timeouts: Iterable[tuple[str, Duration]], *, subscription: str = DEFAULT_SUBSCRIPTION
    ) -> list[LeaseResult]:
        """Extend or shorten leases, given pairs of a handle and seconds from now."""
        return await settle_leases(
            self._registry,
            queue,
            [(handle, seconds) for handle, seconds in timeouts],
            lambda member, pairs: member.set_lease_timeouts(queue, pairs, subscription=subscription),
        )


class AsyncFederatedClient(BaseFederatedClient[FederatedMessage]):
    """Several clusters behind one name: `async with raftq.AsyncFederatedClient(home) as client`.

    Methods take the arguments, and raise the errors, of those of `AsyncClient`. Messages, receipts
    and dead letters also have the attribute `cluster`.

    Args:
        url: The home cluster, which keeps the registry, or any of its shards. By default RAFTQ_URL.
        cluster_options: Options for single clusters, such as `{"b": {"token": ..., "tls_ca": ...}}`.
        **options: Those of `AsyncClient`, except `dead_letter_queue` and `ledger`. They apply to
            every cluster, and so do credentials in `url`.

    Raises:
        InvalidArgument: The URL or an option is malformed.
    """

    def __init__(
        self, url: str | None = None, *, cluster_options: ClusterOptions | None = None, **options: Unpack[ClientOptions]
    ) -> None:
        super().__init__(url, FederatedMessage, cluster_options=cluster_options, **options)


def _needs_one_cluster(action: str, log: str) -> InvalidArgument:
    return InvalidArgument(
        f"a federated client cannot {action} {log!r}, because offsets do not span clusters; connect "
        "a client to the member that has the log"
    )
