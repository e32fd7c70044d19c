"""Sends calls to an application's queues, and creates each queue on first use.

`Jobs` and the Django backend enqueue through `TaskQueues`, which caches each queue's options, and turns a call
into a message that suits them.

Nothing here takes a lock: a lock could be held across a fork, and during an outage each caller would
wait for the timeouts of all before it. Concurrent callers share one lookup instead.

A job that has ended unhandled does not swallow a later call with its `dedup_id` (`DeduplicatedCall`). An error tracker
can pass the sender's trace to the worker, in the headers of a job.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, compress
from typing import Any, Final, NamedTuple, Protocol

from raftq import MessageStatus, QueueClient, QueueSummary, Receipt
from raftq.base.coalescing import SingleFlight
from raftq.base.endings import FORMER_DEAD_LETTERS, UNHANDLED
from raftq.base.env import ambient
from raftq.base.limits import DEFAULT_MESSAGE_BYTES, DELAY_US_MAX, SECOND
from raftq.base.queue_options import KEY_OPTIONS, OPTIONS
from raftq.base.reserved_names import APPLICATION_LABEL
from raftq.base.task_groups import at_most
from raftq.base.text.parsing import Size, parse_size
from raftq.client.internal.control_requests import BaseClient, ControlRequests
from raftq.client.internal.own_sends import OneMessage
from raftq.client.internal.setting_checks import MARKED_OVERHEAD_BYTES, check_kind, read_queue_options
from raftq.client.internal.stored_messages import StoredBodies
from raftq.client.options import MessageOptions
from raftq.errors import AccessDenied, InvalidArgument, MessageTooLarge, QueueExists, QueueNotFound, RaftqError
from raftq.jobs.calls.format import Call, MalformedTask, decode, encode_short, level_of, scoped_dedup_id
from raftq.jobs.calls.log_names import FLOWS_QUEUE
from raftq.jobs.calls.log_setup import accept_as_it_is, must_encrypt, once_created
from raftq.jobs.core.app_settings import Settings

REFRESH_SECONDS: Final = 10.0
"""How long cached options are trusted. The client does not notice a queue that is recreated with others."""

_INSTANT_SECONDS: Final = 1 / SECOND
"""The shortest delay or time to live. A value of 0 would select the queue's default."""

_REFRESH_WAIT_SECONDS: Final = 2.0
"""The call is stored by then, so an outage of the metadata must not hold up its sender for long."""

_RESENDS_AT_ONCE: Final = 64

_MAY_BE_OUTDATED: Final = (QueueNotFound, InvalidArgument)
"""After these errors of a send, the queue may be gone, or have been replaced."""

_INHERITED: Final = ("max_message_bytes", "encrypted", "clusters")
"""What a dead-letter queue needs to take the messages of its source."""

sources: Final[list[Callable[[], dict[str, str]]]] = []
"""Each is called where the application enqueues a job."""


