"""The `horizon` file, which records the parts of a log that compaction has removed.

Compaction writes it, and recovery reads it to tell a deleted segment from a lost one.

A log starts after its base entry. Its entries are read from segments, except those of *packed* segments,
which were rewritten as patch files (`patch.py`) with digests instead of unneeded bodies and
then deleted. The horizon is a small file (`small_file.py`) with this payload:

     0        4         8                16              24
     +--------+---------+----------------+---------------+----------------------------------+
     | packed | base    | reset_index    | zeros         | base: a reset record             |
     | u32    | bytes   | u64            | u64           |                                  |
     +--------+---------+----------------+---------------+----------------------------------+
     | packed x { sequence u64 | continues_segment u64 | continues_position u64             |
     |            | first u64 | last u64 }                                                  |
     +--------------------------------------------------------------------------------------+

Rule 1. Entries up to `base` were truncated by a command in the log, and are never requested again.
Rule 2. A nonzero `reset_index` says that the reset record at that index (an installed snapshot)
        does not start a new log. The entries between the base and it are kept or fetched (`resets.py`).
Rule 3. A packed item replaces the segments from `sequence` back to the one that continued
        `continues_segment`, where the segment list resumes. Their live entries [first, last] are
        in patches; first > last means none. Entries from `first` on in older segments were
        discarded by a tail truncation.
Rule 4. A segment is deleted only after its patches and the horizon that lists it are durable. If
        the horizon is lost, packed segments appear as holes that their patches fill, and truncated
        entries are removed again once the state machine is loaded.
Rule 5. A packed segment is always older than a segment with a write known to be synced, so term and
        vote never come from a horizon.
Rule 6. A base with term 0 was not reached by deleting entries: the log was extended back to it from a reset.
        Version 0.8.0 did that even if it had entries below that base, which `rewound` reads again.
"""

from collections.abc import Callable
from dataclasses import dataclass
from struct import Struct
from struct import error as StructError  # noqa: N812 - it is a class, only named like a module.
from typing import Final, NamedTuple

from raftq.base.env import Disk
from raftq.base.ids import Index, Micros
from raftq.errors import Corrupted
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage import small_file
from raftq.log.storage.segment import SegmentHeader, decode_reset, encode_reset

HORIZON: Final = "horizon"
_HEAD: Final = Struct("<IIQ8x")
_ITEM: Final = Struct("<QQQQQ")


class Packed(NamedTuple):
    """A run of deleted segments; see rule 3."""

    sequence: int
    continues_segment: int
    continues_position: int
    first: Index
    last: Index

    @property
    def is_empty(self) -> bool:
        return self.first > self.last


@dataclass(frozen=True, slots=True)
class Horizon:
    """The contents of the horizon file: where the log begins, and which segments were deleted.

    A log that was never compacted has none.
    """

    base: SnapshotMeta
    reset_index: Index
    packed: tuple[Packed, ...]
    """Ascending by sequence; adjacent items are merged."""

    def with_packed(self, added: Packed) -> "Horizon":
        """A copy with `added`, merged with any adjacent item."""
        items: list[Packed] = []
        for item in sorted([*self.packed, added]):
            if items and item.continues_segment == items[-1].sequence:
                items[-1] = _joined(items[-1], item)
            else:
                items.append(item)
        return Horizon(self.base, self.reset_index, tuple(items))

    def with_base(self, base: SnapshotMeta) -> "Horizon":
        """A copy with a later base. A `reset_index` at or below it is cleared."""
        reset_index = Index(0) if self.reset_index <= base.index else self.reset_index
        return Horizon(base, reset_index, self.packed)

    def rewound(self, oldest: SegmentHeader) -> "Horizon":
        """A copy that begins with the oldest segment if rule 6 applies, or else this horizon."""
        if not self.reset_index or self.base.term or oldest.last_index >= self.base.index:
            return self
        base = SnapshotMeta(
            index=oldest.last_index,
            term=oldest.last_term,
            chain=oldest.last_chain,
            log_time=Micros(0),
            membership=self.base.membership,
        )
        return Horizon(base, self.reset_index, self.packed)


def _joined(older: Packed, newer: Packed) -> Packed:
    parts = [part for part in (older, newer) if not part.is_empty]
    return Packed(
        newer.sequence,
        older.continues_segment,
        older.continues_position,
        min((part.first for part in parts), default=Index(1)),
        parts[-1].last if parts else Index(0),
    )


def encode(horizon: Horizon) -> bytes:
    base = encode_reset(horizon.base)
    head = _HEAD.pack(len(horizon.packed), len(base), horizon.reset_index)
    return head + base + b"".join(_ITEM.pack(*item) for item in horizon.packed)


def decode(payload: bytes) -> Horizon:
    """The inverse of `encode`.

    Raises: Corrupted.
    """
    try:
        count, base_bytes, reset_index = _HEAD.unpack_from(payload)
        base = decode_reset(memoryview(payload)[_HEAD.size : _HEAD.size + base_bytes])
        rows = list(_ITEM.iter_unpack(payload[_HEAD.size + base_bytes :]))
    except StructError as error:
        raise Corrupted(f"a horizon is cut short: {error}") from error
    if len(rows) != count:
        raise Corrupted(f"a horizon claims {count} packed segments and has {len(rows)}")
    return Horizon(base, Index(reset_index), tuple(Packed._make(row) for row in rows))


def load(disk: Disk, directory: str) -> Horizon | None:
    """Read a directory's horizon, or return None if it has none. Raises: Corrupted, OSError."""
    payload = small_file.load(disk, f"{directory}/{HORIZON}")
    return None if payload is None else decode(payload)


def save(disk: Disk, directory: str, horizon: Horizon, done: Callable[[OSError | None], None]) -> None:
    """Write the horizon in the background. It is durable when `done` is called without an error."""
    small_file.save_later(disk, f"{directory}/{HORIZON}", encode(horizon), done)
