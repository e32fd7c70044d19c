"""Options that several commands share, so that each has one name, help text and meaning."""

import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import typer

from raftq.base.connection_variables import CA_VARIABLE, TOKEN_FILE_VARIABLE
from raftq.base.redaction import redact
from raftq.base.security.allow_open import ALLOW_OPEN_VARIABLE
from raftq.base.text.parsing import (
    looks_like_offset,
    normalize_choice,
    parse_choice,
    parse_duration,
    parse_duration_with_unit,
    parse_offset,
    parse_path,
    parse_recent_timestamp,
    parse_size,
)
from raftq.cli.framework.output import note_json
from raftq.client.transport.credentials import TokenFile
from raftq.client.transport.url import parse_url
from raftq.errors import InvalidArgument

FIRST_NODE_URL = "raftq://127.0.0.1:7400"
DEFAULT_URL = f"{FIRST_NODE_URL},127.0.0.1:7401,127.0.0.1:7402"
"""The three nodes of `raftq dev`."""

DEFAULT_SUBSCRIPTION = "default"
DEFAULT_TIMEOUT = 10.0

_FILE_OPTIONS: Final = {CA_VARIABLE: "--tls-ca", TOKEN_FILE_VARIABLE: "--token-file"}
_given_files: Final[dict[str, str]] = {}
"""The values of those options in the running command, by their environment variables."""


def _parser(parse: Callable[[Any], Any], metavar: str) -> dict[str, Any]:
    """Settings for `typer.Option` that make a value which `parse` refuses a usage error."""

    def parser(value: Any) -> Any:
        try:
            return parse(value)
        except InvalidArgument as error:
            raise typer.BadParameter(str(error)) from error

    parser.__name__ = metavar.lower()
    return {"parser": parser, "metavar": metavar}


DURATION: Final = _parser(lambda value: parse_duration(value, "the duration"), "DURATION")
DURATION_WITH_UNIT: Final = _parser(lambda value: parse_duration_with_unit(value, "the duration"), "DURATION")
"""For a duration at whose end something is deleted or delivered."""
OFFSET: Final = _parser(lambda value: parse_offset(str(value)), "OFFSET")
SIZE: Final = _parser(lambda value: parse_size(value, "the size"), "SIZE")
FILE: Final = _parser(parse_path, "FILE")


def choice(choices: Iterable[str]) -> dict[str, Any]:
    """Settings for an option that takes one of `choices`, in any letter case."""
    known = tuple(choices)
    return _parser(lambda value: parse_choice(value, known, "the value"), "|".join(known))


def canonical(text: str, choices: Iterable[str]) -> str:
    """Return the choice that `text` spells. If there is none, return `text` itself, for the caller to refuse."""
    wanted = normalize_choice(text)
    return next((each for each in choices if normalize_choice(each) == wanted), text)


def _check_url(url: str) -> str:
    """The callback of --url. It checks the URL's syntax, and that it agrees with --tls-ca and --token-file.

    Raises: typer.BadParameter.
    """
    try:
        servers = parse_url(url)
    except InvalidArgument as error:
        raise typer.BadParameter(f"{error}; for example {FIRST_NODE_URL}") from error
    if CA_VARIABLE in _given_files and not servers.tls:
        raise typer.BadParameter("--tls-ca is given, but the url is plain text; use raftqs://")
    if TOKEN_FILE_VARIABLE in _given_files and servers.user is not None:
        raise typer.BadParameter("--token-file is given, but the url has a login too; remove one")
    return url


def _export(context: typer.Context, variable: str, value: str) -> None:
    """Set an environment variable while the command runs, so that all its clients and processes see it."""
    previous = os.environ.get(variable)

    def restore() -> None:
        _given_files.pop(variable, None)
        os.environ.pop(variable, None)
        if previous is not None:
            os.environ[variable] = previous

    context.find_root().call_on_close(restore)
    os.environ[variable] = value
    _given_files[variable] = value


def _export_ca(context: typer.Context, value: str | None) -> None:
    if value is None:
        return
    if not value:
        raise typer.BadParameter("the file name is empty")
    _export(context, CA_VARIABLE, value)


def _export_token_file(context: typer.Context, value: str | None) -> None:
    if value is None:
        return
    try:
        path = TokenFile.at(value).path
    except InvalidArgument:
        raise typer.BadParameter("give the path of a file that holds the token") from None
    _export(context, TOKEN_FILE_VARIABLE, str(path))


