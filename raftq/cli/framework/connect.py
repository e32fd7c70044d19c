"""Opens the client that a command uses, and rewrites the library's errors with advice for the command line."""

import asyncio
import os
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from typing import Any, Final, TypeVar
from urllib.parse import unquote

from raftq.base.connection_variables import KEYS_VARIABLE, read_keys
from raftq.base.env import loop
from raftq.cli.framework.options import DEFAULT_URL, ServerOptions
from raftq.cli.framework.output import is_terminal, print_note
from raftq.cli.framework.similar_queues import suggestion
from raftq.client.client import AsyncClient
from raftq.client.transport.outage_notice import DEV_QUESTION, are_local
from raftq.client.transport.url import parse_url
from raftq.errors import AccessDenied, ConnectionFailed, InvalidArgument, QueueNotFound, TlsError

LOGINS_VARIABLE: Final = "RAFTQ_CLUSTER_LOGINS"

_KEYS_ARGUMENT: Final = re.compile(r"encryption_keys(=\{.*\})?")
"""The library's argument for the keys, as its errors name it."""

SILENT_SECONDS: Final = 1.5
"""After this long without a connection, a terminal shows which nodes are being tried."""

Result = TypeVar("Result")


def client_options(servers: ServerOptions) -> dict[str, Any]:
    """The arguments of a command's client."""
    keys = read_keys(os.environ.get(KEYS_VARIABLE, ""))
    return {"url": servers.url, "timeout": servers.timeout, "encryption_keys": keys}


def cluster_logins() -> dict[str, dict[str, str]]:
    """Read the login for each cluster of a federation from RAFTQ_CLUSTER_LOGINS.

    Raises: InvalidArgument, whose message never quotes the variable.
    """
    logins = {}
    entries = filter(str.strip, os.environ.get(LOGINS_VARIABLE, "").split(","))
    for position, entry in enumerate(entries, 1):
        name, _, login = map(str.strip, entry.partition("="))
        if not name or not login:
            raise InvalidArgument(f"entry {position} of {LOGINS_VARIABLE} is not NAME=USER:PASSWORD or NAME=TOKEN")
        user, colon, password = map(unquote, login.partition(":"))
        if login.startswith("/"):
            logins[name] = {"token_file": login}
        else:
            logins[name] = {"user": user, "password": password} if colon else {"token": login}
    return logins


def open_client(servers: ServerOptions) -> AsyncClient:
    """The client that a command uses; enter it with `async with`."""
    return AsyncClient(**client_options(servers))


def with_client(servers: ServerOptions, work: Callable[[AsyncClient], Awaitable[Result]]) -> Result:
    """Run `work` with a connected client on a new event loop.

    Raises: RaftqError.
    """

    async def main() -> Result:
        async with connected(servers, open_client) as client:
            try:
                return await work(client)
            except QueueNotFound as error:
                if text := await suggestion(client, error):
                    raise QueueNotFound(text, outcome=error.outcome, reason=error.reason) from error
                raise

    with advised():
        return loop.run(main())


@asynccontextmanager
async def connected(
    servers: ServerOptions, connect: Callable[[ServerOptions], AbstractAsyncContextManager[Result]]
) -> AsyncIterator[Result]:
    """Enter the client that `connect` makes, with a note if that takes long."""
    slow_note = asyncio.get_running_loop().call_later(SILENT_SECONDS, _note_slow_connect, servers)
    try:
        async with connect(servers) as client:
            slow_note.cancel()
            yield client
    finally:
        slow_note.cancel()


def note_default_cluster(servers: ServerOptions) -> None:
    """Tell a user at a terminal that the default URL is used. For commands that wait for a cluster forever."""
    if servers.url == DEFAULT_URL and is_terminal(sys.stderr):
        print_note("connecting to the cluster of `raftq dev`")


def _note_slow_connect(servers: ServerOptions) -> None:
    if is_terminal(sys.stderr):
        # The URL itself is not printed, because it may hold a secret.
        addresses = parse_url(servers.url).addresses
        nodes = ", ".join(map(str, addresses))
        hint = DEV_QUESTION if are_local(addresses) else ""
        print_note(f"still trying to reach {nodes}, for up to {servers.timeout:g} s{hint}")


@contextmanager
def advised() -> Iterator[None]:
    """Replace the advice in the library's errors with advice for the command line."""
    try:
        yield
    except TlsError:
        raise
    except ConnectionFailed as error:
        if error.reason == "store_unreachable":
            raise
        problem = str(error).replace(DEV_QUESTION, "")
        raise ConnectionFailed(
            f"{problem}; start a cluster with `raftq dev`, or point to a running one with --url or RAFTQ_URL",
            outcome=error.outcome,
            reason=error.reason,
        ) from error
    except AccessDenied as error:
        advice = f"{KEYS_VARIABLE}='QUEUE=64 hex digits'"
        raise AccessDenied(_KEYS_ARGUMENT.sub(advice, str(error))) from error
