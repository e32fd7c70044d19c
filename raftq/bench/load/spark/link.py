"""The connection between the driver and one generator on an executor.

1. Each frame is signed with a key that Spark sends with the task, and is unpickled only if the signature
   fits. Frames are not encrypted, and hold no credentials.
2. The generator asks for the driver's time several times a second, so silence means that a side is gone.
"""

import asyncio
import hmac
import pickle
import struct
from collections.abc import Callable
from itertools import count
from typing import Any, Final, Literal, NamedTuple

from raftq.errors import ConnectionFailed, RaftqError

SILENCE_SECONDS: Final = 30.0
_HEADER: Final = struct.Struct("!Q32s")
"""The length of the pickle, and the signature of that length."""
_SIGNATURE_BYTES: Final = 32


class Hello(NamedTuple):
    """A generator's first frame."""

    number: int
    host: str


class TimeRequest(NamedTuple):
    """A generator asks for the driver's time."""

    asked: float
    clock_error: float


class TimeResponse(NamedTuple):
    """The driver's time, with the generator's time of asking."""

    asked: float
    driver_time: float


class SignedStream:
    """Sends and receives objects. `role` names this side, so that no frame is valid in both directions."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        key: bytes,
        role: Literal["driver", "generator"],
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._key = key
        other = "generator" if role == "driver" else "driver"
        self._sent_labels = (f"{role} {number}:".encode() for number in count())
        self._received_labels = (f"{other} {number}:".encode() for number in count())

    def _sign(self, label: bytes, content: bytes) -> bytes:
        return hmac.digest(self._key, label + content, "sha256")

    def _check(self, content: bytes, signature: bytes) -> None:
        if not hmac.compare_digest(self._sign(next(self._received_labels), content), signature):
            raise ConnectionFailed("it sent a frame with a wrong signature")

    def write(self, message: object) -> None:
        """Send without waiting. A closed connection shows in `read`."""
        pickled = pickle.dumps(message)
        header = _HEADER.pack(len(pickled), self._sign(next(self._sent_labels), b"%d" % len(pickled)))
        if not self._writer.is_closing():
            self._writer.write(header + self._sign(next(self._sent_labels), pickled) + pickled)

    async def read(self) -> Any:
        """Return the next object. Raises: ConnectionFailed if the other side is gone, silent or without the key."""
        try:
            async with asyncio.timeout(SILENCE_SECONDS):
                length, signature = _HEADER.unpack(await self._reader.readexactly(_HEADER.size))
                self._check(b"%d" % length, signature)
                signature = await self._reader.readexactly(_SIGNATURE_BYTES)
                pickled = await self._reader.readexactly(length)
        except ConnectionFailed:
            raise
        except TimeoutError:
            raise ConnectionFailed(f"it was silent for {SILENCE_SECONDS:g} seconds") from None
        except (EOFError, OSError) as error:
            raise ConnectionFailed("its connection has closed") from error
        self._check(pickled, signature)
        return pickle.loads(pickled)  # noqa: S301 - the signature shows that it is our own.

    def close(self) -> None:
        self._writer.close()


class Link:
    """A `Channel` over a stream that also carries the exchanges about time."""

    def __init__(self, stream: SignedStream) -> None:
        self._stream = stream
        self._inbox: asyncio.Queue[Any] = asyncio.Queue()

    async def listen(self, on_time: Callable[[Any], None]) -> None:
        """Read until the connection fails, and give the exchanges about time to `on_time` at once."""
        while True:
            message = await self._stream.read()
            if isinstance(message, (TimeRequest, TimeResponse)):
                on_time(message)
            else:
                self._inbox.put_nowait(message)

    def fail(self, error: RaftqError) -> None:
        """Make `receive` raise this, after the messages that have arrived."""
        self._inbox.put_nowait(_Failure(error))

    async def send(self, message: object) -> None:
        self._stream.write(message)

    async def receive(self) -> Any:
        message = await self._inbox.get()
        if isinstance(message, _Failure):
            self._inbox.put_nowait(message)
            raise message.error
        return message


class _Failure(NamedTuple):
    error: RaftqError
