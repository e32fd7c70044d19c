"""Draws how a simulated cluster is deployed: with or without users, and new or about to be upgraded.

Every mode of the simulator uses it.
"""

from dataclasses import replace
from typing import Final, NamedTuple

from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL, SECOND
from raftq.broker.server import NodeConfig
from raftq.sim.deployment import users
from raftq.sim.environment.entropy import generator

LEVEL_WAIT_US: Final = 2 * SECOND
"""Stands for the three days after which a cluster rises by itself."""


class ClusterSetup(NamedTuple):
    """Whether the cluster has users, and the feature level at which one node pins it until the run upgrades."""

    has_users: bool = False
    level: int = FEATURE_LEVEL
    rises_by_itself: bool = False
    """Nobody tells the upgraded cluster to raise its level."""

    @property
    def needs_upgrade(self) -> bool:
        return self.level < FEATURE_LEVEL

    @property
    def admin_verifier(self) -> str | None:
        return users.verifier() if self.has_users else None

    def login(self, user: str) -> str:
        """What precedes the hosts in that user's URL."""
        return f"{user}:{users.PASSWORD}@" if self.has_users else ""

    def with_levels(self, config: NodeConfig, *, is_pinned: bool) -> NodeConfig:
        """Return a node's configuration with the settings that concern the feature level."""
        return replace(
            config,
            max_feature_level=LOWEST_LIVE_LEVEL if is_pinned else FEATURE_LEVEL,
            raise_level_to=LOWEST_LIVE_LEVEL if self.rises_by_itself else FEATURE_LEVEL,
            tuning=replace(config.tuning, level_wait_us=LEVEL_WAIT_US),
        )

    def counters(self) -> dict[str, int]:
        return {"secured": int(self.has_users), "upgrades": int(self.needs_upgrade)}


OPEN: Final = ClusterSetup()


def draw_setup(seed: int) -> ClusterSetup:
    """Return a seed's setup. Any four successive seeds are with and without users, both old and new."""
    has_users = seed % 2 == 0
    if seed % 4 < 2:
        return ClusterSetup(has_users)
    rises_by_itself = generator(seed, "level").random() < 0.5
    return ClusterSetup(has_users, LOWEST_LIVE_LEVEL, rises_by_itself)
