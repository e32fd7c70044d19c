"""Records in the metadata which queues are used together in transactions.

A transaction commits in one Raft group, so a partition move must not separate its partitions. Queues that
shared a transaction, directly or through others, have the same `family` id in their rows. A row is deleted
with its queue. `reach` says how widely the family's transactions have ranged over partition numbers: it is
the highest of the three constants below that any of them had.
"""

from collections.abc import Collection, Mapping
from typing import Final

from raftq.base.ids import QueueId
from raftq.broker.metadata.commands import RecordTransaction
from raftq.broker.metadata.records import TransactionUse
from raftq.broker.metadata.tables import Tables

ONE_NUMBER: Final = 1
"""The transaction used only partitions with one and the same number."""
SAME_NUMBERS: Final = 2
"""The transaction acknowledged messages of several partitions, and sent only to those partition numbers."""
ANY_NUMBERS: Final = 3
"""The transaction combined partitions of any numbers."""


def is_recorded(rows: Mapping[QueueId, TransactionUse], queues: Collection[QueueId], reach: int) -> bool:
    """Whether recording such a transaction would change nothing."""
    first, *others = (rows.get(queue) for queue in queues)
    if first is None or first.reach < reach:
        return False
    return all(row is not None and row.family == first.family for row in others)


def record(tables: Tables, command: RecordTransaction) -> None:
    """Merge the queues of a transaction, and their families, into one family."""
    rows = tables.transaction_use
    queues = [queue for queue in command.queues if queue in tables.queues]
    if not queues or is_recorded(rows, queues, command.reach):
        return
    families = [rows[queue].family for queue in queues if queue in rows]
    related = [row for row in rows.values() if row.family in families]
    family, reach = min(queues + families), max([command.reach, *(row.reach for row in related)])
    for queue in (*queues, *(row.queue for row in related)):
        rows[queue] = TransactionUse(queue, family, reach)
    tables.version += 1
