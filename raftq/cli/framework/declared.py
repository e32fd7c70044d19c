"""Adds shared options to the signatures of commands, from which typer reads them.

`App` adds --url and --timeout, and `takes` adds the options of a table.
"""

from collections.abc import Callable
from functools import wraps
from inspect import Parameter, signature
from typing import Annotated, Any, Final, TypeVar

import typer

from raftq.cli.framework.options import Servers, TimeoutOption, UrlOption

_BITS_MAX: Final = 64

Command = TypeVar("Command", bound=Callable[..., None])


class App(typer.Typer):
    """A group of commands, in which a parameter `servers` stands for --url and --timeout."""

    def command(self, *args: Any, **settings: Any) -> Callable[[Any], Any]:
        register = super().command(*args, **settings)
        return lambda command: register(_expand_servers(command))


def _expand_servers(command: Callable[..., None]) -> Callable[..., None]:
    declared = signature(command)
    if (servers := declared.parameters.get("servers")) is None:
        return command

    @wraps(command)
    def run(*, url: str, timeout: float, **others: Any) -> None:
        command(servers=Servers(url, timeout), **others)

    parameters = list(declared.parameters.values())
    position = parameters.index(servers)
    parameters[position : position + 1] = [
        servers.replace(name="url", annotation=UrlOption, default=servers.default.url),
        servers.replace(name="timeout", annotation=TimeoutOption, default=servers.default.timeout),
    ]
    run.__signature__ = declared.replace(parameters=parameters)  # type: ignore[attr-defined]  # Typer reads it.
    return run


def optional(kind: Any, panel: str, text: str, *names: str, **settings: Any) -> Any:
    """An option that is None when it is not given. Those of one panel stand together in the help."""
    option = typer.Option(
        *names, help=text, rich_help_panel=panel or None, callback=_check_length, **settings
    )
    return Annotated[kind | None, option]


def _check_length(value: Any) -> Any:
    """Raises: typer.BadParameter for a number that no request can carry: only here its option is known."""
    if isinstance(value, int) and value.bit_length() > _BITS_MAX:
        raise typer.BadParameter(f"{value} is too large: it takes more than {_BITS_MAX} bits")
    return value


def takes(options: dict[str, Any]) -> Callable[[Command], Command]:
    """The command gets these in the place of its own `**options`."""

    def declare(command: Command) -> Command:
        declared = signature(command)
        own = [
            each.replace(kind=Parameter.KEYWORD_ONLY)
            for each in declared.parameters.values()
            if each.kind is not Parameter.VAR_KEYWORD
        ]
        added = [
            Parameter(name, Parameter.KEYWORD_ONLY, default=None, annotation=option)
            for name, option in options.items()
        ]
        command.__signature__ = declared.replace(parameters=[*own, *added])  # type: ignore[attr-defined]  # Typer reads it.
        return command

    return declare
