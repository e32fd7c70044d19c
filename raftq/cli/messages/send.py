"""`raftq send`: publishes its arguments, a file, or the lines of a stream as messages.

`send_input` reads the input, and `send_progress` publishes it.
"""

import sys
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from raftq.base.env.clock import RealClock
from raftq.base.limits import DEFAULT_MESSAGE_BYTES
from raftq.base.text.units import parse_recent_timestamp
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.declared import optional, takes
from raftq.cli.framework.options import (
    DEFAULT_SERVERS,
    DURATION_WITH_UNIT,
    FILE,
    JsonOption,
    QueueArgument,
    ServerOptions,
)
from raftq.cli.framework.output import print_note, print_warning, printing_client_warnings
from raftq.cli.messages.send_input import InputChunk, read_lines, read_messages, read_whole
from raftq.cli.messages.send_progress import InputSender, SendProgress
from raftq.client.client import AsyncClient
from raftq.client.options import read_options
from raftq.client.producing.encoding import checked_headers, checked_key
from raftq.errors import InvalidArgument

OPTIONS: Final[dict[str, Any]] = {
    "key": optional(str, "", "Messages with the same key go to the same partition, in order.", "--key", "-k"),
    "header": optional(list[str], "", "A message header. Repeatable.", "--header", "-H", metavar="NAME=VALUE"),
    "delay": optional(float, "", "Time until delivery, like 30s.", **DURATION_WITH_UNIT),
    "at": optional(str, "", "Delivery time: ISO 8601 (UTC), or seconds since 1970.", metavar="TIME"),
    "ttl": optional(float, "", "Time until the message expires unless it is settled, like 1h.", **DURATION_WITH_UNIT),
    "priority": optional(int, "", "Higher values are delivered first. Needs a queue with --priorities.", min=0),
    "dedup_id": optional(
        str,
        "",
        "Deduplication id, for a queue with --dedup-window. Several messages get ID/1, ID/2, "
        "..., so the command is safe to repeat.",
        metavar="ID",
    ),
}

LinesOption = Annotated[bool, typer.Option("--lines", help="With --file, send one message per line.")]
FromJsonOption = Annotated[
    bool,
    typer.Option(
        "--from-json",
        help=(
            "Read one JSON object per line, as `raftq receive --json` writes them: body, and optionally key, "
            "headers, delay, at, ttl, priority and dedup_id. Options on the command line override these."
        ),
    ),
]
SkipEmptyOption = Annotated[
    bool, typer.Option("--skip-empty", help="Skip empty lines. By default each is sent as an empty message.")
]
RawOption = Annotated[
    bool,
    typer.Option(
        "--raw",
        help=(
            "Split lines at LF only and keep every other byte. By default CRLF and CR also end lines, "
            "a byte order mark is dropped, and UTF-16 becomes UTF-8."
        ),
    ),
]
StartLineOption = Annotated[
    int | None,
    typer.Option(
        min=1,
        metavar="N",
        help="Skip the lines before this one, to resume after a failure. The numbers of --dedup-id stay the same.",
    ),
]


