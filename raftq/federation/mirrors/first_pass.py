"""Records that a mirror is still copying the backlog that its source had at the start: its first pass.

The first pass tolerates gaps, because messages may have been deleted before the mirror set its retention
hold. Behind an old message, such gaps can lie anywhere. So the target has a marker cursor until the pass is
over, and a restarted mirror does not take them for a loss.
"""

from raftq.base.reserved_names import FIRST_PASS_CURSOR, MIRRORED_FROM_CURSOR
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.federation.copying.partition import Side
from raftq.federation.mirrors.holds import list_holds


class FirstPass:
    """The marker cursors of one mirror's first pass."""

    def __init__(self, source: Side, target: Side) -> None:
        self._source = source
        self._target, self._queue = target[0], target[1].name
        self._recorded: set[int] = set()

    async def resume(self, hold: str, *, has_copies: bool) -> set[int]:
        """Return the partitions that are still in their first pass; none if the hold was removed meanwhile."""
        self._recorded = set((await self._target.cursors(self._queue)).get(FIRST_PASS_CURSOR, ()))
        if self._recorded and has_copies:
            source, queue = self._source
            if all(each.name != hold for each in await list_holds(source, queue.name)):
                await self.end()
        return self._recorded

    async def begin(self, partitions: set[int]) -> None:
        await together(self._commit(FIRST_PASS_CURSOR, each, 0) for each in sorted(partitions - self._recorded))
        self._recorded |= partitions

    async def skip_to(self, partition: int, offset: int) -> None:
        if partition in self._recorded:
            await self._commit(MIRRORED_FROM_CURSOR, partition, offset)

    async def _commit(self, cursor: str, partition: int, offset: int) -> None:
        await self._target.call(ops.COMMIT_CURSOR(name=self._queue, cursor=cursor, partition=partition, offset=offset))

    async def end(self) -> None:
        if self._recorded:
            await self._target.call(ops.DROP_CURSOR(name=self._queue, cursor=FIRST_PASS_CURSOR))
            self._recorded = set()
