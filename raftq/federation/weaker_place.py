"""Keeps standbys, mirrors and moves from copying a secured cluster's data to an open cluster.

An open cluster ignores the tool's credentials, so nothing else would show the difference.
"""

from raftq.base.security.allow_open import check_not_weaker, is_open_allowed
from raftq.client.client import AsyncClient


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
