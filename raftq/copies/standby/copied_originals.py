"""Recognizes the old primary's dead letters whose originals a promoted standby has got, for `resending.py`.

The promoted queue delivers such an original itself, and forwards it if it dies there too. Yet an old primary that
returns without its consumers lets its whole backlog expire into the dead-letter queue.
"""

from collections.abc import Mapping
from typing import NamedTuple

from raftq.base.reserved_names import DEAD_HEADER_PREFIX
from raftq.base.wire import operations as ops
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.copies.standby.resent_messages import SentMessages, begin_run, checkpoint_end
from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.retention_holds import partition_state

ResentOffsets = dict[tuple[str, int], SentMessages]
"""What has been resent, by the queue's name on the old primary and the partition."""


class _Origin(NamedTuple):
    """What the target has got of one subscription's partition, by the old primary's offsets."""

    copied: RangeSet
    unrecorded: range
    """An earlier run may have sent these too, but the target's log no longer tells."""


class CopiedOriginals:
    """The messages that the target has got, by a checkpoint or a resend, in the origins of a dead-letter queue."""

    def __init__(self) -> None:
        self._origins: dict[tuple[object, object, object], _Origin] = {}
        """By the queue's name on the old primary, the subscription and the partition."""

    async def read(
        self,
        target: ClusterClient,
        own: ops.StandbyStatus,
        origins: dict[str, ops.StandbyStatus],
        resent: ResentOffsets,
    ) -> None:
        """Look up the promoted `origins` of the dead-letter queue `own`. Raises: RaftqError.

        `resent` has the partitions that this run has examined. Earlier runs may have sent to the others too.
        A message that died between two different checkpoints may be in neither, so those prove nothing.
        """
        for name, row in origins.items():
            if row["queue"]["config"].get("dead_letter_queue") != own["name"]:
                continue
            queue = await target.current_queue(row["name"])
            for partition in range(len(queue.groups)):
                end = checkpoint_end(row, partition)
                sent = resent.get((name, partition))
                if sent is None:
                    _, sent = await begin_run(target, queue, partition, row)
                state = await partition_state(target, row["name"], partition)
                for subscription, start in state["starts"]:
                    if start > end:  # It began on the target, perhaps after a resent message.
                        continue
                    copied = union(sent.found)
                    if row["cut_at"] == own["cut_at"] and start < end:
                        copied.include(start, end)
                    self._origins[name, subscription, partition] = _Origin(copied, range(end, sent.known_from))

    def __bool__(self) -> bool:
        return bool(self._origins)

    def has_original_of(self, headers: Mapping[str, object] | None) -> bool | None:
        """Whether these are the headers of a dead letter that was forwarded from one of those messages.

        Returns None if the target cannot tell any more.
        """
        queue, subscription, partition, offset = (
            (headers or {}).get(DEAD_HEADER_PREFIX + field)
            for field in ("queue", "subscription", "partition", "offset")
        )
        origin = self._origins.get((queue, subscription, partition))
        if origin is None or not isinstance(offset, int):
            return False
        if origin.copied.overlaps(offset, offset + 1):
            return True
        return None if offset in origin.unrecorded else False
