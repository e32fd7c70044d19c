"""Opens data directories or a log archive as a `Recording`, the input of `raftq export` and `raftq replay`.

There is one input split for each Raft group. A split reads the group's log,
and merges in what is stored elsewhere: the earlier batches of partitions that moved here from other groups, and
kept batches, which have outlived their truncated entries. `logs.batch_copies` chooses among copies of a batch.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from functools import cache
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple

import pyarrow as pa

from raftq.archive.record_format import folder
from raftq.archive.repository import ArchiveRepository
from raftq.base.batch import unpacked_bytes
from raftq.base.ids import Micros, Offset
from raftq.base.limits import MIB
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.client.partitions import PartitionClient, StoredBatch
from raftq.client.reading.absent_offsets import NOTHING_ABSENT
from raftq.errors import Corrupted, InvalidArgument, OffsetOutOfRange
from raftq.past.catalog import Catalog
from raftq.past.inventory import NodeFiles
from raftq.past.recorded_log import utc
from raftq.spark.archived_logs.archive_source import ArchiveSource, imports_in
from raftq.spark.archived_logs.interval_parts import PartKey, with_indexed_offsets
from raftq.spark.archived_logs.part_selection import ArchivedLogs, ArchiveGap
from raftq.spark.logs.absent_offsets import AbsentInLogs, find_absent, of_queue
from raftq.spark.logs.batch_copies import CopyChoice, CopySeries, GroupCopies
from raftq.spark.logs.log_rows import batch_rows, entry_rows
from raftq.spark.logs.log_source import LogSource
from raftq.spark.logs.node_source import NodeSource, open_nodes
from raftq.spark.logs.read_plan import (
    ArchivedChunk,
    Chunk,
    KeptChunk,
    SegmentChunk,
    catalog_of,
    distinct_kept,
    plan_nodes,
    without_fetching,
)
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings.recording import (
    GAP_ADVICE,
    Failures,
    QueuePartition,
    RecordedQueue,
    Recording,
    Window,
    isolated,
    select,
)
from raftq.spark.time_span import ALL_TIME, TimeSpan
from raftq.spark.view.archive_view import kinds_in_archive
from raftq.spark.view.directory_view import kinds_in_directories, undecided_batches
from raftq.spark.view.message_kinds import QueueKinds, fail, kinds_of_queue

_WINDOW_BYTES: Final = MIB
_WINDOW_BATCHES: Final = 500
"""Reading a window, the batches that are decoded at once, blocks the event loop and delays a timed replay."""


class _PartitionBatch(NamedTuple):
    key: QueuePartition
    stored: StoredBatch
    stop: int


class SplitPart(NamedTuple):
    """The batches of one log that a split needs, in log order."""

    chunks: Sequence[Chunk]
    """Ranges of log files, kept files or archived intervals."""
    series: frozenset[CopySeries] | None = None
    """The sets of batches to read. None stands for the originals of all the split's partitions."""
    has_imports: bool = False
    """Whether None also stands for their imported batches, as far as those are chosen."""


