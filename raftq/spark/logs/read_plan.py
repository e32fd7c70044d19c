"""Plans Spark's reads of data directories: which byte ranges of which log segments each task reads.

Each replica is scanned once, because only a scan of all its segments tells which bytes were
discarded by a tail truncation, or superseded. The remaining live ranges (chunks) are packed into portions,
one per task. So are the kept files, which store the still needed messages of truncated entries.

A commit is recorded by the next write, so the newest committed entries lie beyond their replica's commit
mark, the commit index in its files. A group's mark is the highest of its replicas, and applies to another
replica as far as their hash chains agree. A replica's own mark always counts, so that divergence is detected.

This module does not import Spark.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, pairwise
from pathlib import Path
from typing import Final, NamedTuple

from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import MIB
from raftq.broker.queue.structures.ranges import union
from raftq.log.raft.entry import Entry
from raftq.log.storage.kept.kept_format import file_name
from raftq.log.storage.offline_reader import LiveRange, Replica
from raftq.log.storage.walk import Condition
from raftq.past import divided_jobs
from raftq.past.catalog import Catalog, read_catalog
from raftq.past.inventory import NodeFiles, ReplicaFiles, data_directories, local_nodes, scan
from raftq.past.kept_file_reader import KeptBatches, KeptRange, distinct
from raftq.past.location import Location
from raftq.past.replica_directory import Chains, entry_at

PORTION_BYTES: Final = 128 * MIB
PORTION_ENTRIES: Final = 200_000
"""Limits of one task. A log of small entries costs time per entry, not per byte."""


class PlannedReplica(NamedTuple):
    """A scanned replica. Its entries are known to be committed up to `marked_through`."""

    node: str
    group: int
    directory: Location
    replica: Replica
    running: bool
    marked_through: int
    lost_after: int = 0
    """A sealed segment whose successor is missing, or 0."""
    kept: KeptBatches = KeptBatches()
    is_narrowed: bool = False
    """See `ReplicaFiles`."""
    is_fetching: bool = False
    """Whether it is still catching up, and so lacks older entries or kept files."""

    def chunks(self) -> Iterator["SegmentChunk"]:
        for live in self.replica.ranges:
            yield SegmentChunk(self.node, self.group, self.directory, live, self.marked_through)

    def kept_chunk(self, kept: KeptRange) -> "KeptChunk":
        is_arriving = kept.piece.key in self.kept.arriving
        return KeptChunk(self.node, self.group, kept, self.marked_through, is_arriving)


class SegmentChunk(NamedTuple):
    """A live range of one segment."""

    node: str
    group: int
    directory: Location
    live: LiveRange
    marked_through: int
    only: range | None = None
    """The entry indexes to read; None for all."""

    @property
    def indexes(self) -> range:
        return range(self.live.first_index, self.live.last_index + 1) if self.only is None else self.only

    @property
    def name(self) -> str:
        return self.live.name

    @property
    def size(self) -> int:
        return self.live.stop - self.live.start

    @property
    def rows(self) -> int:
        return self.live.last_index - self.live.first_index + 1


class KeptChunk(NamedTuple):
    """Batches of one partition in a kept file."""

    node: str
    group: int
    kept: KeptRange
    marked_through: int
    is_arriving: bool
    """Whether they belong to a partition's move to this group that is not complete yet."""
    skipped: Sequence[tuple[int, int]] = ()
    """The ranges of entry indexes that are read from a log instead."""

    @property
    def directory(self) -> Location:
        return self.kept.directory

    @property
    def name(self) -> str:
        return file_name(self.kept.piece.file)

    @property
    def size(self) -> int:
        return self.kept.piece.size

    @property
    def rows(self) -> int:
        return self.kept.piece.batches


