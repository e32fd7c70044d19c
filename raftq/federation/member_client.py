"""A federated client's connection to one member cluster.

`MemberClient` probes its cluster in the background, and fails calls quickly while the cluster is down, so
that the others can take over. It also follows a queue that has left by an *exact move*: one that keeps
offsets and delivery state, so that messages in flight can be settled in the new cluster.

Disconnecting requeues messages only in the cluster that delivered them. So a closing client tells the new cluster of
such a queue to requeue its unacknowledged messages too (`requeue_moved`).
"""

import asyncio
import logging
import weakref
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar, Unpack

import msgspec

from raftq.base.coalescing import SingleFlight
from raftq.base.ids import ClusterId, QueueId
from raftq.base.placement.federation_layout import ClusterRecord, Destination
from raftq.base.redaction import printable
from raftq.base.task_groups import cancel_all, together
from raftq.base.text.parsing import Duration
from raftq.base.wire import operations as ops
from raftq.client.consuming.delivery_leases import Lease
from raftq.client.consuming.settle import runs_of
from raftq.client.environment import SECOND_US
from raftq.client.lifetime import take_over
from raftq.client.message import BaseMessage, NackOptions, Settler, WrapSettler
from raftq.client.partitions import PartitionClient
from raftq.client.producing.producer import Producer
from raftq.client.transport.router_cache import QueueInfo, queue_info
from raftq.client.transport.routing import Router
from raftq.client.transport.url import parse_url
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    Busy,
    ClusterMismatch,
    ConnectionFailed,
    QueueFull,
    QueueNotFound,
    RaftqError,
    StorageFull,
)
from raftq.federation.message import on_cluster
from raftq.federation.moved_settling import FollowingSettling, queue_with_id
from raftq.federation.part_producer import PartProducer, QueueLocation

log = logging.getLogger("raftq.federation")

PROBE_INTERVAL_SECONDS: Final = 0.4
PROBE_SECONDS: Final = 1.0
"""A cluster is down after two probes in a row have failed. One that has been slow gets longer."""

_REDIAL_SECONDS: Final = 0.1

Result = TypeVar("Result")

_SECONDS_MAX: Final = 5.0
"""How long this may delay the closing. Afterwards the visibility timeout requeues the messages."""
_RETRY_SECONDS: Final = 0.1


class ProducerKey(NamedTuple):
    """Identifies a shared producer. One that `fails_over` gives up when its cluster goes down."""

    queue_id: int
    fails_over: bool
    window: int


class DepartureStatus(msgspec.Struct, frozen=True):
    """The response to `queue_departure`: whether a queue is moving or has moved to another cluster, and where."""

    destination: Destination | None = None
    has_left: bool = False
    move: int = 0  # The id of the move in this cluster; 0 for none, or a cancelled one.
    is_fenced: bool = False  # Whether the move has paused it; only with `probe`.


class ClusterClient(PartitionClient):
    """A client of one cluster, with the operations that federations and mirrors use."""

    lacks_newer_options_until = 0.0
    """Until this time of the event loop, the cluster is taken to refuse `last_release.NEWER_OPTIONS` again."""

    async def current_queue(self, name: str) -> QueueInfo:
        """Look a queue up on the metadata leader. Raises: QueueNotFound."""
        return queue_info((await self.call(ops.METADATA(queue=name, fresh=True)))["queues"][0])

    def __init__(self, url: str | None = None, **options: Any) -> None:
        super().__init__(url, **options)
        self._url = url

    @property
    def public_url(self) -> str:
        """The URL without credentials."""
        return parse_url(self._url).public_url

    @property
    def epoch(self) -> object:
        """An object that is replaced whenever a connection to the cluster breaks."""
        return self._router.epoch

    def allow(self, seconds: float) -> float:
        """Return the timeout for a request that normally takes `seconds`, raised if this cluster has been slow."""
        return self._router.allow(seconds)

    @property
    def pinned_id(self) -> str:
        """The id of the only cluster that this client accepts; zeros until it has connected or is pinned."""
        return f"{self._router.cluster:032x}"

    async def call_within(
        self, request: ops.Call[ops.Reply], seconds: float, *, no_retry: tuple[type[RaftqError], ...] = ()
    ) -> ops.Reply:
        """`call` with a timeout of its own."""
        return await self._router.call(request, seconds, no_retry=no_retry)

    def pin(self, cluster_id: str) -> None:
        """Refuse every other cluster. Call before connecting."""
        self._router.cluster = ClusterId(int(cluster_id, 16))


