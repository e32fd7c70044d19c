"""Unix sockets between an application and the child process that runs its embedded node.

A private child is reached through inherited socket pairs, which have no name. A shared child listens
on the file `node.sock` in its data directory.

Rules

1. The process that locks the directory itself starts the shared child, which inherits the lock. So
   there is one child at a time, and a socket file found under the lock is stale.
2. Only its owner may connect to the socket file, or anyone if the owner is root, because an
   application may drop its privileges. A process trusts only its own user's child and root's.
3. On Linux the child also listens on an abstract socket, which serves where the file cannot be created.
"""

import asyncio
import errno
import fcntl
import os
import socket
import struct
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftq.base.env.process import after_fork, drop_inherited
from raftq.base.env.threads import close_descriptor
from raftq.errors import InvalidArgument

SOCKET_FILE: Final = "node.sock"
UNREACHABLE_SECONDS: Final = 10.0
"""How long a shared child may hold the lock without accepting connections."""

_PATH_BYTES_MAX: Final = 103
"""The longest socket address on macOS and the BSDs. Linux allows 107 bytes."""

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Coroutine[Any, Any, None]]

_private: set[int] = set()
"""Descriptors that must close when this process closes them, even if it has forked."""


def _drop_private() -> None:
    while _private:
        drop_inherited(_private.pop())


after_fork(_drop_private)


def _hide_from_forks(stack: ExitStack, descriptor: int) -> int:
    _private.add(descriptor)
    stack.callback(_private.discard, descriptor)
    return descriptor


class Inherited(NamedTuple):
    """The descriptors that a child inherits."""

    connection: int | None = None
    """A private child's first connection."""
    channel: int | None = None
    """Delivers a private child's later connections."""
    directory: int | None = None
    """A shared child's data directory, locked."""
    listener: int | None = None
    abstract_listener: int | None = None

    @property
    def descriptors(self) -> list[int]:
        return [each for each in self if each is not None]


Spawn = Callable[[Inherited], None]


class PrivateEndpoint:
    """Connects this process and its forks to a child that nobody else can reach."""

    def __init__(self) -> None:
        self._channel: socket.socket | None = None

    @contextmanager
    def attach(self, spawn: Spawn) -> Iterator[socket.socket]:
        """Start the child, and yield a connection that forks do not inherit."""
        with ExitStack() as stack:
            with ExitStack() as lent:
                connection, far_connection = socket.socketpair()
                self._channel, far_channel = socket.socketpair()
                stack.enter_context(self._channel)
                _hide_from_forks(stack, stack.enter_context(connection).fileno())
                for each in far_connection, far_channel:
                    _hide_from_forks(lent, lent.enter_context(each).fileno())
                spawn(Inherited(far_connection.fileno(), far_channel.fileno()))
            yield connection

    @contextmanager
    def connect(self, seconds: float) -> Iterator[socket.socket]:
        """Yield another connection to the child, with a timeout. Raises: OSError."""
        if self._channel is None:
            raise ConnectionRefusedError
        near, far = socket.socketpair()
        # `far` stays open here, because macOS may discard a socket that exists only in transit.
        with near, far, self._channel.dup() as channel:
            near.settimeout(seconds)
            channel.settimeout(seconds)
            socket.send_fds(channel, [b"c"], [far.fileno()])
            yield near


