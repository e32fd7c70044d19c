"""Recognizes the old primary's dead letters whose originals a promoted standby has got, for `resending.py`.

The promoted queue delivers such an original itself, and forwards it if it dies there too. Yet an old primary that
returns without its consumers lets its whole backlog expire into the dead-letter queue.
"""

from collections.abc import Mapping

from raftq.base.reserved_names import DEAD_HEADER_PREFIX
from raftq.base.wire import operations as ops
from raftq.federation.member import ClusterClient
from raftq.federation.mirrors.holds import partition_state


class CopiedOriginals:
    """The messages that one checkpoint has in the queues that forward to a dead-letter queue."""

    def __init__(self) -> None:
        self._offsets: dict[tuple[object, object, object], range] = {}
        """By the queue's name on the old primary, the subscription and the partition."""

    async def read(self, target: ClusterClient, own: ops.StandbyStatus, origins: dict[str, ops.StandbyStatus]) -> None:
        """Look up the promoted `origins` of the dead-letter queue `own`. Raises: RaftqError.

        A message that died between two different checkpoints may be in neither, so those prove nothing.
        """
        for name, row in origins.items():
            if row["cut_at"] != own["cut_at"] or row["queue"]["config"].get("dead_letter_queue") != own["name"]:
                continue
            for partition, end in enumerate(row["ends"]):
                state = await partition_state(target, row["name"], partition)
                for subscription, start in state["starts"]:
                    self._offsets[name, subscription, partition] = range(start, end)

    def __bool__(self) -> bool:
        return bool(self._offsets)

    def has_original_of(self, headers: Mapping[str, object] | None) -> bool:
        """Whether these are the headers of a dead letter that was forwarded from one of those messages."""
        queue, subscription, partition, offset = (
            (headers or {}).get(DEAD_HEADER_PREFIX + field)
            for field in ("queue", "subscription", "partition", "offset")
        )
        return isinstance(offset, int) and offset in self._offsets.get((queue, subscription, partition), ())
