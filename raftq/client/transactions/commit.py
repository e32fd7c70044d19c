"""Builds and sends a commit: the one request that applies a transaction or an append.

Concurrent transactions can share a commit (`shared_commits.py`), and are then its *members*.

A commit goes to one Raft group, and is numbered in the client's session there, so it can be retried and is
applied once. The group is that of the first message received or acknowledged.

Rules:

1. When its partitions move to another group, a commit stays with the session that received its messages,
   whose group relays it. Messages from before and after a move have different sessions, and abort it.
2. A shared commit is not retried after a refusal that one member may have caused, nor for a member that
   was cancelled. Either would make the members wait or commit for each other's sake.
3. While an attempt may have been applied, rule 2 is suspended, and the same request is repeated under the
   same number. Sending its members in another request could apply them twice.
4. A node checks messages, quotas and its disk before it looks for earlier attempts. If that refuses a repeat, a
   *probe* follows under the same number. A probe has conditions that cannot hold in place of the messages. It gets
   the response of an applied attempt, or else a conflict. Without it, all members would fail for one's invalid
   message, and a commit that has filled a quota would neither learn that it is stored nor free its number.
5. A commit stops waiting for a full queue, a quota or disk space just before its deliveries expire, so that they
   can be requeued. An expiry counts as a failure, and a full output would turn good input into dead letters.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate, groupby
from typing import Any, Final, NamedTuple, Self, cast

from raftq.base.batch import Header, encode_one, read_header
from raftq.base.batch.conditions import AppendCondition
from raftq.base.coalescing import SharedCall
from raftq.base.ids import GroupId, Offset, QueueId
from raftq.base.limits import OFFSET_MAX
from raftq.base.wire import requests
from raftq.base.wire.errors import WireError
from raftq.base.wire.frames import Frame, FrameKind
from raftq.base.wire.planned_batches import PlannedBatch
from raftq.base.wire.requests import Published
from raftq.client.consuming.settle import (
    RangesByTarget,
    Settling,
    receipts_of,
    record_losses,
    runs_of,
    stale_error,
    withdraw_claims,
)
from raftq.client.hybrid_clock import HybridClock
from raftq.client.message import BaseMessage, DeliveryReceipt
from raftq.client.producing.outgoing import SentBatch, sent_batch
from raftq.client.producing.receipts import Receipts
from raftq.client.transactions.append import PreparedAppend
from raftq.client.transactions.transaction_buffer import TransactionBuffer
from raftq.client.transport.group_session import CommandHeader, EncodedRequest, Sessions
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.router_cache import QueueInfo, named_id
from raftq.client.transport.routing import QUEUE_CACHE_US, Router
from raftq.client.transport.write_admission import (
    UNASKED_OVER_LIMIT_BYTES_MAX,
    PendingWrite,
    SendBackoff,
    is_over_limit,
)
from raftq.errors import (
    Busy,
    Conflict,
    ConnectionFailed,
    CrossGroupTransaction,
    InvalidArgument,
    MessageTooLarge,
    QueueFull,
    QueueNotFound,
    RaftqError,
    SessionExpired,
    Throttled,
    TransactionAborted,
)

_REMEMBERED_MAX: Final = 256

Placements = frozenset[tuple[QueueId, int]]

_CAUSED_BY_ONE: Final = (
    Busy,
    Conflict,
    CrossGroupTransaction,
    InvalidArgument,
    MessageTooLarge,
    QueueFull,
    Throttled,
    TransactionAborted,
)
"""The errors that a single member can cause.

