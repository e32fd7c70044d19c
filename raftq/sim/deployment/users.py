"""Creates the users of a secured cluster in the simulator.

They share one password and salt, so that a process has to do the slow key derivation only once.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from typing import Final
from unittest import mock

from scramp.core import Nonce

from raftq.base.security import scram
from raftq.base.wire import operations as ops
from raftq.client.client import AsyncClient
from raftq.client.transport import connection
from raftq.sim.environment.entropy import generator

ADMIN: Final = "admin"
PASSWORD: Final = "simulated"  # noqa: S105
EVERYTHING: Final = "send receive manage"

Grants = Mapping[str, Mapping[str, str]]
"""Each user's permissions, by queue pattern."""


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