@takes(OPTIONS)
def send(
    queue: QueueArgument,
    bodies: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[BODY]...", help="Message bodies. By default they are read from --file or standard input."
        ),
    ] = None,
    file: Annotated[
        Path | None, typer.Option("--file", "-f", **FILE, help="Send this file as one message; - is standard input.")
    ] = None,
    lines: LinesOption = False,
    from_json: FromJsonOption = False,
    skip_empty: SkipEmptyOption = False,
    raw: RawOption = False,
    start_line: StartLineOption = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
    **options: Any,
) -> None:
    """Send messages: the arguments, a file, or else each line of standard input.

    Exits once all are acknowledged. With --json, prints one receipt per line. After a bad line,
    exactly the lines before it are stored: correct it, and resume with --start-line.

    ```
    raftq send orders "hello" "world"
    raftq send orders --key customer-7 --header kind=new '{"total": 12}'
    raftq send reminders --delay 1h "call back"
    raftq send reminders --at 2030-12-24T18:00Z "merry Christmas"
    raftq send orders --file orders.txt --lines --dedup-id import-7
    raftq send copy --from-json --file received.jsonl
    echo '{"body": {"total": 12}, "key": 7, "delay": "5m"}' | raftq send orders --from-json
    tail -f access.log | raftq send access
    ```
    """
    _check_input(bodies, file, lines=lines, from_json=from_json, raw=raw)
    is_lines = not bodies and (file is None or lines or from_json)
    if start_line is not None and not is_lines:
        raise typer.BadParameter("--start-line goes with --lines, --from-json or standard input")
    first_line = start_line or 1
    dedup_id, shared = options.pop("dedup_id"), _shared(**options)
    progress = SendProgress(
        queue, first_line=first_line if is_lines else None, as_json=as_json, has_ids=dedup_id is not None
    )

    def read(client: AsyncClient, stream: Any) -> AsyncIterator[InputChunk]:
        if from_json:
            return read_messages(stream, partial(_max_message_bytes, client, queue), first_line=first_line)
        if is_lines:
            return read_lines(stream, raw=raw, first_line=first_line, is_message=bool if skip_empty else None)
        return _whole_messages(bodies, stream, skip_empty=skip_empty)

    async def work(client: AsyncClient, stream: Any) -> None:
        is_numbered = is_lines or len(bodies or ()) > 1
        sender = InputSender(client, progress, shared, dedup_id=dedup_id, is_numbered=is_numbered)
        if as_json or from_json:
            await sender.producer()
        end = 1
        async for chunk in read(client, stream):
            await sender.send(chunk)
            end = chunk.end  # The first line after it.
        if first_line > 1 and first_line >= end:
            text = f"--start-line {first_line} is past the end of the input (lines: {end - 1})"
            print_warning(text, as_json=as_json)

    with (
        nullcontext() if bodies else _open(file) as stream,
        progress.reporting(),
        printing_client_warnings(as_json=as_json),
    ):
        with_client(servers, partial(work, stream=stream))
    if options["delay"] or options["at"]:
        progress.print_cancel_hint()


async def _max_message_bytes(client: AsyncClient, queue: str) -> int:
    config = (await client.get_queue(queue)).config
    return int(config.get("max_message_bytes") or DEFAULT_MESSAGE_BYTES)


def _check_input(bodies: list[str] | None, file: Path | None, *, lines: bool, from_json: bool, raw: bool) -> None:
    if bodies and file is not None:
        raise typer.BadParameter("give bodies or --file, not both")
    if from_json and (bodies or raw):
        raise typer.BadParameter("--from-json reads --file or standard input, without --raw")
    if lines and bodies:
        raise typer.BadParameter("--lines goes with --file or standard input")


def _shared(*, key: str | None, header: list[str] | None, at: str | None, **others: Any) -> dict[str, Any]:
    """Return the options that apply to all messages. They are checked here, so that no error blames an input
    line.

    Raises: InvalidArgument.
    """
    keys = key.encode("utf-8", "surrogateescape") if key is not None else None
    headers = _headers(header)
    checked_key(keys)
    checked_headers(headers)
    others["deliver_at"] = parse_recent_timestamp(at) if at is not None else None
    read_options({k: v for k, v in others.items() if v is not None}, RealClock().wall())
    options = {"keys": keys, "headers": headers, **others}
    return {name: value for name, value in options.items() if value is not None}


def _open(file: Path | None) -> AbstractContextManager[Any]:
    """The file, or standard input for None and `-`.

    Raises: InvalidArgument.
    """
    if file is None or str(file) == "-":
        if file is None and sys.stdin.isatty():
            print_note("each line that you type is a message; Ctrl-D ends it")
        return nullcontext(sys.stdin.buffer)
    try:
        return file.open("rb")
    except OSError as error:
        raise InvalidArgument(
            f"cannot read {file} ({error.strerror}); nothing was sent: name a file that exists, "
            "or give the message itself"
        ) from error


async def _whole_messages(arguments: list[str] | None, stream: Any, *, skip_empty: bool) -> AsyncIterator[InputChunk]:
    """The arguments, or else the whole stream as one message."""
    if arguments:
        bodies = [each.encode("utf-8", "surrogateescape") for each in arguments]
    else:
        bodies = [await read_whole(stream)]
    numbers = [number for number, body in enumerate(bodies, 1) if body or not skip_empty]
    yield InputChunk([bodies[number - 1] for number in numbers], numbers, 1, len(bodies) + 1)


def _headers(texts: list[str] | None) -> dict[str, str] | None:
    headers: dict[str, str] = {}
    for text in texts or ():
        name, equals, value = text.partition("=")
        if not equals or not name:
            raise InvalidArgument(f"--header {text!r} must be NAME=VALUE")
        headers[name] = value
    return headers or None
