"""Reads and writes the file `generations`, whose counters expose an outdated copy of a data directory.

A generation is a counter that rises as a node starts and writes, paired with the id of the process (`run`).
The file has this directory's recent generations (`history.py`) and the last one that each peer announced.
It is updated in place, so that no write waits for a directory sync. By byte position:

    4096 i, i < 4  this directory's history: checksum u64 | runs u64 | (run u64, number u64) ...
    16384 + 64 i   one peer: checksum u64 | incarnation u64 | recoveries u64 | run u64 | number u64

Little-endian; a checksum is the xxh3_64 of the rest of its record. Damaged records are ignored. A
history is written twice, against corruption, and never over the previous one, against torn writes.
"""

from collections.abc import Callable, Collection, Sequence
from itertools import chain, count
from struct import Struct
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.env import Disk, File
from raftq.base.wire.handshake import RUNS_MAX, DirectoryGeneration
from raftq.log.host.copies.history import EMPTY, History

PATH: Final = "generations"

_HISTORY_POSITIONS: Final = (0, 4096, 8192, 12288)
_HISTORY: Final = Struct(f"<{1 + 2 * RUNS_MAX}Q")
_PEERS_POSITION: Final = 16384
_PEER_BYTES: Final = 64
_PEER: Final = Struct("<4Q")
_CHECKSUM: Final = Struct("<Q")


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
