"""Keeps the history of each queue in the metadata, so that audits and message history can still name and locate
a queue after the metadata log is compacted.

From feature level 3, each queue has a `QueueHistory` row: when it was created, grown and deleted, and
where its partitions have moved. The row of a deleted queue holds its last definition, and the index of
its drop in each group's log. The metadata leader removes the row once those logs have been truncated past
these indexes.

A cluster that had queues before level 3 has their history only in its metadata log. Until the
leader has copied it into the table (`RecordQueues`), that log must not be truncated.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from raftq.base.ids import Index, Micros, PartitionNumber, QueueId
from raftq.base.limits import MAX_CBOR_DEPTH
from raftq.broker.metadata import commands, plain, queues
from raftq.broker.metadata.records import PartitionMove, PastMove, Queue, QueueHistory
from raftq.broker.metadata.replies import QueueReply
from raftq.broker.metadata.tables import QueueChange, Tables
from raftq.errors import Corrupted, InvalidArgument

MOVES_KEPT: Final = 16
"""The completed moves that are kept for each partition. Of the cancelled ones, only the last is kept."""

Rows = dict[QueueId, QueueHistory]

_DEFINITION_FIELDS: Final = Queue.__struct_fields__.index("used_at")
"""A deleted queue keeps its fields up to here. With more, released logs would replay to another state."""


class KnownQueue(NamedTuple):
    """A queue, deleted or not, with its latest definition."""

    queue: Queue
    history: QueueHistory

    def existed_at(self, log_time: Micros) -> bool:
        """Whether the queue existed at that log time."""
        is_deleted = bool(self.history.definition) and self.history.deleted_at <= log_time
        return self.history.created_at <= log_time and not is_deleted

    def partitions_at(self, log_time: Micros) -> int:
        """How many partitions it had at that log time."""
        earlier = (count for grown_at, count in self.history.grown if log_time < grown_at)
        return min(earlier, default=len(self.queue.groups))


def known_queues(live: Iterable[Queue], rows: Rows) -> dict[QueueId, KnownQueue]:
    """The live and the deleted queues, by ascending id.

    Raises: Corrupted.
    """
    found = {each.queue: each for each in live}
    found |= {row.queue: _decoded(row) for row in rows.values() if row.definition}
    return {key: KnownQueue(found[key], rows.get(key, QueueHistory(key))) for key in sorted(found)}


def _decoded(row: QueueHistory) -> Queue:
    try:
        return msgspec.convert(plain.decode(row.definition, MAX_CBOR_DEPTH), Queue)
    except (InvalidArgument, msgspec.ValidationError) as error:
        raise Corrupted(f"the record of deleted queue {row.queue} is invalid: {error}") from error


def note(rows: Rows, change: QueueChange, log_time: Micros) -> None:
    """Record that a queue was created, grown or deleted."""
    before, after = change
    if before is None:
        assert after is not None
        merge(rows, QueueHistory(after.queue, created_at=log_time))
    elif after is None:
        definition = plain.encode(msgspec.to_builtins(before, builtin_types=(bytes,))[:_DEFINITION_FIELDS])
        moves = rows[before.queue].moves if before.queue in rows else ()
        groups = (*before.groups, *(each.source for each in moves if each.source))
        ends = tuple((group, Index(0)) for group in dict.fromkeys(groups))
        merge(rows, QueueHistory(before.queue, Micros(0), (), log_time, definition, ends))
    elif len(after.groups) > len(before.groups):
        merge(rows, QueueHistory(after.queue, grown=((log_time, len(before.groups)),)))


def note_move(rows: Rows, decided: PartitionMove, log_time: Micros) -> None:
    """Record that a move of partitions has switched to its target, or was cancelled."""
    is_switched = decided.phase == "switched"
    note = decided.note if is_switched else ""
    by_queue: dict[QueueId, list[PastMove]] = {}
    for queue, *place in decided.parts:
        past = PastMove._make((decided.move, *place, log_time, is_switched, note))
        by_queue.setdefault(queue, []).append(past)
    for queue, moves in by_queue.items():
        merge(rows, QueueHistory(queue, moves=tuple(moves)))


def _last_moves(moves: Iterable[PastMove]) -> tuple[PastMove, ...]:
    counts, kept = Counter[tuple[int, bool]](), []
    for each in sorted(dict.fromkeys(moves), reverse=True):
        counts[each.partition, each.is_switched] += 1
        if counts[each.partition, each.is_switched] <= (MOVES_KEPT if each.is_switched else 1):
            kept.append(each)
    return tuple(reversed(kept))


def partitions_lacking_moves(row: QueueHistory) -> set[PartitionNumber]:
    """The partitions of which earlier moves may have been dropped from the row."""
    counts = Counter(each.partition for each in row.moves)
    return {each.partition for each in row.moves if not each.is_switched or counts[each.partition] >= MOVES_KEPT}


def merge(rows: Rows, row: QueueHistory) -> None:
    """Add what `row` knows about a queue. Merging it again changes nothing."""
    known = rows.get(row.queue, QueueHistory(row.queue))
    rows[row.queue] = QueueHistory(
        row.queue,
        max(known.created_at, row.created_at),
        tuple(sorted({*known.grown, *row.grown})),
        max(known.deleted_at, row.deleted_at),
        known.definition or row.definition,
        # Of two indexes for one group, the higher one is sorted last and stays.
        tuple(dict(sorted((*known.ends, *row.ends))).items()),
        _last_moves((*known.moves, *row.moves)) if row.moves else known.moves,
    )


def dropped(tables: Tables, command: commands.PartitionDropped) -> QueueReply:
    """Apply `PartitionDropped`, and record the log index of the drop. Raises: QueueNotFound, InvalidArgument."""
    queue, version = tables.queues.get(command.queue), tables.version
    reply = queues.dropped(tables, command)
    if queue is not None and command.index and tables.version != version:
        end = (queue.groups[command.partition], command.index)
        merge(tables.queue_history, QueueHistory(queue.queue, ends=(end,)))
    return reply


def record(tables: Tables, command: commands.RecordQueues) -> None:
    """Apply `RecordQueues`: merge rows that were not recorded when the events happened."""
    rows, has_changed = tables.queue_history, False
    for row in command.rows:
        known = rows.get(row.queue)
        is_live = row.queue in tables.queues
        is_deleted = not is_live and 0 < row.queue < tables.next_queue
        if (is_deleted and (known or row.definition)) or (is_live and not row.definition):
            merge(rows, row)
            has_changed |= rows[row.queue] != known
    if command.completes_backfill and tables.history_backfill:
        tables.history_backfill.clear()
        has_changed = True
    tables.version += has_changed


def forget(tables: Tables, command: commands.ForgetQueues) -> None:
    """Apply `ForgetQueues`: remove the rows of deleted queues."""
    deleted = [queue for queue in command.queues if queue not in tables.queues]
    removed = [tables.queue_history.pop(queue, None) for queue in deleted]
    tables.version += any(row is not None for row in removed)
