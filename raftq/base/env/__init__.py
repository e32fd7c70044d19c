"""The environment of a node or client, as four interfaces: clock, disk, network and randomness.

Nodes and clients use only these, so the same code runs on real hardware and in the deterministic
simulator (`raftq.sim`). The modules here are the real implementations:

    clock, entropy, boot          time, randomness and the machine's boot id
    ambient                       the clocks and randomness of the calling process, for the task layer
    machine                       the kernel, and the file system of the data directory
    disk, aio, disk_threads       the data directory, and background syncs by Linux AIO or threads
    lookups                       whether files exist, without hiding I/O errors
    syncing                       a blocking sync of a file or directory, by path
    spool                         a reader's overflow into a temporary file
    secret_files                  files with passwords, tokens, keys and certificates
    descriptors, owner            the open-file limit; ownership of files that root creates
    network, streams, tls/        TCP, writes to a connection, and TLS over any network
    lent_socket                   a connection's socket, borrowed by a thread other than the loop's
    resolver                      host names, and their last addresses while DNS is down
    loop, offload                 the event loop, and CPU-bound work off it
    child_sockets                 Unix sockets to a node in a child process
    process, signals, stdio       forks, exit, SIGHUP and the standard streams
    service_manager, freezes      readiness and heartbeats for systemd; what counts as frozen
    log_buffer, service_output    output that a stalled log collector cannot block
    threads, reloading            real threads under gevent; surviving a gunicorn reload
    pauses, container             the times in which a process did not run; its memory limit

Rules

1. All calls and callbacks run on one event-loop thread, except the work of `Disk.in_background`.
   Callers may use asyncio's `call_soon`, `call_later`, `create_future`, `create_task` and `timeout`,
   but none of its I/O.
2. Paths are relative to the data directory and use "/".
3. `write` returns once the data is in the page cache. The data is durable only when a later `sync`
   of *the same file* has completed. A new name is durable only after `sync_directory`.
4. Never retry a failed sync: its data may be lost even if later syncs succeed. The caller must stop
   using the replica.
5. Connections deliver bytes to an `asyncio.BufferedProtocol`. Write with `raftq.base.env.streams`,
   which silently drops writes to a broken connection.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol, runtime_checkable

from raftq.base.ids import Micros

if TYPE_CHECKING:
    import asyncio  # Slow to import, and `raftq --help` needs only `stdio`.

Buffer = bytes | bytearray | memoryview


class Clock(Protocol):
    """A monotonic clock and a wall clock, in microseconds. The wall clock may go backwards."""

    def monotonic(self) -> Micros: ...

    def wall(self) -> Micros: ...


class Entropy(Protocol):
    """Randomness for identities and jitter. Never use it for secrets."""

    def below(self, bound: int) -> int:
        """A uniform integer in [0, bound)."""
        ...

    def bits(self, count: int) -> int:
        """A uniform integer of `count` bits, never 0, which ids reserve for "none"."""
        ...


class File(Protocol):
    """One open file."""

    @property
    def path(self) -> str: ...

    def write(self, position: int, vectors: Sequence[Buffer]) -> None:
        """Write the vectors at `position`, all of them, into the page cache.

        Raises: OSError (ENOSPC when the disk is full; a part may have been written).
        """
        ...

    def sync(self, done: Callable[[OSError | None], None]) -> None:
        """Make what was written to this file durable; `done` is called later, on the loop.

        At most one sync may be outstanding per file.
        """
        ...

    def sync_now(self) -> None:
        """Sync and block until done. For recovery, before a node serves requests.

        Never call it while a `sync` is outstanding: the kernel may report an error to only one of
        them.
        """
        ...

    def drop_cache(self, stop: int) -> None:
        """Advise the kernel to free the cached pages before `stop`, which have been synced. It cannot fail."""
        ...

    def read(self, position: int, length: int) -> bytes:
        """Up to `length` bytes; fewer at the end of the file.

        Raises: OSError.
        """
        ...

    def size(self) -> int: ...

    def close(self) -> None: ...


class NotOpenedError(OSError):
    """A file or directory could not be opened. Unlike a failed sync, that has lost nothing, and may be retried."""


class Disk(Protocol):
    """One data directory."""

    def open(self, path: str, *, create: bool = False) -> File:
        """Open for reading and writing; with `create` the file must not exist yet.

        Raises: FileNotFoundError, FileExistsError, OSError.
        """
        ...

    def prepare(self, path: str, size: int, done: Callable[[OSError | None], None], *, written: bool) -> None:
        """Create and sync a file of `size` zero bytes in the background, then call `done`.

        With `written`, its blocks are written and not just reserved. That costs `size` extra bytes
        of I/O, and makes later fdatasyncs of appends cheap, because no extent needs converting.
        """
        ...

    def names(self, directory: str) -> list[str]:
        """The sorted names in a directory; empty if it does not exist."""
        ...

    def make_directory(self, path: str) -> None:
        """Durably create a directory and its parents, unless they exist."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename atomically; durable after `sync_directory`.

        To rename a directory, its entries must be durable and `new` must not exist.
        """
        ...

    def remove(self, path: str) -> None: ...

    def discard(self, path: str) -> None:
        """Remove a large file: its name at once, its blocks in the background."""
        ...

    def after_discards(self, done: Callable[[OSError | None], None]) -> None:
        """Call `done`, perhaps at once, when the blocks of all files that were discarded so far are freed."""
        ...

    def sync_directory(self, path: str) -> None:
        """Make a directory's names durable. It blocks, so a node that is serving uses `in_background`."""
        ...

    def in_background(self, work: Callable[[], object], done: Callable[[OSError | None], None]) -> None:
        """Run `work`, which blocks on this disk, off the event loop. `done` is called later, on the loop.

        `work` may not call `sync`, `prepare` or `discard`, or change what the loop is using.
        """
        ...

    def try_write(self, done: Callable[[OSError | None], None]) -> None:
        """Create, sync and delete a small file off the event loop. `done` is called later, on the loop.

        At most one may be outstanding. If it hangs, it delays neither other work nor `unlock`.
        """
        ...

    def free_bytes(self) -> int: ...

    def lock(self) -> None:
        """Lock the data directory for this process.

        Raises: InvalidArgument, which names the process that holds the lock.
        """
        ...

    def unlock(self) -> None: ...