class DeduplicatedCall:
    """One call with a dedup id, in the queue with this full name. Its methods raise `RaftqError`.

    A job is *unhandled* if it was cancelled, has expired or was otherwise removed. One that has succeeded or failed
    keeps its id. A queue keeps an id whatever becomes of its message, so the call that replaces an unhandled job is
    sent under the next *generation* of the id. Its body keeps the id itself, from which the job's id is derived.

    Rules:
    1. A generation's id depends only on the call's id, the offset of its first job and a number. So senders that race
       make one job, and no id is left over when the first one's window has ended.
    2. A generation is used only once the one before it has ended unhandled. So they have no gaps, and the latest is
       found by bisection. A send to each would store as many discarded messages as there have been cancellations.
    3. A call that may have been stored before looks for itself in every generation. Otherwise its sender's retry
       would revive a cancelled job. If it cannot read a job, it takes that for another call's.
    4. A job whose ending is unknown keeps its id. From feature level 10, a queue remembers the unhandled ones.
    """

    def __init__(self, client: QueueClient[Any], queue: str, *, key: bytes | None, dedup_id: str) -> None:
        self._client = client
        self._queue = queue
        self._key = key
        self._dedup_id = dedup_id

    async def send(self, send_as: Callable[[str], Awaitable[Receipt]], *, resent_call_id: str | None = None) -> Receipt:
        """Return the receipt of the call's own job, or of the one that it duplicates.

        `send_as` sends the call under a dedup id. `resent_call_id` is the call's id if rule 3 applies.
        """
        dedup_id, generation = self._dedup_id, 0
        first = receipt = await send_as(dedup_id)
        while receipt.duplicate and await self._is_replaced(receipt, dedup_id, resent_call_id):
            generation += 1
            if generation == 1 and resent_call_id is None:
                generation = await self._latest_generation(first)
            dedup_id = self._id_of(generation, first)
            receipt = await send_as(dedup_id)
        return receipt

    async def would_replace(self) -> bool:
        """Return whether a send would need a later generation, without sending."""
        if not isinstance(self._client, BaseClient):
            return False
        original = await ControlRequests(self._client).find_original(
            self._queue, key=self._key, dedup_id=self._dedup_id
        )
        if original is None:
            return False
        [status] = await _statuses(self._client, self._queue, [original.position])
        return original.is_unhandled or status.reason in UNHANDLED

    async def _is_replaced(self, original: Receipt, dedup_id: str, resent_call_id: str | None) -> bool:
        cluster = _cluster_of(self._client, original)
        [status] = await _statuses(cluster, self._queue, [original])
        if not await self._is_unhandled(cluster, status, dedup_id):
            return False
        return resent_call_id is None or resent_call_id != await self._call_id_at(cluster, original)

    async def _is_unhandled(self, cluster: BaseClient[Any], status: MessageStatus, dedup_id: str) -> bool:
        """Return whether the job with this status and dedup id has ended unhandled."""
        if not _hides_ending(status):
            return status.reason in UNHANDLED
        original = await ControlRequests(cluster).find_original(self._queue, key=self._key, dedup_id=dedup_id)
        return original is not None and original.is_unhandled

    async def _call_id_at(self, cluster: BaseClient[Any], original: Receipt) -> str | None:
        with suppress(AccessDenied, MalformedTask):
            body = await StoredBodies(cluster, self._queue, original.partition).at(original.offset)
            return None if body is None else decode(body).id
        return None

    async def _latest_generation(self, first: Receipt) -> int:
        """Return the latest generation that has a job, or else 1."""
        requests = ControlRequests(_cluster_of(self._client, first))

        async def exists(generation: int) -> bool:
            dedup_id = self._id_of(generation, first)
            return await requests.find_original(self._queue, key=self._key, dedup_id=dedup_id) is not None

        latest, missing = 1, 2
        while await exists(missing):
            latest, missing = missing, 2 * missing
        while latest + 1 < missing:
            middle = (latest + missing) // 2
            latest, missing = (middle, missing) if await exists(middle) else (latest, middle)
        return latest

    def _id_of(self, generation: int, first: Receipt) -> str:
        text = f"{self._dedup_id} {first.offset} {generation}"
        return scoped_dedup_id(text.encode(), queue_name="", task_name="")


async def doubtful(client: QueueClient[Any], queue: str, duplicates: Sequence[Receipt]) -> list[bool]:
    """Return for each duplicate of a batch whether its job may have ended unhandled. Raises: RaftqError."""
    if not isinstance(client, BaseClient):
        return [True] * len(duplicates)
    return [each.reason in UNHANDLED or _hides_ending(each) for each in await _statuses(client, queue, duplicates)]


async def _statuses(cluster: BaseClient[Any], queue: str, jobs: Sequence[tuple[Any, ...]]) -> list[MessageStatus]:
    try:
        return await cluster.message_status(queue, jobs)
    except InvalidArgument:  # A log may have only named subscriptions, and each ends a job in its own way.
        return [MessageStatus("ready")] * len(jobs)


def _hides_ending(status: MessageStatus) -> bool:
    return status.state == "unknown" or status.reason in FORMER_DEAD_LETTERS


def _cluster_of(client: QueueClient[Any], receipt: Receipt) -> BaseClient[Any]:
    """Return the client of the cluster that has given the receipt."""
    if isinstance(client, BaseClient):
        return client
    from raftq.federation.internal.worker_client import member_of  # noqa: PLC0415 - few senders need the federation.

    return member_of(client, receipt)


