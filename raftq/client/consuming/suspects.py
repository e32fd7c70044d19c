"""Makes sure that a crash counts against the message that caused it.

A suspect is a message whose earlier consumer crashed or hung (see `raftq.queue.state.suspects`).

1. The group commits a START for a suspect before the application gets it.
2. The ack of a suspect is committed before the application gets the next message.
3. A suspect marked ISOLATE is handled alone. An application that acknowledges in batches would never
   get there, so the wait for the other messages is bounded.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, Generic

from raftq.client.consuming.acks import Acks
from raftq.client.consuming.settle import Settling, runs_of
from raftq.client.message import AnyMessage, BaseMessage
from raftq.client.transport.connection import ATTEMPT_SECONDS
from raftq.errors import RaftqError
from raftq.ids import GroupId
from raftq.tasks import cancel_all
from raftq.wire.requests import ISOLATE, START

_REQUEST_SECONDS: Final = ATTEMPT_SECONDS
"""An unreachable group delays the messages of other groups for this long."""


def must_run_alone(message: BaseMessage) -> bool:
    return message.source.suspicion >= ISOLATE


class SuspectGate(Generic[AnyMessage]):
    """Decides when the next message may reach the application.

    `wake` is called when `admit` may succeed again, and `refused` when a START failed.
    """

    def __init__(
        self,
        settling: Settling,
        acks: Acks,
        wake: Callable[[], None],
        refused: Callable[[AnyMessage], None],
    ) -> None:
        self.isolation_seconds: float | None = None
        """The bound of rule 3; None for an application that settles every message by itself."""
        self.isolate_after: int | None = 0
        """Rule 3 applies only after this many deliveries. With None, no message is a suspect."""
        self.started: AnyMessage | None = None
        """Its START is committed, so it must be next."""
        self._settling = settling
        self._acks = acks
        self._wake = wake
        self._refused = refused
        self._task: asyncio.Task[None] | None = None
        self._unflushed: GroupId | None = None
        self._is_isolating = False
        self._timer: asyncio.TimerHandle | None = None
        self._has_given_up = False

    @property
    def is_idle(self) -> bool:
        """Whether ordinary messages may bypass `admit`."""
        return not (self._task or self.started or self._is_isolating) and self._unflushed is None

    def review(self, messages: Sequence[AnyMessage]) -> None:
        """Apply `isolate_after` to messages that were just fetched."""
        if self.isolate_after == 0:
            return
        for source in {message.source for message in messages}:
            if self.isolate_after is None:
                source.suspicion = 0
            elif source.delivery_count <= self.isolate_after:
                source.suspicion = min(source.suspicion, ISOLATE - 1)

    def admit(self, message: AnyMessage, *, handling: int) -> bool:
        """Whether the application, which holds `handling` messages, gets this one now."""
        if self._task is not None:
            return False
        source = message.source
        started, self.started = self.started, None
        if started is message:
            self._unflushed = source.target.group
            self._is_isolating = source.suspicion >= ISOLATE
            return True
        loop = asyncio.get_running_loop()
        if not handling:
            self._end_isolation()
        elif (self._is_isolating or source.suspicion >= ISOLATE) and not self._has_given_up:
            if self._timer is None and self.isolation_seconds is not None:
                self._timer = loop.call_later(self.isolation_seconds, self._give_up)
            return False
        self._is_isolating = False
        if source.suspicion or self._unflushed is not None:
            self._task = loop.create_task(self._prepare(message))
        return self._task is None

    async def _prepare(self, message: AnyMessage) -> None:
        seconds = self._settling.allow(_REQUEST_SECONDS)
        try:
            if self._unflushed is not None:
                with suppress(RaftqError, TimeoutError):
                    async with asyncio.timeout(seconds):
                        await self._acks.settle_group(self._unflushed)
                self._unflushed = None
            if message.source.suspicion:
                await self._settling.settle(runs_of([message]), START, seconds=seconds)
                self.started = message
        except RaftqError:
            self._refused(message)
        finally:
            self._task = None
            self._wake()

    def _give_up(self) -> None:
        self._has_given_up = True
        self._wake()

    def _end_isolation(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._has_given_up = False

    async def close(self) -> None:
        self._end_isolation()
        if self._task is not None:
            await cancel_all([self._task])
        self._task = self.started = None
