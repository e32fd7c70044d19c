"""Finds out whether every member's replica planner knows that several nodes can share a host.

The planner of release 0.7.0 evens out replicas without regard to hosts. Whenever such a node led the
metadata group, it would undo the moves that separate them, so `cluster.py` waits until none is left. The
agreed feature level usually tells that. In a cluster that is pinned to an earlier level, each node is asked
for its release.
"""

import re
from collections.abc import Collection, Iterable
from functools import partial
from typing import Final

from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.server.routing.calls import NodeCalls

_FIRST_RELEASE: Final = (0, 8)


class PlannerVersions:
    """What this node has learned of the peers that it is linked to."""

    def __init__(self, calls: NodeCalls) -> None:
        self._calls = calls
        self._knows_hosts: dict[str, bool] = {}
        """False also while the request is in flight."""

    def all_know_hosts(self, peers: Iterable[str]) -> bool:
        return all(self._knows_hosts.get(name) for name in peers)

    def keep_only(self, linked: Collection[str]) -> None:
        """Forget the other peers, which may return with another release."""
        self._knows_hosts = {name: knows for name, knows in self._knows_hosts.items() if name in linked}

    def request(self, linked: Iterable[str]) -> None:
        """Request the release of each of these peers that has not named it."""
        for name in linked:
            if name not in self._knows_hosts:
                self._knows_hosts[name] = False
                without_groups = ops.STATUS(after=ops.U32_MAX)
                self._calls.send(without_groups, partial(self._received, name), node=name)

    def _received(self, name: str, status: ops.Status | WireError) -> None:
        if isinstance(status, WireError):
            self._knows_hosts.pop(name, None)
            return
        release = tuple(map(int, re.findall("[0-9]+", status["version"])))
        self._knows_hosts[name] = release >= _FIRST_RELEASE
