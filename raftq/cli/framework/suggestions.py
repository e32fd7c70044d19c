"""Formats the follow-up commands that a command suggests in its output, so that they reach the same cluster.

After a restore, a standby's promotion or a recovery, they are printed as steps: each a sentence and a command to paste.
"""

import os
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from raftq.base.text.shell_commands import raftq_command, with_options
from raftq.cli.framework.output import print_text
from raftq.cli.framework.shared_options import DEFAULT_URL, ServerOptions, given_files
from raftq.client.transport.url import parse_url

if TYPE_CHECKING:
    from raftq.copies.backup.next_steps import NextStep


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


def step_maps(steps: "Sequence[NextStep]", url: str) -> list[dict[str, str]]:
    """Return the steps for JSON output. Each command gets the options that reach the cluster."""
    options = connection_options(url)
    return [{"text": step.text, "command": with_options(step.command, options)} for step in steps]


def print_next_steps(steps: "Sequence[NextStep]", url: str) -> None:
    if steps:
        print_text("")
        print_text("next steps:")
    for number, step in enumerate(step_maps(steps, url), 1):
        print_text(f"{number}. {step['text']}")
        print_text(f"     {step['command']}")
