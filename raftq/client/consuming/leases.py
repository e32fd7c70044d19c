"""Implements leases: SQS-style deliveries that outlive their client, and that any client can settle by handle.

The SQS gateway is their main user. Unlike `receive`, they need no session.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Any, Final, Literal, NamedTuple, cast
from zlib import crc32

from raftq.base.env import Entropy
from raftq.base.ids import DEFAULT_SUBSCRIPTION, GroupId, SessionId
from raftq.base.limits import MAX_LEASES, VISIBILITY_US_MAX
from raftq.base.outcomes import combined
from raftq.base.partial_effects import after_effect
from raftq.base.task_groups import together
from raftq.base.text.parsing import Duration, duration_us, text_bytes
from raftq.base.wire import leases, requests
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import Moved
from raftq.client import tracing
from raftq.client.consuming.foreign import existing_subscriptions
from raftq.client.consuming.receive import GROUP_RETRY_SECONDS, WATCH_SECONDS_MAX, Receiver, check_receive
from raftq.client.consuming.settle import error_about
from raftq.client.hybrid_clock import HybridClock
from raftq.client.message import BaseMessage
from raftq.client.ports import SECOND_US
from raftq.client.transport.credit import ReceiveCredit
from raftq.client.transport.kept_leases import LeaseRequest
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.routing import QUEUE_CACHE_US, Router
from raftq.client.transport.session import CommandHeader, Sessions
from raftq.errors import NoQuorum, QueueNotFound, RaftqError

LeaseResult = Literal["ok", "expired", "gone", "invalid"]
"""Applied; the lease is over; the message was settled or discarded; not a handle of this queue."""

_PREFIX: Final = "R1"
"""The format's version. It also keeps a handle from looking like a command-line option."""
_HANDLE: Final = re.compile(rf"{_PREFIX}[A-Za-z0-9_-]{{{leases.HANDLE_BYTES // 3 * 4}}}")
_SHORT_TIMEOUT_US: Final = 5 * SECOND_US


class Lease(NamedTuple):
    """A leased message.

    Attributes:
        handle: Opaque text for `ack_leases` and `set_lease_timeouts`, on any client.
        message: The body, key, headers and position.
        first_delivered_at: Seconds since 1970, going back at most ten deliveries.
    """

    handle: str
    message: BaseMessage
    first_delivered_at: float


