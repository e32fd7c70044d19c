"""Recognizes the old primary's dead letters whose originals a promoted standby has got, for `resending.py`.

The promoted queue delivers such an original itself, and forwards it if it dies there too. Yet an old primary that
returns without its consumers lets its whole backlog expire into the dead-letter queue.
"""

from collections.abc import Mapping

from raftq.base.reserved_names import DEAD_HEADER_PREFIX
from raftq.base.wire import operations as ops
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.federation.member import ClusterClient
from raftq.federation.mirrors.holds import partition_state

ResentOffsets = dict[tuple[str, int], RangeSet]
"""The messages that were certainly resent, by the queue's name on the old primary and the partition."""


class CopiedOriginals:
    """The messages that the target has got, by a checkpoint or a resend, in the origins of a dead-letter queue."""

    def __init__(self) -> None:
        self._offsets: dict[tuple[object, object, object], RangeSet] = {}
        """By the queue's name on the old primary, the subscription and the partition."""

    async def read(
        self,
        target: ClusterClient,
        own: ops.StandbyStatus,
        origins: dict[str, ops.StandbyStatus],
        resent: ResentOffsets,
    ) -> None:
        """Look up the promoted `origins` of the dead-letter queue `own`. Raises: RaftqError.

        A message that died between two different checkpoints may be in neither, so those prove nothing.
        """
        for name, row in origins.items():
            if row["queue"]["config"].get("dead_letter_queue") != own["name"]:
                continue
            for partition, end in enumerate(row["ends"]):
                state = await partition_state(target, row["name"], partition)
                for subscription, start in state["starts"]:
                    if start > end:  # It began on the target, perhaps after a resent message.
                        continue
                    offsets = union(resent.get((name, partition), ()))
                    if row["cut_at"] == own["cut_at"] and start < end:
                        offsets.include(start, end)
                    self._offsets[name, subscription, partition] = offsets

    def __bool__(self) -> bool:
        return bool(self._offsets)

    def has_original_of(self, headers: Mapping[str, object] | None) -> bool:
        """Whether these are the headers of a dead letter that was forwarded from one of those messages."""
        queue, subscription, partition, offset = (
            (headers or {}).get(DEAD_HEADER_PREFIX + field)
            for field in ("queue", "subscription", "partition", "offset")
        )
        offsets = self._offsets.get((queue, subscription, partition))
        return offsets is not None and isinstance(offset, int) and offsets.overlaps(offset, offset + 1)
