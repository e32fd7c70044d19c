"""Makes the nodes agree on a feature level, the version of replicated behavior, during upgrades.

A node names the highest level it supports in its peer handshake. It *requires* a level by recording it in its
identity file. It then refuses peers that do not support the level, and tells the others, which require it too.
Only then may it propose that level's activation in the groups it leads.

Every member requires at least `LOWEST_LIVE_LEVEL`. A higher level ends the way back to the last release, so a
node is the first to require it only if all members are connected and support it, and then in three cases:

- It founds the cluster.
- It is told to.
- Every member is *ready*: it has disk space, and by its own clock the last release has not been met for
  `Tuning.level_wait_us` (`encounters.py`). So one wrong clock cannot end the way back.

Invariant: a node receives entries or snapshots of a level only after it requires that level. The
sender requires it already, and its announcement is ahead of them on the same connection. An older
version refuses such an identity file and is refused as a peer, so it never applies those entries.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from typing import Any, Final, NamedTuple

from raftq.base import last_release
from raftq.base.env import Clock
from raftq.base.ids import Micros
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.base.observability.logs import logger
from raftq.base.wire import cbor
from raftq.base.wire.frames import FrameKind
from raftq.errors import UnsupportedVersion
from raftq.log.host.encounters import NONE, Encounter, Encounters
from raftq.log.host.identity import Identity, too_old_for_rolling
from raftq.log.host.transport.links import Links
from raftq.log.host.transport.peers import Handshake

_log = logger("raftq.host")

ANNOUNCEMENT: Final = "level"
"""The value of the field `do` in the BOOTSTRAP frame that announces a level."""


class Standing(NamedTuple):
    """What a node announces to its peers."""

    level: int
    """The level that it requires."""
    encounter: Encounter = NONE
    has_room: bool = True
    is_ready: bool = False


class LevelOutlook(NamedTuple):
    """When the cluster takes the newest level by itself."""

    due_at: Micros
    """The wall time at which the wait after `encounter` ends."""
    encounter: Encounter
    obstacles: list[str]
    """What must change before that date counts."""
    ongoing: list[Encounter]
    """The encounters that are going on. They are obstacles too."""


class LevelAgreement:
    """One node's side of the agreement. `save` makes an identity durable and current.

    The node raises the cluster to `requested_level` as soon as all members support that.
    """

    def __init__(
        self,
        links: Links,
        save: Callable[[Identity], None],
        encounters: Encounters,
        clock: Clock,
        *,
        wait_us: int,
        requested_level: int,
    ) -> None:
        self._links = links
        self._save = save
        self._encounters = encounters
        self._clock = clock
        self._wait_us = wait_us
        self._requested_level = requested_level
        self._announced: dict[str, Standing] = {}
        """By peer. Kept because an empty node acts on it only once it has joined."""
        self._told: Standing | None = None
        """What this node last announced to all."""
        self._has_room = False
        self.has_unstored_level = False
        """Whether the last attempt to store a level has failed, as on a disk without a free byte."""

    @property
    def is_at_newest(self) -> bool:
        return self._links.identity.level >= FEATURE_LEVEL

    # --- The start -----------------------------------------------------------------------------

    @property
    def is_below_live(self) -> bool:
        identity = self._links.identity
        return identity.state != "empty" and identity.level < LOWEST_LIVE_LEVEL

    def migrate(self, running: Iterable[Handshake], *, silent: Collection[str]) -> None:
        """Take an older data directory to the lowest live level. `running` are the members that have responded.

        Raises: UnsupportedVersion, with nothing written, if one of them is of an earlier release, or if a `silent`
        one may be. It could not follow, or would lose its way back unasked. OSError.
        """
        identity = self._links.identity
        ours = (peer for peer in running if peer.cluster == identity.cluster)
        if earlier := sorted(peer.node for peer in ours if last_release.is_in(peer.features)):
            raise too_old_for_rolling(f"an earlier release runs on {', '.join(earlier)}, at level {identity.level}")
        if silent:
            names = ", ".join(sorted(silent))
            raise too_old_for_rolling(
                f"an earlier release may run on {names} (up but silent), at level {identity.level}"
            )
        self._require(LOWEST_LIVE_LEVEL)

    def start(self, *, last_run: int) -> None:
        """Resume the wait for the newest level. `last_run` is the id of the last process that used the directory."""
        identity = self._links.identity
        if not self.is_at_newest:
            self._encounters.load(identity.name, last_run=last_run, is_empty=identity.state == "empty")

    def found_cluster(self) -> None:
        """Require the highest level that all members support. A new cluster has no release to go back to."""
        self.advance(at_least=self._common())
        if not self.is_at_newest:
            self._encounters.learn(Encounter(self._clock.wall(), "the founding of the cluster at a lower level"))

    # --- Announcements -------------------------------------------------------------------------

    def link_up(self, node: str) -> None:
        """Announce this node's level. This must precede everything else on a new connection."""
        self._announced.pop(node, None)
        self._meet_old_peers()
        self._announce(node, self._standing())

    def _standing(self) -> Standing:
        level = self._links.identity.level
        if self.is_at_newest:
            return Standing(level)
        encounter = self._encounters.last
        has_waited = not encounter.is_ongoing and self._due_at(encounter) <= self._clock.wall()
        return Standing(level, encounter, self._has_room, is_ready=has_waited and self._has_room)

    def _due_at(self, encounter: Encounter) -> Micros:
        """When the wait ends. An encounter whose date is in the future costs at most one wait without a restart."""
        by_uptime = self._clock.wall() + self._wait_us - self._encounters.quiet_us
        return Micros(min(encounter.at + self._wait_us, by_uptime))

    def _announce(self, node: str, standing: Standing) -> None:
        fields = {"do": ANNOUNCEMENT, **standing._asdict(), "encounter": list(standing.encounter)}
        self._links.link(node).send(FrameKind.BOOTSTRAP, cbor.encode(fields))

    def _announce_changes(self) -> None:
        standing = self._standing()
        if standing != self._told:
            self._told = standing
            for node in self._links.up():
                self._announce(node, standing)

    def received(self, node: str, fields: dict[str, Any]) -> None:
        """Note a peer's announcement; `advance` must follow. Raises: UnsupportedVersion."""
        standing = Standing(
            level=int(fields["level"]),
            encounter=Encounter(*fields.get("encounter", NONE)),
            has_room=fields.get("has_room", True),
            is_ready=fields.get("is_ready", False),
        )
        if standing.level > self._links.supported_level:
            raise UnsupportedVersion(f"node {node} requires feature level {standing.level}; upgrade raftq")
        self._announced[node] = standing
        if not self.is_at_newest:
            self._encounters.learn(standing.encounter)

    def _standings(self) -> dict[str, Standing]:
        """Those of the connected peers that have announced one."""
        return {node: self._announced[node] for node in self._links.up() if node in self._announced}

    # --- The wait for the newest level ---------------------------------------------------------

    def meet(self, who: str, address: str = "") -> None:
        """Note that a program of the last release is here now. Repeat that in every `check` while it stays."""
        if self.is_at_newest:
            return
        was_ongoing = self._encounters.last.is_ongoing
        self._encounters.meet(who, address)
        if not was_ongoing:
            self._announce_changes()  # The peers may take this node for ready.

    def _meet_old_peers(self) -> None:
        if old := sorted(self._links.of_last_release.intersection(self._links.up())):
            self.meet(f"node {old[0]} of {last_release.VERSION}")

    def check(self, *, has_room: bool) -> None:
        """Rise if the wait is over. Call it about once a second, after `meet`."""
        self._has_room = has_room
        self._meet_old_peers()
        self._encounters.end()
        self.advance()
        self._announce_changes()

    def stop(self, *, has_old_client: bool) -> None:
        """End an encounter that only lingers, so that the time until the next start counts."""
        has_old_peer = not self._links.of_last_release.isdisjoint(self._links.up())
        if not has_old_client and not has_old_peer:
            self._encounters.end(after=0)

    def _is_everyone_ready(self) -> bool:
        identity = self._links.identity
        standings = self._standings() | {identity.name: self._standing()}
        return all(member.name in standings and standings[member.name].is_ready for member in identity.members)

    def outlook(self) -> LevelOutlook:
        links = self._links
        standings = self._standings() | {links.identity.name: self._standing()}
        obstacles = []
        for node, supported in self.supported().items():
            if supported is None:
                obstacles.append(f"node {node} is down")
            elif node in links.of_last_release:
                obstacles.append(f"node {node} runs {last_release.VERSION}")
            elif supported < FEATURE_LEVEL:
                obstacles.append(f"node {node} is held by max_feature_level")
            elif node in standings and not standings[node].has_room:
                obstacles.append(f"node {node} is short of disk space")
        encounters = [standing.encounter for _, standing in sorted(standings.items())]
        last = max(encounters)
        ongoing = [each for each in encounters if each.is_ongoing]
        return LevelOutlook(self._due_at(last), last, obstacles, ongoing)

    # --- Rising --------------------------------------------------------------------------------

    def supported(self) -> dict[str, int | None]:
        """The highest level of each member; None for one that is not connected."""
        links = self._links
        levels = {node: links.peer_levels[node] for node in links.up()}
        levels[links.identity.name] = links.supported_level
        return {member.name: levels.get(member.name) for member in links.identity.members}

    def _common(self) -> int:
        return min(level or LOWEST_LIVE_LEVEL for level in self.supported().values())

    def request(self, level: int) -> None:
        """Raise the cluster to `level` once all members support that, as `requested_level` does."""
        self._requested_level = max(self._requested_level, level)
        self.advance()

    def advance(self, at_least: int = LOWEST_LIVE_LEVEL) -> None:
        """Require the level that a peer requires, or that is due and that all members support.

        If that cannot be stored, peers that require it are disconnected until it can.
        """
        links = self._links
        if links.identity.state == "empty" or links.identity.level >= links.supported_level:
            return
        wanted = FEATURE_LEVEL if self._is_everyone_ready() else self._requested_level
        required = (standing.level for standing in self._standings().values())
        level = max(LOWEST_LIVE_LEVEL, at_least, min(self._common(), wanted), *required)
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
        return identity.state != "empty" and node in self._announced and self._announced[node].level > identity.level

    def _require(self, level: int) -> None:
        links = self._links
        self._save(replace(links.identity, level=level))
        self.has_unstored_level = False
        _log.info("feature level required", feature_level=level)
        if self.is_at_newest:
            self._encounters.forget()
        for node in links.up():
            if links.peer_levels[node] < level:
                links.link(node).close(f"it does not support feature level {level}")
        self._announce_changes()