class _LeaseReceiver(Receiver[BaseMessage]):
    """Runs one call of `lease`.

    Foreign messages are dead letters that were returned to another subscription (`foreign.py`). The receiver
    acknowledges them itself, which needs these rules:

    1. A group that returned only those is polled again with the same request id, which then has no leases.
    2. If the caller chose the id, that happens before the next group is polled, because a retry begins
       with the same group. A response with other messages too is cached for that retry (`KeptLeases`).
    3. An ordered queue refuses an ack after the timeout, so with a timeout of 0 a foreign message would block
       its key. The call then requests a short real timeout, and ends the leases of the wanted messages itself.
       Where foreign messages can occur, it does so from the start, because one timeout can dead-letter them.
    """

    def __init__(self, *arguments: Any, request_id: str, visibility: int | None, is_repeatable: bool) -> None:
        super().__init__(*arguments)
        self._request_id, self._visibility = request_id, visibility
        self._is_repeatable = is_repeatable
        self._last_reply: ops.Leased | None = None
        self._needs_short_timeout = visibility == 0 and self._info.is_by_key
        self._uses_short_timeout = False
        self._rows: dict[tuple[int, int], tuple[bytes, int]] = {}
        """By partition and delivery number: the lease's handle, and the time of the first delivery."""
        self._served: set[GroupId] = set()
        # A retry starts at the same group as the first request.
        self._turn = crc32(text_bytes(request_id, "request_id")) % len(self._groups)

    async def _wait(self, wait: float, /, **_: float) -> list[BaseMessage]:
        """Wait until a message may be ready, and return nothing. A long-poll receive would need a session."""
        await self.wait_ready(min(wait, WATCH_SECONDS_MAX))
        return []

    async def _take_from(
        self, group: GroupId, wanted: int, visibility_us: int, max_bytes: int, deadline: RetryDeadline, **how: Any
    ) -> list[BaseMessage]:
        if self._needs_short_timeout and not self._uses_short_timeout:
            self._uses_short_timeout = await self._expects_foreign(deadline)
        request = self._request_to(group)
        reserve_seconds = deadline.left() / 2
        while True:
            # `_passed_over` counts the foreign messages.
            passed_before, leased_before = self._passed_over, len(self._rows)
            found = await super()._take_from(group, wanted, visibility_us, max_bytes, deadline, **how)
            has_passed_over = self._passed_over > passed_before
            if found or (len(self._rows) > leased_before and not has_passed_over):
                self._served.add(group)
            if found and self._uses_short_timeout:
                with suppress(RaftqError):  # The timeout is short, and ends by itself.
                    await self._settle(group, self._handles_of(found), 0, deadline.left())
            if not has_passed_over:
                return found
            self._uses_short_timeout = self._needs_short_timeout
            if not self._is_repeatable:
                return found
            if found:
                self._keep_reply(request)
            # `holds_messages` says that another group has delivered, and those timeouts are running.
            if found or deadline.holds_messages or deadline.left() <= reserve_seconds:
                return found

    async def _expects_foreign(self, deadline: RetryDeadline) -> bool:
        """Whether the queue has a dead-letter queue and, probably, another subscription."""
        if not self._info.config.get("dead_letter_queue"):
            return False
        if self._subscription != DEFAULT_SUBSCRIPTION:
            return True
        seconds = min(deadline.left() / 2, GROUP_RETRY_SECONDS)
        return len(await existing_subscriptions(self._router, self._info, (), seconds)) > 1

    def _request_to(self, group: GroupId) -> LeaseRequest:
        request_id = self._request_id
        if group in self._served:  # The same id would return its first share again.
            request_id = sha256(b"rest " + request_id.encode()).hexdigest()
        return LeaseRequest(group, self._info.id, self._subscription, request_id)

    def _keep_reply(self, request: LeaseRequest) -> None:
        """Cache the last response for a retry, except in a standard SQS queue.

        There, handles outlive their leases, so renewing one could take another consumer's message.
        """
        is_standard_sqs = self._info.config.get("semantics") == "sqs" and not self._info.is_by_key
        if self._last_reply is not None and self._visibility != 0 and not is_standard_sqs:
            self._router.kept_leases.keep(request, self._last_reply)

    async def _renew_kept(self, request: LeaseRequest, seconds: float) -> requests.Delivered | None:
        """Return the leases of a cached response that have not ended, and restart their timeouts."""
        reply = self._router.kept_leases.find(request)
        if reply is None:
            return None
        handles = [handle for handle, _ in leases.ROW.iter_unpack(reply["leases"])]
        if not self._visibility:
            await self._policy.refresh(self._info)
        results = await self._settle(request.group, handles, self._timeout_us(0), seconds)
        if "ok" not in results:
            self._router.kept_leases.forget(request)
            return None
        deliveries, batches = self._read_reply(reply)
        pairs = zip(deliveries, results, strict=True)
        return requests.Delivered(tuple(each for each, result in pairs if result == "ok"), batches)

    def _timeout_us(self, _visibility_us: int, /) -> int:
        return _SHORT_TIMEOUT_US if self._uses_short_timeout else super()._timeout_us(self._visibility or 0)

    async def _ack_foreign(self, letters: list[BaseMessage], seconds: float) -> None:
        await self._settle(letters[0].source.target.group, self._handles_of(letters), leases.ACK, seconds)

    def _handles_of(self, messages: list[BaseMessage]) -> list[bytes]:
        rows = (self._rows[each.partition, each.source.delivery] for each in messages)
        return [handle for handle, _ in rows]

    async def _settle(self, group: GroupId, handles: list[bytes], action: int, seconds: float) -> list[str]:
        rows = b"".join([leases.ROW.pack(handle, action) for handle in handles])
        request = ops.SETTLE_LEASES(group=group, queue=self._info.id, subscription=self._subscription, leases=rows)
        return (await self._router.call(request, seconds, group=group, queue=self._info))["results"]

    async def _fetch(
        self,
        group: GroupId,
        request: Callable[[CommandHeader], requests.Receive],
        deadline: RetryDeadline,
        _credit: ReceiveCredit | None,
        /,
    ) -> tuple[SessionId, requests.Delivered]:
        wanted, info = request(CommandHeader(SessionId(0), 0, 0, 0)), self._info
        identity = self._request_to(group)
        if self._is_repeatable and (renewed := await self._renew_kept(identity, deadline.left())):
            return wanted.session, renewed
        fields = ops.LEASE(
            group=group,
            queue=wanted.queue,
            subscription=wanted.subscription,
            request_id=identity.request_id,
            visibility=_SHORT_TIMEOUT_US if self._uses_short_timeout else self._visibility,
            max_messages=wanted.max_messages,
        )
        if wanted.placement:  # The version of the assignment of partitions to groups.
            fields["placement"] = wanted.placement

        async def attempt(own: RetryDeadline) -> ops.Leased | Moved | None:
            dead = self._router.dead_groups
            if group in dead and not dead.issuperset(self._groups):
                return None
            if group in dead:  # It has no quorum, so it cannot report that a partition has left it.
                self._router.suspect_move(info.name, QUEUE_CACHE_US)
            if self._router.latest(info) is not info:
                return Moved()
            connection = await self._router.to_leader(group, own.left())
            await self._router.check_attempt(connection, info, own)
            try:
                return await connection.control(fields, own.left())
            except Moved as error:
                self._router.note_failure(group, error)
                return error  # The receiver must look the groups up again.

        reply = await self._router.with_retries(attempt, deadline.left(), group=group)
        if isinstance(reply, Moved):
            raise reply
        if reply is None:
            raise NoQuorum(f"group {group} has no quorum; see `raftq cluster status`")
        return wanted.session, self._read_reply(reply)

    def _read_reply(self, reply: ops.Leased) -> requests.Delivered:
        if self._is_repeatable:
            self._last_reply = reply
        for handle, first in leases.ROW.iter_unpack(reply["leases"]):
            lease = leases.read(handle)
            self._rows[lease.partition, lease.delivery] = (handle, first)
        deliveries, batches = requests.decode_delivered(memoryview(reply["delivered"]))
        if failures := reply.get("failures"):
            pairs = zip(deliveries, failures, strict=True)
            deliveries = tuple(each._replace(failures=(count,)) for each, count in pairs)
        return requests.Delivered(deliveries, batches)

    def continue_from(self, earlier: "_LeaseReceiver") -> None:
        """Take over what an earlier receiver has learned: which groups are down, and which has a message."""
        if earlier._groups == self._groups:  # noqa: SLF001
            self._turn = earlier._turn  # noqa: SLF001
            self._tries = earlier._tries  # noqa: SLF001
            self._skipped_until = dict(earlier._skipped_until)  # noqa: SLF001

    def lease_of(self, message: BaseMessage) -> Lease:
        handle, first = self._rows[message.partition, message.source.delivery]
        return Lease(_PREFIX + b64encode(handle, b"-_").decode(), message, first / SECOND_US)


