"""One replica's state machine snapshots: writing, loading, sending to peers and installing.

     0      4   5       8           16          24            32             48
     +------+---+-------+-----------+-----------+-------------+--------------+
     |"rqsn"|ver| zeros | index     | term      | log_time    | chain        |
     |      |u8 | 3 B   | u64       | u64       | i64 us      | 16 bytes     |
     +------+---+-------+-----------+-----------+-------------+--------------+
  48 | members_bytes u32 | zeros u32 | membership | checksum u64              |
     +------------------------------------------------------------------------+
     | body: slices, each u32 length | bytes; then u32 0xffffffff             |
     |       | u64 xxh3_64 of all body bytes before it                        |
     +------------------------------------------------------------------------+

The header's checksum is seeded with the replica's incarnation and the index. The body is valid
on every replica and has its own checksum; it is sent to peers in chunks of any size.

A snapshot is written under a temporary name, synced and renamed, and then the directory is synced.
An invalid file under a final name is therefore corrupted, and the older snapshot and the log after
it are used instead. The store keeps the newest two, any that is being sent to a peer (`pin`), and a
few older ones for replaying history (`OldSnapshots`). Those are spread over time and entries, and audits start a
replay from them. They do not delay compaction: one is dropped once the log after it is incomplete.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from struct import Struct
from typing import Final

from xxhash import xxh3_64, xxh3_64_intdigest

from raftq.base.env import Disk, File, NotOpenedError
from raftq.base.ids import Index, Micros, Term
from raftq.base.limits import FORMAT_VERSION, KIB, MIB
from raftq.errors import Corrupted
from raftq.log.raft.entry import Buffer
from raftq.log.raft.membership import decode, encode
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage.listings import FileListings
from raftq.log.storage.segment import CHECKSUM, ReadableFile, seed_of
from raftq.log.storage.small_file import TEMPORARY

OLD_SNAPSHOTS: Final = 24
"""About one an hour if acknowledged messages are kept for a day, which bounds a replay's length."""

OLD_SNAPSHOTS_BYTES: Final = 64 * MIB
"""Their total size in one group. A large state machine keeps fewer, or none."""

KEPT: Final = 2
"""Two, so that the older one can replace a corrupted newer one."""

WRITE_BYTES: Final = 256 * KIB
"""Small slices are buffered up to this size, and written together."""

SYNC_BYTES: Final = 8 * MIB
"""A large snapshot is synced in parts, because one long sync would delay those of the logs."""

_MAGIC: Final = b"rqsn"
_HEADER: Final = Struct("<4sB3xQQq16sII")
_LENGTH: Final = Struct("<I")
_END: Final = 0xFFFF_FFFF
_END_BYTES: Final = _LENGTH.size + CHECKSUM.size
_PREFIX: Final = "snapshot-"


class OldSnapshots:
    """The retention policy for one log's old snapshots."""

    def __init__(self) -> None:
        self.sizes: dict[Index, int] = {}
        """The size in bytes of each stored snapshot."""
        self.useful_from = Index(0)
        """The log after any older snapshot is incomplete."""

    def superfluous(self, old: Sequence[SnapshotMeta], newest: Sequence[SnapshotMeta]) -> list[SnapshotMeta]:
        """Which of the `old` snapshots to remove. `newest` follow them; both are ascending.

        The snapshot whose neighbors are closest is removed first. Both time and entries count, so
        that a burst keeps some. The oldest is removed last: it sets how far back history reaches.
        """
        gone = [each for each in old if each.index < self.useful_from]
        kept = list(old[len(gone) :])
        while len(kept) > OLD_SNAPSHOTS or self._size(kept) > OLD_SNAPSHOTS_BYTES:
            times = _gaps([each.log_time for each in (*kept, newest[0])])
            entries = _gaps([each.index for each in (*kept, newest[0])])
            least = min(times, key=lambda at: max(times[at], entries[at]), default=0)
            gone.append(kept.pop(least))
        return gone

    def _size(self, snapshots: Sequence[SnapshotMeta]) -> int:
        return sum(self.sizes[each.index] for each in snapshots)


def _gaps(points: Sequence[int]) -> dict[int, float]:
    """The share of the whole range that the removal of each inner point would leave empty."""
    whole = max(points[-1] - points[0], 1)
    return {at: (points[at + 1] - points[at - 1]) / whole for at in range(1, len(points) - 1)}


