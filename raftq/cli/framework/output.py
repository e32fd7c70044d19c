"""Prints results to standard output, as text or JSON, and notes and errors to standard error.

Commands print only through this module and `tables`, so that `--json` never has a stray line.
This module does not import rich, which takes longer to load than a send takes to run.
"""

import base64
import errno
import json
import logging
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, TextIO

import typer

from raftq.base.redaction import redact
from raftq.base.systemd_journal import with_priority
from raftq.base.text.display import escape
from raftq.errors import RaftqError

if TYPE_CHECKING:
    from raftq.base.batch import HeaderValue

_JSON: Final = "raftq.json"
_DIM, _YELLOW, _BOLD_RED = "2", "33", "1;31"


def note_json(context: typer.Context, value: bool) -> bool:
    """The callback of --json. Records it, so that an error can be printed as JSON too."""
    context.meta[_JSON] = value
    return value


def wants_json(context: typer.Context) -> bool:
    """Whether the command that ran in this context was given --json."""
    return bool(context.meta.get(_JSON))


def print_body(body: bytes) -> None:
    """Print a message body and a newline: unchanged in a pipe, with control codes escaped on a terminal."""
    if sys.stdout.isatty():
        text = escape(body.decode("utf-8", "backslashreplace"), keep="\n\t")
        body = text.encode(sys.stdout.encoding, "backslashreplace")
    sys.stdout.buffer.write(body + b"\n")


def is_terminal(stream: TextIO) -> bool:
    """Whether to treat `stream` as a terminal. TTY_COMPATIBLE and FORCE_COLOR override this, as in rich."""
    if (forced := os.environ.get("TTY_COMPATIBLE")) in {"0", "1"}:
        return forced == "1"
    return bool(os.environ.get("FORCE_COLOR")) or stream.isatty()


def _print_line(stream: TextIO, text: str, style: str = "") -> None:
    """Print one line. Control characters are escaped, so that a label or a key cannot control the terminal."""
    # A progress bar replaces both streams with proxies that write to standard error.
    file: TextIO = getattr(stream, "rich_proxied_file", stream)
    text = escape(text)
    is_plain = os.environ.get("NO_COLOR") or os.environ.get("TERM") in {"dumb", "unknown"}
    if style and not is_plain and is_terminal(file):
        text = f"\x1b[{style}m{text}\x1b[0m"
    file.write(text + "\n")
    file.flush()


def print_json(value: Mapping[str, Any]) -> None:
    """Print one object on one line, and flush it for the reader of a pipe."""
    sys.stdout.write(json.dumps(plain(value)) + "\n")
    sys.stdout.flush()


def print_text(text: str) -> None:
    _print_line(sys.stdout, text)


def print_result(as_json: bool, text: str, /, **fields: Any) -> None:
    """Print a command's result: `fields` with --json, otherwise `text`."""
    if as_json:
        print_json(fields)
    else:
        print_text(text)


def print_note(text: str) -> None:
    """Print a remark to standard error."""
    _print_line(sys.stderr, text, _DIM)


def print_warning(text: str, *, as_json: bool) -> None:
    """Print a warning to standard error."""
    text = redact(text)
    if as_json:
        sys.stderr.write(json.dumps({"warning": text}) + "\n")
    else:
        _print_line(sys.stderr, with_priority(f"warning: {escape(text)}", logging.WARNING), _YELLOW)


@contextmanager
def printing_client_warnings(*, as_json: bool) -> Iterator[None]:
    """Pass the warnings that the client logs to `print_warning`."""

    class Printer(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            print_warning(record.getMessage(), as_json=as_json)

    logger = logging.getLogger("raftq.client")
    printer = Printer(logging.WARNING)
    logger.addHandler(printer)
    try:
        yield
    finally:
        logger.removeHandler(printer)


def print_error(name: str, message: str) -> None:
    """Print an error as one line of text."""
    line = " ".join(f"{name}: {redact(message)}".split())
    _print_line(sys.stderr, with_priority(line, logging.ERROR), _BOLD_RED)


def print_failure(
    error: RaftqError | OSError, *, as_json: bool, sent: int = 0, line: int | None = None, is_partial: bool = False
) -> None:
    """Print an error, with the outcome of the request that failed.

    Args:
        error: The error that ends the command.
        as_json: Print an object in place of a line of text.
        sent: Messages that the command had already sent. Repeating it would send them again.
        line: The first input line that was not stored.
        is_partial: The command completed part of some other work.
    """
    name, message = type(error).__name__, redact(str(error))
    if isinstance(error, OSError) and error.errno == errno.ENOSPC:
        output = f"the output {error.filename}" if error.filename else "the output"
        message = f"{error.strerror} for {output}; free some space, or write it elsewhere"
    # An OSError is local, such as an unreadable file, and precedes the request.
    outcome = error.outcome if isinstance(error, RaftqError) else "not_applied"
    if as_json:
        retriable = isinstance(error, RaftqError) and error.retriable
        fields = {"error": name, "message": message, "outcome": outcome, "retriable": retriable}
        if sent:
            fields["sent"] = sent
        if sent or is_partial:
            fields["outcome"] = "partial" if outcome == "not_applied" else outcome
        if line is not None:
            fields["line"] = line
        sys.stderr.write(json.dumps(fields) + "\n")
    elif outcome == "unknown":
        print_error(name, f"{message}; the outcome is unknown: the request may have been applied")
    else:
        print_error(name, message)


def bytes_fields(name: str, value: bytes | None) -> dict[str, str | None]:
    """A JSON field for bytes: `name` with text if they are UTF-8, else `NAME_base64`."""
    if value is None:
        return {name: None}
    try:
        return {name: value.decode("utf-8")}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(value).decode("ascii")}


def headers_map(headers: Mapping[str, "HeaderValue"]) -> dict[str, Any]:
    """Headers as JSON. A bytes value becomes an object, so that it cannot be mistaken for text."""
    return {
        name: {"base64": base64.b64encode(value).decode("ascii")} if isinstance(value, bytes) else value
        for name, value in headers.items()
    }


def iso(seconds: float) -> str:
    """Format seconds since 1970 as an ISO 8601 timestamp in UTC, or as a number if no date has them."""
    try:
        text = datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds")
    except ValueError, OverflowError, OSError:  # Senders choose their own timestamps.
        return f"{seconds:g} s since 1970"
    return text.replace("+00:00", "Z")


def plain(value: object) -> Any:
    """Convert a value to JSON types. Bytes become hexadecimal digits."""
    # A comprehension would take a second stack frame for each level of a task's argument.
    if isinstance(value, Mapping):
        return dict(zip(map(str, value), map(plain, value.values()), strict=True))
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value).hex()
    if isinstance(value, (list, tuple)):
        return list(map(plain, value))
    return value