class Leasing:
    """The lease methods of `AsyncClient`."""

    _router: Router
    _sessions: Sessions
    _times: HybridClock
    timeout: float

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
        """Receive messages that stay invisible until their timeout, even if this client exits.

        Args:
            queue: The name of the queue.
            max_messages: The most messages to return, 1 to 1,000.
            wait: Seconds to wait for the first message.
            subscription: An existing subscription.
            visibility_timeout: Seconds until redelivery; may be 0. None uses the queue's setting.
            request_id: For five minutes, a call with the same id returns the same leases, if
                none of them has ended.

        Raises:
            QueueNotFound: There is no such queue.
            InvalidArgument: An argument is out of range.
        """
        return await LeaseSource(self, queue, subscription).lease(
            max_messages=max_messages, wait=wait, visibility_timeout=visibility_timeout, request_id=request_id
        )

    async def ack_leases(
        self, queue: str, handles: Iterable[str], *, subscription: str = DEFAULT_SUBSCRIPTION
    ) -> list[LeaseResult]:
        """Acknowledge leased messages. Returns "ok", "expired", "gone" or "invalid" for each.

        After its timeout, a message is still removed if it is not in flight again, unless the queue is
        ordered by key.

        Args:
            queue: The name of the queue.
            handles: Handles from `lease`, on any client.
            subscription: The subscription that they were leased from.

        Raises:
            QueueNotFound: There is no such queue.
            RaftqError: A group is unavailable. `failed` has the positions of all handles that are not "ok".
        """
        return await self._settle_leases(queue, subscription, [(each, leases.ACK) for each in handles])

    async def set_lease_timeouts(
        self, queue: str, timeouts: Iterable[tuple[str, Duration]], *, subscription: str = DEFAULT_SUBSCRIPTION
    ) -> list[LeaseResult]:
        """Extend or shorten leases. Returns results like `ack_leases`.

        Args:
            queue: The name of the queue.
            timeouts: Pairs of a handle and seconds from now. 0 ends the lease at once, which
                counts as a failure, like any timeout.
            subscription: The subscription that they were leased from.

        Raises:
            QueueNotFound: There is no such queue.
            InvalidArgument: A timeout is negative or longer than a day.
        """
        changes = [(handle, _visibility_us(seconds)) for handle, seconds in timeouts]
        return await self._settle_leases(queue, subscription, changes)

    async def purge_leases(self, queue: str, *, subscription: str = DEFAULT_SUBSCRIPTION) -> int:
        """Discard the messages of `queue` that are leased from `subscription`. Returns how many.

        Raises:
            QueueNotFound: There is no such queue.
        """
        info = await self._router.queue(queue, self.timeout, refresh=True)
        purged = 0
        try:
            while True:
                for group in info.by_group():
                    fields = ops.PURGE_LEASES(group=group, queue=info.id, subscription=subscription)
                    found = MAX_LEASES
                    while found == MAX_LEASES:
                        reply = await self._router.call(fields, self.timeout, group=group, queue=info)
                        purged += reply["purged"]
                        found = reply["found"]
                await self._router.locate(queue, self.timeout)
                if self._router.latest(info) is info:
                    return purged
                info = self._router.latest(info)  # A partition may have moved past the requests.
        except RaftqError:
            with after_effect(has_effect=purged > 0):
                raise

    async def _settle_leases(
        self, queue: str, subscription: str, changes: list[tuple[str, int]], *, requeue: bool = False
    ) -> list[LeaseResult]:
        rows = {
            position: leases.ROW.pack(b64decode(text.removeprefix(_PREFIX), b"-_"), action)
            for position, (text, action) in enumerate(changes)
            if _HANDLE.fullmatch(text)
        }
        handles = {position: leases.read(row) for position, row in rows.items()}
        info = await self._router.queue(queue, self.timeout)
        if any(each.partition >= len(info.groups) for each in handles.values()):
            # Only the metadata leader can tell an invalid handle from one of an added partition.
            info = await self._router.current_queue(queue, self.timeout)
        elif any(
            each.queue != info.id or info.groups[each.partition] in self._router.dead_groups
            for each in handles.values()
        ):
            info = await self._router.recent_queue(queue, self.timeout)
        by_group: dict[GroupId, list[int]] = {}
        for position, handle in handles.items():
            # A handle from before a move between clusters has the queue's old id.
            if handle.partition < len(info.groups):
                by_group.setdefault(info.groups[handle.partition], []).append(position)
        results: list[LeaseResult] = ["invalid"] * len(changes)
        errors: list[RaftqError] = []

        async def settle_in(group: GroupId, positions: list[int]) -> None:
            for start in range(0, len(positions), MAX_LEASES):
                some = positions[start : start + MAX_LEASES]
                changed = b"".join([rows[position] for position in some])
                fields = ops.SETTLE_LEASES(group=group, queue=info.id, subscription=subscription, leases=changed)
                if requeue:
                    fields["requeue"] = True
                try:
                    reply = await self._router.call(fields, self.timeout, group=group, queue=info)
                except RaftqError as error:
                    errors.append(error)
                    return
                for position, result in zip(some, reply["results"], strict=True):
                    results[position] = cast("LeaseResult", result)

        calls = [settle_in(group, positions) for group, positions in by_group.items()]
        await (calls[0] if len(calls) == 1 else together(calls))
        if errors:
            unapplied = [position for position, result in enumerate(results) if result != "ok"]
            raise error_about(combined(errors), unapplied)
        return results