assert _HEADER.size == 56


def snapshot_name(index: Index) -> str:
    return f"{_PREFIX}{index:020d}"


def index_of(name: str) -> Index | None:
    digits = name.removeprefix(_PREFIX)
    return Index(int(digits)) if name.startswith(_PREFIX) and digits.isdecimal() else None


def encode_header(meta: SnapshotMeta, incarnation: int) -> bytes:
    members = encode(meta.membership)
    head = _HEADER.pack(_MAGIC, FORMAT_VERSION, meta.index, meta.term, meta.log_time, meta.chain, len(members), 0)
    head += members
    return head + CHECKSUM.pack(xxh3_64_intdigest(head, seed_of(incarnation, meta.index)))


def encode_file(meta: SnapshotMeta, slices: Iterable[bytes], incarnation: int) -> Iterator[bytes]:
    """The bytes of a whole snapshot file, for a writer that may block."""
    yield encode_header(meta, incarnation)
    state = xxh3_64()
    for data in filter(None, slices):
        framed = _LENGTH.pack(len(data)) + data
        state.update(framed)
        yield framed
    yield _LENGTH.pack(_END) + CHECKSUM.pack(state.intdigest())


def read_header(file: ReadableFile, incarnation: int) -> tuple[SnapshotMeta, int]:
    """The snapshot's metadata, and the position of its body.

    Raises: Corrupted.
    """
    fixed = file.read(0, _HEADER.size)
    if len(fixed) < _HEADER.size:
        raise Corrupted(f"{file.path} has {len(fixed)} bytes")
    magic, version, index, term, log_time, link, members_bytes, _ = _HEADER.unpack(fixed)
    if magic != _MAGIC or version != FORMAT_VERSION or members_bytes > 64 * KIB:
        raise Corrupted(f"{file.path} begins with {magic!r} and version {version}")
    rest = file.read(_HEADER.size, members_bytes + CHECKSUM.size)
    members, checksum = rest[:members_bytes], rest[members_bytes:]
    expected = xxh3_64_intdigest(fixed + members, seed_of(incarnation, index))
    if checksum != CHECKSUM.pack(expected):
        raise Corrupted(f"the header of {file.path} fails its checksum")
    meta = SnapshotMeta(Index(index), Term(term), link, Micros(log_time), decode(members))
    return meta, _HEADER.size + len(rest)


def body_slices(file: ReadableFile, position: int) -> Iterator[bytes]:
    """The slices as they were written. The checksum is verified only after the last one.

    Raises: Corrupted.
    """
    state = xxh3_64()
    size = file.size()
    while True:
        head = file.read(position, _LENGTH.size)
        length = _LENGTH.unpack(head)[0] if len(head) == _LENGTH.size else 0
        if length == _END or not 0 < length <= size - position:
            break
        data = file.read(position + _LENGTH.size, length)
        if len(data) != length:
            break
        state.update(head)
        state.update(data)
        position += _LENGTH.size + length
        yield data
    end = file.read(position, _END_BYTES + 1)
    if end != _LENGTH.pack(_END) + CHECKSUM.pack(state.intdigest()):
        raise Corrupted(f"the body of {file.path} fails its checksum at {position}")


