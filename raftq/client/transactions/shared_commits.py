"""Commits a client's transactions and appends. Concurrent ones share a commit (`base/coalescing.py`).

The transactions in a shared commit are its members. The nodes see one larger transaction. It is applied only
if each member would have been, in their order.

Rules:

1. Members use exactly the same partitions, in the same ways. The cluster keeps the partitions that a commit
   uses in one Raft group, so a mixed commit would needlessly keep them from being rebalanced. It would
   also let one member's permissions, quotas and partition moves decide for the others.
2. Two members never acknowledge the same message. Both would succeed with one ack.
3. Conditions refer to the state before the commit. So a transaction does not join others that write a key
   that it expects, and one with an expected offset joins none.
4. A refusal fails no member. Those that it names, or else all, are sent by themselves, and get their own
   results. Only a failure that has nothing to do with the contents, such as an outage, is common to all.

Concurrent appends share a commit if they go to one partition. `Appender` has their rules.
"""

from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

from raftq.base.coalescing import RequestCoalescer, Resend, SharedCall
from raftq.base.limits import MAX_TRANSACTION_BATCHES
from raftq.client.message import BaseMessage
from raftq.client.producing.outgoing import BATCH_BYTES
from raftq.client.producing.receipts import Receipts
from raftq.client.transactions.append import PreparedAppend
from raftq.client.transactions.commit import (
    ClientParts,
    CommitResult,
    MemberLeftError,
    TransactionCommit,
    may_be_one_members_fault,
)
from raftq.errors import Conflict, InvalidArgument, RaftqError, TransactionAborted

_PARTS_MAX: Final = MAX_TRANSACTION_BATCHES
"""Bounds the sum of sends, acks and expected versions. Of a commit's limits, that on batches is the lowest."""

_TransactionMembers = Sequence[SharedCall[TransactionCommit, CommitResult]]


def _batching_group_of(commit: TransactionCommit) -> Hashable:
    """Return a key that is equal for transactions that may share a commit (rule 1).

    A message's target includes its session.
    """
    first = commit.first
    decides_group = None if first is None else (first.source.target, first.partition)
    acked = [(message.source.target, message.partition) for message in commit.acked]
    decides_partition = acked[0] if acked else None  # For the messages without a key.
    destinations = commit.buffer.destinations()
    return commit.seconds, decides_group, decides_partition, frozenset(acked), destinations


class _CommitCapacity:
    __slots__ = ("_acked", "_parts", "_size", "_written_keys")

    def __init__(self) -> None:
        self._acked: set[BaseMessage] = set()
        self._written_keys: set[bytes | None] = set()
        self._parts = 0
        self._size = 0

    def take(self, commit: TransactionCommit) -> bool:
        buffer = commit.buffer
        parts = self._parts + len(buffer) + len(commit.acked)
        for append in buffer.conditional:
            if append.expected_offset is not None:
                return False
            if not self._written_keys.isdisjoint(append.expected_versions):
                return False
            parts += len(append.expected_versions)
        size = self._size + buffer.size()
        if parts > _PARTS_MAX or size > BATCH_BYTES or not self._acked.isdisjoint(commit.acked):
            return False
        self._acked.update(commit.acked)
        if buffer.conditional:  # In one batching group, either all have conditions or none.
            self._written_keys.update(buffer.keys())
        self._parts = parts
        self._size = size
        return True


class _CommitSender:
    def __init__(self, parts: ClientParts) -> None:
        self._parts = parts

    def new_capacity(self) -> _CommitCapacity:
        return _CommitCapacity()

    async def send_alone(self, commit: TransactionCommit, waited_us: int) -> CommitResult:
        return await commit.send_alone(waited_us)

    async def send_together(self, members: _TransactionMembers) -> Resend | None:
        shared = TransactionCommit(self._parts, members[0].item.seconds)
        for member in members:
            shared.include(member.item)
        counts = [len(member.item.buffer) for member in members]
        try:
            stored = await shared.send_for(members)
        except MemberLeftError:
            return Resend.TOGETHER
        except RaftqError as error:
            if not may_be_one_members_fault(error):
                raise
            return _after_refusal(members, error)
        for member, part in zip(members, stored.split(counts), strict=True):
            member.succeed(part)
        return None


