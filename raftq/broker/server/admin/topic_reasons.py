"""Words two reasons of `raftq queue why` that concern queues with several subscriptions. No I/O.

One subscription's backlog can fill the queue for all of them. And a filter can have a near miss: it rejects
messages only because a header has the wanted value in another type, such as "7" for 7.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from raftq.base.filters.near_misses import NearMiss
from raftq.base.text.commands import queue_command
from raftq.base.text.plurals import counted
from raftq.base.wire.operations.internal import FullPartition
from raftq.broker.queue.config import REJECT
from raftq.broker.queue.producing.largest_backlog import largest_backlog
from raftq.broker.queue.state.partition import Partition

_NEARLY_FULL: Final = 0.9
"""A batch is refused before the limit is reached."""


def full_partitions(partitions: Iterable[Partition]) -> Iterator[FullPartition]:
    """Yield the partitions with several subscriptions that are nearly full, or cannot fit an average message."""
    for partition in partitions:
        config, backlog = partition.config, partition.backlog
        for option, used, limit in (
            ("max_messages", backlog.messages, config.messages_share(partition.number)),
            ("max_bytes", backlog.message_bytes, config.bytes_share(partition.number)),
        ):
            has_room = used + used // max(backlog.messages, 1) <= limit
            if not limit or (has_room and used < _NEARLY_FULL * limit):
                continue
            largest = largest_backlog(partition, in_bytes=option == "max_bytes")
            if largest is not None:
                yield FullPartition(
                    partition=partition.number,
                    option=option,
                    used=used,
                    limit=limit,
                    subscription=largest.name,
                    messages=largest.unfinished,
                )


def fullest(partitions: Iterable[FullPartition]) -> FullPartition | None:
    return max(partitions, key=lambda each: each["used"] / each["limit"], default=None)


def queue_full_text(queue: str, overflow: str, full: FullPartition) -> str:
    name = full["subscription"]
    if overflow == REJECT:
        effect = "a message that does not fit is refused, whichever wants it"
    else:
        effect = "new messages evict the oldest of any"
    command = queue_command("why", queue, f"--subscription={name}")
    return (
        f"subscription {name!r} fills the queue, with {counted(full['messages'], 'message')} in "
        f"partition {full['partition']}, which uses {full['used']} of the {full['limit']} that "
        f"{full['option']} allows it. All subscriptions share that limit, so {effect}. Consume or "
        f"unsubscribe it, or raise the limit; `{command}` shows what it waits for"
    )


def near_miss_text(miss: NearMiss) -> str:
    return (
        f"the filter has rejected messages only for a header's type: {miss}. Send that type, or "
        "give the filter the value in both types"
    )
