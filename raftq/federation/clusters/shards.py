"""Routes a federated client's registry requests when the registry is sharded over several clusters.

Every cluster with the map can serve every request, so an old map or a failed shard costs only time.
"""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from raftq.base.placement.shards import ShardMap
from raftq.base.wire import operations as ops
from raftq.client.ports import SECOND_US, Outside
from raftq.client.transport.retry import RetryDeadline
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    Busy,
    ClusterMismatch,
    ConnectionFailed,
    NoQuorum,
    RaftqError,
    Timeout,
)
from raftq.federation.member import ClusterClient

ATTEMPT_SECONDS: Final = 3.0
"""Longer than a node waits for a shard to which it forwards, so that its error arrives."""
_AVOID_US: Final = 30 * SECOND_US
_DENIALS: Final = (AccessDenied, AuthenticationFailed)
_FAILURES: Final = (Busy, ClusterMismatch, ConnectionFailed, NoQuorum, Timeout, *_DENIALS)


class ShardRoutes:
    """The client's copy of the shard map, and its failover between the clusters in it.

    `entry` is the client of the cluster in the program's URL.
    """

    def __init__(self, entry: ClusterClient, outside: Outside) -> None:
        self._entry = entry
        self._outside = outside
        self._now = outside.clock.monotonic
        self.map: ShardMap | None = None
        """None until the registry has had a shard."""
        self._avoided_until: dict[str, int] = {}
        """Clusters that were unreachable or denied a request are tried last."""

    def learn(self, fields: ops.ShardMapFields) -> bool:
        """Cache a shard map if it is newer. Return whether its hash ring has changed."""
        known = self.map
        if known is not None and known.epoch >= fields["epoch"]:
            return False
        own = {name: value for name, value in fields.items() if name in ShardMap.__struct_fields__}
        self.map = msgspec.convert(own, ShardMap)
        return known is None or known.ring_epoch != self.map.ring_epoch

    def owner(self, name: str) -> str:
        """The id of the cluster whose changes cover the record; empty without a map."""
        return self.map.owner(name) if self.map else ""

    def _order(self, shards: ShardMap, name: str | None) -> list[str]:
        now, first = self._now(), shards.candidates(name) if name else []
        every = dict.fromkeys([*first, self._entry.pinned_id, shards.home, *shards.holders])
        alive = (each for each in every if each not in shards.lost)
        return sorted(alive, key=lambda each: max(self._avoided_until.get(each, 0), now))

    async def call(
        self, request: ops.Call[ops.Reply], client_of: Callable[[str], ClusterClient], seconds: float
    ) -> ops.Reply:
        """Send the request to the owner of its `name`, and after a failure to the other clusters in turn.

        The user may be unknown to a shard, so only the entry cluster's denial is final.
        """
        if self.map is None:
            return await self._entry.call(request)
        deadline = RetryDeadline(self._outside, seconds)
        errors: dict[str, RaftqError] = {}
        while True:
            for cluster in self._order(self.map, request.get("name")):
                if errors and not deadline.left():
                    break
                if cluster in errors and not errors[cluster].retriable:
                    continue
                client = client_of(cluster)
                try:
                    limit = min(deadline.left(), client.allow(ATTEMPT_SECONDS))
                    return await client.call_within(request, limit, no_retry=(Busy,))
                except _FAILURES as error:
                    if client is self._entry and isinstance(error, _DENIALS):
                        await deadline.after(error)
                    deadline.unknown |= error.outcome == "unknown"
                    errors[cluster] = _clearest([error, errors.get(cluster, error)])
                    if not isinstance(error, Busy):
                        self._avoided_until[cluster] = self._now() + _AVOID_US
            await deadline.after(_clearest(errors.values()))


def _clearest(errors: Iterable[RaftqError]) -> RaftqError:
    """Pick the error to report. A node's Busy names the shard that it could not reach, so it is preferred."""
    return min(errors, key=lambda each: (not isinstance(each, Busy), not each.retriable))
