"""Applies the metadata commands for standby queues: copies of another cluster's queues, which serve no client
until they are promoted.

A mirror process (`raftq/copies/standby`) writes to them. Its `run` number is a fencing token: a higher number or a
promotion fences the mirror off. A `generation` numbers a checkpoint of the queue. This module trusts the
proposer of a commit to have checked that every partition has saved that checkpoint.
"""

from msgspec.structs import replace

from raftq.base.ids import PartitionNumber, QueueId
from raftq.broker.metadata import accounts, commands, partition_moves, queue_lifecycle
from raftq.broker.metadata.replies import QueueReply
from raftq.broker.metadata.table_rows import OUTSIDE, MovedPart, PartitionMove, Standby
from raftq.broker.metadata.tables import Tables
from raftq.errors import RETRY_SOON_SECONDS, Busy, InvalidArgument, ProducerFenced, QueueExists, QueueNotFound


def create(tables: Tables, command: commands.CreateStandby) -> QueueReply:
    """Create a standby queue. Raises: QueueExists, and what `queue_lifecycle.create` raises."""
    if tables.queue_named(command.queue.name) is not None:
        raise QueueExists(f"queue {command.queue.name!r} exists")
    reply = queue_lifecycle.create(tables, command.queue, is_standby=True)
    tables.put_standby(Standby(reply.queue, command.source, command.source_queue, command.run))
    return reply


def _followed(tables: Tables, queue: QueueId, run: int, *, takes_over: bool = False) -> Standby:
    """Return the standby's row if the mirror `run` may write to it. Raises: QueueNotFound, ProducerFenced."""
    row = tables.standbys.get(queue)
    if row is None or tables.queues[queue].state == "deleting":
        raise QueueNotFound(f"standby queue {queue} was deleted")
    if row.move:
        raise ProducerFenced(f"queue {queue} was promoted")
    if row.run > run or (row.run < run and not takes_over):
        raise ProducerFenced(f"another mirror has taken over queue {queue}")
    return row


def claim(tables: Tables, command: commands.ClaimStandby) -> None:
    row = _followed(tables, command.queue, command.run, takes_over=True)
    tables.put_standby(replace(row, run=command.run))


def change(tables: Tables, command: commands.ChangeStandby) -> QueueReply:
    _followed(tables, command.queue, command.run)
    queue = tables.queues[command.queue]
    if command.change is None:
        return queue_lifecycle.discard(tables, queue)
    return queue_lifecycle.change(tables, queue, command.change)


def commit(tables: Tables, command: commands.CommitStandbys) -> None:
    rows = [_followed(tables, queue, command.run) for queue, _ in command.ends]
    for row, (_, ends) in zip(rows, command.ends, strict=True):
        if row.generation < command.generation:
            # An earlier mark must not stay, because it says nothing about this checkpoint.
            mark = command.mark or None
            tables.put_standby(replace(row, generation=command.generation, cut_at=command.cut_at, ends=ends, mark=mark))


def promote(tables: Tables, command: commands.PromoteStandbys) -> None:
    """Put standby queues into service. Each is recorded as a finished import, which its groups then apply."""
    rows = [tables.standbys.get(queue) for queue in dict.fromkeys(command.queues)]
    waiting = [(row, tables.queues[row.queue]) for row in rows if row and not row.move]
    for row, queue in waiting:
        if queue.state == "deleting":
            raise QueueNotFound(f"standby queue {queue.queue} was deleted")
        if not row.generation and not command.force:
            raise InvalidArgument(f"queue {queue.queue} has no complete copy")
        if queue.adding or not all(queue.reported):
            raise Busy(f"queue {queue.queue} is opening its partitions; retry", retry_after=RETRY_SOON_SECONDS)
    if waiting:
        partition_moves.forget_finished(tables)
    number = max(command.at_least, max(tables.partition_moves, default=0) + 1)
    for move, (row, queue) in enumerate(waiting, number):
        parts = tuple(
            MovedPart(queue.queue, PartitionNumber(at), OUTSIDE, group) for at, group in enumerate(queue.groups)
        )
        tables.put_partition_move(PartitionMove(move, parts, "copying", (), f"cluster {row.source}"))
        partition_moves.end(tables, commands.EndMove(move, switch=True))
        accounts.settle_orphaned_grants(tables, queue)
        tables.put_standby(replace(row, move=move))
        tables.restart_expiry(queue.name)