class ArchivedChunk(NamedTuple):
    """Entries of one interval of a log archive. They are all committed, and belong to no node."""

    group: int
    directory: str
    """The archive's name, for error messages."""
    size: int
    only: range
    """The entry indexes to read."""
    entries: Callable[[], Iterator[Entry]]
    """Reads the interval from its start. It raises Corrupted at the first damage."""

    @property
    def node(self) -> str:
        return ""

    @property
    def marked_through(self) -> int:
        return self.only.stop - 1

    @property
    def rows(self) -> int:
        return len(self.only)


Chunk = SegmentChunk | KeptChunk | ArchivedChunk
LogPortion = list[Chunk]
"""What one task reads."""


def plan(directories: Iterable[str | Path], groups: frozenset[int] | None = None) -> list[PlannedReplica]:
    """Scan all replicas in the directories, or those of `groups`.

    Raises: InvalidArgument, OSError.
    """
    return plan_nodes(local_nodes(data_directories(directories)), groups)


def plan_nodes(nodes: Sequence[NodeFiles], groups: frozenset[int] | None = None) -> list[PlannedReplica]:
    """Scan all replicas of the nodes, or those of `groups`."""
    return [
        one
        for group in sorted({group for node in nodes for group in node.groups})
        if groups is None or group in groups
        for one in plan_group([scan(node, group) for node in nodes if group in node.groups])
    ]


def catalog_of(nodes: Sequence[NodeFiles]) -> Catalog:
    """The groups and queues that the nodes' metadata replicas record."""
    return read_catalog(scan(node, METADATA_GROUP) for node in nodes if METADATA_GROUP in node.groups)


def plan_group(members: Sequence[ReplicaFiles]) -> list[PlannedReplica]:
    """Work out the commit mark of each replica of one group."""
    chains = [Chains(each.directory, each.replica) for each in members]
    best = max(chains, key=lambda each: each.replica.commit_index)
    return [
        PlannedReplica(
            each.node.label,
            each.group,
            each.directory,
            each.replica,
            each.node.running,
            max(each.replica.commit_index, _common(best, own, best.replica.commit_index)),
            each.lost_after,
            each.kept,
            each.is_narrowed,
            each.is_fetching,
        )
        for each, own in zip(members, chains, strict=True)
    ]


def without_fetching(planned: Sequence[PlannedReplica]) -> list[PlannedReplica]:
    """Leave out each replica that is catching up, if an intact one has its data. What it lacks would pass for damage.

    A stopped replica that lags cannot stand in for it, or the read would silently end at an earlier state.
    """
    intact = by_group(one for one in planned if one.replica.condition is Condition.OK and one.replica.last_index)

    def is_covered(one: PlannedReplica) -> bool:
        others = intact.get(one.group, ())
        return any(other.running or other.replica.last_index >= one.replica.commit_index for other in others)

    return [one for one in planned if not (one.is_fetching and is_covered(one))]


def _common(one: Chains, other: Chains, limit: int) -> int:
    """The highest index up to `limit` where both chains are equal; 0 if there is none."""

    def is_equal(index: int) -> bool:
        chain = one.at(index)
        return chain is not None and chain == other.at(index)

    equal = max(one.replica.first_index, other.replica.first_index) - 1
    unequal = min(limit, one.replica.last_index, other.replica.last_index)
    if unequal < equal or not is_equal(equal):
        return 0
    if is_equal(unequal):
        return unequal
    # A chain hash covers all before it: equal at one index means equal up to there.
    while unequal - equal > 1:
        middle = (equal + unequal) // 2
        if is_equal(middle):
            equal = middle
        else:
            unequal = middle
    return equal


def portions(planned: Sequence[PlannedReplica], *, once: bool = False, with_kept: bool = True) -> list[LogPortion]:
    """Tasks that read all replicas, or with `once` each entry and message from one of them."""
    if once:
        kept, logs = distinct_kept(planned), distinct_chunks(planned)
    else:
        kept = (one.kept_chunk(each) for one in planned for each in one.kept.ranges)
        logs = (chunk for one in planned for chunk in one.chunks())
    return pack([*kept, *logs] if with_kept else logs)