class SnapshotWriter:
    """Writes one snapshot, and calls `done` once when the attempt ends.

    A failed write or rename (a full disk) is not fatal, because nothing acknowledged depends on it:
    the temporary file is deleted, and `problem` gives the reason. A failed sync is fatal, because
    the disk may have lost other data too; `failed` is then called instead of `done`.
    """

    def __init__(
        self, store: "SnapshotStore", meta: SnapshotMeta, done: Callable[[], None], failed: Callable[[OSError], None]
    ) -> None:
        self.problem: str | None = None
        """Why the snapshot failed; None while it is in progress and after it succeeds."""
        self.index = meta.index
        self.is_abandoned = False
        self._store = store
        self._meta = meta
        self._done = done
        self._failed = failed
        self._file: File | None = None
        self._name = store.temporary_name(meta.index)
        self._position = 0
        self._pending: list[Buffer] = []
        self._pending_bytes = 0
        self._state = xxh3_64()
        self._verify = False
        self._is_verified = False
        self._finished = False
        self._is_syncing = False
        self._sync_position = 0
        """What was written when the last sync began."""
        try:
            self._file = store.create_temporary(self._name)
            self._put((encode_header(meta, store.incarnation),))
        except OSError as error:
            self._give_up(str(error))

    def write(self, data: Buffer) -> None:
        """Append one slice of the local state machine's snapshot. Slice boundaries are kept."""
        if len(data):
            head = _LENGTH.pack(len(data))
            self._add((head, data))

    def write_raw(self, data: Buffer) -> None:
        """Append the next chunk, of any size, of a snapshot body received from a peer."""
        self._verify = True
        self._add((data,))

    def _add(self, vectors: tuple[Buffer, ...]) -> None:
        assert not self._finished, "written after the end"
        for vector in vectors:
            if not self._verify:
                self._state.update(vector)
            self._pending.append(vector)
            self._pending_bytes += len(vector)
        if self._pending_bytes >= WRITE_BYTES:
            self._flush()
            if not self._is_syncing and self._position - self._sync_position >= SYNC_BYTES:
                self._sync()

    def _flush(self) -> None:
        pending, self._pending, self._pending_bytes = self._pending, [], 0
        try:
            self._put(tuple(pending))
        except OSError as error:
            self._give_up(str(error))

    def _put(self, vectors: tuple[Buffer, ...]) -> None:
        if self._file is not None and vectors:
            self._file.write(self._position, vectors)
            self._position += sum(map(len, vectors))

    def finish(self) -> None:
        """Sync the file, give it its final name, and call `done`."""
        assert not self._finished, "finished twice"
        if not self._verify:
            self._add((_LENGTH.pack(_END) + CHECKSUM.pack(self._state.intdigest()),))
        self._finished = True
        self._flush()
        if self._verify and not self._is_verified:
            for _ in self.verify():
                pass
        if self._file is None:
            self._done()
        elif not self._is_syncing:
            self._sync()

    def verify(self) -> Iterator[int]:
        """Check a received body, yielding after each slice. If it is invalid, `problem` says why."""
        self._flush()
        try:
            yield from map(len, self.slices())
        except (Corrupted, OSError) as error:
            self._give_up(str(error))
        self._is_verified = True

    def slices(self) -> Iterator[bytes]:
        """The slices of a received body, until the attempt ends. Raises: Corrupted, OSError."""
        if self._file is not None:
            _, position = read_header(self._file, self._store.incarnation)
            yield from body_slices(self._file, position)

    def _sync(self) -> None:
        if self._file is not None:
            self._is_syncing, self._sync_position = True, self._position
            self._file.sync(partial(self._synced, is_last=self._finished))

    def _synced(self, error: OSError | None, *, is_last: bool) -> None:
        self._is_syncing = False
        if self._file is None or self._store.closed:
            self._give_up("the log was closed")
        elif error is not None:
            self._give_up(str(error))
            self._failed(error)
        elif is_last:
            self._adopt()
        elif self._finished:
            self._sync()

    def _adopt(self) -> None:
        assert self._file is not None
        try:
            self._store.rename_temporary(self._meta, self._name)
        except OSError as problem:
            self._give_up(str(problem))
            self._done()
            return
        self._file.close()
        self._file = None
        self._store.sync_names(self._named)

    def _named(self, error: OSError | None) -> None:
        """Finish once the file's name is durable.

        A snapshot that was abandoned meanwhile stays, as after a crash, for the next start to find.
        """
        if self._store.closed or self.is_abandoned:
            return
        if error is not None:
            self.problem = str(error)
            if isinstance(error, NotOpenedError):
                self._done()
            else:
                self._failed(error)
            return
        self._store.adopt(self._meta, self._position)
        self._done()

    def reject(self, problem: str) -> None:
        """Make the snapshot fail, so that `finish` reports this problem."""
        self._give_up(problem)

    def abandon(self) -> None:
        """Cancel the snapshot without calling `done`."""
        self._finished = self.is_abandoned = True
        self._give_up("it was abandoned")

    def _give_up(self, problem: str) -> None:
        self.problem = self.problem or problem
        if self._file is not None:
            self._file.close()
            self._file = None
            self._store.drop_temporary(self._name)


