"""Creates a user together with its permissions and a token, for `raftq user create`."""

import os
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from raftq.base.security.permissions import ADMIN, User, make_grants
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, RaftqError


@dataclass(frozen=True, kw_only=True)
class NewUser:
    """The user that the command is to create, with its permissions and the file for its token."""

    name: str
    password: str | None = field(repr=False)
    is_staged: bool
    permissions: list[str]
    queues: str
    token_file: Path | None

    async def create(self, client: AsyncClient) -> User:
        """Create the user. If a later step fails, delete it, so that the command can be repeated.

        Raises: RaftqError, OSError.
        """
        grants = make_grants(self.permissions, self.queues)
        if grants or self.token_file:
            await _require_new(client, self.name)
            if not self.is_staged and (await client.whoami()).name is None:
                if grants != [ADMIN] or self.password is None or self.token_file:
                    raise InvalidArgument(
                        "this cluster is open, so its first user would become an administrator; "
                        "run `raftq user create admin` first, or add --staged"
                    )
                return await self._secure(client)
        if self.token_file:
            _reserve(self.token_file)
        user = await client.create_user(self.name, self.password, staged=self.is_staged)
        try:
            if grants:
                await client.grant(self.name, self.permissions, self.queues)
            if self.token_file:
                token = await client.create_token(self.name)
                _save(self.token_file, str(token.secret))
        except RaftqError, OSError:
            await client.delete_user(self.name)
            raise
        return User(user.name, (*user.grants, *dict.fromkeys(grants)))

    async def _secure(self, client: AsyncClient) -> User:
        """Secure an open cluster with this user. A node accepts any name that has been staged with `admin`."""
        await client.create_user(self.name, staged=True)
        try:
            await client.grant(self.name, self.permissions)
            return await client.create_user(self.name, self.password)
        except RaftqError:
            with suppress(RaftqError):  # The cluster may be secured after all.
                await client.delete_user(self.name)
            raise


async def _require_new(client: AsyncClient, name: str) -> None:
    """Refuse a user that exists.

    `create_user` would accept one without a password, taking the call for a retry.
    """
    if any(user.name == name for user in await client.list_users()):
        raise InvalidArgument(
            f"the user {name!r} already exists; add to it with `raftq user grant` and `raftq user token create`"
        )


def _reserve(path: Path) -> None:
    """Make sure that the token file is empty and writable.

    A new one is private; an existing one keeps its mode.
    """
    try:
        if path == Path("-") or (path.exists() and (not path.is_file() or path.stat().st_size)):
            raise InvalidArgument(f"{path} is not an empty file; give --save-token another one")
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600))
    except OSError as error:
        raise InvalidArgument(f"cannot write a token to {path}: {error.strerror}") from error


def _save(path: Path, secret: str) -> None:
    with path.open("w", encoding="ascii") as file:
        print(secret, file=file, flush=True)
        os.fsync(file.fileno())
