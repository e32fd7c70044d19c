"""What a worker needs of a queue's consumer."""

from collections.abc import Callable, Sequence
from typing import Protocol, Unpack

from raftq.client.consuming.scheduler import Scheduler
from raftq.client.message import BaseMessage, Nack
from raftq.client.transport.queue_info import QueueInfo


class PolledConsumer(Protocol):
    """A `Consumer`, which documents these methods, or a `PolledParts` for a federated queue."""

    info: QueueInfo

    @property
    def prefetch(self) -> int: ...

    @prefetch.setter
    def prefetch(self, prefetch: int | None) -> None: ...

    def join(self, scheduler: Scheduler, changed: Callable[[], None]) -> None: ...

    async def open(self) -> object: ...

    def review(self) -> None: ...

    async def current_info(self) -> QueueInfo | None: ...

    def is_unsettled(self, message: BaseMessage) -> bool: ...

    async def start_suspect(self, suspect: BaseMessage) -> bool: ...

    async def finish_suspect(self, suspect: BaseMessage) -> None: ...

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None: ...

    async def settle_nack(self, messages: Sequence[BaseMessage], **how: Unpack[Nack]) -> None: ...

    async def close(self) -> None: ...
