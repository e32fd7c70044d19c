"""Finds the cursors that several partitions of a queue share.

A cursor does not record which partitions its reader reads. A reader of all partitions commits in each
that it knows, so a cursor that spans partitions is taken for that of such a reader.
"""

from collections import Counter

from raftq.metadata import Queue
from raftq.server.routing.calls import Calls
from raftq.server.routing.fan_out import by_group
from raftq.wire import operations as ops
from raftq.wire.cursors import is_marker


async def shared_cursors(cluster: Calls, queue: Queue, partitions: set[int]) -> list[str]:
    """The names of the readers' cursors that each of the partitions has. Raises: WireError."""
    requests = []
    for part in by_group(queue):
        part["partitions"] = [each for each in part["partitions"] if each in partitions]
        if part["partitions"]:
            requests.append(ops.GROUP_CURSORS(**part))
    replies = await cluster.gather(requests)
    counts = Counter(cursor for reply in replies for _, cursor, _ in reply["cursors"])
    return [
        cursor
        for cursor, count in sorted(counts.items())
        if count == len(partitions) and not is_marker(queue=queue.name, cursor=cursor)
    ]
