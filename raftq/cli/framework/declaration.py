"""The classes and helpers with which all commands are declared, on top of typer.

Typer reads a command's options from its function's signature, so shared options are added by rewriting that
signature.

A command that is declared so warns about what it is given but does not use: piped input, and options without effect.
These are warnings, because the command still does all that it was asked to. A repeated option is a usage error if
it names data, or what to act on: with only the last value, a command would do part of its work and exit with 0.
"""

import fcntl
import io
import struct
import sys
import termios
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import wraps
from inspect import Parameter, signature
from typing import Annotated, Any, Final, NamedTuple, TypeVar

import typer
from typer.core import TyperCommand

from raftq.cli.framework import plain_values
from raftq.cli.framework.output import print_warning, wants_json
from raftq.cli.framework.shared_options import (
    DEFAULT_URL,
    ServerOptions,
    TimeoutOption,
    TlsCaOption,
    TokenFileOption,
    UrlOption,
)

STDIN_NAMES: Final = frozenset({"-", "/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"})

_REPEATED: Final = "raftq.repeated"
_SUBJECTS: Final = frozenset(
    [
        "--cluster",
        "--file",
        "--group",
        "--key",
        "--offset",
        "--owner",
        "--partition",
        "--queue",
        "--reason",
        "--schedule",
        "--state",
        "--subscription",
        "--task",
        "--user",
    ]
)
"""The options that name data, or what to act on. Any other is a setting, which a wrapper's caller may override."""

_BITS_MAX: Final = 64

Function = TypeVar("Function", bound=Callable[..., None])


class NoEffect(NamedTuple):
    """A rule: `options` have no effect with any of `having`, unless one of `unless` is given too.

    Each is a list of flags, separated by spaces. An argument is named like its parameter, in capitals.
    With an empty `having`, the options have no effect without one of `unless`.
    """

    options: str
    having: str = ""
    unless: str = ""


_CLUSTER: Final = "--url --timeout"
_NO_WAIT: Final = (NoEffect("--wait", having="--dry-run"),)

RULES: Final[dict[str, tuple[NoEffect, ...]]] = {
    "send": (NoEffect("--raw", having="BODIES"), NoEffect("--raw", having="--file", unless="--lines --from-json")),
    "top": (NoEffect("--interval", having="--once"),),
    "queue at": (NoEffect(_CLUSTER, having="--data"), NoEffect("--limit", having="--json")),
    "queue history": (NoEffect(_CLUSTER, having="--data"),),
    "queue move": (NoEffect("--to-group --force", having="--cancel"),),
    "cluster rebalance": (*_NO_WAIT, NoEffect("--wait --force", having="--cancel")),
    "cluster drain": _NO_WAIT,
    "cluster relocate": (NoEffect("--yes", having="--dry-run"),),
    "cluster remove": _NO_WAIT,
    "cluster configure": _NO_WAIT,
    "federation move": (NoEffect("--from", having="--cancel"),),
    "mirror": (NoEffect("--master", unless="--audit"), NoEffect("--metrics --allow-gaps", having="--audit --remove")),
    "log inspect": (NoEffect("--from --limit", unless="--entries"),),
    "analyze": (NoEffect("--url", having="SOURCE"),),
    "export": (NoEffect("--url", having="SOURCE"),),
    "usage": (NoEffect("--url", having="SOURCE"),),
    "bench run": (
        NoEffect("--speed --master", unless="--replay"),
        NoEffect("--seconds", having="--replay"),
        NoEffect("--keep", having="--url"),
    ),
    "simulate": (
        NoEffect("--seeds --first", having="--seed"),
        NoEffect("--seeds", having="--for"),
        NoEffect("--nodes --seconds --operations --faults --kind --table", having="--bug"),
    ),
}
"""The rules of each command."""


def count_options(context: Any, arguments: list[str]) -> None:
    """Record how often each option is given, since parsing keeps only the last value."""
    _, _, order = context.command.make_parser(context).parse_args(list(arguments))
    context.meta[_REPEATED] = Counter(order)


def _name(context: Any) -> str:
    """A command's words after the program's name."""
    if context.parent is None:
        return ""
    return f"{_name(context.parent)} {context.command.name}".strip()


def flags(command: Any) -> dict[str, Any]:
    """A command's parameters, by the names that rules use."""
    return {each.name.upper() if each.param_type_name == "argument" else each.opts[0]: each for each in command.params}


