"""Refuses a cluster whose feature level is too low for a backup, a restore, a standby, a mirror or a move.

Each of those checks before it changes anything, and may then use every feature of `LOWEST_LIVE_LEVEL`.
"""

from raftq.base import last_release
from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.base.text.commands import raftq_command
from raftq.client.client import AsyncClient
from raftq.errors import UnsupportedVersion


async def require_live_level(client: AsyncClient) -> None:
    """Check the client's cluster. Raises: UnsupportedVersion, RaftqError."""
    status = await client.status()
    level = status["feature_level"]
    # A node of this release reports a lower level only while it replays its log.
    if status["version"] == last_release.VERSION and level is not None and level < LOWEST_LIVE_LEVEL:
        raise UnsupportedVersion(
            f"the cluster of node {status['node']!r} is at feature level {level}; "
            f"run `{raftq_command('cluster raise-level', str(LOWEST_LIVE_LEVEL))}` there first"
        )