Members use the same partitions as the same user, so any other error would befall each of them alone."""

_REQUEUE_US: Final = 250_000
"""The most time that rule 5 leaves for requeueing."""

_Members = Sequence[SharedCall[Any, Any]]


class TransactionLocations:
    """The queues of one transaction. It makes no request for queues that have never moved.

    Colocated queues change groups together, but the client caches each queue by itself, so it may know of such a
    move for only one of them. A queue's placement is a version number that rises with each move. Placements are
    compared only once they are known to have been valid at the same time. They may still be outdated, which the
    commit's group finds out.
    """

    def __init__(self, router: Router, seconds: float) -> None:
        self._router = router
        self._seconds = seconds
        self._queues: dict[QueueId, str] = {}

    def __bool__(self) -> bool:
        return bool(self._queues)

    def add(self, name: str, queue: QueueId) -> None:
        self._queues[queue] = name

    def include(self, other: Self) -> None:
        self._queues |= other._queues

    def group_of(self, message: BaseMessage) -> GroupId:
        """Return the group of the message's partition, which need not be the one that delivered it."""
        target = message.source.target
        info = self._router.moved(target.queue, target.queue_id)
        if info is None or message.partition >= len(info.groups):
            return target.group
        return info.groups[message.partition]

    def has_partition(self, queue: QueueInfo, group: GroupId) -> bool:
        return group in self._router.latest(queue).groups

    def placements(self) -> Placements:
        found = ((queue, self._router.moved(name, queue)) for queue, name in self._queues.items())
        return frozenset((queue, info.placement if info else 0) for queue, info in found)

    def _is_comparable(self) -> bool:
        """Whether the known placements were valid at the same time, because there is one or none has changed."""
        return len(self._queues) < 2 or not any(placement for _, placement in self.placements())

    async def align(self) -> None:
        """Try to learn placements that were valid at the same time."""
        if not self._is_comparable() and self.placements() not in self._router.placed_together:
            await self.refresh()

    async def refresh(self) -> None:
        """Look all queues up, as far as the metadata leader responds soon."""
        seconds = self._seconds / (2 * len(self._queues) or 1)
        await self._look_up(partial(self._router.locate, seconds=seconds))

    async def confirm(self) -> None:
        """Make sure that the known placements were valid at the same time, before a transaction is refused.

        Colocated queues would otherwise seem to be apart while the metadata leader is away. Raises: RaftqError.
        """

        async def locate(name: str) -> bool:
            await self._router.current_queue(name, self._seconds)
            return True

        if not self._is_comparable() and not self._router.placed_together.get(self.placements()):
            await self._look_up(locate)

    async def _look_up(self, locate: Callable[[str], Awaitable[bool]]) -> None:
        """Look all queues up, until no move came between the lookups. `locate` returns whether it succeeded."""
        before = None
        successes = []
        while before != (known := self.placements()):
            before = known
            successes = [await locate(name) for name in list(self._queues.values())]
        remembered = self._router.placed_together
        remembered[known] = all(successes) or remembered.get(known, False)
        if len(remembered) > _REMEMBERED_MAX:
            del remembered[next(iter(remembered))]


class CommitResult(NamedTuple):
    """The batches that a commit has stored. Each list has one item for each batch."""

    batches: list[Published]
    positions: list[list[int]]
    """Where the batch's messages are among all that were sent, in ascending order."""
    sent: list[SentBatch]

    def receipts(self) -> Receipts:
        positions = self.positions if len(self.batches) > 1 else None
        return Receipts(self.batches, positions, self.sent)

    def split(self, counts: Sequence[int]) -> list["CommitResult"]:
        """Split the result among transactions that have sent `counts` messages, one after another."""
        parts = [CommitResult([], [], []) for _ in counts]
        starts = [0, *accumulate(counts)]
        senders = [member for member, count in enumerate(counts) for _ in range(count)]
        for batch, positions, sent in zip(self.batches, self.positions, self.sent, strict=True):
            offset = batch.base_offset
            for member, run in groupby(positions, senders.__getitem__):
                own_positions = [position - starts[member] for position in run]
                part = parts[member]
                part.batches.append(batch._replace(base_offset=offset, count=len(own_positions)))
                part.positions.append(own_positions)
                part.sent.append(sent)
                offset = Offset(offset + len(own_positions))
        return parts


class ClientParts(NamedTuple):
    """What a commit needs of its client. The client itself would make a reference cycle."""

    router: Router
    sessions: Sessions
    settling: Settling  # Sends nacks.
    times: HybridClock  # Issues the messages' increasing timestamps.


class MemberLeftError(Exception):
    """A member of a shared commit was cancelled, and no attempt was applied."""


class _GroupDiedError(Exception):
    """No attempt was applied, and another group can take the transaction."""


def may_be_one_members_fault(error: RaftqError) -> bool:
    """Whether the members of a refused commit must be sent again, to learn their own outcomes."""
    return error.outcome == "not_applied" and isinstance(error, _CAUSED_BY_ONE)


