"""Opens the client that a command uses, and rewrites the library's errors with advice for the command line.

An error about a queue that does not exist gets "did you mean" suggestions. For a command that was given no URL,
`first_cluster` chooses the cluster: the default URL lists three local ports, and the nodes on them may belong to
different clusters.
"""

import asyncio
import os
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from difflib import get_close_matches
from typing import Any, Final, TypeVar
from urllib.parse import unquote

from raftq.base.addresses import Address
from raftq.base.connection_variables import KEYS_VARIABLE, read_keys
from raftq.base.env import loop
from raftq.base.wire import operations as ops
from raftq.cli.framework.output import is_terminal, print_note
from raftq.cli.framework.shared_options import DEFAULT_URL, ServerOptions
from raftq.client.client import AsyncClient
from raftq.client.environment import real_outside
from raftq.client.transport.retry import DEV_QUESTION, are_local
from raftq.client.transport.routing import Router
from raftq.client.transport.url import Servers, parse_url
from raftq.errors import AccessDenied, ConnectionFailed, InvalidArgument, QueueNotFound, RaftqError, TlsError

_QUOTED_NAME: Final = re.compile(r"'([^']+)'")
_SUGGESTED_MAX: Final = 3
_SIMILARITY_MIN: Final = 0.8

LOGINS_VARIABLE: Final = "RAFTQ_CLUSTER_LOGINS"

_KEYS_ARGUMENT: Final = re.compile(r"encryption_keys(=\{.*\})?")
"""The library's argument for the keys, as its errors name it."""

SILENT_SECONDS: Final = 1.5
"""After this long without a connection, a terminal shows which nodes are being tried."""

Result = TypeVar("Result")

PROBE_SECONDS: Final = 1.0


async def suggestion(client: AsyncClient, error: QueueNotFound) -> str | None:
    """A better text for the error, if the first page of the user's queues has similar names."""
    missing = _QUOTED_NAME.search(str(error))
    if error.reason != "missing" or missing is None:
        return None
    request = ops.QUEUE_NAMES(prefix="", after="", limit=ops.NAMES_MAX)
    try:
        reply = await client._call(request)  # noqa: SLF001 - the public list has no bound.
    except RaftqError:
        return None
    wanted = missing[1]
    names = [name for name in reply["names"] if name != wanted]
    prefixed = [name for name in names if name.endswith(wanted)]
    similar = prefixed or get_close_matches(wanted, names, cutoff=_SIMILARITY_MIN)
    if not similar:
        return None
    choices = " or ".join(map(repr, similar[:_SUGGESTED_MAX]))
    return f"queue {wanted!r} does not exist; did you mean {choices}? See `raftq queue list`"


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


def first_cluster(url: str) -> str:
    """Probe the nodes in `url`, and return it without those of another cluster than the first to respond.

    A node that refuses the handshake counts as responding. The command must then fail with that refusal,
    instead of going to another cluster.
    """
    addresses = parse_url(url).addresses

    async def probe() -> list[int | RaftqError]:
        return await asyncio.gather(*map(_cluster_at, addresses))

    found = dict(zip(addresses, loop.run(probe()), strict=True))
    first = next(filter(None, found.values()), 0)
    return Servers(tuple(each for each in addresses if found[each] in {0, first})).public_url


async def _cluster_at(address: Address) -> int | RaftqError:
    """The node's cluster id or its refusal; 0 if it is down, silent or in no cluster yet."""
    router = Router(real_outside(), Servers((address,)), "raftq-cli")
    try:
        return (await router.to_address(address, PROBE_SECONDS)).cluster
    except RaftqError as error:
        is_down = isinstance(error, ConnectionFailed) and not isinstance(error, TlsError)
        return 0 if is_down else error
    finally:
        await router.close()
