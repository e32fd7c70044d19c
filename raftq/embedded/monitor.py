"""Logs when a running node becomes ready, and why it is not. `readiness.py` defines what ready means."""

import asyncio
from typing import Final

from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.broker.server import Node
from raftq.embedded.readiness import not_ready

_log = logger("raftq.server")

CHECK_SECONDS: Final = 0.5
PROGRESS_US: Final = 2 * SECOND
UNCHANGED_US: Final = 60 * SECOND


class ReadinessLog:
    """Logs when a node becomes ready, and its progress while it is not."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._logged: list[str] | None = None
        self._quiet_since = node.environment.clock.monotonic()

    def check(self) -> None:
        """Check now, and periodically until the node stops."""
        node = self._node
        if node.stopped:
            return
        asyncio.get_running_loop().call_later(CHECK_SECONDS, self.check)
        reasons, now = not_ready(node), node.environment.clock.monotonic()
        is_unchanged = reasons == self._logged
        if reasons:
            if now - self._quiet_since < (UNCHANGED_US if is_unchanged else PROGRESS_US):
                return
            _log.info("node not ready", node=node.config.name, reasons=reasons)
        elif not is_unchanged:
            _log.info("node ready", node=node.config.name)
        self._logged, self._quiet_since = reasons, now
