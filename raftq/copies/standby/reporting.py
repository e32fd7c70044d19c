"""Tells the standby's nodes which of the primary's queues they lack, so that they can say so without the mirror.

Each node keeps the report by itself (`broker/server/standby_reports.py`). So it goes to all of them, and is repeated
for those that were down or have joined since.
"""

import asyncio
from contextlib import suppress
from typing import Final

from raftq.base.limits import SECOND
from raftq.base.task_groups import shielded
from raftq.base.wire import operations as ops
from raftq.copies.backup.cluster import ClusterRequests
from raftq.errors import RaftqError

NAMES_MAX: Final = 1_000
"""The most missing queues in a report, which is one request."""
_REPEAT_US: Final = 10 * SECOND
_SEND_SECONDS: Final = 5.0
_WAIT_SECONDS: Final = 1.0
"""How long the mirror waits for the nodes to store news. One that is down must not hold up the copying."""


class StandbyReporter:
    """Sends the reports of one run of a mirror."""

    def __init__(self, target: ClusterRequests) -> None:
        self._target = target
        self._sent: ops.StandbyReport | None = None
        self._repeat_at = 0

    async def send(self, report: ops.StandbyReport) -> None:
        """Send the report if it is news or due again. Nodes that fail are passed over."""
        now = self._target.outside.clock.monotonic()
        is_news = self._is_news(report)
        if not report["followed"] or not (is_news or now >= self._repeat_at):
            return
        self._sent = report
        self._repeat_at = now + _REPEAT_US
        sending = self._target.tell_all_nodes(ops.REPORT_STANDBYS(report=report), _SEND_SECONDS)
        if is_news:
            with suppress(TimeoutError, RaftqError):
                async with asyncio.timeout(_WAIT_SECONDS):
                    await shielded(sending)

    def _is_news(self, report: ops.StandbyReport) -> bool:
        if self._sent is None:
            return True  # The nodes may have the report of an earlier mirror.
        has_findings = any(each["missing"] or each["split"] for each in (report, self._sent))
        return has_findings and report != self._sent
