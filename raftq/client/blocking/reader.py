"""The blocking reader, which `Client.reader` returns. It wraps a `Reader` on the client's thread."""

from contextlib import suppress
from types import TracebackType
from typing import Self

from raftq.client.blocking.bridge import Bridge
from raftq.client.blocking.message import BlockingMessage, next_message
from raftq.client.blocking.wrappers import BlockingBlock, blocking, documented_by
from raftq.client.consuming.reader import Reader
from raftq.errors import ConnectionFailed, InvalidArgument


class BlockingReader(BlockingBlock[Reader[BlockingMessage]]):
    """The blocking form of `Reader`: `for message in client.reader("orders")`."""

    def __init__(self, bridge: Bridge, inner: Reader[BlockingMessage]) -> None:
        super().__init__(bridge, inner)
        if inner.starts_latest:
            self.__enter__()

    @property
    @documented_by(Reader.next_offset)
    def next_offset(self) -> int | None:
        return self._inner.next_offset

    @property
    @documented_by(Reader.positions)
    def positions(self) -> dict[int, int]:
        return self._inner.positions

    def __iter__(self) -> Self:
        self._bridge.call(self._inner.__aiter__)
        return self

    def __next__(self) -> BlockingMessage:
        bridge = self._bridge
        ready = self._inner.take_ready() if bridge.is_running and not bridge.abandoned else None
        return ready or next_message(bridge, self._inner)

    @documented_by(Reader.close)
    def close(self) -> None:
        with suppress(ConnectionFailed, InvalidArgument):  # The client is closed.
            self._bridge.run(self._inner.close())

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    commit = blocking(Reader.commit)
