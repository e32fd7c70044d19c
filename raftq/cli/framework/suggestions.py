"""Writes the commands that the output of another command suggests."""

import os
import shlex

from raftq.cli.framework.options import DEFAULT_SERVERS, ServerOptions


def suggested(servers: ServerOptions, *words: str) -> str:
    """A command for the same cluster, quoted for a shell."""
    is_implied = servers.url == os.environ.get("RAFTQ_URL")  # --url would override its login.
    return shlex.join(["raftq", *words]) + ("" if is_implied else url_option(servers.url))


def url_option(url: str) -> str:
    """The text that names this cluster at the end of a command, without a login."""
    scheme, separator, rest = url.partition("://")
    if not separator:
        scheme, rest = "", url
    public_url = scheme + separator + rest.rpartition("@")[2]
    return "" if url == DEFAULT_SERVERS.url else f" --url {shlex.quote(public_url)}"
