"""Opens a log archive as a `Recording`, the input of `raftq export` and `raftq replay`.

The archive stores each Raft group's log as intervals: a snapshot and the entries after it. A replay must keep
each partition's order, so it gets an input split for each group, which reads that group's intervals one after
another. An export gets a split for each interval.

The gaps are found before anything is read. Missing offsets would not show a gap at either end of a partition.
"""

from collections.abc import Iterator, Mapping, Sequence

from raftq.archive.format import folder
from raftq.archive.repository import ArchiveRepository
from raftq.client.reading.absent import NOTHING_ABSENT
from raftq.errors import Corrupted, OffsetOutOfRange
from raftq.past.catalog import Catalog
from raftq.past.record import utc
from raftq.spark.archived_logs.copies import imports_in
from raftq.spark.archived_logs.parts import PartKey, with_indexed_offsets
from raftq.spark.archived_logs.selection import ArchivedLogs, ArchiveGap
from raftq.spark.archived_logs.source import ArchiveSource
from raftq.spark.pipeline.recordings.log_files import (
    GroupSplit,
    SplitPart,
    earlier_namesakes,
    group_splits,
    queue_names,
    recorded_queues,
)
from raftq.spark.pipeline.recordings.recording import GAP_ADVICE, Failures, QueuePartition, Recording, isolated
from raftq.spark.time_span import TimeSpan
from raftq.spark.view.archive import kinds_in_archive
from raftq.spark.view.kinds import fail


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
    return Recording(logs.name, queues, splits, is_ordered=not by_interval, gaps=lacking)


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
