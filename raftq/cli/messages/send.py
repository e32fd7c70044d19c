"""`raftq send`: publishes its arguments, a file, or the lines of a stream, and reports how far it got.

After a bad message, exactly the messages before it are stored. The client refuses most bad messages
before they are sent. What only a node can refuse depends on a message's options and size, so a message
that has a new option, or is the largest so far, is sent alone.
"""

import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from xxhash import xxh3_64_hexdigest

from raftq.base.batch import encode_headers
from raftq.base.env.clock import RealClock
from raftq.base.env.stdio import survive_broken_pipe
from raftq.base.limits import DEFAULT_MESSAGE_BYTES
from raftq.base.text.parsing import parse_recent_timestamp
from raftq.base.text.quantities import counted
from raftq.base.text.shell_commands import raftq_command
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.declaration import optional, takes
from raftq.cli.framework.output import print_failure, print_json, print_note, print_warning, printing_client_warnings
from raftq.cli.framework.shared_options import (
    DEFAULT_SERVERS,
    DURATION_WITH_UNIT,
    FILE,
    JsonOption,
    QueueArgument,
    ServerOptions,
)
from raftq.cli.messages.send_input import InputChunk, JsonMessage, read_lines, read_messages, read_whole
from raftq.client.client import AsyncClient
from raftq.client.options import read_options
from raftq.client.producing.outgoing import checked_headers, checked_key
from raftq.client.producing.producer import Producer
from raftq.client.producing.receipts import PendingReceipt, Receipt
from raftq.errors import InvalidArgument, MessageTooLarge, RaftqError

POSITIONS_SHOWN: Final = 3
"""How many scheduled messages the hint for cancelling names; --json names all."""

_ALWAYS_FITS_BYTES: Final = 64
_BAD_MESSAGE: Final = (InvalidArgument, MessageTooLarge)
_TIMES: Final = ("delay", "deliver_at")
_FLAGS: Final = {"deliver_at": "--at", "dedup_id": "--dedup-id"}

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
        "Deduplication id, for a queue with --dedup-window. Of several messages, each gets an id from ID, its number "
        "and its body, so the command is safe to repeat.",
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


class SendProgress:
    """What was sent so far. `first_line` is None unless the input is read as lines."""

    def __init__(self, queue: str, *, first_line: int | None, as_json: bool, has_ids: bool) -> None:
        self.queue = queue
        self.as_json = as_json
        self.sent = 0
        self.sending = 0
        """Messages in flight, whose outcome is not known yet."""
        self.next_line = first_line
        """All lines before this one are stored."""
        self._has_ids = has_ids
        self._duplicates = 0
        self._positions: list[str] = []
        self._stored_later: list[int] = []

    def stored(self, receipts: Sequence[Receipt], numbers: Sequence[int]) -> None:
        self.sent += len(receipts)
        self.sending -= len(receipts)
        # Building every receipt costs more than sending, so it happens only when they are needed.
        is_all = self.as_json or self._has_ids
        shown = receipts if is_all else receipts[: POSITIONS_SHOWN + 1]
        for receipt, number in zip(shown, numbers, strict=False):
            self._duplicates += receipt.duplicate
            if self.as_json:
                line = {} if self.next_line is None else {"line": number}
                print_json({"queue": self.queue, **receipt._asdict(), **line})
            elif len(self._positions) <= POSITIONS_SHOWN:
                self._positions.append(f"{receipt.partition}/{receipt.offset}")

    def failed(self, error: RaftqError, number: int, stored_later: list[int]) -> RaftqError:
        """Note the first message that failed. Returns the error to raise."""
        self._stored_later = stored_later
        if self.next_line is not None:
            self.next_line = number
        if not isinstance(error, _BAD_MESSAGE) or (self.next_line is None and not self.sent):
            return error
        unit = "message" if self.next_line is None else "line"
        return _reworded(error, f"{unit} {number}: {error}")

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Report what was sent, however the command ends, so that the user can resume."""
        survive_broken_pipe()
        try:
            yield
        except KeyboardInterrupt:
            unknown = f"; the outcome of {self.sending} more is unknown" if self.sending else ""
            self._print_summary("interrupted: ", unknown)
            raise
        except (RaftqError, OSError) as error:
            if not self.sent:
                raise
            self._print_summary("failed: ")
            shown = error
            if isinstance(error, RaftqError) and self.next_line is not None:
                shown = _reworded(error, f"{error}; {self._how_to_resume(error)}")
            print_failure(shown, as_json=self.as_json, sent=self.sent, line=self.next_line)
            raise typer.Exit(1) from error
        self._print_summary()

    def _how_to_resume(self, error: RaftqError) -> str:
        line = self.next_line
        first = "correct that line and " if isinstance(error, _BAD_MESSAGE) else ""
        text = f"everything before line {line} was sent: {first}repeat the command with --start-line {line}"
        if self._stored_later and not self._has_ids:
            text += f", after removing the later lines that were sent too ({_ranges(self._stored_later)})"
        return text

    def _print_summary(self, prefix: str = "", more: str = "") -> None:
        if self._duplicates:
            more = f"; {self._duplicates} of them had been sent before{more}"
        if not self.as_json:
            print_note(f"{prefix}sent {counted(self.sent, 'message')} to {self.queue}{more}")

    def print_cancel_hint(self) -> None:
        if 0 < len(self._positions) <= POSITIONS_SHOWN:
            command = raftq_command("queue cancel", self.queue, *self._positions)
            print_note(f"to cancel before delivery: {command}")


def _size(message: JsonMessage) -> int:
    """What the message counts against a queue's `max_bytes`."""
    size = len(message.body) + len(message.key or b"")
    try:
        return size + len(encode_headers(message.headers))
    except InvalidArgument:
        return size  # The producer refuses it.


