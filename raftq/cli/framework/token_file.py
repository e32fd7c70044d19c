"""The option --token-file of every command that connects to a cluster."""

import os
from functools import cache, partial
from typing import Annotated, Any

import typer

from raftq.cli.framework.options import TOKEN_FILE_GIVEN
from raftq.client.transport.credentials import TokenFile
from raftq.client.transport.url import TOKEN_FILE_VARIABLE
from raftq.errors import InvalidArgument

_HELP = f"Log in with the token in this file, read at each login. By default {TOKEN_FILE_VARIABLE}."


def add_option(command: Any) -> None:
    """Give --token-file to each command in this tree that has --url or `--to URL`."""
    for child in getattr(command, "commands", {}).values():
        add_option(child)
    if any(p.name == "url" or (p.name, p.metavar) == ("to", "URL") for p in command.params):
        command.params.append(_option())


@cache
def _option() -> Any:
    settings = typer.Option(
        metavar="FILE", help=_HELP, callback=_export, expose_value=False, is_eager=True
    )
    template = typer.Typer(add_completion=False)

    @template.command()
    def command(token_file: Annotated[str | None, settings] = None) -> None: ...

    return typer.main.get_command(template).params[0]


def _export(context: typer.Context, value: str | None) -> None:
    """Set the variable while the command runs, so that all its clients and processes see it."""
    if value is None:
        return
    try:
        path = TokenFile.at(value).path
    except InvalidArgument:
        raise typer.BadParameter("give the path of a file that holds the token") from None
    context.find_root().call_on_close(partial(_restore, os.environ.get(TOKEN_FILE_VARIABLE)))
    os.environ[TOKEN_FILE_VARIABLE] = str(path)
    context.meta[TOKEN_FILE_GIVEN] = True


def _restore(previous: str | None) -> None:
    if previous is None:
        os.environ.pop(TOKEN_FILE_VARIABLE, None)
    else:
        os.environ[TOKEN_FILE_VARIABLE] = previous
