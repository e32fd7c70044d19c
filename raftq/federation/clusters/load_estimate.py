"""Estimates a cluster's load, so that a federated client can put a new queue on the least utilized one.

The cost of an estimate does not grow with the cluster's idle queues.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

from raftq.base.wire import operations as ops
from raftq.client.administration.queue_listings import QueueStats, queue_stats_of
from raftq.errors import Busy, UnsupportedVersion

_QUEUES_PER_USE: Final = 50
_REUSE_SECONDS: Final = 30.0

Send = Callable[[ops.Call[ops.Stats]], Awaitable[ops.Stats]]


def traffic_of(queues: Sequence[QueueStats]) -> float:
    """The part of the load that is not the number of partitions."""
    return sum(each.backlog_bytes / 2**20 + each.publish_rate / 100 for each in queues)


@dataclass
class LoadEstimate:
    """The cached load of one cluster.

    Partitions are counted at each use. Queue statistics are reused more often the more they cost to fetch.
    """

    is_available: bool = True
    """Every partition had a leader."""
    _uncounted: float = 0
    """The load that the status does not show."""
    _leaderless: tuple[int, ...] = ()
    _uses_left: int = 0
    _expires: float = 0

    async def load(
        self,
        status: ops.Status,
        now: Callable[[], float],
        send: Send,
        all_queues: Callable[[], Awaitable[list[QueueStats]]],
    ) -> float:
        """Return the cluster's partition count plus its traffic score. `send` must not retry Busy."""
        counted = status["partitions"]
        leaderless = tuple(g["group"] for g in status["placement"] if not g["leader"])
        self._uses_left -= 1
        if self._uses_left < 0 or now() > self._expires or leaderless != self._leaderless:
            queues = None if leaderless else await _in_use(send)
            if queues is None:
                queues = await all_queues()
                self._uncounted = traffic_of(queues) + sum(q.partitions for q in queues) - counted
            else:
                self._uncounted = traffic_of(queues)
            self.is_available = not any(each.unavailable_partitions for each in queues)
            self._uses_left = max(self._uses_left, 0) + len(queues) // _QUEUES_PER_USE
            self._leaderless, self._expires = leaderless, now() + _REUSE_SECONDS
        return counted + self._uncounted


async def _in_use(send: Send) -> list[QueueStats] | None:
    """Return the statistics of the queues that are in use; None if the cluster cannot tell which they are."""
    found: list[QueueStats] = []
    after: int | None = 0
    while after is not None:
        try:
            reply = await send(ops.QUEUE_STATS(in_use=True, after=after))
        except Busy, UnsupportedVersion:
            return None
        found += map(queue_stats_of, reply["queues"])
        after = reply["next"]
    return found