@contextmanager
def warnings(context: Any) -> Iterator[None]:
    """Warn about what the command that runs in this block ignores. Raises: typer.BadParameter."""
    name = _name(context)

    def warn(text: str) -> None:
        print_warning(text, as_json=wants_json(context))

    def check_stdin() -> bool:
        if is_waiting := _has_unread_input():
            warn(_stdin_warning(name, context.params))
        return is_waiting

    counts = context.meta[_REPEATED]
    given = {flag: each for flag, each in flags(context.command).items() if _is_given(context, each)}
    for flag, each in given.items():
        if each.param_type_name != "option":
            continue
        if each.multiple:
            _refuse_repeated_names(flag, context.params[each.name])
        elif counts[each] > 1 and flag in _SUBJECTS:
            raise typer.BadParameter(f"{flag} is given {counts[each]} times; run the command once for each")
        elif counts[each] > 1 and (not each.is_flag or each.secondary_opts):
            warn(f"{flag} is given {counts[each]} times; only the last is used")
    for text in _without_effect(RULES.get(name, ()), set(given)):
        warn(text)
    is_checked = _reads_stdin(name, context.params) or check_stdin()
    yield
    if not is_checked:
        check_stdin()  # The other end of the pipe may have been slower than this command's start.


def _is_given(context: Any, parameter: Any) -> bool:
    is_set = context.params.get(parameter.name) not in (None, (), [])
    return is_set and is_on_command_line(context, parameter.name)


def is_on_command_line(context: Any, name: str) -> bool:
    """False if the parameter has its default, or a value from the environment."""
    source = context.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def _refuse_repeated_names(flag: str, values: Iterable[str]) -> None:
    if flag in {"--header", "--label"}:
        [(name, times)] = Counter(text.partition("=")[0] for text in values).most_common(1)
        if times > 1:
            raise typer.BadParameter(f"{flag} {name} is given {times} times, and can have only one value")


def _without_effect(rules: tuple[NoEffect, ...], given: set[str]) -> Iterator[str]:
    for rule in rules:
        causes = [flag for flag in rule.having.split() if flag in given]
        if (rule.having and not causes) or given.intersection(rule.unless.split()):
            continue
        reason = f"with {causes[0]}" if causes else f"without {rule.unless}"
        if causes and rule.unless:
            reason += f" but no {rule.unless.split()[0]}"
        for flag in rule.options.split():
            if flag in given:
                yield f"{flag} is ignored {reason}"


def _reads_stdin(name: str, values: dict[str, Any]) -> bool:
    if name == "send" and values["file"] is None:
        return not values["bodies"]
    if name in {"user create", "user passwd"} and values["password_file"] is None:
        return not values.get("no_password")
    files = (value for key, value in values.items() if key.endswith(("file", "config", "given")))
    always_reads = name == "worker" or bool(values.get("is_supervised"))
    return always_reads or any(str(value) in STDIN_NAMES for value in files)


def _stdin_warning(name: str, values: dict[str, Any]) -> str:
    if name != "send":
        return f"standard input is ignored: `raftq {name}` does not read it"
    other = "the bodies are arguments" if values["bodies"] else "--file is given"
    return f"standard input is ignored and not sent, because {other}; send it with a second command"


def _has_unread_input() -> bool:
    """Whether a pipe or a file on standard input holds data. Nothing is consumed."""
    stream = getattr(sys.stdin, "buffer", None)
    try:
        if isinstance(stream, io.BytesIO):
            return stream.tell() < len(stream.getvalue())
        if stream is None or stream.isatty():
            return False
        (waiting,) = struct.unpack("i", fcntl.ioctl(stream, termios.FIONREAD, bytes(4)))
    except OSError, ValueError:  # Closed, or a device such as /dev/null.
        return False
    return bool(waiting > 0)


class RaftqCommand(TyperCommand):
    """A typer command with fast value conversion, plain placeholders in help, and warnings about ignored
    input.
    """

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        plain_values.add_shortcuts(self)

    def get_help_option(self, ctx: Any) -> Any:
        return plain_values.default_to_false(super().get_help_option(ctx))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        for parameter in self.get_params(ctx):
            plain_values.make_plain(parameter)
        super().format_help(ctx, formatter)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        count_options(ctx, args)
        return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        with warnings(ctx):
            return super().invoke(ctx)


class App(typer.Typer):
    """A group of commands, which get the shared options and warn about ignored input.

    A parameter `servers` stands for --url and --timeout. A command that connects to a cluster also
    gets --tls-ca and --token-file, which reach its clients through the environment.
    """

    def __init__(self, **settings: Any) -> None:
        settings.setdefault("cls", plain_values.CommandGroup)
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
            from raftq.cli.framework.connect import first_cluster  # noqa: PLC0415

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
