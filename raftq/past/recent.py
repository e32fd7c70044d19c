"""Shows a replica's directory as if its log had been truncated at a snapshot, so that a scan reads only what is newer.

`raftq audit --since` uses it. The view hides the older segments, patches and snapshots, and the kept files, whose
batches are older still. It has a `horizon` file of its own, by which a scan tells them from lost ones.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial

from raftq.base.ids import Index
from raftq.errors import Corrupted
from raftq.log.raft.entry import verify
from raftq.log.raft.ready import SnapshotMeta
from raftq.log.storage import horizon, small_file
from raftq.log.storage.file_cache import FileCache
from raftq.log.storage.horizon import HORIZON, Horizon, Packed
from raftq.log.storage.kept.format import MANIFEST, number_of
from raftq.log.storage.offline import OfflineFile
from raftq.log.storage.patch import range_of
from raftq.log.storage.reader import OPEN_FILES, Replica
from raftq.log.storage.segment import is_segment, sequence_of
from raftq.log.storage.snapshots import index_of, read_header
from raftq.log.storage.walk import Condition, lay_out
from raftq.past.directory import entry_at
from raftq.past.location import Location, MemoryFile, open_file, read_small_file


@dataclass(frozen=True)
class RecentDirectory:
    """The files of `directory` that hold the log after the base of `horizon`. Implements `RemoteDirectory`."""

    directory: Location
    shown: Sequence[str]
    horizon: Horizon

    def __repr__(self) -> str:
        return str(self.directory)

    def __truediv__(self, name: str) -> Location:
        return self.directory / name

    def names(self) -> list[str]:
        return sorted({*self.shown, HORIZON})

    def open(self, name: str) -> OfflineFile:
        if name == HORIZON:
            return MemoryFile(small_file.encode(horizon.encode(self.horizon)), HORIZON)
        return open_file(self.directory, name)


def recent_view(directory: Location, names: Sequence[str], since: int) -> RecentDirectory | None:
    """The view from the newest snapshot before the log time `since`, or None if there is none. Raises: Busy."""
    try:
        stored = horizon.decode(read_small_file(directory, HORIZON)) if HORIZON in names else None
        packed = () if stored is None else stored.packed
        with FileCache(partial(open_file, directory), OPEN_FILES) as cache:
            files = {sequence_of(name) or 0: cache.open(name) for name in names if is_segment(name)}
            layout = lay_out(files, None, packed)
    except Corrupted, OSError:  # A scan of the whole directory reports it.
        return None
    snapshots = _snapshots_newest_first(directory, names, layout.incarnation)
    base = next((each for each in snapshots if each.log_time < since), None)
    if base is None or (stored is not None and base.index < stored.base.index):
        return None
    # A header says where the log ended before its segment.
    starts = (each.sequence for each in layout.segments if each.header and each.header.last_index <= base.index)
    first = max(starts, default=0)
    if first > 1:
        older = Packed(first - 1, continues_segment=0, continues_position=0, first=Index(1), last=Index(0))
        packed = (older, *(item for item in packed if item.sequence >= first))
    reset_index = Index(0) if stored is None else stored.with_base(base).reset_index
    shown = [name for name in names if _is_shown(name, first, base.index)]
    return RecentDirectory(directory, shown, Horizon(base, reset_index, packed))


def _snapshots_newest_first(directory: Location, names: Sequence[str], incarnation: int) -> Iterator[SnapshotMeta]:
    by_index = {index: name for name in names if (index := index_of(name))}
    for index in sorted(by_index, reverse=True):
        with suppress(Corrupted, OSError), closing(open_file(directory, by_index[index])) as file:
            yield read_header(file, incarnation)[0]


def _is_shown(name: str, first_segment: int, base: int) -> bool:
    if (sequence := sequence_of(name)) is not None:
        return sequence >= first_segment
    if (patched := range_of(name)) is not None:
        return patched[1] > base
    if (index := index_of(name)) is not None:
        return index >= base
    return name != MANIFEST and number_of(name) is None  # Those are the kept files.


def continues(directory: Location, replica: Replica, base: SnapshotMeta) -> bool:
    """Whether the scan of a view has found its snapshot intact, and a log that goes on from there.

    If not, the view could make a healthy replica look damaged, as when a follower is installing that snapshot.
    """
    if replica.condition is Condition.AMNESIAC or replica.base.index != base.index:
        return False
    if not any(each.meta == base for each in replica.snapshots):
        return False
    following = entry_at(directory, replica, base.index + 1)
    return replica.last_chain == base.chain if following is None else verify(following, base.chain)