class Transport(Protocol):
    """The sending half of a connection (asyncio's transports fit)."""

    def write(self, data: Buffer) -> None: ...

    def writelines(self, list_of_data: Sequence[Buffer]) -> None: ...

    def get_write_buffer_size(self) -> int: ...

    def close(self) -> None: ...

    def abort(self) -> None: ...

    def is_closing(self) -> bool: ...

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...

    def get_extra_info(self, name: str, default: object = None) -> object: ...


class Listener(Protocol):
    """A listening port."""

    @property
    def address(self) -> tuple[str, int]:
        """The bound address, with the actual port if 0 was requested."""
        ...

    def close(self) -> None: ...


ProtocolFactory = Callable[[], "asyncio.BufferedProtocol"]


class Network(Protocol):
    """Streams of bytes between addresses."""

    async def connect(self, host: str, port: int, factory: ProtocolFactory) -> None:
        """Connect. On return, `connection_made` has run on the protocol from `factory()`.

        Raises: OSError.
        """
        ...

    async def listen(self, host: str, port: int, factory: ProtocolFactory) -> Listener:
        """Accept connections from now on.

        Raises: OSError if the address is in use or not local.
        """
        ...


@runtime_checkable
class NameCache(Protocol):
    """A `Network` that dials the last addresses of a host name while DNS is down."""

    def remember(self, host: str, port: int) -> None:
        """Look up the name in the background, for a later `connect`."""
        ...


class ThreadTimes(NamedTuple):
    """For how long a thread has run, and has been ready to run but waited for a core."""

    running_us: int
    waiting_us: int


class ProcessInfo(Protocol):
    """What a process tells operators about itself. No decision depends on it."""

    def host(self) -> str: ...

    def pid(self) -> int: ...

    def program(self) -> str:
        """The name of its script or package; empty if it has none."""
        ...

    def next_serial(self) -> int:
        """A number that tells one of its clients from the others, or 0 if it does not number them."""
        ...

    def resident_bytes(self) -> int: ...

    def thread_times(self) -> ThreadTimes: ...


class FileSystem(NamedTuple):
    """Where a data directory is stored, such as "ext4". A reboot erases a volatile one."""

    name: str
    is_volatile: bool


class MachineInfo(Protocol):
    """What a node tells `raftq cluster check` about its machine. None is unknown. No decision depends on it."""

    @property
    def kernel(self) -> str | None:
        """The same for all processes and containers on one running kernel, and for no others."""
        ...

    @property
    def is_kernel_masked(self) -> bool:
        """Whether `kernel` stands only for this container, so that others on the kernel have other values."""
        ...

    @property
    def file_system(self) -> FileSystem | None: ...


@dataclass(frozen=True, slots=True)
class Environment:
    """The clock, disk, network, randomness and boot id from which a node is built."""

    clock: Clock
    disk: Disk
    network: Network
    entropy: Entropy
    boot: int
    """Identifies the machine's boot. While it is unchanged, writes to the page cache have survived.
    """
    peer_network: Network | None = None
    """For connections between nodes, if they are secured differently from those of clients."""
    process: ProcessInfo | None = None
    machine: MachineInfo | None = None