class _CommitDeadline(RetryDeadline):
    """A retry deadline that also backs off after a refusal, stops if `can_move`, and applies rules 2 to 5."""

    __slots__ = ("_acked", "_backoff", "_members", "_requeue_us", "_sent_at", "_sent_bytes", "can_move", "refusal")

    def __init__(self, router: Router, seconds: float, members: _Members, acked: Iterable[BaseMessage]) -> None:
        super().__init__(router.outside, seconds, router.explain)
        self.can_move: Callable[[], bool] = lambda: False
        self.refusal: RaftqError | None = None
        """The error for which the next attempts are probes."""
        self._members = members
        self._acked = acked
        self._requeue_us: int | None = None
        """The time that rule 5 leaves for requeueing; None before the first refusal."""
        self._backoff = SendBackoff(router.outside, seconds)
        self._sent_at: int | None = None
        """When the current attempt sent its request; None until it does."""
        self._sent_bytes = 0

    @property
    def backoff_reason(self) -> WireError | None:
        return self._backoff.reason

    def begin_attempt(self, size: int) -> None:
        """Record that an attempt of `size` bytes is about to be sent.

        Raises: MemberLeftError; the last refusal, if the admission request has left too little time.
        """
        # `unknown` is set once an attempt may have been applied.
        if not self.unknown and not all(member.is_waiting for member in self._members):
            raise MemberLeftError
        now = self._outside.clock.monotonic()
        if self._backoff.reason is not None and self.until - now < self._backoff.needed_us:
            raise self._backoff.reason
        self._sent_at = now
        self._sent_bytes = size

    def _backoff_us(self, error: WireError) -> int:
        if self._sent_at is None:
            self._backoff.refused(error)
        else:
            self._backoff.body_refused(error, size=self._sent_bytes, sent_at=self._sent_at)
        self._sent_at = None
        left_us = self.until - self._outside.clock.monotonic()
        return self._backoff.pause_us(self._tries, error, left_us=left_us)

    def pause_us(self, error: WireError, *, repeatable: bool = True) -> int:
        if isinstance(error, RaftqError):
            must_split = bool(self._members) and may_be_one_members_fault(error)
            if must_split and not self.unknown:
                raise error
            is_invalid = must_split and isinstance(error, (InvalidArgument, MessageTooLarge))
            if self.unknown and self.refusal is None and (is_invalid or is_over_limit(error)):
                self.refusal = error
                return 0
        pause = super().pause_us(error, repeatable=repeatable)
        if not self.unknown and self.can_move():
            raise _GroupDiedError
        if isinstance(error, RaftqError) and is_over_limit(error) and not self.unknown:
            return self._pause_before_expiry(pause, error)
        return pause

    def _pause_before_expiry(self, pause_us: int, refusal: RaftqError) -> int:
        """Shorten the pause for rule 5. Raises: the refusal, if a delivery is about to expire."""
        now = self._outside.clock.monotonic()
        states = [message.source.state for message in self._acked]
        # A delivery can outlast its deadline after an outage. Only the group knows by how much.
        deadlines = [state.deadline_us for state in states if state is not None and state.deadline_us > now]
        if not deadlines:
            return pause_us
        expires_in_us = min(deadlines) - now
        if self._requeue_us is None:
            # With more, it would give up between a consumer's extensions of a short visibility timeout.
            self._requeue_us = min(_REQUEUE_US, expires_in_us // 4)
        left_us = expires_in_us - self._requeue_us
        if left_us <= 0:
            text = f"{refusal}. The transaction gave up before its deliveries expired"
            raise type(refusal)(
                text, outcome="not_applied", retry_after=refusal.retry_after, reason=refusal.reason
            ) from refusal
        return min(pause_us, left_us)


class TransactionCommit:
    """Collects acks, sends and conditions, and then applies them atomically within `seconds`."""

    def __init__(self, parts: ClientParts, seconds: float) -> None:
        self._router = parts.router
        self._sessions = parts.sessions
        self._settling = parts.settling
        self.seconds = seconds
        self.first: BaseMessage | None = None
        """The first message received or acknowledged. It determines the group."""
        self.received: dict[BaseMessage, None] = {}
        """The messages that the transaction received, and that are not yet settled."""
        self.acked: dict[BaseMessage, None] = {}
        self.buffer = TransactionBuffer(parts.router.outside, parts.times)
        self.locations = TransactionLocations(parts.router, seconds)

    def append(self, append: PreparedAppend) -> None:
        self.buffer.append(append)
        self.locations.add(append.queue.name, append.queue.id)

    def include(self, other: "TransactionCommit") -> None:
        """Add the contents of a member, after those added so far."""
        if self.first is None:
            self.first = other.first
        self.acked |= other.acked
        self.buffer.include(other.buffer)
        self.locations.include(other.locations)

    async def send_alone(self, waited_us: int) -> CommitResult:
        """Send an unshared commit. `waited_us` counts against the timeout. Raises: RaftqError."""
        return await self._send(waited_us, ())

    async def send_for(self, members: _Members) -> CommitResult:
        """Commit what the members have contributed. Raises: RaftqError, MemberLeftError.

        It has the timeout of the youngest, so that no member gives up early for another's sake. The
        others have joined at most `LINGER_SECONDS` before it.
        """
        waited_us = self._router.outside.clock.monotonic() - members[-1].began_us
        return await self._send(waited_us, members)

    async def _send(self, waited_us: int, members: _Members) -> CommitResult:
        deadline = _CommitDeadline(self._router, self.seconds, members, self.acked)
        deadline.postpone(-waited_us)
        if waited_us and not deadline.left():
            # An attempt without time for a response would only make the outcome unknown.
            raise deadline.final(None)
        try:
            return await self._commit_somewhere(deadline)
        except RaftqError as error:
            if deadline.unknown and not isinstance(error.__cause__, TransactionAborted):
                # An earlier attempt may have been applied, unless the group says that none was.
                error.outcome = "unknown"
            if isinstance(error, QueueNotFound):
                # The queue may have been recreated, so the next transaction looks it up.
                for queue in self.buffer.queues():
                    self._router.forget(queue)
            elif error.reason == "not_encrypted":
                await self.locations.refresh()  # So that the next transaction encrypts.
            raise

    async def _commit_somewhere(self, deadline: _CommitDeadline) -> CommitResult:
        """Choose the group, and commit there. Choose again after a move, or if the group dies.

        Only a transaction that just sends messages without a key can leave a dead group (one without a quorum).
        """
        while True:
            # Makes sure that the queues' known placements were valid at the same time.
            await self.locations.align()
            planned_with = self.locations.placements()
            self.buffer.follow_moves(self._router.latest)
            try:
                if self.first is None:
                    group = self.buffer.group(self._router.dead_groups)
                else:
                    group = self.locations.group_of(self.first)
                deadline.can_move = partial(self._can_leave, group, planned_with)
                return await self._commit_in(group, deadline)
            except _GroupDiedError:
                continue
            except Conflict as error:
                raise self.buffer.explain(error) from error
            except TransactionAborted as error:
                if not self.acked:
                    # A move has separated the chosen partitions, and the abort has fenced every attempt.
                    deadline.unknown, deadline.refusal = False, None
                    await self.locations.refresh()
                    if self.locations.placements() != planned_with:
                        continue
                elif len({each.partition for each in self.acked}) > 1:
                    await self.locations.refresh()
                self._check_not_separated(error)
                raise
            except CrossGroupTransaction as error:
                if deadline.unknown:
                    raise
                await self.locations.refresh()
                await self.locations.confirm()
                if self.locations.placements() == planned_with:
                    self._check_not_separated(error)
                    raise

    def _check_not_separated(self, error: RaftqError) -> None:
        """Check that no move has separated messages that one group delivered. Raises: TransactionAborted."""
        messages = self.received | self.acked
        if len(set(map(self.locations.group_of, messages))) > 1:
            raise TransactionAborted(
                "a move has put the partitions of this transaction's messages into different groups. "
                "Nothing of the transaction was applied: receive again and retry",
                failed=tuple(each.receipt for each in self.acked),
            ) from error

    def _can_leave(self, group: GroupId, planned_with: Placements) -> bool:
        if self.first is not None:
            return False
        dead = self._router.dead_groups
        if group in dead:  # It cannot relay to partitions that have left it.
            for queue in self.buffer.queues():
                self._router.suspect_move(queue, QUEUE_CACHE_US)
        has_moved = self.locations.placements() != planned_with
        return has_moved or (group in dead and not dead >= set(self.buffer.groups()))

    async def _commit_in(self, group: GroupId, deadline: _CommitDeadline) -> CommitResult:
        """Commit to partitions in `group`, through the session that received the messages."""
        # The offset ranges by target: the subscription, group and session that delivered them.
        runs = runs_of(self.acked) if self.acked else {}
        through = next((target.group for target in runs), group)
        if any(target.group != through for target in runs):
            raise await self._abort_split(group)
        acks = tuple(
            requests.SubscriptionAcks(target.queue_id, target.subscription, tuple(items))
            for target, items in runs.items()
        )
        acked_partition = next((message.partition for message in self.acked), None)
        batches, positions = self.buffer.batches(group, acked_partition)
        conditions = self.buffer.conditions(group)
        all_ranges = [(each.queue, *item) for each in acks for item in each.items]
        write = _write_of(batches)

        def make(header: CommandHeader) -> EncodedRequest:
            deadline.begin_attempt(write.size if write else 0)
            if any(target.session != header.session for target in runs):
                raise TransactionAborted(failed=tuple(all_ranges))
            request = requests.Commit(
                through,
                header.session,
                header.attachment,  # Identifies the session's current connection.
                header.number,
                header.wanted,  # The lowest number that still awaits its response.
                acks,
                tuple(batches),
                conditions,
            )
            if deadline.refusal is not None:
                request = _probe_for(request)
            return FrameKind.COMMIT, requests.encode_commit(request)

        session = self._sessions.of(through)
        queues = [named_id(target.queue, target.queue_id) for target in runs] + self.buffer.infos()
        while True:
            try:
                reply = await session.command(
                    make, _committed, deadline, None, write=write, is_commit=True, queues=queues
                )
                break
            except SessionExpired as error:
                if deadline.unknown:
                    raise
                if runs:
                    raise _aborted(runs, all_ranges, deadline.full) from error
                # The transaction acks nothing from the expired session, so a new one will do.
                await deadline.after(ConnectionFailed(str(error)))
            except Conflict:
                if (refusal := deadline.refusal) is None:
                    raise
                # The probe has shown that no attempt was applied, so the refusal counts like a first attempt's.
                deadline.refusal = None
                await deadline.after(refusal)
            except TransactionAborted as error:
                if not runs:
                    raise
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
            if self._router.ledger is not None:  # The file of acknowledged sends, for audits.
                self._router.ledger.record(data, published)
        return CommitResult(stored, positions, sent)

    async def _abort_split(self, group: GroupId) -> TransactionAborted:
        """Requeue the messages that were received before their partition moved to `group`."""
        earlier = [each for each in self.acked if each.source.target.group != group]
        withdraw_claims(earlier)
        await self.requeue(earlier, "", count=False)
        return TransactionAborted(
            "a partition moved between the deliveries of this transaction's messages. Nothing of "
            "the transaction was applied: receive again and retry",
            failed=tuple(each.receipt for each in earlier),
        )

    async def requeue(self, messages: Iterable[BaseMessage], reason: str, *, count: bool) -> None:
        """Nack messages. Errors are ignored: the delivery has ended, or its visibility timeout will."""
        record_losses(messages, "its transaction has requeued it")
        with suppress(RaftqError):
            await self._settling.nack(messages, delay=0.0, reason=reason, count=count, reject=False)


def _probe_for(request: requests.Commit) -> requests.Commit:
    """Turn a commit into a probe (rule 4).

    The probe names the same partitions, because after a move they decide which group has the response.
    """
    headers = list(map(read_header, request.batches))
    parts: list[Header | AppendCondition] = [*headers, *request.conditions]
    partitions = dict.fromkeys((part.queue, part.partition) for part in parts)
    impossible = tuple(
        AppendCondition(queue, partition, next_offset=OFFSET_MAX, versions=()) for queue, partition in partitions
    )
    # A node refuses a commit without acks and messages, so an empty message stands in for all of them.
    placeholders = () if request.acks else tuple(map(_placeholder_for, headers[:1]))
    return request._replace(batches=placeholders, conditions=impossible)


def _placeholder_for(batch: Header) -> bytes:
    return encode_one(
        b"",
        queue=batch.queue,
        partition=batch.partition,
        producer=batch.producer,
        epoch=batch.epoch,
        sequence=batch.sequence,
        time=batch.max_time,
    )


def _write_of(batches: Sequence[bytes]) -> PendingWrite | None:
    """Describe large batches, to ask the leader first whether it will accept them. The session adds the sender."""
    size = sum(map(len, batches))
    if size <= UNASKED_OVER_LIMIT_BYTES_MAX:
        return None
    headers = list(map(read_header, batches))
    planned = tuple(
        PlannedBatch(queue=each.queue, partition=each.partition, messages=each.count, body_bytes=each.body_bytes)
        for each in headers
    )
    return PendingWrite(headers[0].queue, headers[0].partition, sender=0, size=size, batches=planned)


def _committed(frame: Frame) -> requests.Committed:
    return requests.decode_committed(frame.body)


def _aborted(runs: RangesByTarget, stale: Sequence[object], full: QueueFull | None) -> TransactionAborted | QueueFull:
    """Build the error that lists the stale messages, or QueueFull if they expired waiting for space."""
    if full is not None:
        return QueueFull(f"{full}. The transaction's deliveries expired while it waited for space")
    targets = {(target.queue_id, *item[:2]): target for target, items in runs.items() for item in items}
    failed: list[DeliveryReceipt] = []
    for queue, *fields in cast("Sequence[Sequence[int]]", stale):
        item = requests.SettleItem._make(fields)
        failed += receipts_of(targets[QueueId(queue), item.partition, item.delivery], [item])
    return TransactionAborted(
        f"{stale_error(failed)}. Nothing of the transaction was applied: receive again and retry", failed=tuple(failed)
    )
