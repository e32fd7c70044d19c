"""The `LogSource` of data directories and of a running cluster, which differ only in how a file is opened."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

import pyarrow as pa

from raftq.base.ids import METADATA_GROUP
from raftq.past.catalog import Catalog
from raftq.past.events import LogEvent
from raftq.past.inventory import NodeFiles, data_directories, local_nodes
from raftq.spark.connection import Connection
from raftq.spark.logs import plan
from raftq.spark.logs.copies import choose, find_copies
from raftq.spark.logs.events import EventScan
from raftq.spark.logs.remote import remote_nodes, renewing_log_leases
from raftq.spark.logs.skipped import find_skipped
from raftq.spark.logs.source import BatchCopies, BatchPortion, TableTask
from raftq.spark.logs.spans import ReplaySpan, spans_of


def open_nodes(
    place: Connection | Iterable[str | Path], log_leases: ExitStack | None = None, *, keep_empty: bool = False
) -> list[NodeFiles]:
    """The nodes of a cluster, or those in some directories. `keep_empty` is that of `data_directories`.

    A cluster keeps the files until `log_leases` closes, or else until nobody has read them for a while.

    Raises: InvalidArgument, OSError, and what a client raises.
    """
    if not isinstance(place, Connection):
        return local_nodes(data_directories(place, keep_empty=keep_empty))
    nodes = remote_nodes(place)
    if log_leases is not None:
        log_leases.enter_context(renewing_log_leases(nodes))
    return nodes


@dataclass
class NodeSource:
    """The scanned replicas of the groups that hold some queues."""

    catalog: Catalog
    queues: frozenset[int] | None
    planned: Sequence[plan.PlannedReplica]
    once: bool = True
    """Whether `portions` has each entry from one replica only."""
    unselected: Sequence[plan.PlannedReplica] = ()
    """Further replicas of these groups. They are not read, but help to tell what is committed."""

    @cached_property
    def groups(self) -> dict[int, list[plan.PlannedReplica]]:
        return plan.by_group(self.planned)

    @cached_property
    def copies(self) -> BatchCopies:
        found = find_copies(self.planned, self.catalog)
        choice = choose(found)
        return BatchCopies(found, choice, absent=find_skipped(self.planned, choice))

    def names(self) -> Mapping[int, str]:
        return self.catalog.names

    def intervals(self) -> dict[int, list[ReplaySpan]]:
        """One for each group, so that the replay knows when each of its messages was published."""
        return {group: spans_of(members) for group, members in self.groups.items() if group != METADATA_GROUP}

    def event_tasks(self, scan: EventScan) -> list[TableTask]:
        return [partial(_read_events, scan, span) for [span] in self.intervals().values()]

    def chunks(self, group: int) -> list[plan.SegmentChunk]:
        return list(plan.distinct_chunks(self.groups[group]))

    def portions(self) -> list[BatchPortion]:
        _, choice, absent = self.copies
        packed = plan.portions(self.planned, once=self.once)
        return [BatchPortion(chunks, choice, absent) for chunks in packed]


def _read_events(scan: EventScan, span: ReplaySpan) -> Iterator[pa.RecordBatch]:
    def events() -> Iterator[LogEvent]:
        # This is lazy, so that `convert` also gets the error of a damaged snapshot.
        yield from scan.events_of(*span.replay())

    return scan.convert(events(), group=span.group, mark=span.mark)
