"""A client for the time of one command."""

import asyncio
import os
import re
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeVar
from urllib.parse import unquote

from raftq.cli.framework.options import Servers
from raftq.cli.framework.output import is_terminal, print_note
from raftq.client.client import AsyncClient
from raftq.client.encryption import read_keys
from raftq.client.transport.url import parse_url
from raftq.env import loop
from raftq.errors import AccessDenied, ConnectionFailed, InvalidArgument, TlsError

KEYS_VARIABLE: Final = "RAFTQ_ENCRYPTION_KEYS"
"""`queue=64 hex digits`, with commas between: an argument could be read by everybody on the machine."""

LOGINS_VARIABLE: Final = "RAFTQ_CLUSTER_LOGINS"

_KEYS_ARGUMENT: Final = re.compile(r"encryption_keys(=\{.*\})?")
"""What the library calls them."""

SILENT_SECONDS: Final = 1.5
"""Then whoever waits at a terminal is told for whom."""

Result = TypeVar("Result")


def client_options(servers: Servers) -> dict[str, Any]:
    """The arguments of a command's client."""
    keys = read_keys(os.environ.get(KEYS_VARIABLE, ""))
    return {"url": servers.url, "timeout": servers.timeout, "encryption_keys": keys}


def cluster_logins() -> dict[str, dict[str, str]]:
    """Read RAFTQ_CLUSTER_LOGINS. Raises: InvalidArgument, which never quotes it."""
    logins = {}
    entries = filter(str.strip, os.environ.get(LOGINS_VARIABLE, "").split(","))
    for position, entry in enumerate(entries, 1):
        name, _, login = map(str.strip, entry.partition("="))
        if not name or not login:
            raise InvalidArgument(
                f"entry {position} of {LOGINS_VARIABLE} is not NAME=USER:PASSWORD or NAME=TOKEN"
            )
        user, colon, password = map(unquote, login.partition(":"))
        if login.startswith("/"):
            logins[name] = {"token_file": login}
        else:
            logins[name] = {"user": user, "password": password} if colon else {"token": login}
    return logins


def open_client(servers: Servers) -> AsyncClient:
    """The client that a command uses; enter it with `async with`."""
    return AsyncClient(**client_options(servers))


def with_client(servers: Servers, work: Callable[[AsyncClient], Awaitable[Result]]) -> Result:
    """Run `work` with a client, on a loop of its own.

    Raises: RaftqError.
    """

    async def main() -> Result:
        saying = asyncio.get_running_loop().call_later(SILENT_SECONDS, _say_who_is_awaited, servers)
        async with open_client(servers) as client:
            saying.cancel()
            return await work(client)

    with advised():
        return loop.run(main())


def _say_who_is_awaited(servers: Servers) -> None:
    if is_terminal(sys.stderr):
        # Not the url as it was given: it may hold a secret.
        nodes = ", ".join(map(str, parse_url(servers.url).addresses))
        print_note(f"still trying to reach {nodes}, for up to {servers.timeout:g} s")


@contextmanager
def advised() -> Iterator[None]:
    """The library's errors tell programs what to do; these tell the command's user."""
    try:
        yield
    except TlsError:
        raise
    except ConnectionFailed as error:
        if " s3://" in str(error):  # It is not the cluster that cannot be reached.
            raise
        raise ConnectionFailed(
            f"{error}; start a cluster with `raftq dev`, or point to a running one with --url or RAFTQ_URL",
            outcome=error.outcome,
        ) from error
    except AccessDenied as error:
        advice = f"{KEYS_VARIABLE}='QUEUE=64 hex digits'"
        raise AccessDenied(_KEYS_ARGUMENT.sub(advice, str(error))) from error
