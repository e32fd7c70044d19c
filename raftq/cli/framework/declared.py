"""The classes and helpers with which all commands are declared, on top of typer.

Typer reads a command's options from its function's signature, so shared options are added by rewriting that
signature.
"""

from collections.abc import Callable
from functools import wraps
from inspect import Parameter, signature
from typing import Annotated, Any, Final, TypeVar

import typer
from typer.core import TyperCommand

from raftq.cli.framework import conversion, ignored, placeholders
from raftq.cli.framework.options import (
    DEFAULT_URL,
    ServerOptions,
    TimeoutOption,
    TlsCaOption,
    TokenFileOption,
    UrlOption,
)

_BITS_MAX: Final = 64

Function = TypeVar("Function", bound=Callable[..., None])


class RaftqCommand(TyperCommand):
    """A typer command with fast value conversion, plain placeholders in help, and warnings about ignored
    input.
    """

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        conversion.add_shortcuts(self)

    def get_help_option(self, ctx: Any) -> Any:
        return conversion.default_to_false(super().get_help_option(ctx))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        for parameter in self.get_params(ctx):
            placeholders.make_plain(parameter)
        super().format_help(ctx, formatter)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ignored.count_options(ctx, args)
        return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        with ignored.warnings(ctx):
            return super().invoke(ctx)


class App(typer.Typer):
    """A group of commands, which get the shared options and warn about ignored input.

    A parameter `servers` stands for --url and --timeout. A command that connects to a cluster also
    gets --tls-ca and --token-file, which reach its clients through the environment.
    """

    def __init__(self, **settings: Any) -> None:
        settings.setdefault("cls", conversion.CommandGroup)
        settings.setdefault("no_args_is_help", True)
        settings.setdefault("rich_markup_mode", "markdown")
        super().__init__(**settings)

    def command(self, *args: Any, **settings: Any) -> Callable[[Any], Any]:
        register = super().command(*args, cls=RaftqCommand, **settings)
        return lambda command: register(_with_shared_options(command))


def _with_shared_options(command: Callable[..., None]) -> Callable[..., None]:
    declared = signature(command)
    own = declared.parameters
    parameters: list[Parameter] = []
    for each in own.values():
        if each.name == "servers":
            parameters.append(_parameter("url", UrlOption, each.default.url))
            parameters.append(_parameter("timeout", TimeoutOption, each.default.timeout))
        else:
            parameters.append(each.replace(kind=Parameter.KEYWORD_ONLY))
    url = next((position for position, each in enumerate(parameters) if _is_url(each)), None)
    if url is None:
        return command
    if "tls_ca" not in own:
        parameters.insert(url + 1, _parameter("tls_ca", TlsCaOption))
    parameters.append(_parameter("token_file", TokenFileOption))

    @wraps(command)
    def run(**values: Any) -> None:
        if values.get("url") is DEFAULT_URL:  # An equal URL that the user gave stays as it is.
            from raftq.cli.framework.default_cluster import first_cluster  # noqa: PLC0415

            values["url"] = first_cluster(DEFAULT_URL)
        if "servers" in own:
            values["servers"] = ServerOptions(values["url"], values["timeout"])
        command(**{name: values[name] for name in own})

    run.__signature__ = declared.replace(parameters=parameters)  # type: ignore[attr-defined]  # Typer reads it.
    return run


def _parameter(name: str, option: Any, default: Any = None) -> Parameter:
    return Parameter(name, Parameter.KEYWORD_ONLY, default=default, annotation=option)


def _is_url(parameter: Parameter) -> bool:
    """Whether the parameter is --url or `--to URL`."""
    if parameter.name == "to":
        return bool(parameter.annotation.__metadata__[0].metavar == "URL")
    return parameter.name == "url"


def optional(kind: Any, panel: str, text: str, *names: str, **settings: Any) -> Any:
    """An option that defaults to None, listed under the help heading `panel`."""
    option = typer.Option(*names, help=text, rich_help_panel=panel or None, callback=_check_length, **settings)
    return Annotated[kind | None, option]


def _check_length(value: Any) -> Any:
    """Refuse an integer that is too large for a request. This is checked here so that the error names the
    option.

    Raises: typer.BadParameter.
    """
    if isinstance(value, int) and value.bit_length() > _BITS_MAX:
        raise typer.BadParameter(f"{value} is too large: it takes more than {_BITS_MAX} bits")
    return value


def takes(options: dict[str, Any]) -> Callable[[Function], Function]:
    """A decorator that declares `options` in place of a command's `**options`."""

    def declare(command: Function) -> Function:
        declared = signature(command)
        own = [
            each.replace(kind=Parameter.KEYWORD_ONLY)
            for each in declared.parameters.values()
            if each.kind is not Parameter.VAR_KEYWORD
        ]
        added = [_parameter(name, option) for name, option in options.items()]
        command.__signature__ = declared.replace(parameters=[*own, *added])  # type: ignore[attr-defined]  # Typer reads it.
        return command

    return declare
