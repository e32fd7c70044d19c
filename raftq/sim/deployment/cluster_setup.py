"""Draws how a simulated cluster is deployed: its users, its encryption key, and whether it is about to be upgraded.

Every mode of the simulator uses it. The users share one password and salt, so that a process has to do the slow key
derivation only once. Without the extra `security`, there is no key for encrypted queues.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import cache
from importlib.util import find_spec
from typing import Final, NamedTuple
from unittest import mock

from scramp.core import Nonce

from raftq.base.connection_variables import KEY_BYTES
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL, SECOND
from raftq.base.security import scram
from raftq.base.wire import operations as ops
from raftq.broker.server import NodeConfig
from raftq.client.client import AsyncClient
from raftq.client.encryption import Keys
from raftq.client.transport import connection
from raftq.sim.environment.entropy import generator

ADMIN: Final = "admin"
PASSWORD: Final = "simulated"  # noqa: S105
EVERYTHING: Final = "send receive manage"

Grants = Mapping[str, Mapping[str, str]]
"""Each user's permissions, by queue pattern."""

LEVEL_WAIT_US: Final = 2 * SECOND
"""Stands for the three days after which a cluster rises by itself."""

KEYS: Final[Keys] = {"*": bytes(range(KEY_BYTES))} if find_spec("cryptography") else {}


@cache
def verifier() -> str:
    return scram.make_verifier(PASSWORD, bytes(scram.SALT_BYTES), scram.TOKEN_ITERATIONS)


async def create_users(admin: AsyncClient, grants: Grants) -> None:
    """Create the users with their permissions. This can be repeated."""

    async def create(user: str) -> None:
        await admin._call(ops.CREATE_USER(user=user, verifier=verifier()))  # noqa: SLF001
        for pattern, permissions in grants[user].items():
            await admin.grant(user, permissions, pattern)

    await asyncio.gather(*map(create, grants))


@contextmanager
def seeded_logins(seed: int) -> Iterator[None]:
    """Draw the nonces of logins from the seed, because the trace covers every byte on the network."""
    choose = generator(seed, "nonces")

    def draw() -> str:
        return choose.randbytes(16).hex()

    def create() -> Nonce:
        return Nonce(draw())

    with mock.patch.object(connection, "login_nonce", draw), mock.patch.object(Nonce, "create", create):
        yield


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
        return verifier() if self.has_users else None

    def login(self, user: str) -> str:
        """What precedes the hosts in that user's URL."""
        return f"{user}:{PASSWORD}@" if self.has_users else ""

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


def seeded_nonces(seed: int) -> AbstractContextManager[object]:
    """Draw the nonces of encrypted bodies from the seed, because the trace covers every byte sent."""
    return mock.patch("raftq.client.encryption.secure_bytes", generator(seed, "seals").randbytes)