class GroupSplit(NamedTuple):
    """The partitions that a group has now. Earlier messages of some may be in other logs."""

    parts: list[SplitPart]
    names: dict[int, str]
    offsets: dict[QueuePartition, range | None]
    choice: CopyChoice
    """Which copy of each batch is read."""
    span: TimeSpan = ALL_TIME
    starts: Mapping[QueuePartition, int] = {}
    """No message below these offsets is read, even if it is stored; see `AbsentOffsets.known_from`."""

    @property
    def weight(self) -> int:
        return sum(chunk.size for part in self.parts for chunk in part.chunks)

    def _read_part(self, part: SplitPart) -> Iterator[_PartitionBatch]:
        queues = frozenset(self.names)
        for chunk in part.chunks:
            for entry in entry_rows(chunk):
                if entry.error or entry.chain_ok is False:
                    raise _corrupted(chunk, entry.error or f"entry {entry.index} breaks the hash chain")
                for row in batch_rows(entry, check=False, queues=queues):
                    if row.error:
                        raise _corrupted(chunk, row.error)
                    stamp = row.stamp  # The batch's partition and offsets.
                    key = (self.names[stamp.queue], stamp.partition)
                    is_wanted = (
                        key in self.offsets and (part.has_imports or not stamp.is_imported)
                        if part.series is None
                        else CopySeries.of(chunk.group, stamp) in part.series
                    )
                    if not is_wanted or not self.choice.includes(chunk.group, stamp):
                        continue
                    time = Micros(row.log_time or 0)
                    if row.body_released:  # Compaction has removed its messages.
                        # Another log may have single messages of this batch. If it took their offsets too,
                        # `_merged` would let later batches overtake them, and they would be dropped.
                        for start, stop in self.choice.supplied_by(chunk.group, stamp):
                            stored = StoredBatch(stamp.partition, Offset(start), time, row.data)
                            yield _PartitionBatch(key, stored, stop)
                    else:
                        stored = StoredBatch(stamp.partition, stamp.base_offset, time, row.data)
                        yield _PartitionBatch(key, stored, stamp.base_offset + stamp.count)

    def _batches(self, resume: Mapping[QueuePartition, int]) -> Iterator[tuple[QueuePartition, StoredBatch]]:
        unread: dict[QueuePartition, RangeSet] = {}
        for series, offsets in self.choice.offsets.items():
            key = (self.names.get(series.queue, ""), series.partition)
            for each in offsets if key in self.offsets else ():
                unread.setdefault(key, RangeSet()).add(*each)
        is_bounded = self.span.is_bounded
        for key, stored, stop in _merged(list(map(self._read_part, self.parts)), unread):
            # A compacted batch has no data.
            is_new = len(stored.data) and stop > resume.get(key, 0)
            if is_new and (not is_bounded or self.span.includes(stored.log_time)):
                yield key, stored

    async def read(
        self, _client: PartitionClient | None, resume: Mapping[QueuePartition, int]
    ) -> AsyncGenerator[Window]:
        batches = self._batches(resume)
        while True:
            window: dict[QueuePartition, list[StoredBatch]] = {}
            size = 0
            for count, (key, stored) in enumerate(batches, 1):
                window.setdefault(key, []).append(stored)
                size += unpacked_bytes(stored.data)
                if size >= _WINDOW_BYTES or count >= _WINDOW_BATCHES:
                    break
            if not window:
                return
            yield {key: list(self._decode(key, stored)) for key, stored in window.items()}
            await asyncio.sleep(0)

    def _decode(self, key: QueuePartition, stored: list[StoredBatch]) -> Iterator[pa.RecordBatch]:
        start = self.starts.get(key, 0)
        for block in blocks.decode(stored):
            stop = blocks.offsets_of(block).stop
            if start < stop:
                yield blocks.trim(block, range(start, stop)) if start else block


def _merged(
    parts: list[Iterator[_PartitionBatch]], unread: dict[QueuePartition, RangeSet]
) -> Iterator[_PartitionBatch]:
    """Merge batches by time, but keep each partition in offset order, because the clocks of groups differ."""

    def rank(part: Iterator[_PartitionBatch]) -> tuple[bool, int]:
        key, stored, _ = heads[part]
        return key in unread and unread[key].overlaps(0, stored.base_offset), stored.log_time

    heads = {part: head for part in parts if (head := next(part, None))}
    while len(heads) > 1:
        part = min(heads, key=rank)
        yield (head := heads[part])
        if head.key in unread:
            unread[head.key].forget_below(head.stop)
        if head := next(part, None):
            heads[part] = head
        else:
            del heads[part]
    for part, head in heads.items():
        yield head
        yield from part


