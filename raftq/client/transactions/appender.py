"""Commits a client's appends. Concurrent ones share a transaction, as concurrent sends share a batch.

Rules:

1. An append commits at once if no other is in progress. Otherwise it shares a transaction with those for
   its partition that begin while the previous one is in flight, waiting at most `_LINGER_SECONDS`.
2. Conditions refer to the state before the transaction. So an append does not join others that write or
   expect a key that it expects, and one with an expected offset joins none.
3. No append fails for another's sake. After a conflict, those whose conditions held are sent again.
   After a refusal that one of them may have caused, each is sent by itself.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from copy import copy
from typing import Any, Final

from raftq.client.producing.outgoing import BATCH_BYTES
from raftq.client.producing.receipts import Receipts
from raftq.client.transactions.append import Append
from raftq.client.transactions.transaction import Transaction
from raftq.env import Clock
from raftq.errors import Conflict, InvalidArgument, MessageTooLarge, QueueFull, Throttled
from raftq.ids import Offset
from raftq.wire.requests import Published

_SHARED_MAX: Final = 256
_LINGER_SECONDS: Final = 0.05
_CAUSED_BY_ONE: Final = (InvalidArgument, MessageTooLarge, QueueFull, Throttled)

_Begin = Callable[[], Transaction[Any]]
_Member = tuple[Append, asyncio.Future[Receipts]]


class _Shared:
    """The appends of one transaction."""

    __slots__ = ("keys", "members", "size")

    def __init__(self) -> None:
        self.members: list[_Member] = []
        self.keys: set[bytes | None] = set()
        self.size = 0

    def takes(self, append: Append) -> bool:
        has_room = self.size < BATCH_BYTES and len(self.members) < _SHARED_MAX
        return has_room and self.keys.isdisjoint(append.expected_versions)

    def add(self, append: Append) -> asyncio.Future[Receipts]:
        future = asyncio.get_running_loop().create_future()
        self.members.append((append, future))
        self.keys.update(append.keys, append.expected_versions)
        self.size += sum(map(len, append.bodies))
        return future


class Appender:
    """It keeps no `begin`, which would make a reference cycle with the client."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._in_progress = 0
        self._open: dict[tuple[int, int], _Shared] = {}
        self._latest: dict[tuple[int, int], asyncio.Task[None]] = {}
        """For each partition, the last shared transaction, while it is in flight."""
        self._tasks: set[asyncio.Task[None]] = set()

    async def append(self, append: Append, begin: _Begin) -> Receipts:
        if not append.bodies:
            raise InvalidArgument("an append needs at least one message")
        self._in_progress += 1
        try:
            if self._in_progress == 1 or append.expected_offset is not None:
                return await begin().commit_append(append)
            key = (append.queue.id, append.partition)
            shared = self._open.get(key)
            if shared is None or not shared.takes(append):
                shared = self._open[key] = _Shared()
                self._start(self._commit_shared(key, shared, begin))
            return await shared.add(append)
        finally:
            self._in_progress -= 1

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _commit_shared(self, key: tuple[int, int], shared: _Shared, begin: _Begin) -> None:
        since, task = self._clock.monotonic(), asyncio.current_task()
        assert task is not None
        try:
            if key in self._latest and self._open.get(key) is shared:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_LINGER_SECONDS):
                        await asyncio.shield(self._latest[key])
        finally:
            if self._open.get(key) is shared:
                del self._open[key]
        self._latest[key] = task
        try:
            await self._commit(shared.members, begin, since)
        finally:
            if self._latest.get(key) is task:
                del self._latest[key]

    async def _commit(self, members: list[_Member], begin: _Begin, since: int) -> None:
        while members := [each for each in members if not each[1].done()]:
            no_retry = _CAUSED_BY_ONE if len(members) > 1 else ()
            spent_us = self._clock.monotonic() - since
            try:
                receipts = await begin().commit_append(_merged(members), spent_us, no_retry)
            except Exception as error:
                if isinstance(error, no_retry) and error.outcome == "not_applied":
                    for member in members:
                        self._start(self._commit([member], begin, since))
                    return
                _fail(members, error)
            else:
                _resolve(members, receipts)
                return


def _merged(members: list[_Member]) -> Append:
    first, versions = members[0][0], dict[bytes, int | None]()
    merged = Append(first.queue, first.partition, [], [], [], None, versions)
    for append, _ in members:
        merged.bodies.extend(append.bodies)
        merged.keys.extend(append.keys)
        merged.headers.extend(append.headers)
        versions.update(append.expected_versions)
    return merged


def _resolve(members: list[_Member], receipts: Receipts) -> None:
    first = receipts.batches[0]
    group, partition, offset = first[:3]
    rest = first[4:]
    for append, future in members:
        count = len(append.bodies)
        if not future.done():
            published = Published(group, partition, offset, count, *rest)
            future.set_result(Receipts([published], None, receipts.sent_batches))
        offset = Offset(offset + count)


def _fail(members: list[_Member], error: Exception) -> None:
    """A conflict fails only those whose own conditions do not hold."""
    for append, future in members:
        own = (
            append.conflict(error.next_offset, error.versions)
            if isinstance(error, Conflict)
            else copy(error)
        )
        if own is not None and not future.done():
            future.set_exception(own)
