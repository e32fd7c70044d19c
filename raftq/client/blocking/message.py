"""Defines the blocking client's messages, whose ack, nack and extend block, and iterates over them."""

from collections.abc import Sequence
from contextlib import nullcontext
from contextvars import ContextVar
from typing import Final, Protocol, Self

from raftq.base.text.parsing import Duration
from raftq.client import tracing
from raftq.client.blocking.bridge import Bridge, BridgedSettler
from raftq.client.blocking.wrappers import documented_by
from raftq.client.message import BaseMessage, Message, NackOptions


class Settlement:
    """Records whether the application acked or rejected a message itself, as a worker's middleware may.

    As a context manager, it notes the calls of the message's `ack` and `nack` that the block makes.
    """

    __slots__ = ("_token", "is_acked", "is_rejected", "message")

    def __init__(self, message: BaseMessage) -> None:
        self.message = message
        self.is_acked = False
        self.is_rejected = False

    def __enter__(self) -> Self:
        self._token = _watched.set(self)
        return self

    def __exit__(self, *_error: object) -> None:
        _watched.reset(self._token)


_watched: Final = ContextVar[Settlement | None]("raftq_settlement", default=None)


def note_acked(message: BaseMessage) -> None:
    if (settlement := _watched.get()) is not None and settlement.message is message:
        settlement.is_acked = True


class BlockingMessage(BaseMessage):
    """A message from a blocking `Client`. Its fields are those of `Message`."""

    @property
    def is_lost(self) -> bool:
        """Whether another consumer may have the message by now; see `Message.is_lost`.

        Blocking code cannot be cancelled, so check this between the steps of long work.
        """
        state = self.source.state
        return state is not None and bool(state.loss(self.offset))

    @documented_by(Message.ack)
    def ack(self) -> None:
        own = self.source.settler
        assert isinstance(own, BridgedSettler)
        if tracing.is_enabled:
            with tracing.settle_span("ack", self):
                own.bridge.run(own.settle_ack([self]))
        elif not (own.bridge.is_running and own.settler.ack_nowait(self)):
            own.bridge.run(own.settle_ack([self]))
        note_acked(self)

    @documented_by(Message.nack)
    def nack(self, *, delay: Duration = 0.0, reason: str = "", count: bool = True, reject: bool = False) -> None:
        own = self.source.settler
        assert isinstance(own, BridgedSettler)
        work = own.settle_nack([self], delay=delay, reason=reason, count=count, reject=reject)
        with tracing.settle_span("nack", self) if tracing.is_enabled else nullcontext():
            own.bridge.run(work)
        if (settlement := _watched.get()) is not None and settlement.message is self:
            settlement.is_rejected = reject

    @documented_by(Message.extend)
    def extend(self, seconds: Duration) -> None:
        own = self.source.settler
        assert isinstance(own, BridgedSettler)
        own.bridge.run(own.settle_extend([self], seconds))


async def nack_async(message: BaseMessage, how: NackOptions) -> None:
    """Nack a blocking message from any event loop, without blocking it."""
    own = message.source.settler
    assert isinstance(own, BridgedSettler)
    with tracing.settle_span("nack", message) if tracing.is_enabled else nullcontext():
        await own.bridge.run_async(own.settle_nack([message], **how))


class MessageSource(Protocol):
    """A consumer or a reader."""

    async def __anext__(self) -> BlockingMessage: ...
    def put_back(self, message: BlockingMessage) -> None: ...


def next_message(bridge: Bridge, source: MessageSource) -> BlockingMessage:
    """Wait for the next message. An interrupted call skips none. Raises StopIteration at the end."""

    async def step() -> BlockingMessage | None:
        try:
            return await source.__anext__()
        except StopAsyncIteration:
            return None

    def put_back(missed: BlockingMessage | None) -> None:
        if missed is not None:
            source.put_back(missed)

    message = bridge.run(step(), put_back)
    if message is None:
        raise StopIteration
    return message


async def requeue_missed(messages: Sequence[BaseMessage]) -> None:
    """Requeue what an interrupted `receive` got, without counting a failure."""
    for settler in dict.fromkeys(message.source.settler for message in messages):
        own = [message for message in messages if message.source.settler is settler]
        await settler.settle_nack(own, delay=0.0, reason="", count=False, reject=False)