class OutgoingCall(NamedTuple):
    """A call that is ready to be sent. `body` is its encoding."""

    queue_name: str
    call: Call
    body: bytes
    key: bytes | None
    may_get_own_key: bool
    """If true, a call without a key gets a unique key on a queue ordered by key, and so waits for no other."""
    dedup_id: str | None
    delay: float | None = None
    """Seconds by the cluster's clock, in place of the call's `run_after`."""
    acks: str | None = None
    checks_key: bool = False
    """Whether a queue that would ignore the key refuses the call. Work that was accepted earlier must still run."""
    expires: float | None = None
    """Seconds from when the call is due until it expires."""
    unique: str | None = None
    """A hash of the call's queue, task and `unique` value."""
    failure_bytes: int = 0
    """The size of the largest `on_failure` call that can follow if this job is dead-lettered."""
    headers: dict[str, str] | None = None
    is_stored_work: bool = False
    """Whether it only continues what is stored in the clear already, so that a plain queue takes it despite a key."""
    is_repeatable: bool = False
    """Whether this very call may be sent more than once, as a row of an outbox is. Stored work always may."""

    @property
    def has_task_id(self) -> bool:
        """Whether it is sent under its task's `dedup_id`, and not a token or the id of the call."""
        return self.call.dedup_id is not None and self.unique is None


