"""Looks up a client's credentials at each login, so that they can be rotated while it runs.

They come from a provider: the function given as `credentials`, or a reader of a token file.
"""

import asyncio
import inspect
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeVar

from raftq.base.env import Clock
from raftq.base.env.secret_files import decode_secret, read_file
from raftq.base.env.threads import offload
from raftq.base.security.scram import TOKEN
from raftq.base.text.parsing import parse_path
from raftq.errors import AuthenticationFailed, CredentialsExpired, InvalidArgument

Provided = str | tuple[str, str]
"""A token, or a user and a password."""
Provider = Callable[[], Provided | Awaitable[Provided]]
Credentials = Provider | str | Path
"""A function that returns the current credentials, or the path of a token file."""

Result = TypeVar("Result")

PROVIDER_SECONDS: Final = 30.0
REFUSED_PAUSE_US: Final = 5_000_000
"""Refused credentials are not sent again for this long, because nodes throttle failed logins."""


@dataclass(frozen=True)
class TokenFile:
    """A provider that reads a token from a file. `label` names the file in errors."""

    path: Path = field(repr=False)
    label: str

    @classmethod
    def at(cls, path: object, label: str | None = None) -> "TokenFile":
        """Validate the path, and return a provider for it. Raises: InvalidArgument."""
        if not isinstance(path, (str, Path)) or not (text := str(path)):
            raise InvalidArgument("token_file must be the path of a file")
        if "\0" in text or TOKEN.fullmatch(text.strip()):
            raise InvalidArgument("a token file is given by its path; pass a token itself as token")
        absolute = parse_path(text).absolute()
        return cls(absolute, label or f"the token file {absolute}")

    def __call__(self) -> str:
        """Read the token. Raises: AuthenticationFailed, which never quotes the file's content."""
        with suppress(OSError):  # Reading it reports the error.
            if self.path.is_fifo():
                raise AuthenticationFailed(f"{self.label} is a pipe, which can be read only once")
        try:
            data = read_file(self.path, self.label)
        except InvalidArgument as error:
            raise AuthenticationFailed(str(error)) from None
        with suppress(InvalidArgument):
            if TOKEN.fullmatch(token := decode_secret(data, self.label, "token")):
                return token
        raise AuthenticationFailed(f"{self.label} must hold one token, as `raftq user token create` prints it")


def provider_for(credentials: Credentials | None, token_file: object) -> Provider | None:
    """Return the provider for a client's arguments. Raises: InvalidArgument."""
    if credentials is None:
        return None if token_file is None else TokenFile.at(token_file)
    if token_file is not None:
        raise InvalidArgument("give either credentials or token_file, not both")
    if callable(credentials):
        return credentials
    if isinstance(credentials, str):  # It may be a misplaced password, so errors do not quote it.
        return TokenFile.at(credentials, "the token file that `credentials` names")
    if isinstance(credentials, Path):
        return TokenFile.at(credentials)
    raise InvalidArgument(
        "credentials must be a function that returns a token or (user, password), or the path of a token file"
    )


async def get_credentials(provider: Provider, user: str | None) -> tuple[str | None, str]:
    """Call the provider, and return the user and the secret to log in with. Raises: AuthenticationFailed."""
    limit = asyncio.timeout(PROVIDER_SECONDS)
    try:
        async with limit:
            is_async = inspect.iscoroutinefunction(provider)
            given = provider() if is_async else await offload(_call, provider)
            given = await given if inspect.isawaitable(given) else given
    except Exception as error:
        if isinstance(provider, TokenFile) and isinstance(error, AuthenticationFailed):
            raise
        # The exception's text may hold a secret, so it is neither quoted nor chained.
        where = traceback.extract_tb(error.__traceback__)[-1]
        problem = f"raised {type(error).__name__} at {where.filename}:{where.lineno}"
        if limit.expired():
            problem = f"did not return within {PROVIDER_SECONDS:g} s"
    else:
        match given:
            case str() if TOKEN.fullmatch(given.strip()):
                return user, given.strip()
            case str() if user and given:
                return user, given
            case (str() as name, str() as secret) if secret:
                return TOKEN.sub(r"\1", name), secret
        problem = "must return a token, or a tuple of a user and a password"
    raise AuthenticationFailed(f"the credentials function {problem}")


def _call(provider: Provider) -> Provided | Awaitable[Provided]:
    try:
        return provider()
    except StopIteration as error:  # A future cannot carry it, and would never finish.
        raise RuntimeError from error


class CredentialLogins:
    """Logs one client in with a provider's current credentials.

    Until the first success a failure is final, so that a mistake shows at once. Afterwards it is
    the retriable `CredentialsExpired`, because new credentials may be about to arrive.
    """

    def __init__(self, provider: Provider, user: str | None, clock: Clock) -> None:
        self._provider = provider
        self._user = user
        self._clock = clock
        self._has_succeeded = False
        self._refused: tuple[str | None, str] | None = None
        self._refusal = ""
        self._refused_until = 0

    async def log_in(self, connect: Callable[[str | None, str], Awaitable[Result]]) -> Result:
        """Call `connect` with a user and a secret. Raises: AuthenticationFailed, and its errors."""
        try:
            result = await self._attempt(connect)
        except AuthenticationFailed as error:
            if self._has_succeeded:
                raise CredentialsExpired(f"{error}; waiting for new credentials") from None
            raise
        self._has_succeeded = True
        return result

    async def _attempt(self, connect: Callable[[str | None, str], Awaitable[Result]]) -> Result:
        login = await get_credentials(self._provider, self._user)
        is_paused = self._has_succeeded and self._clock.monotonic() < self._refused_until
        if is_paused and login == self._refused:
            raise AuthenticationFailed(self._refusal)
        try:
            return await connect(*login)
        except AuthenticationFailed as error:
            self._refused, self._refusal = login, str(error)
            self._refused_until = self._clock.monotonic() + REFUSED_PAUSE_US
            # They may have been replaced and revoked during the handshake.
            if self._has_succeeded or (newer := await get_credentials(self._provider, self._user)) == login:
                raise
        return await connect(*newer)
