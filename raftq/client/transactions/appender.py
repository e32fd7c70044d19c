"""Commits a client's appends. Concurrent ones to a partition share a commit (`base/sharing.py`).

Rules:

1. Conditions refer to the state before the commit. So an append does not join others that write or
   expect a key that it expects, and one with an expected offset joins none.
2. No append fails for another's sake. After a conflict, those whose conditions were met are sent again.
   After a refusal that one of them may have caused, each is sent by itself.
"""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.base.sharing import RequestCoalescer, Resend, SharedCall
from raftq.client.producing.outgoing import BATCH_BYTES
from raftq.client.producing.receipts import Receipts
from raftq.client.transactions.append import PreparedAppend
from raftq.client.transactions.commit import ClientParts, MemberLeftError, TransactionCommit, may_be_one_members_fault
from raftq.client.transactions.stored import CommitResult
from raftq.errors import Conflict, InvalidArgument, RaftqError


class _AppendCall(NamedTuple):
    append: PreparedAppend
    seconds: float


_Members = Sequence[SharedCall[_AppendCall, CommitResult]]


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

    async def send_together(self, members: _Members) -> Resend | None:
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
    """Coalesces and commits the appends of one client."""

    def __init__(self, parts: ClientParts) -> None:
        self._sharing = RequestCoalescer(_AppendSender(parts), parts.router.outside.clock)

    async def append(self, append: PreparedAppend, seconds: float) -> Receipts:
        if not append.bodies:
            raise InvalidArgument("an append needs at least one message")
        batching_group = (append.queue.id, append.partition, seconds)
        stored = await self._sharing.call(batching_group, _AppendCall(append, seconds))
        return stored.receipts()


def _merged(members: _Members) -> PreparedAppend:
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
