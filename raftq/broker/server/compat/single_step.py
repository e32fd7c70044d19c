"""Purges and redrives below feature level 3, where each partition does all the work in one command.

From that level on, `admin/sweep.py` does it in small steps.
"""

from collections import Counter
from collections.abc import Mapping

from raftq.base.endings import DEAD_LETTER_REASONS
from raftq.base.ids import Partition
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Queue
from raftq.broker.queue import commands
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.fan_out import each_partition


async def purge(cluster: NodeCalls, queue: Queue, subscription: str, *, dead: bool) -> int:
    def header(partition: Partition) -> bytes:
        return commands.encode_purge(
            SESSIONLESS, queue=queue.queue, partition=partition, subscription=subscription, dead=dead
        )

    replies = await cluster.gather(each_partition(queue, header), writes=True)
    return sum(reply["count"] for reply in replies)


async def redrive(
    cluster: NodeCalls, queue: Queue, fields: ops.Redrive, selection: Mapping[int, tuple[tuple[int, int], ...]]
) -> dict[str, int]:
    """Redrive, and return the counts by reason. A command reports only a total, so one is sent per reason."""
    reasons = (only,) if (only := fields.get("reason")) else DEAD_LETTER_REASONS
    asked = [(number, reason) for number in selection for reason in reasons]
    parts = [
        ops.GROUP_PROPOSE(
            group=queue.groups[number],
            header=commands.encode_redrive(
                SESSIONLESS,
                queue=queue.queue,
                partition=Partition(number),
                subscription=fields["subscription"],
                reason=reason,
                ranges=selection[number],
                dry_run=fields["dry_run"],
            ),
        )
        for number, reason in asked
    ]
    counts = Counter[str]()
    replies = await cluster.gather(parts, writes=not fields["dry_run"])
    for (_, reason), reply in zip(asked, replies, strict=True):
        counts[reason] += reply["count"]
    return dict(+counts)
