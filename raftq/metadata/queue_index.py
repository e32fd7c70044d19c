"""Indexes of the queues for local reads. No command uses them, so a draft has none."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable

from raftq.ids import QueueId
from raftq.metadata.forwarding import target_of
from raftq.metadata.tables import QueueChange


class QueueIndex:
    """The ids of the queues in order, and by their dead-letter queue."""

    def __init__(self) -> None:
        self._ids: list[QueueId] = []
        self._by_target: dict[str, dict[QueueId, None]] = {}

    def note(self, change: QueueChange) -> None:
        before, after = change
        if before is not None:
            if after is None:
                del self._ids[bisect_left(self._ids, before.queue)]
            if target := target_of(before):
                del self._by_target[target][before.queue]
                if not self._by_target[target]:
                    del self._by_target[target]
        if after is not None:
            if before is None:
                self._ids.append(after.queue)  # Ids ascend.
            if target := target_of(after):
                self._by_target.setdefault(target, {})[after.queue] = None

    def next_after(self, queue: int) -> QueueId | None:
        position = bisect_right(self._ids, queue)
        return self._ids[position] if position < len(self._ids) else None

    def forwarding_to(self, name: str) -> Iterable[QueueId]:
        return self._by_target.get(name, ())