def _after_refusal(members: _TransactionMembers, error: RaftqError) -> Resend:
    """Decide how to resend. An abort names the stale receipts, so the members without one can go on sharing."""
    stale = set(error.failed) if isinstance(error, TransactionAborted) else set()
    for member in members:
        if any(message.receipt in stale for message in member.item.acked):
            member.send_alone()
    is_smaller = not all(member.is_waiting for member in members)
    return Resend.TOGETHER if is_smaller else Resend.ALONE


class Committer:
    """Coalesces and commits the transactions of one client."""

    def __init__(self, parts: ClientParts) -> None:
        self._sharing = RequestCoalescer(_CommitSender(parts), parts.router.outside.clock)

    async def commit(self, commit: TransactionCommit) -> CommitResult:
        """Apply a transaction, in a shared commit if possible. Raises: RaftqError."""
        return await self._sharing.call(_batching_group_of(commit), commit)


class _AppendCall(NamedTuple):
    append: PreparedAppend
    seconds: float


_AppendMembers = Sequence[SharedCall[_AppendCall, CommitResult]]


class _AppendCapacity:
    __slots__ = ("keys", "size")

    def __init__(self) -> None:
        self.keys: set[bytes | None] = set()
        self.size = 0

    def take(self, call: _AppendCall) -> bool:
        append = call.append
        size = self.size + append.size()
        if size > BATCH_BYTES or append.expected_offset is not None:
            return False
        if not self.keys.isdisjoint(append.expected_versions):
            return False
        self.keys.update(append.keys, append.expected_versions)
        self.size = size
        return True


class _AppendSender:
    def __init__(self, parts: ClientParts) -> None:
        self._parts = parts

    def new_capacity(self) -> _AppendCapacity:
        return _AppendCapacity()

    async def send_alone(self, call: _AppendCall, waited_us: int) -> CommitResult:
        commit = TransactionCommit(self._parts, call.seconds)
        commit.append(call.append)
        return await commit.send_alone(waited_us)

    async def send_together(self, members: _AppendMembers) -> Resend | None:
        commit = TransactionCommit(self._parts, members[0].item.seconds)
        commit.append(_merged(members))
        try:
            stored = await commit.send_for(members)
        except MemberLeftError:
            return Resend.TOGETHER
        except Conflict as conflict:
            for member in members:
                own = member.item.append.conflict(conflict.next_offset, conflict.versions)
                if own is not None:
                    member.fail(own)
            return Resend.TOGETHER
        except RaftqError as error:
            if not may_be_one_members_fault(error):
                raise
            return Resend.ALONE
        counts = [len(member.item.append.bodies) for member in members]
        for member, part in zip(members, stored.split(counts), strict=True):
            member.succeed(part)
        return None


class Appender:
    """Coalesces and commits the appends of one client.

    Rules:

    1. Conditions refer to the state before the commit. So an append does not join others that write or
       expect a key that it expects, and one with an expected offset joins none.
    2. No append fails for another's sake. After a conflict, those whose conditions were met are sent again.
       After a refusal that one of them may have caused, each is sent by itself.
    """

    def __init__(self, parts: ClientParts) -> None:
        self._sharing = RequestCoalescer(_AppendSender(parts), parts.router.outside.clock)

    async def append(self, append: PreparedAppend, seconds: float) -> Receipts:
        if not append.bodies:
            raise InvalidArgument("an append needs at least one message")
        batching_group = (append.queue.id, append.partition, seconds)
        stored = await self._sharing.call(batching_group, _AppendCall(append, seconds))
        return stored.receipts()


def _merged(members: _AppendMembers) -> PreparedAppend:
    """Merge the appends into one, with one condition, so that a conflict reports the versions of them all."""
    first = members[0].item.append
    versions: dict[bytes, int | None] = {}
    merged = PreparedAppend(first.queue, first.partition, [], [], [], None, versions)
    for member in members:
        append = member.item.append
        merged.bodies.extend(append.bodies)
        merged.keys.extend(append.keys)
        merged.headers.extend(append.headers)
        versions.update(append.expected_versions)
    return merged