def pack(chunks: Iterable[Chunk]) -> list[LogPortion]:
    """Pack chunks into tasks, keeping their order."""
    limit = divided_jobs.Load(size=PORTION_BYTES, rows=PORTION_ENTRIES)
    return divided_jobs.portions(chunks, lambda chunk: divided_jobs.Load(chunk.size, chunk.rows), limit)


def by_group(planned: Iterable[PlannedReplica]) -> dict[int, list[PlannedReplica]]:
    """The replicas of each group."""
    groups: dict[int, list[PlannedReplica]] = {}
    for one in planned:
        groups.setdefault(one.group, []).append(one)
    return groups


def most_recent(members: Sequence[PlannedReplica]) -> PlannedReplica:
    """The replica that would win an election, and so holds every committed entry."""
    mark = max(one.marked_through for one in members)
    ends = {one.replica.last_chain: one for one in members[::-1] if one.marked_through == mark}

    def position(one: PlannedReplica) -> tuple[int, int]:
        last = entry_at(one.directory, one.replica, one.replica.last_index)
        return (last.term if last else 0), one.replica.last_index

    return max(ends.values(), key=position) if len(ends) > 1 else next(iter(ends.values()))


def distinct_chunks(planned: Sequence[PlannedReplica]) -> Iterator[SegmentChunk]:
    """Chunks that hold each entry once, in log order within each group.

    They come from the most recent replica. Others supply the entries and bodies it no longer has.
    """
    for members in by_group(planned).values():
        best = most_recent(members)
        offers = []
        for one in members:
            end = one.replica.last_index if one is best else one.marked_through
            for chunk in one.chunks():
                live = chunk.live
                indexes = range(live.first_index, min(live.last_index, end) + 1)
                # The share of its entries that have lost bodies to compaction.
                compacted = live.not_whole / (live.last_index - live.first_index + 1)
                offers.append(((compacted, one is not best), indexes, chunk))
        offers.sort(key=lambda offer: offer[0])
        borders = sorted({index for _, indexes, _ in offers for index in (indexes.start, indexes.stop)})
        sources: dict[int, SegmentChunk] = {}
        for _, indexes, chunk in offers:
            for start in borders[bisect_left(borders, indexes.start) : bisect_left(borders, indexes.stop)]:
                sources.setdefault(start, chunk)
        pieces = ((sources.get(start), start, stop) for start, stop in pairwise(borders))
        for chosen, run in groupby(pieces, key=lambda piece: piece[0]):
            if chosen is not None:
                joined = list(run)
                yield chosen._replace(only=range(joined[0][1], joined[-1][2]))


def within(chunks: Sequence[SegmentChunk], after: int, last: int) -> list[SegmentChunk]:
    """The parts of ascending chunks that hold the entries after the index `after`, up to `last`."""
    first = bisect_left(chunks, after + 2, key=lambda each: each.indexes.stop)
    stop = bisect_left(chunks, last + 1, key=lambda each: each.indexes.start)
    return [
        each._replace(only=range(max(each.indexes.start, after + 1), min(each.indexes.stop, last + 1)))
        for each in chunks[first:stop]
    ]


def distinct_kept(planned: Sequence[PlannedReplica]) -> Iterator[KeptChunk]:
    """Chunks that hold each kept message once, unless `distinct_chunks` has it; by partition and offset."""
    for members in by_group(planned).values():
        if not (ranges := [each for one in members for each in one.kept.ranges]):
            continue
        read = (chunk.only for chunk in distinct_chunks(members) if chunk.only)
        skipped = list(union((each.start, each.stop) for each in read))
        nodes = {str(one.directory): one.node for one in members}
        newest = max(members, key=lambda one: one.replica.commit_index)
        for each in distinct(ranges):
            yield newest.kept_chunk(each)._replace(node=nodes[str(each.directory)], skipped=skipped)