def group_splits(
    source: LogSource, names: Mapping[int, str], queues: Mapping[str, RecordedQueue]
) -> Iterator[GroupSplit]:
    """A split for each group that has partitions of the queues now."""
    chunks = cache(source.chunks)
    starts = {
        (name, partition): absent.known_from
        for name, queue in queues.items()
        for partition, absent in queue.absent.items()
    }
    splits: dict[int, GroupSplit] = {}
    for queue_id, name in names.items():
        for partition, group in enumerate(source.catalog.queues[queue_id].groups):
            if group not in splits:
                parts = [SplitPart(chunks(group))]
                splits[group] = GroupSplit(parts, {}, {}, source.copies.choice, starts=starts)
            splits[group].names[queue_id] = name
            splits[group].offsets[name, partition] = None
    for home, split in splits.items():
        yield _with_copies(split, home, source.copies.groups, chunks)


def _with_copies(
    split: GroupSplit,
    group: int,
    copies: Sequence[GroupCopies],
    chunks: Callable[[int], Sequence[SegmentChunk | ArchivedChunk]],
) -> GroupSplit:
    """Add the originals in other groups, and the imported batches that replace missing originals."""
    parts = []
    for log in copies:
        wanted = {
            series: stored.indexes
            for series, stored in log.series.items()
            if (split.names.get(series.queue), series.partition) in split.offsets and split.choice.offsets.get(series)
        }
        originals = [series for series in wanted if not series.is_imported and log.group != group]
        for together in (originals, *([series] for series in wanted if series.is_imported)):
            if together:
                first = min(wanted[series].start for series in together)
                stop = max(wanted[series].stop for series in together)
                parts.append(SplitPart(_within(chunks(log.group), first, stop), frozenset(together)))
    return split._replace(parts=split.parts + parts)


def _with_kept(split: GroupSplit, kept: Sequence[KeptChunk]) -> GroupSplit:
    """Add a part for each kept series. They come first, and so precede the log at equal times."""
    parts = [
        SplitPart(list(chunks), frozenset([series]))
        for series, chunks in groupby(
            kept, lambda each: CopySeries._make((each.group, *each.kept.piece.key, each.is_arriving))
        )
        if (split.names.get(series.queue), series.partition) in split.offsets
    ]
    return split._replace(parts=parts + split.parts)


def _within(chunks: Sequence[SegmentChunk | ArchivedChunk], first: int, stop: int) -> list[Chunk]:
    return [
        chunk._replace(only=only)
        for chunk in chunks
        if chunk.only and (only := range(max(chunk.only.start, first), min(chunk.only.stop, stop)))
    ]


def _corrupted(chunk: Chunk, problem: str) -> Corrupted:
    if isinstance(chunk, ArchivedChunk):
        return Corrupted(f"group {chunk.group} in {chunk.directory}: {problem}")
    return _corrupted_replica(chunk.directory, problem)


def _corrupted_replica(directory: object, problem: str) -> Corrupted:
    return Corrupted(f"{directory} is corrupt ({problem}); name only the data directories of the other nodes")


def queue_names(catalog: Catalog, wanted: Sequence[str], where: str, until: int | None = None) -> dict[int, str]:
    """The wanted queues by id, or all. Raises: QueueNotFound.

    A name stands for the newest queue that had it before `until`, even if that queue was deleted since.
    """
    names = select(set(catalog.names.values()), wanted, where)
    return {catalog.queue_id(name, before=until): name for name in names}


def earlier_namesakes(catalog: Catalog, names: Mapping[int, str], span: TimeSpan) -> Iterator[tuple[str, int]]:
    """Describe the deleted queues of the span that are left out, because a name stands for one queue.

    Each description comes with the log time of the deletion.
    """
    chosen_names = set(names.values())
    for queue_id, deleted_at in sorted(catalog.deleted_at.items()):
        name = catalog.queues[queue_id].name
        created_at = catalog.created_at[queue_id]
        if name in chosen_names and queue_id not in names and span.overlaps(created_at, deleted_at):
            lifetime = f"from {utc(created_at)} to {utc(deleted_at)}"
            yield f"another queue called {name!r} existed {lifetime}, and is left out", deleted_at


