"""Checks the clusters of a backup, a restore, a standby, a mirror or a move, before anything is changed.

A cluster whose feature level is too low is refused. The tool may then use every feature of `LOWEST_LIVE_LEVEL`.

Standbys, mirrors and moves must not copy a secured cluster's data to an open cluster. An open cluster ignores the
tool's credentials, so nothing else would show the difference.
"""

from raftq.base import last_release
from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.base.security.allow_open import check_not_weaker, is_open_allowed
from raftq.base.text.shell_commands import raftq_command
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


async def is_secured(client: AsyncClient) -> bool:
    """Whether the cluster has users. A node's status would deny that until it has caught up. Raises: RaftqError."""
    return (await client.whoami()).name is not None


class TargetCheck:
    """The check of one source and one target. A long copy repeats it, because its source may get users."""

    def __init__(
        self, source: AsyncClient, target: AsyncClient, *, allow_open: bool | None, name: str = "the target"
    ) -> None:
        self._source = source
        self._target = target
        self._name = name
        self._is_accepted = is_open_allowed(allow_open)
        """For good, because a cluster with users never opens again."""

    async def run(self) -> None:
        """Raise InvalidArgument if the target is the weaker place. Raises: RaftqError."""
        if not self._is_accepted and await is_secured(self._source):
            self._is_accepted = await is_secured(self._target)
            check_not_weaker(
                is_source_secured=True, is_target_secured=self._is_accepted, target=self._name, allow_open=False
            )
