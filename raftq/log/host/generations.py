"""The generation of a data directory: a counter by which peers recognize an outdated copy of it (`copy_guard.py`).

The generation rises at every start and, while the logs are written, at most every 100 ms. Counting starts would not
do: a copy that restarts often enough would overtake its original. A node announces its generation on its links, and
its peers store the announcements. A directory's *history* has the last generation of each recent *run*, oldest first.
A run is one process, with a random id.

Invariant: a generation is announced only after it is synced, so a crash never makes a directory
look like an old copy of itself. Nothing waits for that sync, and an idle node writes nothing.

The file `generations` has this directory's history, and the last generation that each peer announced.
It is updated in place, so that no write waits for a directory sync. By byte position:

    4096 i, i < 4  this directory's history: checksum u64 | runs u64 | (run u64, number u64) ...
    16384 + 64 i   one peer: checksum u64 | incarnation u64 | recoveries u64 | run u64 | number u64

Little-endian; a checksum is the xxh3_64 of the rest of its record. Damaged records are ignored. A
history is written twice, against corruption, and never over the previous one, against torn writes.
"""

import errno
from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from itertools import chain, count
from struct import Struct
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.env import Disk, File
from raftq.base.wire import cbor
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.handshake import RUNS_MAX, DirectoryGeneration, decode_generation
from raftq.log.host.transport.links import Links

History = tuple[DirectoryGeneration, ...]

EMPTY: Final[History] = ()

PATH: Final = "generations"

_HISTORY_POSITIONS: Final = (0, 4096, 8192, 12288)
_HISTORY: Final = Struct(f"<{1 + 2 * RUNS_MAX}Q")
_PEERS_POSITION: Final = 16384
_PEER_BYTES: Final = 64
_PEER: Final = Struct("<4Q")
_CHECKSUM: Final = Struct("<Q")

ANNOUNCEMENT: Final = "generation"
"""The value of the field `do` in the BOOTSTRAP frame that announces a generation."""

PAUSE_SECONDS: Final = 0.1
"""The minimum time between two syncs of the file."""


def advanced_history(history: History, run: int) -> History:
    """The history after the next generation, which belongs to `run`."""
    number = history[-1].number + 1 if history else 1
    earlier = history[:-1] if history and history[-1].run == run else history
    return (*earlier, DirectoryGeneration(run, number))[-RUNS_MAX:]


def history_includes(history: History, seen: DirectoryGeneration | None) -> bool:
    """Whether the directory has everything that it had when a peer saw it at `seen`."""
    if seen is None:
        return True
    for each in history:
        if each.run == seen.run:
            return each.number >= seen.number
    # The peer was away for more runs than a history holds.
    return len(history) == RUNS_MAX and seen.number < history[0].number


class _Peer(NamedTuple):
    slot: int
    recoveries: int
    """How often the cluster had been recovered from quorum loss. A recovery invalidates the record."""
    generation: DirectoryGeneration


class GenerationStore:
    """The `generations` file, which is read once and created at the first write. Methods raise OSError."""

    def __init__(self, disk: Disk) -> None:
        self.history = EMPTY
        self._disk = disk
        self._file: File | None = None
        self._is_named = False
        self._peers: dict[int, _Peer] = {}
        if PATH in disk.names(""):
            self._file = disk.open(PATH)
            self._load(self._file.read(0, self._file.size()))

    def _load(self, data: bytes) -> None:
        for position in _HISTORY_POSITIONS:
            if values := _decode(_HISTORY, data, position):
                pairs = zip(values[1::2], values[2::2], strict=True)
                history = tuple(DirectoryGeneration(*pair) for pair in pairs)[: values[0]]
                if history and (not self.history or history[-1].number > self.history[-1].number):
                    self.history = history
        for slot, position in enumerate(range(_PEERS_POSITION, len(data), _PEER_BYTES)):
            if values := _decode(_PEER, data, position):
                self._peers[values[0]] = _Peer(slot, values[1], DirectoryGeneration(*values[2:]))

    def seen(self, incarnation: int, recoveries: int) -> DirectoryGeneration | None:
        """The last generation that a peer's data directory announced."""
        peer = self._peers.get(incarnation)
        return peer.generation if peer and peer.recoveries == recoveries else None

    def write_history(self, history: History) -> None:
        padding = (0,) * (2 * (RUNS_MAX - len(history)))
        record = _encode(_HISTORY, (len(history), *chain(*history), *padding))
        for position in _HISTORY_POSITIONS[history[-1].number % 2 :: 2]:
            self._open().write(position, (record,))
        self.history = history

    def write_seen(
        self, incarnation: int, recoveries: int, generation: DirectoryGeneration, members: Collection[int]
    ) -> None:
        """Record a peer's generation, in memory even if the write fails.

        `members` are the incarnations (data directory ids) whose records must not be overwritten.
        """
        if incarnation in self._peers:
            slot = self._peers[incarnation].slot
        else:
            self._peers = {key: peer for key, peer in self._peers.items() if key in members}
            taken = {peer.slot for peer in self._peers.values()}
            slot = next(each for each in count() if each not in taken)
        self._peers[incarnation] = _Peer(slot, recoveries, generation)
        record = _encode(_PEER, (incarnation, recoveries, *generation))
        self._open().write(_PEERS_POSITION + slot * _PEER_BYTES, (record,))

    def _open(self) -> File:
        if self._file is None:
            self._file = self._disk.open(PATH, create=True)
        if not self._is_named:
            self._disk.sync_directory("")  # Also after a crash that followed the creation.
            self._is_named = True
        return self._file

    def sync(self, done: Callable[[OSError | None], None]) -> None:
        """Start a sync of the file. Only one may be in flight."""
        self._open().sync(done)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


