"""Lets another thread borrow the socket of an event loop's connection, while the loop leaves it alone.

The blocking client uses this to send and wait on the caller's own thread, which saves two thread switches.
"""

import _socket
import os
import select
import ssl
from contextlib import suppress
from typing import Any, Final, NamedTuple, Self

from raftq.base.env import Transport
from raftq.base.env.threads import close_descriptor, unpatched

CIPHER: Final = "raftq_cipher"
"""The name under which a TLS transport's `get_extra_info` gives its `Cipher`."""

_READ_BYTES: Final = 16 * 1024
_HUNG_UP: Final[int] = getattr(select, "POLLRDHUP", 0)
"""Only Linux tells of a closed connection before its last bytes are read."""


class Cipher(NamedTuple):
    """The state of an established TLS connection."""

    tls: ssl.SSLObject
    incoming: ssl.MemoryBIO
    outgoing: ssl.MemoryBIO

    def encrypt(self, data: bytes) -> bytes:
        rest = memoryview(data)
        while rest:
            rest = rest[self.tls.write(rest) :]
        return self.outgoing.read()

    def decrypt(self, data: bytes) -> bytes:
        """Return the content of the records that `data` completes. Raises: OSError."""
        self.incoming.write(data)
        plain = b""
        with suppress(ssl.SSLWantReadError):
            while self.incoming.pending or self.tls.pending():
                record = self.tls.read(_READ_BYTES)
                if not record:
                    break  # The other side is closing, which the end of the TCP stream will show.
                plain += record
        return plain


class _WakeupPipe:
    """A pipe that ends a wait. It closes with its last reference, so never while a thread waits on it."""

    def __init__(self) -> None:
        self.ends: tuple[int, ...] = ()
        self.ends = os.pipe()

    def close(self) -> None:
        ends, self.ends = self.ends, ()
        for end in ends:
            close_descriptor(end)

    def __del__(self) -> None:
        with suppress(ImportError, TypeError):  # The interpreter is ending.
            self.close()


def _raise_if_foreign(error: OSError) -> None:
    """Re-raise an OSError without an errno. It came from a signal handler, not from the socket."""
    if error.errno is None:
        raise error


class LentSocket:
    """A borrowed connection's socket. Only `wait` blocks, for one thread at a time.

    It has a descriptor of its own, because the loop may close and reuse the other.
    """

    def __init__(self, descriptor: int, cipher: Cipher | None) -> None:
        self._cipher = cipher
        self._bell = _WakeupPipe()
        # gevent leaves `_socket` alone, and its own sockets belong to one thread.
        self._socket = _socket.socket(fileno=os.dup(descriptor))
        self._socket.setblocking(False)
        new_poll = unpatched("select", "poll")
        self._readable = new_poll()
        self._readable.register(self._socket, select.POLLIN)
        self._readable.register(self._bell.ends[0], select.POLLIN)
        self._hung_up = new_poll()
        self._hung_up.register(self._socket, _HUNG_UP)

    @classmethod
    def of(cls, transport: Transport) -> Self | None:
        """Borrow a transport's socket.

        Return None if the transport is simulated or has bytes to write, or if the system lacks what is needed.
        """
        real: Any = transport.get_extra_info("socket")
        if real is None or transport.is_closing() or transport.get_write_buffer_size():
            return None
        cipher: Any = transport.get_extra_info(CIPHER)
        if not hasattr(select, "poll") or (cipher is None and transport.get_extra_info("ssl_object")):
            return None
        try:
            return cls(real.fileno(), cipher)
        except OSError:
            return None

    def write(self, data: bytes) -> bool:
        """Write `data`, and return whether all of it was written. Otherwise the connection is unusable."""
        try:
            if self._cipher is not None:
                data = self._cipher.encrypt(data)
            return self._socket.send(data) == len(data)
        except OSError as error:
            _raise_if_foreign(error)
            return False

    def read(self) -> bytes | None:
        """Return what has arrived, which may be nothing, or None if the connection is unusable."""
        try:
            data = self._socket.recv(_READ_BYTES)
            if not data:
                return None
            return data if self._cipher is None else self._cipher.decrypt(data)
        except BlockingIOError:
            return b""
        except OSError as error:
            _raise_if_foreign(error)
            return None

    def wait(self, seconds: float) -> bool:
        """Block until there is something to read or `close` is called. False if the time ends first."""
        return bool(self._readable.poll(seconds * 1_000))

    def has_hung_up(self) -> bool:
        """Whether the other side is known to have closed the connection."""
        return bool(self._hung_up.poll(0))

    def sever(self) -> None:
        """End the connection, so that a thread that is still using it can write nothing more."""
        with suppress(OSError):
            self._socket.shutdown(_socket.SHUT_RDWR)

    def close(self) -> None:
        """Wake the thread that waits. The connection stays open."""
        os.write(self._bell.ends[1], b"\0")
        self._socket.close()

    def drop_after_fork(self) -> None:
        """In a forked child: close its descriptors, and wake nobody in the parent.

        It cannot wait for a finalizer. A daemon closes what it has inherited, and the numbers then belong to its files.
        """
        self._socket.close()
        self._bell.close()
