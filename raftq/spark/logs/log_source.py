"""Defines `LogSource`, through which tables, analyses, exports and replays read Raft logs wherever they are stored.

There are two adapters: `node_source.NodeSource` for data directories and running clusters, and
`archived_logs.archive_source.ArchiveSource` for a log archive. A backup has none, because it holds partitions and no
log.

The audits take the same intervals, but list them by themselves: they also read what a source leaves out, which is
the metadata group, every replica, and the entries that a restore has lost.

A source stays on the driver. Its intervals, chunks, portions and tasks can be pickled for executors.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol

import pyarrow as pa

from raftq.base.batch import Stamp
from raftq.broker.queue.machine import QueueMachine
from raftq.client.reading.absent_offsets import NOTHING_ABSENT
from raftq.errors import Corrupted
from raftq.log.log_replay import AppliedCommand, Replay
from raftq.past.catalog import Catalog
from raftq.spark.logs.absent_offsets import AbsentInLogs
from raftq.spark.logs.batch_copies import CopyChoice, GroupCopies
from raftq.spark.logs.event_scan import EventScan
from raftq.spark.logs.read_plan import ArchivedChunk, LogPortion, SegmentChunk

TableTask = Callable[[], Iterator[pa.RecordBatch]]


class Interval(Protocol):
    """A state of a Raft group and the entries after it, which one task can replay."""

    @property
    def group(self) -> int: ...

    def replay(self) -> tuple[Replay[QueueMachine], Iterator[AppliedCommand]]:
        """A replay at the interval's start, and its steps. Raises: Corrupted, also while iterating."""

    def as_gap(self, error: Corrupted) -> Corrupted:
        """An error of `replay`, with what the source knows about the loss."""


class BatchCopies(NamedTuple):
    """What the logs have of partitions that moved between groups, and which copy of each batch is read."""

    groups: list[GroupCopies]
    choice: CopyChoice
    absent: AbsentInLogs
    """The offsets that had no message when a partition was imported."""


class BatchPortion(NamedTuple):
    """The chunks that one task reads, and as much of `BatchCopies` as it needs."""

    chunks: LogPortion
    choice: CopyChoice
    absent: AbsentInLogs

    def is_chosen(self, group: int, stamp: Stamp) -> bool:
        """Whether this copy of a batch counts. None does if a standby queue's promotion has left it out."""
        absent = self.absent.get((stamp.queue, stamp.partition), NOTHING_ABSENT)
        last = stamp.base_offset + stamp.count - 1
        is_skipped = last in absent.skipped or absent.jumps.covers(last)
        return self.choice.includes(group, stamp) and not is_skipped


class LogSource(Protocol):
    """The logs that hold some queues."""

    catalog: Catalog
    queues: frozenset[int] | None
    """The ids of those queues. None stands for all."""

    @property
    def copies(self) -> BatchCopies:
        """The first use reads the logs around the moves."""

    def names(self) -> Mapping[int, str]:
        """The queues' names by id, in the form that tasks carry."""

    def intervals(self) -> Mapping[int, Sequence[Interval]]:
        """The intervals of each group that has queues, in log order."""

    def event_tasks(self, scan: EventScan) -> Iterable[TableTask]:
        """Tasks that replay the intervals, and together give each event once."""

    def chunks(self, group: int) -> Sequence[SegmentChunk | ArchivedChunk]:
        """One copy of a group's entries, in log order."""

    def portions(self) -> Iterable[BatchPortion]:
        """All stored batches, divided among tasks."""