def _encode(layout: Struct, values: Sequence[int]) -> bytes:
    body = layout.pack(*values)
    return _CHECKSUM.pack(xxh3_64_intdigest(body)) + body


def _decode(layout: Struct, data: bytes, position: int) -> tuple[int, ...]:
    """Return the values of a record, or () if it is missing or damaged."""
    start = position + _CHECKSUM.size
    body = data[start : start + layout.size]
    if len(body) < layout.size or data[position:start] != _CHECKSUM.pack(xxh3_64_intdigest(body)):
        return ()
    return layout.unpack(body)


class GenerationTracker:
    """Writes, syncs and announces generations.

    `run` is this process's random id. `failed` is called when the disk fails.
    """

    def __init__(
        self,
        store: GenerationStore,
        links: Links,
        loop: AbstractEventLoop,
        *,
        run: int,
        failed: Callable[[OSError], None],
    ) -> None:
        self._store = store
        self._links = links
        self._loop = loop
        self._run = run
        self._failed = failed
        self._durable: DirectoryGeneration | None = None
        self._is_outdated = True
        """The node has started or written since the last generation."""
        self._is_unsynced = False
        self._is_busy = True
        self._timer: TimerHandle | None = None
        self._is_stopped = False

    def start(self) -> None:
        """Record that this process has started. Call it only after the peers have been probed."""
        self._resume()

    def stop(self) -> None:
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
        self._store.close()

    def wrote(self) -> None:
        """Note that a log got an entry, a term or a vote."""
        self._is_outdated = True
        if not self._is_busy:
            self._resume()

    def link_up(self, node: str) -> None:
        if self._durable is not None:
            fields = {"do": ANNOUNCEMENT, "generation": list(self._durable)}
            self._links.link(node).send(FrameKind.BOOTSTRAP, cbor.encode(fields))

    def received(self, node: str, fields: dict[str, Any]) -> None:
        """Store a peer's announcement. Raises: ProtocolError."""
        generation, identity = decode_generation(fields["generation"]), self._links.identity
        self._links.link(node).run = generation.run
        member = identity.member(node)
        if member is None or identity.state != "active":
            return
        known = self._store.seen(member.incarnation, len(identity.former))
        if known is not None and known.run == generation.run and known >= generation:
            return
        members = [each.incarnation for each in identity.members]
        with suppress(OSError):  # A disk that has failed also fails the next sync.
            self._store.write_seen(member.incarnation, len(identity.former), generation, members)
        self._is_unsynced = True
        if not self._is_busy:
            self._resume()

    def _resume(self) -> None:
        identity = self._links.identity
        is_due = self._is_outdated or self._is_unsynced
        self._is_busy = is_due and identity.state == "active"
        if self._is_stopped or not self._is_busy:
            return
        try:
            if self._is_outdated:
                self._store.write_history(advanced_history(self._store.history, self._run))
            self._is_outdated = self._is_unsynced = False
            self._store.sync(self._synced)
        except OSError as error:
            self._synced(error)

    def _synced(self, error: OSError | None) -> None:
        if self._is_stopped:
            return
        if error is not None and error.errno not in {errno.ENOSPC, errno.EDQUOT}:
            self._failed(error)
            return
        self._timer = self._loop.call_later(PAUSE_SECONDS, self._resume)
        if error is not None:
            self._is_outdated = True
        elif self._durable != self._store.history[-1]:
            self._durable = self._store.history[-1]
            for node in self._links.up():
                self.link_up(node)