class TaskQueues:
    """Sends calls to an application's queues, creating and caching each queue on first use.

    A `queue_name` is without the prefix. `new_queue` returns the options to create a queue with.
    """

    def __init__(
        self, client: QueueClient[Any], settings: Settings, new_queue: Callable[[str], dict[str, Any]]
    ) -> None:
        self.settings = settings
        self.client = client
        self._new_queue = new_queue
        self._queues: dict[str, QueueSummary] = {}
        self._read_at: dict[str, float] = {}
        self._lookups = SingleFlight[QueueSummary]()
        self._searches = SingleFlight[QueueSummary | None]()
        self._accepted: dict[str, QueueSummary] = {}
        """By name, the last summary that was of the declared kind."""

    async def send(self, outgoing: OutgoingCall) -> Receipt:
        """Return once the cluster has stored the call. Raises: RaftqError."""
        try:
            return await self.send_once(outgoing)
        except RaftqError as error:
            if not deserves_second_try(error):
                raise
        return await self.send_once(outgoing)

    async def send_once(self, outgoing: OutgoingCall) -> Receipt:
        """Send without a retry, for a caller that prepares the call anew for its own. Raises: RaftqError."""
        try:
            receipt = await self._send(outgoing)
        except _MAY_BE_OUTDATED:
            self.forget(outgoing.queue_name)
            raise
        if self.is_stale(outgoing.queue_name):
            await self.refresh(outgoing.queue_name)
        return receipt

    async def _send(self, outgoing: OutgoingCall) -> Receipt:
        queue = await self.summary(outgoing.queue_name)
        body, key, headers, options = self.message_in(queue, outgoing)
        send = partial(self.client.send, queue.name, body, key=key, headers=headers, **options)
        if not outgoing.has_task_id:
            return await send()
        resent_call_id = outgoing.call.id if outgoing.is_repeatable or outgoing.is_stored_work else None
        call = self._deduplicated(queue, outgoing)
        # No other mode of `acks` reports a duplicate.
        return await call.send(lambda dedup_id: send(dedup_id=dedup_id, acks="quorum"), resent_call_id=resent_call_id)

    async def would_replace(self, outgoing: OutgoingCall) -> bool:
        """Return whether the call's `dedup_id` belongs to a job that has ended unhandled. Raises: RaftqError."""
        return await self._deduplicated(await self.summary(outgoing.queue_name), outgoing).would_replace()

    def _deduplicated(self, queue: QueueSummary, outgoing: OutgoingCall) -> DeduplicatedCall:
        assert outgoing.dedup_id is not None
        return DeduplicatedCall(self.client, queue.name, key=_key_in(queue, outgoing), dedup_id=outgoing.dedup_id)

    def message_in(self, queue: QueueSummary, outgoing: OutgoingCall) -> OneMessage:
        """Build the message that carries a call in this queue, on any thread. Raises: InvalidArgument."""
        call = outgoing.call
        self._require_kind(queue, outgoing)
        if outgoing.checks_key:
            self.require_keys(queue, call.task)
        options: MessageOptions = {"priority": level_in(queue, call.priority), "acks": outgoing.acks}
        if outgoing.delay is not None or call.run_after is not None or outgoing.expires is not None:
            options["delay"], options["deliver_at"], options["ttl"] = _timing(queue, outgoing)
        if outgoing.dedup_id is not None:
            options["dedup_id"] = outgoing.dedup_id
        body = _body_in(queue, outgoing)
        return OneMessage(body, _key_in(queue, outgoing), outgoing.headers, options)

    async def send_many(self, queue_name: str, calls: Sequence[OutgoingCall]) -> list[Receipt | RaftqError]:
        """Return each call's receipt or error. It tries again only if none can have been stored."""
        results = await self._send_many_once(queue_name, calls)
        if all(isinstance(each, RaftqError) and deserves_second_try(each) for each in results):
            results = await self._send_many_once(queue_name, calls)
        await self._resend_swallowed(queue_name, calls, results)
        return results

    async def _resend_swallowed(
        self, queue_name: str, calls: Sequence[OutgoingCall], results: list[Receipt | RaftqError]
    ) -> None:
        """Send by itself the first call for each job that may be cancelled or expired. The others duplicate it."""
        originals: dict[tuple[int, int], Receipt] = {}
        duplicates: dict[tuple[int, int], list[int]] = defaultdict(list)
        for position, (call, result) in enumerate(zip(calls, results, strict=True)):
            if isinstance(result, Receipt) and result.duplicate and call.has_task_id:
                originals[result.partition, result.offset] = result
                duplicates[result.partition, result.offset].append(position)
        if not duplicates:
            return

        def settle(positions: list[int], result: Receipt | RaftqError) -> None:
            for position in positions:
                results[position] = result

        async def resend(positions: list[int]) -> None:
            first, *others = positions
            try:
                results[first] = receipt = await self.send(calls[first])
            except RaftqError as error:
                settle(positions, error)
            else:
                settle(others, receipt._replace(duplicate=True))

        try:
            are_doubtful = await doubtful(self.client, self.settings.queue(queue_name), list(originals.values()))
        except RaftqError as error:
            settle([*chain(*duplicates.values())], error)
        else:
            await at_most(_RESENDS_AT_ONCE, map(resend, compress(duplicates.values(), are_doubtful)))

    async def _send_many_once(self, queue_name: str, calls: Sequence[OutgoingCall]) -> list[Receipt | RaftqError]:
        try:
            receipts = await self._send_many(await self.summary(queue_name), calls)
        except RaftqError as error:
            if isinstance(error, _MAY_BE_OUTDATED):
                self.forget(queue_name)
            return [error.by_position.get(position, error) for position in range(len(calls))]
        if self.is_stale(queue_name):
            await self.refresh(queue_name)
        return list(receipts)

    async def _send_many(self, queue: QueueSummary, calls: Sequence[OutgoingCall]) -> Sequence[Receipt]:
        self._require_kind(queue, calls[0])
        if keyed := next((each for each in calls if each.checks_key), None):
            self.require_keys(queue, keyed.call.task)
        timings = [_timing(queue, each) for each in calls]
        if any(each.delay for each in timings):  # One send cannot have both delays and times.
            timings = [each.as_delay() for each in timings]
        return await self.client.send_many(
            queue.name,
            [_body_in(queue, each) for each in calls],
            keys=_column([_key_in(queue, each) for each in calls]),
            headers=_column([each.headers for each in calls]),
            priority=[level_in(queue, each.call.priority) for each in calls],
            delay=_column([each.delay for each in timings]),
            deliver_at=_column([each.deliver_at for each in timings]),
            ttl=_column([each.ttl for each in timings]),
            dedup_id=_column([each.dedup_id for each in calls]),
            acks=calls[0].acks,
        )

    def _require_kind(self, queue: QueueSummary, outgoing: OutgoingCall) -> None:
        """Refuse a call if its queue lacks a declared encryption, order or the like. Workers can still drain it.

        Raises: InvalidArgument, after which the queue is looked up again.
        """
        queue_name = outgoing.queue_name
        if queue_name == FLOWS_QUEUE:
            return
        if self._accepted.get(queue_name) is not queue:
            self._check_declared(queue, queue_name)
        if not outgoing.is_stored_work:
            self.require_encryption(queue)
        if self.settings.has_key_for(queue_name) and isinstance(self.client, BaseClient):
            accept_as_it_is(self.client, queue)

    def _check_declared(self, queue: QueueSummary, queue_name: str) -> None:
        given = self.settings.given_for(queue_name)
        if given.get("encrypted"):  # `require_encryption` checks that, and only for new calls.
            del given["encrypted"]
        try:
            check_kind(queue, read_queue_options({name: value for name, value in given.items() if name in OPTIONS}))
        except QueueExists as error:
            raise InvalidArgument(f"the task's queue is not as its options declare: {error}") from None
        self._accepted[queue_name] = queue

    def require_encryption(self, queue: QueueSummary) -> None:
        """Refuse new calls to a plain queue that should be encrypted. Raises: InvalidArgument."""
        if problem := plain_queue_problem(queue, self.settings):
            queue_name = self.settings.queue_name(queue.name)
            self.forget(queue_name)  # An operator may replace it.
            raise InvalidArgument(f"{problem}. {self.settings.migration(queue_name)}")

    def require_keys(self, queue: QueueSummary, task_name: str) -> None:
        """Refuse a task's key if the queue would ignore it. Raises: InvalidArgument."""
        if not uses_keys(queue.config):
            self.forget(self.settings.queue_name(queue.name))  # An operator may replace it.
            raise ignored_key(task_name, self.settings.queue_name(queue.name))

    def known(self, queue_name: str) -> QueueSummary | None:
        """Return the cached queue. Any thread may call this, `is_stale` and `forget`."""
        return self._queues.get(queue_name)

    def may_be_encrypted(self, queue_name: str) -> bool:
        """Return whether the cached queue is encrypted. Without one, guess from the settings."""
        known = self.known(queue_name)
        if known is None:
            return self.settings.may_be_encrypted(queue_name)
        return bool(known.config.get("encrypted"))

    def is_stale(self, queue_name: str) -> bool:
        return ambient.monotonic_seconds() - self._read_at.get(queue_name, -math.inf) >= REFRESH_SECONDS

    def forget(self, queue_name: str) -> None:
        self._queues.pop(queue_name, None)

    async def refresh(self, queue_name: str) -> None:
        """Read the queue's options again. During an outage, keep the cached ones."""
        self._read_at[queue_name] = ambient.monotonic_seconds()
        with suppress(RaftqError, TimeoutError):
            async with asyncio.timeout(_REFRESH_WAIT_SECONDS):
                name = self.settings.queue(queue_name)
                self._queues[queue_name] = await self.client.get_queue(name)

    async def current_options(self, queue_name: str) -> Mapping[str, Any] | None:
        """Return the queue's options, or those that it would be created with.

        During an outage they are the last that were seen, or None.
        """
        try:
            async with asyncio.timeout(_REFRESH_WAIT_SECONDS):
                queue = await self.client.get_queue(self.settings.queue(queue_name))
        except QueueNotFound:
            return self._new_queue(queue_name)
        except RaftqError, TimeoutError:
            known = self.known(queue_name)
            return None if known is None else known.config
        self.remember(queue_name, queue)
        return queue.config

    async def summary(self, queue_name: str, *, awaits_deletion: bool = True) -> QueueSummary:
        """Create the queue if it is missing, and return it as it was last seen. Raises: RaftqError."""
        if (queue := self._queues.get(queue_name)) is not None:
            return queue
        provide = partial(self._provide, queue_name, awaits_deletion=awaits_deletion)
        key = queue_name, awaits_deletion
        return await self._lookups.run(key, provide, seconds=self.client.timeout)

    async def exists(self, queue_name: str) -> bool:
        """Look the queue up, and cache it. One that is being deleted does not count. Raises: RaftqError."""
        find = partial(_find_queue, self.client, self.settings.queue(queue_name), awaits_deletion=True)
        queue = await self._searches.run(queue_name, find, seconds=self.client.timeout)
        if queue is not None:
            self.remember(queue_name, queue)
        return queue is not None

    async def _provide(self, queue_name: str, *, awaits_deletion: bool) -> QueueSummary:
        if queue_name == FLOWS_QUEUE:
            new_log = self.settings.new_flows_queue
            queue = await provide_log(self.client, self.settings.queue_prefix, queue_name, new_log)
        else:
            name = self.settings.queue(queue_name)
            queue = await provide_queue(self.client, name, self._new_queue(queue_name), awaits_deletion=awaits_deletion)
        self.remember(queue_name, queue)
        return queue

    async def create_without_plain_target(self, queue_name: str) -> bool:
        """Create an encrypted queue without its `dead_letter_queue`, if that is plain. Return whether it is."""
        options = self._new_queue(queue_name)
        name = options.pop("dead_letter_queue", None)
        if not name or not options.get("encrypted"):
            return False
        target = await _find_queue(self.client, name, awaits_deletion=False)
        if target is None or target.config.get("encrypted"):
            return False
        await provide_queue(self.client, self.settings.queue(queue_name), options)
        return True

    def remember(self, queue_name: str, queue: QueueSummary) -> None:
        self._read_at[queue_name] = ambient.monotonic_seconds()
        self._queues[queue_name] = queue