def recorded_queues(
    catalog: Catalog,
    cluster: str,
    names: Mapping[int, str],
    absent: AbsentInLogs,
    kinds: QueueKinds,
) -> dict[str, RecordedQueue]:
    queues = {}
    for queue_id, name in names.items():
        queue = catalog.queues[queue_id]
        queues[name] = RecordedQueue(
            id=f"{cluster}/{queue_id}",
            partitions=len(queue.groups),
            config=queue.config,
            absent=of_queue(absent, queue_id),
            kinds=kinds_of_queue(kinds, queue_id),
        )
    return queues


def open_directories(paths: Sequence[Path], wanted: Sequence[str]) -> Recording:
    """Open the wanted queues of local data directories, or all. Raises: InvalidArgument, QueueNotFound, Corrupted."""
    try:
        nodes = open_nodes(paths)
    except InvalidArgument as error:
        raise InvalidArgument(f"{error}, or one export or log archive, or a raftq:// URL") from error
    return recording_of(nodes, wanted, ", ".join(map(str, paths)))


def recording_of(nodes: Sequence[NodeFiles], wanted: Sequence[str], where: str) -> Recording:
    """Open the wanted queues from the files of local or remote nodes. Raises: as `open_directories`."""
    catalog = catalog_of(nodes)
    if not catalog.groups:
        raise InvalidArgument(f"{where} must hold readable metadata of exactly one cluster")
    cluster = next(node.identity.cluster for node in nodes if node.identity)
    names = queue_names(catalog, wanted, where)
    groups = frozenset(group for queue in names for group in catalog.groups_of(queue))
    source = NodeSource(catalog, frozenset(names), without_fetching(plan_nodes(nodes, groups)))
    for one in source.planned:
        if one.replica.problems or one.lost_after:
            problem = "; ".join(one.replica.problems) or "a segment is missing"
            raise _corrupted_replica(one.directory, problem)
    absent = dict(source.copies.absent)
    for key, removed in find_absent(source.planned, catalog, names).items():
        absent[key] = removed | absent.get(key, NOTHING_ABSENT)
    for group in (group for queue_id in names for group in catalog.queues[queue_id].groups):
        if group not in source.groups:
            raise InvalidArgument(f"no replica of group {group} was found; name every data directory")
    queues = recorded_queues(catalog, f"{cluster:032x}", names, absent, kinds_in_directories(source))
    kept = list(distinct_kept(source.planned))
    splits = [_with_kept(split, kept) for split in group_splits(source, names, queues)]
    namesakes = [text for text, _deleted_at in earlier_namesakes(catalog, names, ALL_TIME)]
    undecided = sorted({names[stamp.queue] for stamp, _log_time in undecided_batches(source) if stamp.queue in names})
    return Recording(where, queues, splits, gaps=namesakes, undecided=undecided, is_secured=catalog.is_secured)


def open_log_archive(
    repository: ArchiveRepository,
    wanted: Sequence[str],
    span: TimeSpan,
    *,
    allow_gaps: bool,
    failures: Failures | None,
    by_interval: bool,
) -> Recording:
    """Open the wanted queues of an archive, or all, for a span of time.

    The archive stores each Raft group's log as intervals: a snapshot and the entries after it. A replay must keep
    each partition's order, so it gets an input split for each group, which reads that group's intervals one after
    another. An export gets a split for each interval.

    The gaps are found before anything is read. Missing offsets would not show a gap at either end of a partition.

    Raises: OffsetOutOfRange for a gap, QueueNotFound, Corrupted, UnsupportedVersion, and what the store raises.
    """
    logs = ArchivedLogs(repository)
    names = queue_names(logs.catalog, wanted, logs.name, span.until)
    source = ArchiveSource(logs, frozenset(names), span)
    missing = _missing_files(source)
    gaps = [*source.gaps, *missing.values()]
    if gaps and not allow_gaps:
        names = _without_gaps(logs, names, span, missing, failures)
        source.queues = frozenset(names)  # This must precede the first use of its batches.
        gaps = []
    # The copy that a partition's move to another group has made can then replace a missing original.
    logs.leave_out(missing.keys())
    cluster = logs.contents.origin.owner
    absent = dict(source.copies.absent)
    for key, jumped in source.jumps(names.keys()).items():
        absent[key] = jumped | absent.get(key, NOTHING_ABSENT)
    damage: list[Corrupted] = []
    kinds = kinds_in_archive(source, damage.append if allow_gaps else fail)
    queues = recorded_queues(logs.catalog, cluster, names, absent, kinds)
    unbounded = _interval_splits(source, names) if by_interval else group_splits(source, names, queues)
    splits = [split._replace(span=span) for split in unbounded]
    lacking = [*(gap.text for gap in gaps), *map(str, damage), *_describe_namesakes(logs.catalog, names, span)]
    return Recording(
        logs.name, queues, splits, is_ordered=not by_interval, gaps=lacking, is_secured=logs.catalog.is_secured
    )


