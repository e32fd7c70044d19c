"""Reads a log of one partition through a blocking client, for callers that keep a position and no reader."""

from typing import Final

from raftq.base.ids import PartitionNumber
from raftq.base.jumps import Jumps
from raftq.client.blocking.client import Client
from raftq.client.blocking.message import BlockingMessage
from raftq.client.internal.log_pages import LogPager, LogPageRequest
from raftq.client.internal.requests import router_of
from raftq.client.reading.partition import UnpackSettings
from raftq.client.reading.requests import QueueReads
from raftq.client.results import QueueDescription

__all__ = ["LogPageRequest", "PagedLog", "connection_epoch"]

_PARTITION: Final = PartitionNumber(0)


def connection_epoch(client: Client) -> object:
    """Return an object that is replaced when a connection breaks, and in a forked child.

    What a caller remembers of a log is valid for one epoch, because a forced recovery drops messages.
    """
    return router_of(client._inner).epoch  # noqa: SLF001


class PagedLog:
    """One log. Threads may share it. Its methods raise `RaftqError`."""

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._inner = client._inner  # noqa: SLF001
        settler = self._inner._wrap_settler(self._inner)  # noqa: SLF001
        times = self._inner._times  # noqa: SLF001
        self._name = name
        self._pager = LogPager(name, UnpackSettings(BlockingMessage, settler, times, skips_duplicates=False))

    def read(self, page: LogPageRequest[BlockingMessage]) -> list[BlockingMessage]:
        bridge = self._client._bridge  # noqa: SLF001
        return bridge.run(self._pager.read(router_of(self._inner), page, self._client.timeout))

    def jumps(self) -> Jumps:
        return Jumps.of(self._client.describe_queue(self._name).partitions[0].jumps)

    def end(self) -> int:
        """Return the offset after the last message that is neither deleted nor left out by a standby's promotion."""
        log = self._client.describe_queue(self._name)
        if not log.partitions[0].next_offset:
            return 0
        return self._client._bridge.run(self._end_of(log))  # noqa: SLF001

    async def _end_of(self, log: QueueDescription) -> int:
        router, seconds = router_of(self._inner), self._client.timeout
        info = await router.queue(log.name, seconds)
        if info.id != log.id:
            info = await router.recent_queue(log.name, seconds)
        reads = QueueReads(router, info, seconds)
        end = Jumps.of(log.partitions[0].jumps).skip_back(log.partitions[0].next_offset)
        # `removed` counts deleted messages, and `skipped` has the promotion's offsets.
        if not log.partitions[0].removed:  # Most logs have none, and this saves a request.
            return (await reads.skipped(_PARTITION)).end_before(end)
        while end:
            absent = await reads.absent(_PARTITION, range(end - 1, end))
            earlier_end = absent.offsets().end_before(end)
            if earlier_end == end:
                break
            end = earlier_end
        return end