class SnapshotStore:
    """The snapshots in one replica's directory."""

    def __init__(self, disk: Disk, directory: str, incarnation: int) -> None:
        self._disk = disk
        self._directory = directory
        self.incarnation = incarnation
        self.good: list[SnapshotMeta] = []
        """Ascending by index."""
        self.corrupted: set[Index] = set()
        """Indexes of invalid snapshot files. They stay until two newer ones are durable."""
        self.suspects: set[Index] = set()
        """Indexes of snapshots that a peer has rejected or a read has failed on, for the host to verify."""
        self.problems: list[str] = []
        self.closed = False
        self._pinned: set[Index] = set()
        self._held: set[Index] = set()
        self.held_after: Index | None = None
        """With `_held`, what log leases (the claims of remote readers) keep; see `hold`."""
        self.listings = FileListings(disk, directory)
        """Files are deleted through this, which keeps those that a remote reader has listed."""
        self._old = OldSnapshots()
        self._open: tuple[Index, File, int] | None = None
        self._serial = 0

    def scan(self) -> None:
        """Find and verify the stored snapshots."""
        for name in self._disk.names(self._directory):
            index = index_of(name)
            if index is None:
                continue
            try:
                file = self._disk.open(self._path(name))
            except OSError as error:
                self.problems.append(str(error))
                self.corrupted.add(index)
                continue
            try:
                meta, position = read_header(file, self.incarnation)
                if meta.index != index:
                    raise Corrupted(f"{file.path} holds the snapshot at index {meta.index}")
                for _ in body_slices(file, position):
                    pass
                self.good.append(meta)
                self._old.sizes[index] = file.size()
            except (Corrupted, OSError) as error:
                self.problems.append(str(error))
                self.corrupted.add(index)
            finally:
                file.close()

    @property
    def bound(self) -> Index:
        """The highest index that may be compacted.

        It is the older of the newest two snapshots, or an older one that is being sent to a peer,
        or the position that a remote reader has claimed with a log lease.
        """
        kept = [meta.index for meta in self.good if meta.index in self._pinned]
        if self.held_after is not None:
            kept.append(self.held_after)
        return min([*kept, self.good[-KEPT].index]) if len(self.good) >= KEPT else Index(0)

    @property
    def newest(self) -> SnapshotMeta | None:
        return self.good[-1] if self.good else None

    @property
    def newest_bytes(self) -> int:
        """The size of the newest snapshot; 0 if there is none."""
        return self._old.sizes.get(self.good[-1].index, 0) if self.good else 0

    def _path(self, name: str) -> str:
        return f"{self._directory}/{name}"

    def temporary_name(self, index: Index) -> str:
        """A unique name: a local snapshot and a peer's may have the same index."""
        self._serial += 1
        return f"{snapshot_name(index)}.{self._serial}{TEMPORARY}"

    def create_temporary(self, name: str) -> File:
        return self._disk.open(self._path(name), create=True)

    def drop_temporary(self, name: str) -> None:
        if not self.closed:
            self._remove(name)

    def _remove(self, name: str) -> None:
        """Delete a file. A failure is only recorded, and retried after the next start."""
        try:
            self.listings.discard(name)
        except OSError as error:
            self.problems.append(f"{name} cannot be removed: {error}")

    def rename_temporary(self, meta: SnapshotMeta, temporary: str) -> None:
        """Give a synced temporary file its final name.

        Raises: OSError.
        """
        self._disk.rename(self._path(temporary), self._path(snapshot_name(meta.index)))

    def sync_names(self, done: Callable[[OSError | None], None]) -> None:
        """Make the renames so far durable."""
        self._disk.in_background(lambda: self._disk.sync_directory(self._directory), done)

    def adopt(self, meta: SnapshotMeta, size: int) -> None:
        """Start using a snapshot whose name is durable, and delete superseded ones."""
        self._forget_open()
        self.good = sorted([*(old for old in self.good if old.index != meta.index), meta])
        self.corrupted.discard(meta.index)
        self._old.sizes[meta.index] = size
        self._remove_old()
        # Delete corrupted files too, once enough newer valid ones exist.
        for index in sorted(self.corrupted):
            if len(self.good) >= KEPT and index < self.good[-KEPT].index:
                self.corrupted.discard(index)
                self._remove(snapshot_name(index))

    def _remove_old(self) -> None:
        needed = self._pinned | self._held
        older = [meta for meta in self.good[:-KEPT] if meta.index not in needed]
        for meta in self._old.superfluous(older, self.good[-KEPT:]):
            self.good.remove(meta)
            self._remove(snapshot_name(meta.index))
        self._old.sizes = {meta.index: self._old.sizes[meta.index] for meta in self.good}

    def forget_before(self, index: Index) -> None:
        """Delete old snapshots before `index`, from which the log can no longer be replayed."""
        self._old.useful_from = index
        self._remove_old()

    def hold(self, after: Index | None, snapshots: Iterable[Index]) -> None:
        """Keep the entries after an index, and these snapshots, for log leases. Replaces the last call."""
        before, self._held, self.held_after = self._held, set(snapshots), after
        if before - self._held:
            self._remove_old()

    def pin(self, index: Index) -> None:
        """Keep the snapshot at `index`, however old it gets, until `unpin`."""
        self._pinned.add(index)

    def unpin(self, index: Index) -> None:
        """Allow a pinned snapshot to be deleted again."""
        self._pinned.discard(index)
        if not self.closed:
            self._forget_open()
            self._remove_old()

    def meta(self, index: Index) -> SnapshotMeta:
        """The metadata of the snapshot at `index`.

        Raises: LookupError if it is not stored.
        """
        for meta in self.good:
            if meta.index == index:
                return meta
        raise LookupError(f"no snapshot at {index}")

    @property
    def has_lost_newest(self) -> bool:
        """Whether a corrupted snapshot is newer than all valid ones."""
        newest = self.newest
        return any(newest is None or index > newest.index for index in self.corrupted)

    def check(self) -> Iterator[int]:
        """Verify the snapshots, yielding after each slice. Invalid ones are no longer served."""
        for meta in list(self.good):
            try:
                for data in self.slices(meta.index):
                    yield len(data)
            except (Corrupted, FileNotFoundError) as error:
                self.reject(meta.index, str(error))
            except OSError:
                self.suspects.add(meta.index)
            yield 0

    def reject(self, index: Index, problem: str) -> bool:
        """Stop using an invalid snapshot. Returns False if it is no longer in use anyway."""
        remaining = [meta for meta in self.good if meta.index != index]
        if len(remaining) == len(self.good):
            return False
        self.good = remaining
        self.corrupted.add(index)
        self._forget_open()
        self.problems.append(problem)
        return True

    def read(self) -> tuple[SnapshotMeta, Iterator[bytes]] | None:
        """The newest snapshot and its slices, which are verified as they are read."""
        meta = self.newest
        return None if meta is None else (meta, self.slices(meta.index))

    def slices(self, index: Index) -> Iterator[bytes]:
        """The slices of the snapshot at `index`. Raises: Corrupted, OSError."""
        with closing(self._disk.open(self._path(snapshot_name(index)))) as file:
            _, position = read_header(file, self.incarnation)
            yield from body_slices(file, position)

    def read_bytes(self, index: Index, position: int, length: int) -> tuple[bytes, bool]:
        """A chunk of the body for a peer, and whether it is the last.

        Raises: LookupError if the snapshot is no longer stored; Corrupted, OSError.
        """
        self.meta(index)
        try:
            return self._read_chunk(index, position, length)
        except Corrupted, OSError:
            self._forget_open()
            self.suspects.add(index)
            raise

    def _read_chunk(self, index: Index, position: int, length: int) -> tuple[bytes, bool]:
        if self._open is None or self._open[0] != index:
            self._forget_open()
            file = self._disk.open(self._path(snapshot_name(index)))
            with ExitStack() as on_error:
                on_error.callback(file.close)
                self._open = (index, file, read_header(file, self.incarnation)[1])
                on_error.pop_all()
        _, file, body_at = self._open
        data = file.read(body_at + position, length)
        done = body_at + position + len(data) >= file.size()
        if done:
            self._forget_open()
        return data, done

    def _forget_open(self) -> None:
        if self._open is not None:
            self._open[1].close()
            self._open = None

    def close(self) -> None:
        self.closed = True
        self._forget_open()