class SharedEndpoint:
    """Connects all processes that use the data directory `directory` to one child."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._path = directory / SOCKET_FILE
        self._unreachable_since: float | None = None
        self._abstract_name: str | None = None
        if sys.platform == "linux" and hasattr(socket, "SO_PEERCRED"):
            found = directory.stat()
            self._abstract_name = f"\0raftq-{found.st_dev}-{found.st_ino}"

    @contextmanager
    def attach(self, spawn: Spawn) -> Iterator[socket.socket]:
        """Yield a connection to the child, which is started if there is none.

        Raises:
            ConnectionError: The child is starting or exiting. Try again.
            InvalidArgument: The child cannot be used.
        """
        with ExitStack() as stack:
            with ExitStack() as lent:
                inherited = self._listen(lent)
                try:
                    connection = stack.enter_context(self.connect(UNREACHABLE_SECONDS))
                except (ConnectionError, TimeoutError, BlockingIOError) as error:
                    self._check_deadline()
                    raise ConnectionRefusedError from error
                self._unreachable_since = None
                connection.settimeout(None)
                if inherited is not None:
                    spawn(inherited)
            yield connection

    def _check_deadline(self) -> None:
        now = time.monotonic()
        self._unreachable_since = self._unreachable_since or now
        if now - self._unreachable_since > UNREACHABLE_SECONDS:
            raise InvalidArgument(
                f"data directory {self._directory} is locked, but no node accepts connections at "
                f"{self._path}; stop the processes that use the directory, and start them again"
            )

    def _listen(self, stack: ExitStack) -> Inherited | None:
        """Lock the directory and listen for a new child. Returns None if there is one already."""
        directory = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        stack.callback(close_descriptor, directory)
        _hide_from_forks(stack, directory)
        abstract = listener = None
        try:
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return None
        except OSError:  # Some network file systems lock only regular files.
            if self._abstract_name is None:
                raise
        if self._abstract_name is not None:
            try:
                abstract = _listener(stack, self._abstract_name)
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    return None
        try:
            self._path.unlink(missing_ok=True)
            with _short(self._path) as address:
                listener = _listener(stack, address)
        except OSError as error:
            if abstract is None:
                raise InvalidArgument(
                    f"cannot create the socket {self._path}: {error.strerror or error}; "
                    "a shared node needs a data directory on a local file system"
                ) from error
        return Inherited(directory=directory, listener=listener, abstract_listener=abstract)

    @contextmanager
    def connect(self, seconds: float) -> Iterator[socket.socket]:
        """Yield a connection to the child, with a timeout.

        Raises:
            OSError: No child accepts connections.
            InvalidArgument: The child is another user's.
        """
        with ExitStack() as stack:
            try:
                self._check_user(self._path.lstat().st_uid)
                with _short(self._path) as address:
                    connection = _connection(stack, address, seconds)
            except (OSError, InvalidArgument) as error:
                connection = self._connect_abstract(stack, seconds, error)
            yield connection

    def _connect_abstract(self, stack: ExitStack, seconds: float, file_error: Exception) -> socket.socket:
        if self._abstract_name is not None:
            with suppress(OSError):
                connection = _connection(stack, self._abstract_name, seconds)
                self._check_user(_peer_user(connection))
                return connection
        if isinstance(file_error, FileNotFoundError):
            raise ConnectionRefusedError from file_error
        raise file_error

    def _check_user(self, user: int) -> None:
        if user not in (0, os.geteuid()):
            raise InvalidArgument(f"{self._directory} is in use by another user")


def _listener(stack: ExitStack, address: str) -> int:
    listener = stack.enter_context(socket.socket(socket.AF_UNIX))
    _hide_from_forks(stack, listener.fileno())
    listener.bind(address)
    if not address.startswith("\0"):
        _restrict(Path(address))  # Nobody can connect before `listen`.
    listener.listen(socket.SOMAXCONN)
    return listener.fileno()


def _restrict(path: Path) -> None:
    if os.geteuid() != 0:
        path.chmod(0o600)
    elif path.parent.stat().st_uid == 0 and not path.parent.stat().st_mode & 0o022:
        path.chmod(0o666)  # In another user's directory, the name could be a link by now.


def _connection(stack: ExitStack, address: str, seconds: float) -> socket.socket:
    connection = stack.enter_context(socket.socket(socket.AF_UNIX))
    connection.settimeout(seconds)
    connection.connect(address)
    return connection


@contextmanager
def _short(path: Path) -> Iterator[str]:
    """Yield a name for `path` that fits a socket address, through a temporary link if necessary."""
    if len(os.fsencode(path)) <= _PATH_BYTES_MAX:
        yield str(path)
        return
    parent = tempfile.gettempdir()
    if len(os.fsencode(parent)) > _PATH_BYTES_MAX // 2:
        parent = "/tmp"  # noqa: S108 - the directory in it is private.
    with tempfile.TemporaryDirectory(prefix="raftq-", dir=parent) as private:
        link = Path(private, "data")
        link.symlink_to(path.parent)
        yield str(link / path.name)


def _peer_user(connection: socket.socket) -> int:
    """The user at the other end of a Unix socket. An abstract one has no file permissions."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    return int(struct.unpack("iII", credentials)[1])


def network_namespace() -> int | None:
    """Identifies this process's loopback interface. None where there is only one, or if unknown."""
    try:
        return Path("/proc/self/ns/net").stat().st_ino
    except OSError:
        return None


class ChildEndpoint:
    """The child's side: calls `handler` for each connection that is allowed."""

    def __init__(self, inherited: Inherited, handler: Handler) -> None:
        self._inherited = inherited
        self._handler = handler
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        inherited = self._inherited
        if inherited.connection is not None:
            self._adopt(inherited.connection)
        if inherited.channel is not None:
            channel = socket.socket(fileno=inherited.channel)
            asyncio.get_running_loop().add_reader(channel, self._receive, channel)
        for descriptor, handler in (
            (inherited.listener, self._handler),
            (inherited.abstract_listener, self._check_peer),
        ):
            if descriptor is not None:
                listener = socket.socket(fileno=descriptor)
                self._servers.append(await asyncio.start_unix_server(handler, sock=listener))

    def _receive(self, channel: socket.socket) -> None:
        data, descriptors, _, _ = socket.recv_fds(channel, 1, 1)
        for descriptor in descriptors:
            self._adopt(descriptor)
        if not data:
            asyncio.get_running_loop().remove_reader(channel)
            channel.close()

    def _adopt(self, descriptor: int) -> None:
        async def serve() -> None:
            connection = socket.socket(fileno=descriptor)
            await self._handler(*await asyncio.open_unix_connection(sock=connection))

        task = asyncio.create_task(serve())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _check_peer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if os.geteuid() in (0, _peer_user(writer.get_extra_info("socket"))):
            await self._handler(reader, writer)
        else:
            writer.close()

    def is_from_owner(self, writer: asyncio.StreamWriter) -> bool:
        """Whether a connection's user could change the data directory anyway. Rule 2 admits others too."""
        inherited = self._inherited
        if os.geteuid() != 0 or inherited.channel is not None:
            return True
        if not hasattr(socket, "SO_PEERCRED"):
            return False
        owner = 0 if inherited.directory is None else os.fstat(inherited.directory).st_uid
        return _peer_user(writer.get_extra_info("socket")) in (0, owner)

    def remove_socket_file(self) -> None:
        """Delete `node.sock`. Call this just before the process exits, while it still holds the lock."""
        if self._inherited.listener is not None:
            with suppress(OSError):
                os.unlink(SOCKET_FILE, dir_fd=self._inherited.directory)