def given_files() -> list[str]:
    """Return --tls-ca and --token-file with their values, if the command was given them."""
    options = []
    for variable, option in _FILE_OPTIONS.items():
        if variable in _given_files:
            options += [option, _given_files[variable]]
    return options


def _exported(callback: Callable[..., None], text: str) -> Any:
    """Declare a file option whose `callback` exports it as an environment variable.

    The option is eager, so that it is processed before the check of --url, which depends on it.
    """
    return typer.Option(metavar="FILE", help=text, callback=callback, expose_value=False, is_eager=True)


TlsCaOption = Annotated[
    str | None, _exported(_export_ca, f"CA file for a raftqs:// URL. By default {CA_VARIABLE}, or the system's CAs.")
]
TokenFileOption = Annotated[
    str | None,
    _exported(
        _export_token_file, f"Log in with the token in this file, read at each login. By default {TOKEN_FILE_VARIABLE}."
    ),
]
UrlOption = Annotated[
    str,
    typer.Option(
        "--url",
        envvar="RAFTQ_URL",
        callback=_check_url,
        help="Cluster address: raftq://HOST:PORT[,HOST:PORT...], or raftqs:// for TLS. One node is enough.",
        metavar="URL",
    ),
]
OptionalUrlOption = Annotated[
    str | None,
    typer.Option(
        "--url",
        envvar="RAFTQ_URL",
        callback=lambda url: url if url is None else _check_url(url),
        help=(
            "Cluster address: raftq://HOST:PORT[,HOST:PORT...], or raftqs:// for TLS. By default, "
            "three temporary nodes are started."
        ),
        metavar="URL",
    ),
]
ToOption = Annotated[
    str,
    typer.Option(
        "--to",
        "--url",
        envvar="RAFTQ_URL",
        callback=_check_url,
        help="The cluster to write to: raftq://HOST:PORT[,HOST:PORT...], or raftqs:// for TLS.",
        metavar="URL",
    ),
]
TimeoutOption = Annotated[
    float,
    typer.Option(
        "--timeout", envvar="RAFTQ_TIMEOUT", help="How long to retry a request: seconds, or like 30s or 5m.", **DURATION
    ),
]
JsonOption = Annotated[
    bool, typer.Option("--json", help="Print JSON: one object, or one per line for lists.", callback=note_json)
]
AllowOpenOption = Annotated[
    bool,
    typer.Option(
        "--allow-open", envvar=ALLOW_OPEN_VARIABLE, help="Let a secured cluster's data go to a cluster without users."
    ),
]
YesOption = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]
QueueArgument = Annotated[str, typer.Argument(metavar="QUEUE", help="The queue's name.")]
FilterOption = Annotated[
    list[str] | None,
    typer.Option(
        "--filter",
        metavar="NAME=PATTERN",
        help=(
            "Give the subscription only messages with such a header. Repeat it for more headers or alternatives, "
            "or give one JSON object."
        ),
    ),
]
SubscriptionOption = Annotated[str, typer.Option("--subscription", "-s", help="Name of the subscription.")]
AnySubscriptionOption = Annotated[
    str | None, typer.Option("--subscription", "-s", help="Only this subscription; by default all that you may read.")
]


def given_directory(text: str) -> Path:
    """Parse a directory name.

    Raises: typer.BadParameter if it is empty, which would silently mean the current directory.
    """
    if not text:
        raise typer.BadParameter("the directory's name is empty; is a shell variable unset?")
    return parse_path(text)


def given_source(text: str) -> str | Path:
    """Parse a directory name or a URL. A URL stays a string, because `Path` would collapse its "//"."""
    return text if "://" in text else given_directory(text)


DIRECTORY: Final[dict[str, Any]] = {"parser": given_directory, "metavar": "DIRECTORY"}
"""Settings for an option that names a directory."""


class ServerOptions(NamedTuple):
    """The values of --url and --timeout (seconds); see `declaration.App`."""

    url: str
    timeout: float

    def __repr__(self) -> str:
        return f"ServerOptions({redact(self.url)!r}, {self.timeout})"


DEFAULT_SERVERS: Final = ServerOptions(DEFAULT_URL, DEFAULT_TIMEOUT)


def read_start(text: str) -> Any:
    """Parse a start position: earliest, latest, an offset or a time.

    Raises: InvalidArgument.
    """
    text = text.strip()
    if (word := normalize_choice(text)) in {"earliest", "latest"}:
        return word
    if looks_like_offset(text):
        return parse_offset(text, time_advice=", and a time like 2030-12-24T18:00:00Z or 1924365600.0")
    return parse_recent_timestamp(text)
