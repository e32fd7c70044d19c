"""Plans the reads that give the excerpts of a log archive, of data directories or of a cluster.

A plan has two rounds. The first reads the span. The second reads what the first shows to be missing: the
sends of older messages, which have their keys and tasks.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final, NamedTuple

import pyarrow as pa

from raftq.archive.repository import ArchiveRepository
from raftq.errors import Corrupted
from raftq.limits import MIB
from raftq.past.waits import BEGAN
from raftq.spark.analysis import columns, excerpts, scans
from raftq.spark.analysis.excerpts import Excerpt, excerpts_of
from raftq.spark.analysis.outlines import Outline
from raftq.spark.analysis.saved_tables import SavedTables
from raftq.spark.archived_logs.names import names_for_tasks
from raftq.spark.archived_logs.parts import Part, with_indexed_offsets
from raftq.spark.archived_logs.selection import ArchivedLogs, as_gap
from raftq.spark.files.options import FileOptions
from raftq.spark.logs.events import group_replay, steps_of
from raftq.spark.logs.plan import Planned
from raftq.spark.time_span import TimeSpan
from raftq.stores.directory_store import DirectoryStore
from raftq.stores.s3_store import S3Store

Read = Callable[[Outline], Iterator[Excerpt]]
"""Runs in a task, and notes its damage and its replays in the outline."""

_TASK_BYTES_MIN: Final = 2 * MIB
_TASK_BYTES_MAX: Final = 32 * MIB
"""Small intervals share a task, because starting one costs more than reading them."""


class Round(NamedTuple):
    """Some reads, and how many bytes of entries they cover if that is known."""

    reads: Sequence[Read] = ()
    size: int | None = None

    def tasks(self, slots: int) -> int:
        if self.size is None:
            return len(self.reads)
        worthwhile = min(slots, self.size // _TASK_BYTES_MIN)
        return max(worthwhile, self.size // _TASK_BYTES_MAX, 1)


class ArchivePlan:
    """The reads of a log archive, one for each interval. Making it deletes outdated tables."""

    def __init__(
        self,
        repository: ArchiveRepository,
        options: FileOptions,
        tables: DirectoryStore | S3Store | None,
    ) -> None:
        self._logs = logs = ArchivedLogs(repository)
        self._since = options.span.since
        self._saved = None if tables is None else SavedTables(tables, logs.contents.origin)
        if self._saved is not None:
            self._saved.prepare(part for parts in logs.parts.values() for part in parts)
        self.names: Mapping[int, str] = logs.catalog.names
        self.queues = options.queue_ids(logs.catalog)
        self.archive_end: int | None = logs.contents.until
        selection = logs.select(self.queues, options.span, options.groups)
        self.gaps = [gap.text for gap in selection.gaps]
        self._in_span: list[Part] = []
        self._earlier: list[Part] = []
        for group, selected in selection.parts.items():
            self._divide(logs.parts.get(group, []), selected)

    def _divide(self, parts: Sequence[Part], selected: Sequence[Part]) -> None:
        since = self._since
        begun = [part for part in parts if since is not None and part.start.log_time <= since]
        # Messages can wait in a group that has no entry in the span, as when all consumers are gone.
        keys = {part.key for part in (*begun[-1:], *selected)}
        self._earlier += [part for part in begun if part.key not in keys]
        reached = None
        for part in parts:
            if part.key in keys and not part.start.index == part.last == reached:
                self._in_span.append(part)
                reached = part.last

    def first_round(self) -> Round:
        return self._round(self._in_span)

    def second_round(self, outlines: Sequence[Outline]) -> Round:
        """A snapshot does not say when a message became ready, so this goes back to the oldest send."""
        lowest: dict[tuple[int, int], int] = {}
        for outline in outlines:
            for key, offset in outline.lowest_offsets.items():
                lowest[key] = min(offset, lowest.get(key, offset))
        sends = [
            part.interval.since
            for part, stored in with_indexed_offsets(self._earlier)
            if stored is None
            or any(
                lowest.get((each.queue, each.partition), each.stop) < each.stop for each in stored
            )
        ]
        if not sends:
            return Round()
        oldest = min(sends)
        return self._round([part for part in self._earlier if part.interval.end.log_time > oldest])

    def _round(self, parts: Sequence[Part]) -> Round:
        names = names_for_tasks(self._logs.repository, self.names, None)
        reads = [
            partial(_read_part, part, self._saved if self._is_sealed(part) else None, names)
            for part in parts
        ]
        return Round(reads, size=sum(part.interval.entry_bytes for part in parts))

    def _is_sealed(self, part: Part) -> bool:
        is_newest = part.key == self._logs.parts[part.group][-1].key
        return not is_newest or part.interval.offsets_file is not None


def _read_part(
    part: Part, saved: SavedTables | None, names: Mapping[int, str], outline: Outline
) -> Iterator[Excerpt]:
    excerpt = saved.load(part) if saved else None
    if excerpt is not None:
        yield excerpt
        return
    outline.intervals_replayed += 1
    found = [excerpts.EMPTY]
    try:
        replay = part.begin_replay()
        found.extend(excerpts_of(part.group, replay, steps_of(replay, part.entries())))
    except Corrupted as error:
        outline.gaps.append(f"group {part.group}: {as_gap(part, error)}")
    excerpt = excerpts.joined(found)
    if saved and not outline.gaps:
        saved.save(part, excerpt, names)
    yield excerpt


class LogPlan:
    """The reads of data directories or a cluster, one for each group. They begin where the logs do."""

    archive_end: int | None = None

    def __init__(self, options: Mapping[str, str], log_leases: ExitStack) -> None:
        self._options = options
        self._log_leases = log_leases
        scan = scans.plan_events(options, log_leases, allow_gaps=True)
        assert scan.logs is not None, "the source is no archive"
        self._groups = scan.logs.groups
        self.names = scan.logs.names
        self.queues = scan.logs.queues
        self.gaps = scan.gaps

    def first_round(self) -> Round:
        return Round([partial(_read_group, each) for each in self._groups])

    def second_round(self, outlines: Sequence[Outline]) -> Round:
        """A compacted log still has the batches of its unfinished messages."""
        starts = [mark.log_time for each in outlines for mark in each.marks if mark.event == BEGAN]
        if not any(starts):
            return Round()
        options = scans.within(self._options, TimeSpan(until=max(starts) + 1))
        # At that earlier time, a name may have belonged to another queue.
        if self.queues is not None:
            options["queue"] = ",".join(map(str, sorted(self.queues)))
        scan = scans.plan_messages(options, self._log_leases, allow_gaps=True, with_bodies=True)
        return Round([partial(_read_messages, task) for task in scan.tasks])


def _read_group(members: Sequence[Planned], outline: Outline) -> Iterator[Excerpt]:
    group = members[0].group
    try:
        yield from excerpts_of(group, *group_replay(members))
    except Corrupted as error:
        outline.gaps.append(f"group {group}: {error}")


def _read_messages(task: scans.Task, outline: Outline) -> Iterator[Excerpt]:
    try:
        for batch in task():
            outline.gaps += batch["error"].drop_null().unique().to_pylist()
            intact = batch.filter(batch["error"].is_null())
            rows = columns.with_columns(
                pa.table(intact),
                sent_at=intact["log_time"],
                task=excerpts.task_names(intact["body"]),
            )
            yield excerpts.of_messages(rows)
    except Corrupted as error:
        outline.gaps.append(str(error))
