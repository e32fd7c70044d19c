"""Formats the follow-up commands that a command suggests in its output, so that they reach the same cluster."""

import os
from collections.abc import Iterable

from raftq.base.text.commands import raftq_command
from raftq.cli.framework.options import DEFAULT_URL, ServerOptions, given_files
from raftq.client.transport.url import parse_url


def suggested(servers: ServerOptions, command: str, *names: str, options: Iterable[str] = ()) -> str:
    """Return a command for the same cluster, quoted for a shell. `names` are its positional arguments."""
    return raftq_command(command, *names, options=[*options, *connection_options(servers.url)])


def connection_options(url: str) -> list[str]:
    """Return the options with which a pasted command reaches the same cluster. They show no login."""
    if url == (os.environ.get("RAFTQ_URL") or DEFAULT_URL):
        return given_files()  # --url would override a login in the variable.
    servers = parse_url(url)
    scheme = "raftqs" if servers.tls else "raftq"
    addresses = ",".join(map(str, servers.addresses))
    return ["--url", f"{scheme}://{addresses}", *given_files()]