class LeaseSource:
    """Internal: leases from one subscription.

    Waiting is also a step of its own here. A caller can cancel it without losing a lease, and decide
    afterwards how many messages it wants.
    """

    def __init__(self, client: Leasing, queue: str, subscription: str) -> None:
        self._client = client
        self._router = client._router  # noqa: SLF001
        self._sessions = client._sessions  # noqa: SLF001
        self._times = client._times  # noqa: SLF001
        self._queue = queue
        self._subscription = subscription
        self._last_receiver: _LeaseReceiver | None = None

    async def lease(
        self, *, max_messages: int, wait: Duration = 0.0, visibility_timeout: Duration | None, request_id: str | None
    ) -> list[Lease]:
        """See `Leasing.lease`."""
        if tracing.is_enabled and tracing.is_outermost():
            work = partial(
                self.lease,
                max_messages=max_messages,
                wait=wait,
                visibility_timeout=visibility_timeout,
                request_id=request_id,
            )
            return await tracing.receive(work, self._queue, self._subscription, self._router.server)
        seconds = check_receive(max_messages, wait)
        visibility = None if visibility_timeout is None else _visibility_us(visibility_timeout)
        # Only an id that the caller chose can recur, not one made by `shared_request_id`.
        is_repeatable = bool(request_id and leases.share_of(str(request_id)) is None)
        request_id = request_id or f"{self._router.outside.entropy.bits(128):x}"
        while True:
            was_cached = self._router.known(self._queue) is not None
            receiver = await self._new_receiver(request_id, visibility, is_repeatable=is_repeatable)
            try:
                found = await receiver.receive(max_messages=max_messages, wait=seconds, seconds=self._client.timeout)
            except QueueNotFound:
                self._router.forget(self._queue)
                if not was_cached:
                    raise
            else:
                return [receiver.lease_of(message) for message in found]

    def shared_request_id(self, share: int) -> str:
        return shared_request_id(self._router.outside.entropy, share)

    async def _new_receiver(
        self, request_id: str, visibility: int | None, *, is_repeatable: bool = False
    ) -> _LeaseReceiver:
        info = await self._router.queue(self._queue, self._client.timeout)
        receiver = _LeaseReceiver(
            *(self._router, self._sessions, self._times, info, self._subscription),
            *(self._client, BaseMessage),
            request_id=request_id,
            visibility=visibility,
            is_repeatable=is_repeatable,
        )
        if self._last_receiver is not None:
            receiver.continue_from(self._last_receiver)
        self._last_receiver = receiver
        return receiver

    async def wait_ready(self, workers: int) -> None:
        """Wait, for this many workers, until another `lease` may find a message. Raises: RaftqError."""
        receiver = self._last_receiver or await self._new_receiver("", None)
        try:
            await receiver.wait_ready(WATCH_SECONDS_MAX, workers=workers)
        except QueueNotFound:
            self._router.forget(self._queue)  # The next `lease` raises it, or finds a new queue.
        self._last_receiver = receiver

    async def requeue(self, handles: Iterable[str]) -> list[LeaseResult]:
        """End leases at once, without counting a failure."""
        changes = [(handle, 0) for handle in handles]
        settle = self._client._settle_leases  # noqa: SLF001
        return await settle(self._queue, self._subscription, changes, requeue=True)


def shared_request_id(entropy: Entropy, share: int) -> str:
    """Internal: a new id for a request that leases `share` messages for each of several workers."""
    return leases.shared_request_id(f"{entropy.bits(128):x}", share)


class LeaseOrigin(NamedTuple):
    """Where a handle claims to come from."""

    cluster: str
    """Empty unless a federated client has issued the handle."""
    queue: int
    partition: int


def origin_of(handle: str) -> LeaseOrigin | None:
    """Internal: decode where a handle comes from. Return None for text that is no handle."""
    text, _, cluster = handle.partition(".")
    if not _HANDLE.fullmatch(text):
        return None
    fields = leases.read(b64decode(text.removeprefix(_PREFIX), b"-_"))
    return LeaseOrigin(cluster, fields.queue, fields.partition)


def _visibility_us(seconds: Duration) -> int:
    return duration_us(seconds, "visibility_timeout", high_us=VISIBILITY_US_MAX)
