"""Draws how a simulated cluster is deployed: with or without users, and at which feature level.

Every mode of the simulator uses it.
"""

from typing import Final, NamedTuple

from raftq.base import levels
from raftq.base.limits import AUTOMATIC_LEVEL, FEATURE_LEVEL
from raftq.sim.deployment import users
from raftq.sim.environment.entropy import generator


class ClusterSetup(NamedTuple):
    """Whether the cluster has users, and the feature level at which one node pins it until the run upgrades."""

    has_users: bool = False
    level: int = FEATURE_LEVEL
    final_level: int = FEATURE_LEVEL
    """The level after the upgrade. At `AUTOMATIC_LEVEL`, nobody tells the cluster to go higher."""

    @property
    def needs_upgrade(self) -> bool:
        return self.level < FEATURE_LEVEL

    @property
    def admin_verifier(self) -> str | None:
        return users.verifier() if self.has_users else None

    def login(self, user: str) -> str:
        """What precedes the hosts in that user's URL."""
        return f"{user}:{users.PASSWORD}@" if self.has_users else ""

    def counters(self) -> dict[str, int]:
        return {"secured": int(self.has_users), "upgrades": int(self.needs_upgrade)}


OPEN: Final = ClusterSetup()


def draw_setup(seed: int, needs: levels.Rule = levels.BASE) -> ClusterSetup:
    """Return a seed's setup. Any four successive seeds are with and without users, both old and new.

    The cluster supports `needs` from the start. Unless that forbids it, an old cluster starts below
    `levels.REMOVAL`, because only some workloads use a later level. Half of the old clusters end at
    `AUTOMATIC_LEVEL`, where groups raise their logs on demand.
    """
    has_users, is_old = seed % 2 == 0, seed % 4 >= 2
    lowest = max(needs.level, (levels.USERS if has_users else levels.BASE).level)
    level = generator(seed, "level").choice((lowest, *range(lowest, levels.REMOVAL.level)))
    if not is_old:
        return ClusterSetup(has_users)
    final_level = generator(seed, "final level").choice((max(lowest, AUTOMATIC_LEVEL), FEATURE_LEVEL))
    return ClusterSetup(has_users, level, final_level)