class _Timing(NamedTuple):
    """The options of a send that say when its message is due, and when it expires."""

    delay: float | None = None
    deliver_at: float | None = None
    ttl: float | None = None

    def as_delay(self) -> "_Timing":
        if self.deliver_at is None:
            return self
        return _Timing(delay=max(self.deliver_at - ambient.wall_seconds(), _INSTANT_SECONDS), ttl=self.ttl)


def _timing(queue: QueueSummary, outgoing: OutgoingCall) -> _Timing:
    """Return a call's timing. A time to live starts at the send, so it includes the wait until it is due."""
    delay = outgoing.delay
    deliver_at = outgoing.call.run_after if delay is None else None
    if outgoing.expires is None:
        return _Timing(delay, deliver_at)
    if deliver_at is None:
        wait = delay or queue.config.get("delay_us", 0) / SECOND
    else:
        wait = deliver_at - ambient.wall_seconds()
    ttl = min(wait + outgoing.expires, DELAY_US_MAX // SECOND)
    if ttl <= 0:  # It has expired already, so it must not be ready even for an instant.
        return _Timing(delay=_INSTANT_SECONDS, ttl=_INSTANT_SECONDS)
    return _Timing(delay, deliver_at, ttl)


def _key_in(queue: QueueSummary, outgoing: OutgoingCall) -> bytes | None:
    if outgoing.key is None and outgoing.may_get_own_key and is_ordered_by_key(queue):
        # Duplicates need one key, because it selects the partition.
        return (outgoing.call.dedup_id or outgoing.call.id or "").encode()
    return outgoing.key


def _column(values: list[Any]) -> list[Any] | None:
    """Return the per-message values, or None if all are unset: some queues refuse even an empty list."""
    return values if any(values) else None


def application_of(queue: QueueSummary) -> str | None:
    """Return the prefix of the `Jobs` that has created the queue, if the queue has that label."""
    return queue.options.get("labels", {}).get(APPLICATION_LABEL)


async def provide_queue(
    client: QueueClient[Any], name: str, options: dict[str, Any], *, awaits_deletion: bool = True
) -> QueueSummary:
    """Return the queue, and create it if it is missing.

    The lookup comes first, because a user may be allowed to use a queue and not to create it.
    A queue that is being deleted takes no calls. With `awaits_deletion`, it is created again once it is gone.
    """
    found = await _find_queue(client, name, awaits_deletion=awaits_deletion)
    return found or await _create_queue(client, name, options, awaits_deletion=awaits_deletion)


class NewLog(Protocol):
    """Returns the options to create an auxiliary log with."""

    def __call__(self, *, has_encrypted_sibling: bool) -> dict[str, Any]: ...


async def provide_log(
    client: QueueClient[Any], prefix: str, log: str, new_log: NewLog, sources: Collection[str] = ()
) -> QueueSummary:
    """Like `provide_queue`, for an auxiliary log or the queue of flows. `sources` is as for `must_encrypt`.

    The log may be plain although it should be encrypted, so the caller checks that before it writes.
    """
    if found := await _find_queue(client, prefix + log, awaits_deletion=True):
        return found
    is_needed = await must_encrypt(client, prefix=prefix, log=log, sources=sources)
    options = new_log(has_encrypted_sibling=is_needed)
    return await _create_queue(client, prefix + log, options, awaits_deletion=True)


async def _find_queue(client: QueueClient[Any], name: str, *, awaits_deletion: bool) -> QueueSummary | None:
    with suppress(QueueNotFound):
        queue = await client.get_queue(name)
        if not awaits_deletion or queue.state not in {"sealing", "deleting"}:
            return await once_created(client, queue)
    return None


async def _create_queue(
    client: QueueClient[Any], name: str, options: dict[str, Any], *, awaits_deletion: bool
) -> QueueSummary:
    if target := options.get("dead_letter_queue"):
        inherited: dict[str, Any] = {each: options[each] for each in _INHERITED if each in options}
        await provide_queue(client, target, inherited, awaits_deletion=awaits_deletion)
    try:
        return await client.create_queue(name, exist_ok=True, **options)
    except QueueExists:
        # A process with other tasks or keys has just created it. The callers check it like one that they find.
        if found := await _find_queue(client, name, awaits_deletion=awaits_deletion):
            return found
        raise


def deserves_second_try(error: RaftqError) -> bool:
    return isinstance(error, _MAY_BE_OUTDATED) and error.outcome == "not_applied"


def check_size(body: bytes, max_message_bytes: Size | None, *, added_bytes: int = 0) -> None:
    """Refuse, without a request, what a queue with this option would. Raises: MessageTooLarge."""
    limit = parse_size(max_message_bytes or DEFAULT_MESSAGE_BYTES, "max_message_bytes")
    size = len(body) + added_bytes
    if size > limit:
        raise MessageTooLarge(f"the task has {size} bytes, and its queue's max_message_bytes is {limit}")


def takes_delays(options: Mapping[str, Any]) -> bool:
    return options.get("ordering") != "timestamp"


def check_delay(outgoing: OutgoingCall, queue: str, options: Mapping[str, Any]) -> None:
    """Refuse a delayed call if a queue with these options would. Raises: InvalidArgument."""
    if outgoing.call.run_after is not None and not takes_delays(options):
        raise InvalidArgument(
            f"the queue {queue!r} is ordered by timestamp, so it accepts neither delay nor deliver_at"
        )


def _body_in(queue: QueueSummary, outgoing: OutgoingCall) -> bytes:
    """Return the call's body. A new call is never shortened: its queue refuses it if it is too large."""
    if not outgoing.is_stored_work:
        return outgoing.body
    limit = queue.config.get("max_message_bytes") or DEFAULT_MESSAGE_BYTES
    bytes_max = limit - (MARKED_OVERHEAD_BYTES if queue.config.get("encrypted") else 0)
    if len(outgoing.body) <= bytes_max:
        return outgoing.body
    return encode_short(outgoing.call)


def level_in(queue: QueueSummary, priority: int) -> int:
    # Map a task's -100 to 100 to the queue's few priorities.
    return level_of(priority, queue.config.get("priorities", 1))


def is_ordered_by_key(queue: QueueSummary) -> bool:
    return queue.config.get("ordering") == "key"


def uses_keys(options: Mapping[str, Any]) -> bool:
    """Whether a queue with these options, as given or as stored, orders or limits deliveries by key."""
    return options.get("ordering") == "key" or any(map(options.get, KEY_OPTIONS))


def ignored_key(task_name: str, queue_name: str) -> InvalidArgument:
    return InvalidArgument(
        f"{task_name} has a key, but its queue {queue_name!r} is not ordered by key, so two jobs with one key could "
        f'run at once. Give the task a new queue, with {{"{queue_name}-keyed": {{"ordering": "key"}}}} in the '
        'setting "queues"'
    )


def plain_queue_problem(queue: QueueSummary, settings: Settings) -> str | None:
    """Return why a queue takes no new calls for lack of encryption, or None."""
    queue_name = settings.queue_name(queue.name)
    if queue.config.get("encrypted") or not settings.wants_encryption(queue_name):
        return None
    is_declared = "encrypted" in settings.given_for(queue_name)
    conflict = "which is not as its options declare" if is_declared else "although the application has a key for it"
    return f"the queue {queue.name!r} is not encrypted, {conflict}, so it takes no new calls"


def trace_headers() -> dict[str, str] | None:
    """Return the headers for a call that the current thread or task makes."""
    headers: dict[str, str] = {}
    for source in sources:
        headers |= source()
    return headers or None