def _describe_namesakes(catalog: Catalog, names: Mapping[int, str], span: TimeSpan) -> Iterator[str]:
    for text, deleted_at in earlier_namesakes(catalog, names, span):
        yield f"{text}; for its messages, use --until {utc(deleted_at)} and another destination"


def _missing_files(source: ArchiveSource) -> dict[PartKey, ArchiveGap]:
    """The selected parts that lack a file of entries, or the archive's metadata record that named one."""
    missing = {}
    for group, parts in source.intervals().items():
        stored = set(source.logs.repository.store.names(folder(group))) if parts else set()
        for part in parts:
            interval = part.interval
            problems = [
                f"{file.name} is missing"
                for file in interval.chunks
                if not file.inline and file.name.rpartition("/")[2] not in stored
            ]
            if not interval.is_replayable:
                problems.append(f"a record of interval {interval.number} is lost")
            if problems:
                times = f"from {utc(interval.since)} to {utc(interval.end.log_time)}"
                missing[part.key] = ArchiveGap(group, f"group {group}: gap {times}: {problems[0]}")
    return missing


def _without_gaps(
    logs: ArchivedLogs,
    names: Mapping[int, str],
    span: TimeSpan,
    missing: Mapping[PartKey, ArchiveGap],
    failures: Failures | None,
) -> dict[int, str]:
    """The queues that no gap affects. The others are noted in `failures`, or raise OffsetOutOfRange."""
    whole = {}
    for queue_id, name in names.items():
        selection = logs.select([queue_id], span)
        keys = (part.key for parts in selection.parts.values() for part in parts)
        gaps = [*selection.gaps, *(missing[key] for key in keys if key in missing)]
        with isolated(name, failures):
            if gaps:
                raise OffsetOutOfRange(
                    f"the log archive {logs.name} may lack messages of queue {name!r}: {gaps[0].text}; {GAP_ADVICE}"
                )
            whole[queue_id] = name
    return whole


def _interval_splits(source: ArchiveSource, names: Mapping[int, str]) -> Iterator[GroupSplit]:
    """Yield a split for each interval. Its `offsets` include its own, or are None if it has no index yet."""
    catalog = source.catalog
    for group, group_parts in source.parts_with_batches.items():
        hosted = {queue: name for queue, name in names.items() if group in catalog.groups_of(queue)}
        for part, ranges in with_indexed_offsets(group_parts):
            offsets: dict[QueuePartition, range | None] = {}
            if ranges is None:
                for queue, name in hosted.items():
                    for partition in range(len(catalog.queues[queue].groups)):
                        offsets[name, partition] = None
            for stored in ranges or ():
                if stored.queue in hosted:
                    key = (hosted[stored.queue], stored.partition)
                    offsets[key] = range(stored.start, stored.stop)
            present = {name for name, _partition in offsets}
            yield GroupSplit(
                parts=[SplitPart([part.chunk()], has_imports=True)],
                names={queue: name for queue, name in hosted.items() if name in present},
                offsets=offsets,
                choice=imports_in(part, source.copies),
            )
