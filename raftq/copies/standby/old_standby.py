"""Keeps a primary from taking the newest feature level by itself while its standby may run the last release.

The primary's nodes meet only the mirror, which may be newer than the standby. So the mirror tells them.
"""

import asyncio
from contextlib import suppress
from typing import Final

from raftq.base.limits import FEATURE_LEVEL
from raftq.base.wire import operations as ops
from raftq.copies.backup.cluster import ClusterRequests
from raftq.errors import RaftqError

_REPEAT_SECONDS: Final = 60.0


def _may_have_old_node(status: ops.Status) -> bool:
    """Whether some node is not known to support the newest level. It may also be down, or held at a lower one."""
    if status["feature_level"] == FEATURE_LEVEL:
        return False
    return any((node["max_feature_level"] or 0) < FEATURE_LEVEL for node in status["nodes"])


class OldStandbyNotice:
    """Sends `note_old_standby` to the primary. No failure stops the mirror: the last release refuses the request."""

    def __init__(self, primary: ClusterRequests, standby: ClusterRequests) -> None:
        self._primary = primary
        self._standby = standby
        self._is_old = False
        """As of the standby's last response, so that an outage of the standby does not let the primary rise."""

    async def send(self) -> None:
        with suppress(RaftqError):
            self._is_old = _may_have_old_node(await self._standby.client.status())
        if self._is_old:
            with suppress(RaftqError):
                await self._primary.call(ops.NOTE_OLD_STANDBY())

    async def repeat(self) -> None:
        """Send the notice about once a minute, until cancelled."""
        while True:
            await asyncio.sleep(_REPEAT_SECONDS)
            await self.send()
