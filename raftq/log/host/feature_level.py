"""Makes the nodes agree on a feature level, the version of replicated behavior, during rolling upgrades.

A node names the highest level it supports in its peer handshake. A node that is connected to all
other members *requires* the lowest of their levels: it records that level in its identity file,
refuses peers that do not support it, and tells the others, which then require it too. Only then may
it propose that level's activation in the groups it leads. A level above `AUTOMATIC_LEVEL` is required
first by a node that founds a cluster or is told to, because it ends the way back to the earlier release.

Invariant: a node receives entries or snapshots of a level only after it requires that level. The
sender requires it already, and its announcement is ahead of them on the same connection. An older
version refuses such an identity file and is refused as a peer, so it never applies those entries.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from raftq.base import levels
from raftq.base.limits import AUTOMATIC_LEVEL
from raftq.base.observability.logs import logger
from raftq.base.wire import cbor
from raftq.base.wire.frames import FrameKind
from raftq.errors import UnsupportedVersion
from raftq.log.host.identity import Identity
from raftq.log.host.transport.links import Links

_log = logger("raftq.host")

ANNOUNCEMENT: Final = "level"
"""The value of the field `do` in the BOOTSTRAP frame that announces a level."""


class LevelAgreement:
    """One node's side of the agreement. `save` makes an identity durable and current.

    The node raises the cluster to `requested_level` once all members support that.
    """

    def __init__(self, links: Links, save: Callable[[Identity], None], requested_level: int = 1) -> None:
        self._links = links
        self._save = save
        self._ceiling = max(AUTOMATIC_LEVEL, requested_level)
        self._announced: dict[str, int] = {}
        """What each peer requires. Kept because an empty node acts on it only once it has joined."""
        self.has_unstored_level = False
        """Whether the last attempt to store a level has failed, as on a disk without a free byte."""

    def link_up(self, node: str) -> None:
        """Announce this node's level. This must precede everything else on a new connection."""
        self._announced.pop(node, None)
        self._announce(node)

    def _announce(self, node: str) -> None:
        identity = self._links.identity
        if levels.NAMED_LEVELS.at(identity.level):
            fields = {"do": ANNOUNCEMENT, "level": identity.level}
            self._links.link(node).send(FrameKind.BOOTSTRAP, cbor.encode(fields))

    def received(self, node: str, fields: dict[str, Any]) -> None:
        """Note a peer's announcement; `advance` must follow. Raises: UnsupportedVersion."""
        level = int(fields["level"])
        if level > self._links.supported_level:
            raise UnsupportedVersion(f"node {node} requires feature level {level}; upgrade raftq")
        self._announced[node] = level

    def supported(self) -> dict[str, int | None]:
        """The highest level of each member; None for one that is not connected."""
        links = self._links
        levels = {node: links.peer_levels[node] for node in links.up()}
        levels[links.identity.name] = links.supported_level
        return {member.name: levels.get(member.name) for member in links.identity.members}

    def _common(self) -> int:
        return min(level or 1 for level in self.supported().values())

    def found_cluster(self) -> None:
        """Require the highest level that all members support. A new cluster has no release to go back to."""
        self.advance(at_least=self._common())

    def request(self, level: int) -> None:
        """Raise the cluster to `level` once all members support that, as `requested_level` does."""
        self._ceiling = max(self._ceiling, level)
        self.advance()

    def advance(self, at_least: int = 1) -> None:
        """Require the level that all members support and that needs no request, or that a peer requires.

        If that cannot be stored, peers that require it are disconnected until it can.
        """
        links = self._links
        if links.identity.state == "empty" or links.identity.level >= links.supported_level:
            return
        common = min(self._common(), self._ceiling)
        level = max(at_least, common, *(self._announced.get(node, 1) for node in links.up()))
        try:
            if level > links.identity.level:
                self._require(level)
        except OSError as error:
            self.has_unstored_level = True
            links.log_event("cannot store the feature level", links.identity.name, "", error=str(error))
            for node in filter(self.is_behind, links.up()):
                links.link(node).close(f"feature level {level} could not be stored")

    def is_behind(self, node: str) -> bool:
        """Whether the peer may send entries of a level that this member has not stored."""
        identity = self._links.identity
        return identity.state != "empty" and self._announced.get(node, 1) > identity.level

    def _require(self, level: int) -> None:
        links = self._links
        self._save(replace(links.identity, level=level))
        self.has_unstored_level = False
        _log.info("feature level required", feature_level=level)
        for node in links.up():
            if links.peer_levels[node] < level:
                links.link(node).close(f"it does not support feature level {level}")
            else:
                self._announce(node)
