"""Stores the records of schedules. Their senders decide what they say, and change them by compare-and-set."""

from typing import Final

from msgspec.structs import replace

from raftq.broker.metadata.commands import PutSchedule
from raftq.broker.metadata.tables import Tables
from raftq.errors import QueueNotFound

QUEUE_RECORDS_MAX: Final = 10_000
"""Beyond this, a new record replaces the queue's least recently changed one."""


def put(tables: Tables, command: PutSchedule) -> bool:
    """Apply `PutSchedule`, and return whether the record was as its sender has read it. Raises: QueueNotFound."""
    rows, record = tables.schedules, command.record
    # A federation's home cluster also has the records of queues in other clusters.
    if record.queue not in tables.names and not tables.federation_clusters:
        raise QueueNotFound(f"queue {record.queue!r} does not exist")
    if command.replaces:
        former = rows.get(command.replaces)
        is_key_free = record.key == command.replaces or record.key not in rows
        if former is None or former.revision != record.revision or not is_key_free:
            return False
        del rows[former.key]
    elif record.key in rows or sum(map(record.is_same_schedule, rows.values())) != command.namesakes:
        return False
    tables.version += 1
    if command.forget:
        return True
    if record.key != command.replaces:
        _make_room(tables, record.queue)
    rows[record.key] = replace(record, revision=tables.version)
    return True


def _make_room(tables: Tables, queue: str) -> None:
    rows = tables.schedules_of(queue)
    if len(rows) >= QUEUE_RECORDS_MAX:
        del tables.schedules[min(rows, key=lambda row: row.revision).key]
