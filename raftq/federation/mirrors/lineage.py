"""Keeps mirrors, which continuously copy a queue to another cluster, from forming a loop.

A mirror's target records every queue upstream of it, as cursors, because those are no part of the
configuration. A mirror records them before it copies the
messages that they explain. So the records arrive before the messages, and the mirror that would
close a loop finds its own target among them first, even if all mirrors start at once.
"""

from xxhash import xxh3_64_hexdigest

from raftq.base.reserved_names import UPSTREAM_CURSOR_PREFIX
from raftq.base.wire import operations as ops
from raftq.client.transport.queue_info import QueueInfo
from raftq.federation.copying.origin import origin
from raftq.federation.copying.partition import Side
from raftq.federation.member import ClusterClient


async def _queue_id(client: ClusterClient, queue: QueueInfo) -> str:
    return xxh3_64_hexdigest((await origin(client, queue)).encode())


class MirrorLineage:
    """Reads and writes the cursors in which one mirror records the queues upstream of its target."""

    def __init__(self, source: Side, target: Side) -> None:
        self._source = source
        self._target = target
        self._ids: tuple[str, str] | None = None
        self._recorded: set[str] | None = None

    async def _own_ids(self) -> tuple[str, str]:
        self._ids = self._ids or (await _queue_id(*self._source), await _queue_id(*self._target))
        return self._ids

    async def upstream(self) -> set[str] | None:
        """The source and every queue that is mirrored into it; None if the target is one of them."""
        (client, queue), (source_id, target_id) = self._source, await self._own_ids()
        cursors = [name for name in await client.cursors(queue.name) if name.startswith(UPSTREAM_CURSOR_PREFIX)]
        found = {source_id, *(name.rpartition("-")[2] for name in cursors)}
        return None if target_id in found else found

    async def record(self, upstream: set[str]) -> None:
        """Make `upstream` this mirror's records on the target."""
        if upstream == self._recorded:
            return
        client, queue = self._target
        prefix = f"{UPSTREAM_CURSOR_PREFIX}{(await self._own_ids())[0]}-"
        present = {name for name in await client.cursors(queue.name) if name.startswith(prefix)}
        wanted = {prefix + each for each in upstream}
        for name in sorted(wanted - present):
            await client.call(ops.COMMIT_CURSOR(name=queue.name, cursor=name, partition=0, offset=0))
        for name in sorted(present - wanted):
            await client.call(ops.DROP_CURSOR(name=queue.name, cursor=name))
        self._recorded = upstream