def _reworded(error: RaftqError, text: str) -> RaftqError:
    return type(error)(text, outcome=error.outcome, retry_after=error.retry_after, reason=error.reason)


def _ranges(numbers: list[int]) -> str:
    """Format ascending numbers as ranges, like "3-5, 9"."""
    ranges: list[list[int]] = []
    for number in numbers:
        if ranges and ranges[-1][1] == number - 1:
            ranges[-1][1] = number
        else:
            ranges.append([number, number])
    return ", ".join(str(low) if low == high else f"{low}-{high}" for low, high in ranges)


class InputSender:
    """Sends the chunks of the input in order.

    `shared` holds the command's options, as `send_many` takes them; they override those of a line.
    With `dedup_id`, messages get that id, followed by their ordinal and a hash of their body if `is_numbered`.
    Without the hash, other input under the same id would be dropped as duplicates.
    """

    def __init__(
        self,
        client: AsyncClient,
        progress: SendProgress,
        shared: dict[str, Any],
        *,
        dedup_id: str | None,
        is_numbered: bool,
    ) -> None:
        self._client = client
        self._progress = progress
        self._shared = shared
        self._dedup_id = dedup_id
        self._is_numbered = is_numbered
        self._producer: Producer | None = None
        self._largest = _ALWAYS_FITS_BYTES
        self._accepted: set[str] = set()
        self._overridden: set[str] = set()

    async def producer(self) -> Producer:
        """Return the queue's producer, which is opened on first use.

        Raises: QueueNotFound.
        """
        if self._producer is None:
            self._producer = await self._client.producer(self._progress.queue).open()
        return self._producer

    async def send(self, chunk: InputChunk) -> None:
        """Send a chunk's messages, and wait until they are stored.

        Raises: RaftqError, after noting in the progress which messages are stored.
        """
        for start, stop in self._runs(chunk.messages):
            messages, numbers = chunk.messages[start:stop], chunk.numbers[start:stop]
            shared = self._shared | self._ids(chunk.ordinal + start, messages)
            self._progress.sending = len(messages)
            if self._progress.as_json or isinstance(messages[0], JsonMessage):
                await self._send_each(messages, numbers, **shared)
            else:
                await self._send_all(messages, numbers, shared)
            self._advance(numbers[-1] + 1)
        self._advance(chunk.end)

    def _advance(self, line: int) -> None:
        if self._progress.next_line is not None:
            self._progress.next_line = max(line, self._progress.next_line)

    def _ids(self, first: int, messages: Sequence[bytes | JsonMessage]) -> dict[str, list[str]]:
        if self._dedup_id is None:
            return {}
        if not self._is_numbered:
            return {"dedup_id": [self._dedup_id]}
        bodies = (each if isinstance(each, bytes) else each.body for each in messages)
        hashes = map(xxh3_64_hexdigest, bodies)
        return {"dedup_id": [f"{self._dedup_id}/{ordinal}/{hashed}" for ordinal, hashed in enumerate(hashes, first)]}

    def _runs(self, messages: list[Any]) -> Iterator[tuple[int, int]]:
        """Yield the ranges of messages that can be in flight together.

        One that a node might refuse goes alone.
        """
        start = 0
        is_plain = bool(messages) and isinstance(messages[0], bytes)
        if not is_plain or max(map(len, messages)) > self._largest:
            for position, message in enumerate(messages):
                size = len(message) if is_plain else _size(message)
                given = () if is_plain else [k for k, value in message.options.items() if value]
                if size > self._largest or not self._accepted.issuperset(given):
                    self._largest = max(size, self._largest)
                    self._accepted.update(given)
                    if start < position:
                        yield start, position
                    yield position, (start := position + 1)
        if start < len(messages):
            yield start, len(messages)

    async def _send_all(self, bodies: list[bytes], numbers: Sequence[int], shared: dict[str, Any]) -> None:
        """Send plain bodies in one call. This is the fast path, which builds no receipt for each message."""
        try:
            receipts = await self._client.send_many(self._progress.queue, bodies, **shared)
        except RaftqError as error:
            if error.failed:
                failed = {each for each in error.failed if isinstance(each, int)}
                self._progress.sent += len(bodies) - len(failed)
                first = min(failed)
                later = [numbers[at] for at in range(first, len(bodies)) if at not in failed]
                raise self._progress.failed(error, numbers[first], later) from error
            if not isinstance(error, _BAD_MESSAGE):
                raise
            # The client refused them all because of one, which only `submit` can identify.
            await self._send_each(bodies, numbers, **shared)
        else:
            self._progress.stored(receipts, numbers)

    async def _send_each(
        self,
        messages: Sequence[bytes | JsonMessage],
        numbers: Sequence[int],
        dedup_id: list[str] | None = None,
        **shared: Any,
    ) -> None:
        producer = await self.producer()
        pending: list[PendingReceipt] = []
        refused: tuple[RaftqError, int] | None = None
        for position, (message, number) in enumerate(zip(messages, numbers, strict=True)):
            if dedup_id is not None:
                shared["dedup_id"] = dedup_id[position]
            own = JsonMessage(message) if isinstance(message, bytes) else message
            try:
                pending.append(await producer.submit(own.body, **self._merge(own, number, shared)))
            except RaftqError as error:
                refused = error, number
                break
        failure: tuple[RaftqError, int] | None = None
        later: list[int] = []
        for each, number in zip(pending, numbers, strict=False):
            try:
                self._progress.stored([await each], [number])
            except RaftqError as error:
                failure = failure or (error, number)
            else:
                if failure:
                    later.append(number)
                else:
                    self._advance(number + 1)
        if failure:
            with suppress(ExceptionGroup):  # Else closing the client logs the same failure again.
                await producer.flush()
        if failure := failure or refused:
            raise self._progress.failed(*failure, later) from failure[0]

    def _merge(self, own: JsonMessage, number: int, shared: dict[str, Any]) -> dict[str, Any]:
        """Merge a line's own options with the command's, into the arguments of `Producer.submit`."""
        merged = {"key": own.key, "headers": own.headers, **(own.options or {})}
        for option, value in shared.items():
            name = "key" if option == "keys" else option
            if name == "headers":
                old = own.headers or {}
                if any(old.get(header, new) != new for header, new in value.items()):
                    self._note_override("--header", "header of the same name", number)
                merged[name] = old | value
                continue
            for field in _TIMES if name in _TIMES else (name,):
                if merged.pop(field, None) not in (None, value):
                    self._note_override(_FLAGS.get(name, f"--{name}"), f"field {field!r}", number)
            merged[name] = value
        return merged

    def _note_override(self, flag: str, what: str, number: int) -> None:
        if flag not in self._overridden:
            self._overridden.add(flag)
            text = f"{flag} overrides the {what}, first on line {number}"
            print_warning(text, as_json=self._progress.as_json)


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
