"""Commits a client's appends. Concurrent ones to a partition share a transaction (`sharing.py`).

Rules:

1. Conditions refer to the state before the transaction. So an append does not join others that write or
   expect a key that it expects, and one with an expected offset joins none.
2. No append fails for another's sake. After a conflict, those whose conditions held are sent again.
   After a refusal that one of them may have caused, each is sent by itself.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from raftq.client.producing.outgoing import BATCH_BYTES
from raftq.client.producing.receipts import Receipts
from raftq.client.sharing import Member, Resend, Sharing
from raftq.client.transactions.append import Append
from raftq.client.transactions.transaction import Transaction
from raftq.env import Clock
from raftq.errors import Conflict, InvalidArgument, MessageTooLarge, QueueFull, Throttled
from raftq.ids import Offset

_CAUSED_BY_ONE: Final = (InvalidArgument, MessageTooLarge, QueueFull, Throttled)

_Begin = Callable[[], Transaction[Any]]


class _Call(NamedTuple):
    append: Append
    begin: _Begin
    """The appender does not keep it, because that would make a reference cycle with the client."""


_Members = Sequence[Member[_Call, Receipts]]


class _Room:
    __slots__ = ("keys", "size")

    def __init__(self) -> None:
        self.keys: set[bytes | None] = set()
        self.size = 0

    def take(self, call: _Call) -> bool:
        append = call.append
        if self.size >= BATCH_BYTES or append.expected_offset is not None:
            return False
        if not self.keys.isdisjoint(append.expected_versions):
            return False
        self.keys.update(append.keys, append.expected_versions)
        self.size += sum(map(len, append.bodies))
        return True


class _Appends:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    def new_room(self) -> _Room:
        return _Room()

    async def send_alone(self, call: _Call, waited_us: int) -> Receipts:
        return await call.begin().commit_append(call.append, waited_us)

    async def send_together(self, members: _Members) -> Resend | None:
        transaction = members[0].item.begin()
        waited_us = self._clock.monotonic() - members[0].began_us
        try:
            receipts = await transaction.commit_append(_merged(members), waited_us, _CAUSED_BY_ONE)
        except Conflict as conflict:
            for member in members:
                own = member.item.append.conflict(conflict.next_offset, conflict.versions)
                if own is not None:
                    member.fail(own)
            return Resend.TOGETHER
        except _CAUSED_BY_ONE as error:
            if error.outcome != "not_applied":
                raise
            return Resend.ALONE
        _resolve(members, receipts)
        return None


class Appender:
    """The appends of one client."""

    def __init__(self, clock: Clock) -> None:
        self._sharing = Sharing(_Appends(clock), clock)

    async def append(self, append: Append, begin: _Begin) -> Receipts:
        if not append.bodies:
            raise InvalidArgument("an append needs at least one message")
        return await self._sharing.call((append.queue.id, append.partition), _Call(append, begin))


def _merged(members: _Members) -> Append:
    first = members[0].item.append
    versions: dict[bytes, int | None] = {}
    merged = Append(first.queue, first.partition, [], [], [], None, versions)
    for member in members:
        append = member.item.append
        merged.bodies.extend(append.bodies)
        merged.keys.extend(append.keys)
        merged.headers.extend(append.headers)
        versions.update(append.expected_versions)
    return merged


def _resolve(members: _Members, receipts: Receipts) -> None:
    first = receipts.batches[0]
    offset = first.base_offset
    for member in members:
        count = len(member.item.append.bodies)
        published = first._replace(base_offset=offset, count=count)
        member.succeed(Receipts([published], None, receipts.sent_batches))
        offset = Offset(offset + count)