class MemberClient(ClusterClient):
    """The client of a registered cluster. Probing starts with the first call of `run`; the registry closes it.

    Its messages have the class `kind`, although the inherited methods are annotated with `Message`.
    """

    _kind: type[Any]

    def __init__(
        self,
        record: ClusterRecord,
        kind: type[BaseMessage],
        wrap_settler: WrapSettler,
        options: dict[str, Any],
        member_at: "Callable[[Destination], Coroutine[Any, Any, MemberClient | None]]",
    ) -> None:
        def wrap(settler: Settler) -> Settler:  # A settler acks, nacks and extends messages.
            return wrap_settler(settler if settler is self else self.tolerant(settler))

        super().__init__(record.url, **options)
        self.pin(record.id)
        take_over(self)  # The registry, not this client itself, now sees to closing it.
        self._member_at = weakref.WeakMethod(member_at)
        """Weak, as is `_settling`'s reference to this member, so that a dropped client is freed at once."""
        follow = weakref.WeakMethod(self._settling_after_move)

        async def follow_move(name: str, queue: QueueId) -> tuple[FollowingSettling, QueueId] | None:
            method = follow()
            return await method(name, queue) if method else None

        # Sends acks and nacks, and passes on those whose queue has moved away.
        self._settling: FollowingSettling = FollowingSettling(
            self._router, self._sessions, self._outside, self.timeout, follow_move
        )
        self._moves: dict[QueueId, Destination] = {}
        """The exact moves that this client has learned of, by the queue's id here."""
        self.received_from: dict[QueueId, str] = {}
        """The names of the queues of which this client may have unacknowledged messages."""
        self._kind, self._wrap_settler = on_cluster(kind, record.name), wrap
        self.record = record
        self._options = options
        self.keep_open: object = None
        """Keeps the federated client open while the program holds only a message."""
        self.problem: RaftqError | None = None
        """Why the cluster is down; None while it is up."""
        self.responded_at = 0.0
        """When a probe last succeeded, on the clock of `Registry.now`."""
        self._needs_users = options.get("act_as") is not None
        self._probing: asyncio.Task[None] | None = None
        self._calls: dict[asyncio.Timeout, None] = {}
        self._part_producers: dict[ProducerKey, PartProducer] = {}
        self._openings = SingleFlight[None]()
        self._logins = SingleFlight[Any]()

    @property
    def name(self) -> str:
        """The name of the cluster."""
        return self.record.name

    def follow(self, record: ClusterRecord, options: dict[str, Any]) -> bool:
        """Use the addresses of a changed `record`, keeping sessions and producers.

        Returns False if the cluster, the scheme or the login differs, which needs a new member.
        """
        old, new = parse_url(self.record.url), parse_url(record.url)
        if (record.id, new.tls, options) != (self.record.id, old.tls, self._options):
            return False
        self.record = record
        self._router.use_addresses(new.addresses)
        return True

    async def probe(self, seconds: float) -> None:
        """Check that the cluster's metadata group has a quorum. Raises: RaftqError."""
        await _probe(self._router, seconds)

    async def reach(self, *, spent_seconds: float = 0) -> None:
        """Wait for the cluster for the rest of the timeout. Raises: RaftqError, naming the cluster."""
        one_probe = min(self.allow(PROBE_SECONDS), self.timeout)
        try:
            await self.probe(max(self.timeout - spent_seconds, one_probe))
        except RaftqError as error:
            kind = ConnectionFailed if error.retriable else type(error)
            raise kind(f"cluster {self.name!r} is unavailable: {error}", reason=error.reason) from error
        self.problem = None
        if self._needs_users:
            await self._check_users()

    @staticmethod
    async def _watch(router: Router, reference: "weakref.ref[MemberClient]") -> None:
        """Probe the cluster until the client closes. The weak reference lets an unclosed client be collected."""
        failures = 0
        while not router.is_closed:
            seconds = router.allow(PROBE_SECONDS)
            try:
                await _probe_patiently(router, seconds)
            except RaftqError as error:
                # A first handshake may have shown meanwhile that the link needs far longer.
                failures = 0 if router.allow_network(0) > 1.5 * seconds else failures + 1
                if failures < 2 or router.is_closed:
                    continue
                if member := reference():
                    member._went_down(error)  # noqa: SLF001
            else:
                failures = 0
                if member := reference():
                    member._responded()  # noqa: SLF001
            del member
            await asyncio.sleep(PROBE_INTERVAL_SECONDS)

    def _responded(self) -> None:
        self.responded_at = self._outside.clock.monotonic() / SECOND_US
        if self.problem is not None:
            log.info("cluster %r is available again", self.name)
            self.problem = None

    def _went_down(self, error: RaftqError) -> None:
        if self.problem is None:
            log.warning("cluster %r is unavailable: %s", self.name, printable(error))
        self.problem = error
        calls, self._calls = self._calls, {}
        for call in calls:
            call.reschedule(0)
        for key in [each for each in self._part_producers if each.fails_over]:
            self._part_producers.pop(key).stop(self.unavailable())

    def unavailable(self) -> RaftqError:
        is_refused = isinstance(self.problem, AuthenticationFailed)
        kind = AuthenticationFailed if is_refused else ConnectionFailed
        return kind(f"cluster {self.name!r} is unavailable: {self.problem}")

    async def run(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Await `work`. Raises: ConnectionFailed as soon as the cluster is down."""
        # `asyncio.run` cancels the probing before an unclosed client is flushed.
        if (self._probing is None or self._probing.cancelled()) and not self._router.is_closed:
            self._probing = asyncio.create_task(self._watch(self._router, weakref.ref(self)))
        limit = asyncio.timeout(None)
        try:
            if self.problem is not None:
                raise self.unavailable()
            async with limit:
                self._calls[limit] = None
                if self._needs_users:
                    await self._check_users()
                return await work
        except ClusterMismatch as error:
            self._calls.pop(limit, None)
            self._went_down(error)
            raise self.unavailable() from error
        except TimeoutError:
            if not limit.expired():
                raise
            lost = self.unavailable()
            lost.outcome = "unknown"
            raise lost from None
        finally:
            self._calls.pop(limit, None)
            work.close()

    async def _check_users(self) -> None:
        if (await self._logins.run(None, self.whoami, seconds=self.timeout)).name is None:
            raise AccessDenied(f"cluster {self.name!r} has no users to act as; secure it first")
        self._needs_users = False

    async def part_producer(self, queue: str, key: ProducerKey) -> PartProducer:
        """The producer that all sends with this `key` share."""
        while key not in self._part_producers:
            opening = partial(self._open_producer, queue, key)
            await self._openings.run(key, opening, seconds=self.timeout)
        return self._part_producers[key]

    async def _open_producer(self, queue: str, key: ProducerKey) -> None:
        if key in self._part_producers:
            return
        locate = partial(_arrival, weakref.ref(self))
        producer = PartProducer(self._router, self._times, queue, locate, window=key.window, seconds=self.timeout)
        producer.open_producers = self._resources.producers
        await self.run(producer.open())
        if producer.queue_id != key.queue_id:
            producer.discard()
            raise QueueNotFound(f"queue {queue!r} was replaced on cluster {self.name!r}")
        self._part_producers[key] = producer

    async def _free_deleted(self, name: str, queue: QueueId) -> bool:
        # The messages of a queue that has moved are requeued on closing.
        if queue in self.received_from and (await self.departure(name, queue)).has_left:
            return False
        return await super()._free_deleted(name, queue)

    def _producers_of(self, name: str, queue: QueueId) -> Sequence[Producer]:
        parts = [each for key, each in self._part_producers.items() if key.queue_id == queue]
        return [*super()._producers_of(name, queue), *parts]

    def _free_queue(self, name: str, queue: QueueId) -> None:
        super()._free_queue(name, queue)
        if not self.knows_move(queue):
            self.received_from.pop(queue, None)
        for key in [each for each in self._part_producers if each.queue_id == queue]:
            self._part_producers.pop(key).discard()

    def forget_queue(self, name: str) -> None:
        self._router.forget(name)

    def forget_producer(self, key: ProducerKey) -> None:
        self._part_producers.pop(key, None)

    async def call_group(self, request: ops.Call[ops.Reply], seconds: float) -> ops.Reply:
        """Run an operation on the leader of the group that it names. A full group is not waited for."""
        return await self._router.call(request, seconds, group=request["group"], no_retry=(QueueFull, StorageFull))

    def destination(self, queue: int = 0, revision: int = 0) -> Destination:
        """This cluster, as a source records it."""
        return Destination(self.name, self.record.id, self.record.url, queue, revision)

    async def departure(self, name: str, queue: int, *, probe: bool = False) -> DepartureStatus:
        """Where the queue with this id is going, or has gone."""
        reply = await self.call(ops.QUEUE_DEPARTURE(name=name, id=QueueId(queue), probe=probe))
        return msgspec.convert(reply, DepartureStatus)

    async def _before_receiving(self, queue: str, queue_id: QueueId, /) -> None:
        self.received_from[queue_id] = queue

    def session_ids(self) -> list[list[int]]:
        """Pairs of a group and a session that this client has or had in it."""
        return [
            [group, number]
            for group, session in self._sessions.by_group.items()
            for number in (session.id, *sorted(session.former_ids))
            if number
        ]

    def knows_move(self, queue: QueueId) -> bool:
        """Whether `moved_to` needs no request to this cluster."""
        return queue in self._moves

    async def moved_to(self, name: str, queue: QueueId) -> "tuple[MemberClient, QueueId] | None":
        """Return the member to which an exact move took the queue with this id, and its id there; else None."""
        if queue not in self._moves:
            found = await self.departure(name, queue)
            if found.destination is None or not (found.has_left and found.destination.queue):
                return None
            self._moves[queue] = found.destination
        destination, member_at = self._moves[queue], self._member_at()
        member = await member_at(destination) if member_at else None
        return (member, QueueId(destination.queue)) if member else None

    async def _settling_after_move(self, name: str, queue: QueueId) -> tuple[FollowingSettling, QueueId] | None:
        moved = await self.moved_to(name, queue)
        return (moved[0]._settling, moved[1]) if moved else None  # noqa: SLF001

    async def arrival(self, name: str, queue: QueueId) -> QueueLocation | None:
        """Where the queue with this id is now, if it is here or has only been moved exactly."""
        if moved := await self.moved_to(name, queue):
            return await moved[0].arrival(name, moved[1])
        info = await queue_with_id(self._router, name, queue, self.timeout)
        if info is None and (moved := await self.moved_to(name, queue)):  # It left meanwhile.
            return await moved[0].arrival(name, moved[1])
        return QueueLocation(self.name, self._router, info) if info else None

    def tolerant(self, consumer: Settler) -> Settler:
        """Wrap a consumer's acks and nacks, so that they do not wait for this cluster while it is down."""
        return _ConsumerSettler(consumer, self.run)

    def requeue(self, messages: Sequence[BaseMessage]) -> None:
        """Requeue messages that no caller has got, in the background and without counting a failure."""
        self._settling.requeue(runs_of(messages))

    def qualify(self, lease: Lease) -> Lease:
        """Add the cluster's name to a lease's handle and message."""
        message = self._kind(lease.message.body, lease.message.offset, lease.message.source)
        return lease._replace(handle=f"{lease.handle}.{self.name}", message=message)

    async def wait_for_messages(self, queue: str, subscription: str, seconds: float, *, workers: int = 0) -> None:
        """Return when a message may be ready, without taking it."""
        receiver, _ = await self._receiver(queue, subscription, self)
        await receiver.wait_ready(seconds, workers=workers)

    async def retire(self) -> None:
        """Close after the registry has replaced this member. Later calls raise ConnectionFailed."""
        await self.shut_down(flush=True, goodbye=True)
        self.problem = ConnectionFailed("its registration has changed")

    async def shut_down(self, *, flush: bool, goodbye: bool) -> None:
        """Close without waiting for a cluster that is down."""
        if self._probing is not None:
            if flush or goodbye:
                with suppress(RaftqError):
                    await self.run(self.close(flush=flush, goodbye=goodbye))
            await cancel_all([self._probing])
        for consumer in self._resources.consumers:
            self._resources.consumers.discard(consumer)
        await self._settling.close()
        await self.close(flush=False, goodbye=False)


async def _arrival(reference: "weakref.ref[MemberClient]", name: str, queue: QueueId) -> QueueLocation | None:
    member = reference()
    moved = await member.moved_to(name, queue) if member else None
    return await moved[0].arrival(name, moved[1]) if moved else None


async def _probe(router: Router, seconds: float) -> None:
    await router.call(ops.METADATA(fresh=True), seconds, is_patient=True)


async def _probe_patiently(router: Router, seconds: float) -> None:
    """Probe with a long timeout, which shrinks as soon as the nodes that were slow are found to be gone."""
    clock = asyncio.get_running_loop().time
    began = clock()
    while seconds > PROBE_SECONDS:
        request, left = ops.METADATA(fresh=True), began + seconds - clock()
        try:
            await router.call(request, left, no_retry=(ConnectionFailed,), is_patient=True)
        except ConnectionFailed:
            await asyncio.sleep(_REDIAL_SECONDS)
            seconds = min(seconds, router.allow(PROBE_SECONDS))
            if clock() >= began + seconds:
                raise
        else:
            return
    await _probe(router, began + seconds - clock())


class _ConsumerSettler:
    """Settles a consumer's messages without stalling the handler if their cluster is down or their queue has moved.

    Those messages are delivered again.
    """

    def __init__(self, settler: Settler, run: Callable[[Coroutine[Any, Any, None]], Coroutine[Any, Any, None]]) -> None:
        self._settler = settler
        self._run = run

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None:
        if rest := [each for each in messages if not self._settler.ack_nowait(each)]:
            with suppress(ConnectionFailed, QueueNotFound):
                await self._run(self._settler.settle_ack(rest))

    async def settle_nack(self, messages: Sequence[BaseMessage], **how: Unpack[NackOptions]) -> None:
        try:
            await self._run(self._settler.settle_nack(messages, **how))
        except ConnectionFailed, QueueNotFound:
            self._settler.settled(messages)  # No longer extended, so they expire.

    async def settle_extend(self, messages: Sequence[BaseMessage], seconds: Duration) -> None:
        await self._run(self._settler.settle_extend(messages, seconds))

    def settled(self, messages: Sequence[BaseMessage]) -> None:
        self._settler.settled(messages)

    def ack_nowait(self, message: BaseMessage) -> bool:
        return self._settler.ack_nowait(message)


async def requeue_moved(members: list[MemberClient], *, goodbye: bool) -> None:
    """Requeue the messages of all moved queues.

    Without `goodbye` (a clean close), the deliveries fail as they do after a crash.
    """
    await together(
        _requeue(member, name, queue, goodbye=goodbye)
        for member in members
        if member.session_ids()
        for queue, name in member.received_from.items()
    )


async def _requeue(member: MemberClient, name: str, queue: QueueId, *, goodbye: bool) -> None:
    with suppress(RaftqError, TimeoutError):
        async with asyncio.timeout(min(member.timeout, member.allow(_SECONDS_MAX))):
            while True:
                with suppress(Busy, QueueNotFound):  # It is moving again.
                    if await _attempt(member, name, queue, goodbye=goodbye):
                        return
                await asyncio.sleep(_RETRY_SECONDS)


async def _attempt(member: MemberClient, name: str, queue: QueueId, *, goodbye: bool) -> bool:
    """Follow the queue to its current cluster and requeue there. Return False if this must be retried.

    That is so while a move has fenced the queue: its deliveries belong to neither cluster's sessions then.
    """
    holder, number = member, queue
    while True:
        if not holder.knows_move(number):
            found = await holder.run(holder.departure(name, number, probe=True))
            if found.is_fenced:
                return False
            if not found.has_left:
                break
        if (moved := await holder.moved_to(name, number)) is None:
            return True
        holder, number = moved
    if (holder, number) == (member, queue):
        return True
    try:
        info = await holder.run(holder.current_queue(name))
    except QueueNotFound:
        return await holder.moved_to(name, number) is None
    requests = [
        ops.RELEASE_IMPORTED(
            group=group, name=name, id=number, cluster=member.record.id,
            sessions=member.session_ids(), goodbye=goodbye,
        )
        for group in info.by_group()
    ]  # fmt: skip
    if info.id != number:
        return await holder.moved_to(name, number) is None
    replies = await together(holder.run(holder.call_group(each, holder.allow(_SECONDS_MAX))) for each in requests)
    return sum(each["partitions"] for each in replies) >= len(info.groups)
