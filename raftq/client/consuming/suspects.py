"""Makes sure that a consumer's crash counts against the message that caused it, and not against its neighbors.

A *suspect* is a message that was in flight when an earlier consumer crashed or hung, so it may be a poison
message (see `raftq.broker.queue.state.in_flight`).

1. The Raft group commits a START command for a suspect before the application gets it. That records which
   message was running if the consumer crashes again.
2. The ack of a suspect is committed before its handler gets the next message.

A suspect whose `suspicion` has reached ISOLATE must be handled alone, and `scheduler.py` decides when.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, Generic

from raftq.base.task_groups import cancel_all
from raftq.base.wire.requests import ISOLATE, START
from raftq.client.consuming.consumer_acks import AckBuffer
from raftq.client.consuming.settle import Settling, runs_of
from raftq.client.message import AnyMessage, BaseMessage
from raftq.client.transport.connection import ATTEMPT_SECONDS
from raftq.errors import RaftqError

_REQUEST_SECONDS: Final = ATTEMPT_SECONDS
"""An unreachable group delays the messages of other groups for this long."""


class SuspectGate(Generic[AnyMessage]):
    """Sends the requests of both rules. A worker calls `start` and `finish`, and an iterator `admit`.

    `wake` is called when `admit` may succeed again, and `refused` when a START failed.
    """

    def __init__(
        self, settling: Settling, acks: AckBuffer, wake: Callable[[], None], refused: Callable[[BaseMessage], None]
    ) -> None:
        self.isolate_after: int | None = 0
        """A suspect is handled alone only after this many deliveries. With None, none is a suspect."""
        self._settling = settling
        self._acks = acks
        self._wake = wake
        self._refused = refused
        self._task: asyncio.Task[None] | None = None
        self._started: AnyMessage | None = None
        self._unfinished: AnyMessage | None = None

    @property
    def is_idle(self) -> bool:
        """Whether ordinary messages may bypass `admit`."""
        return not (self._task or self._unfinished)

    def review(self, messages: Sequence[AnyMessage]) -> None:
        """Apply `isolate_after` to messages that were just fetched."""
        if self.isolate_after == 0:
            return
        for source in {message.source for message in messages}:
            if self.isolate_after is None:
                source.suspicion = 0
            elif source.delivery_count <= self.isolate_after:
                source.suspicion = min(source.suspicion, ISOLATE - 1)

    async def start(self, suspect: BaseMessage) -> bool:
        """Commit the suspect's START (rule 1). Return False if its delivery has ended, or its group is down."""
        seconds = self._settling.allow(_REQUEST_SECONDS)
        try:
            await self._settling.settle(runs_of([suspect]), START, seconds=seconds)
        except RaftqError:
            self._refused(suspect)
            return False
        return True

    async def finish(self, suspect: BaseMessage) -> None:
        """Wait until the suspect's ack is committed (rule 2)."""
        with suppress(RaftqError, TimeoutError):
            async with asyncio.timeout(self._settling.allow(_REQUEST_SECONDS)):
                await self._acks.settle_group(suspect.source.target.group)

    def admit(self, message: AnyMessage) -> bool:
        """Return whether the application gets this message now. If not, start the requests that it needs."""
        if self._task is None and self._started is message:
            self._started, self._unfinished = None, message
            return True
        if self._task is None and (message.source.suspicion or self._unfinished):
            self._task = asyncio.create_task(self._prepare(message))
        return self._task is None

    async def _prepare(self, message: AnyMessage) -> None:
        try:
            if self._unfinished:
                await self.finish(self._unfinished)
                self._unfinished = None
            if message.source.suspicion and await self.start(message):
                self._started = message
        finally:
            self._task = None
            self._wake()

    async def close(self) -> None:
        if self._task is not None:
            await cancel_all([self._task])
        self._task = self._started = self._unfinished = None
