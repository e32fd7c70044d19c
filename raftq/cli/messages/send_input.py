"""Reads the input of `raftq send`: whole files, lines in common encodings, and JSON messages.

Every field in a line of `--from-json` is honored or refused.
"""

import asyncio
import base64
import codecs
import json
import os
import re
import stat
from bisect import bisect_left
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from difflib import get_close_matches
from itertools import compress
from typing import Any, Final, NamedTuple, NoReturn, Self, cast

import msgspec

from raftq.base.batch import HeaderValue
from raftq.base.limits import DEFAULT_MESSAGE_BYTES, MAX_MESSAGE_BYTES, MIB
from raftq.base.text.parsing import encoding_of, parse_duration_with_unit, parse_recent_timestamp, parse_timestamp
from raftq.errors import InvalidArgument, MessageTooLarge, RaftqError

_OPTIONS: Final = ("delay", "deliver_at", "ttl", "priority", "dedup_id", "timestamp", "acks")
_FIELDS: Final = ("body", "body_base64", "key", "key_base64", "headers", *_OPTIONS)
_NAMES: Final = {**{name.replace("_", ""): name for name in _FIELDS}, "at": "deliver_at", "header": "headers"}
_POSITION: Final = ("queue", "partition", "offset", "timestamp", "delivery_count", "duplicate")
_RECEIVED: Final = frozenset({*_POSITION, "reason", "error", "died_at", "history"})
"""What `receive`, `tail` and `dead peek` write about the stored copy of a message."""

_EXAMPLE: Final = '--from-json takes one object per line, like {"body": "text", "key": "k"}'

READ_BYTES = 256 * 1024
"""The size of one read, which bounds memory for input of any length."""

_OTHER_FIELDS_BYTES: Final = MIB
"""What a JSON line may have besides its body: a key, headers, options, and what `dead peek` adds."""
_ESCAPE_EXTRA_BYTES: Final = 5
"""JSON escapes a control character in six bytes."""

_MARK_BYTES_MAX: Final = 4
_UNMARKED_UTF16: Final = re.compile(rb"\0?(?:[\t\r -~]\0){2,}\n(?:\0|$)")
_RAW_ADVICE: Final = "save it as UTF-8, or use --raw to send its bytes unchanged"


class JsonMessage(NamedTuple):
    """A message to send. `options` are keyword arguments of `Producer.submit`."""

    body: bytes
    key: bytes | None = None
    headers: dict[str, HeaderValue] | None = None
    options: dict[str, Any] | None = None


class _JsonObject(list[tuple[str, Any]]):
    """The members of a JSON object, including those that repeat a name."""


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"JSON has no {name}; write null or a string")


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_JsonObject, parse_constant=_refuse_constant)
_AS_WRITTEN: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


def parse_message(line: bytes, number: int) -> JsonMessage:
    """Parse the input line with this `number` into a message.

    Raises: InvalidArgument, which gives the line number.
    """
    # Concatenated files have a byte order mark at the start of each.
    line = line.removeprefix(codecs.BOM_UTF8)
    try:
        return _message(line, _fields(_decode(line)))
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"line {number} is not a message ({error})") from error


def _fields(members: _JsonObject) -> dict[str, tuple[str, Any]]:
    """Map each field's canonical name to its name as written and its value. Nulls are left out.

    An unknown field is refused: its data would be lost, and a misspelled `delay` would deliver at once.
    """
    names = {name for name, _ in members}
    is_received = "offset" in names or "delivery_count" in names
    fields: dict[str, tuple[str, Any]] = {}
    for name, value in members:
        if value is None or (is_received and name in _RECEIVED):
            continue
        known = _NAMES.get(name) or _NAMES.get(_fold(name))
        if known is None:
            raise ValueError(f"it has the unknown field {name!r:.80}; {_advice_for(name)}")
        if known in fields:
            raise ValueError(f"it has both {fields[known][0]!r:.80} and {name!r:.80}")
        fields[known] = name, value
    return fields


def _advice_for(unknown: str) -> str:
    if close := get_close_matches(_fold(unknown[:80]), _NAMES, 1, cutoff=0.7):
        return f"did you mean {_NAMES[close[0]]!r}?"
    return "put it in body or headers, or to send each line as it is, leave out --from-json"


def _fold(name: str) -> str:
    return name.strip().lower().replace("_", "").replace("-", "")


def _decode(line: bytes) -> _JsonObject:
    try:
        found = _DECODER.decode(line.decode())
    except UnicodeDecodeError as error:
        raise ValueError(f"byte {error.start + 1} is not UTF-8; save the file as UTF-8") from error
    except json.JSONDecodeError as error:
        problem = f"invalid JSON at column {error.colno}: {error.msg}"
        if line.strip() in {b"{", b"["}:
            problem = "a JSON document spans several lines; compact it with `jq -c`"
        raise ValueError(f"{problem}; {_EXAMPLE}") from error
    if not isinstance(found, _JsonObject):
        advice = "; split it with `jq -c '.[]'`" if isinstance(found, list) else ""
        raise ValueError(f"it is {_kind(found)}{advice}; {_EXAMPLE}")  # noqa: TRY004
    return found


def _message(line: bytes, fields: dict[str, tuple[str, Any]]) -> JsonMessage:
    def content(name: str, kinds: tuple[type, ...], expected: str) -> bytes | None:
        """Text as UTF-8, and a value of one of `kinds` exactly as it is written."""
        if encoded := fields.get(f"{name}_base64"):
            if name in fields:
                raise ValueError(f"it has both {name} and {name}_base64")
            return _base64(*encoded)
        if name not in fields:
            return None
        written, value = fields[name]
        if isinstance(value, str):
            return value.encode()
        if type(value) not in kinds:
            raise ValueError(f"{name} must be {expected}, not {_kind(value)}")
        return bytes(_AS_WRITTEN.decode(line)[written])

    body = content("body", (_JsonObject, list), "a string, an object or an array")
    if body is None:
        raise ValueError("its body is missing or null; to send each line as it is, leave out --from-json")
    key = content("key", (int, float), "a string or a number")
    headers = _headers(fields["headers"][1]) if "headers" in fields else {}
    options = {name: _option(name, value) for name, (_, value) in fields.items() if name in _OPTIONS}
    if "dedup_id" in options:
        options["dedup_id"] = content("dedup_id", (int, float), "a string or a number")
    return JsonMessage(body, key, headers, options)


def _option(name: str, value: Any) -> Any:
    """Convert an option's value to the type that the producer takes. The producer checks its range."""
    if type(value) not in (str, int, float):
        raise ValueError(f"{name} must be a string or a number, not {_kind(value)}")
    if name in {"deliver_at", "timestamp"}:
        parse = parse_recent_timestamp if name == "deliver_at" else parse_timestamp
        try:
            return parse(str(value))
        except InvalidArgument as error:
            raise ValueError(f"{name} {error}") from error
    if name in {"delay", "ttl"}:
        try:
            return parse_duration_with_unit(value, name)
        except InvalidArgument as error:
            raise ValueError(str(error)) from error
    if name == "priority" and str(value).removesuffix(".0").isdecimal():
        return int(str(value).removesuffix(".0"))
    return value


def _headers(members: Any) -> dict[str, HeaderValue]:
    if not isinstance(members, _JsonObject):
        raise ValueError(f"headers must be an object, not {_kind(members)}")  # noqa: TRY004
    headers: dict[str, HeaderValue] = {}
    for name, value in members:
        if name in headers:
            raise ValueError(f"it has the header {name!r:.80} twice")
        if isinstance(value, _JsonObject) and len(value) == 1 and value[0][0] == "base64":
            headers[name] = _base64(f"header {name!r:.80}", value[0][1])
        elif isinstance(value, (list, float)):
            raise ValueError(
                f"header {name!r:.80} must be a string, an integer, true, false, null or "
                '{"base64": ...}; write it as a string'
            )
        else:
            headers[name] = value
    return headers


def _base64(name: str, value: Any) -> bytes:
    try:
        return base64.b64decode(value, validate=True)
    except (TypeError, ValueError) as error:
        raise ValueError(f"{name} is not a base64 string") from error


def _kind(value: object) -> str:
    kinds = {_JsonObject: "an object", list: "an array", str: "a string", int: "a number"}
    return kinds.get(int if type(value) is float else type(value)) or json.dumps(value)


class InputChunk(NamedTuple):
    """Consecutive messages of the input.

    Attributes:
        messages: Either raw bodies or `JsonMessage` objects, never a mixture.
        numbers: The line number of each message.
        ordinal: The position of the first message among all messages of the input, from 1.
        end: The first line after this chunk.
    """

    messages: list[Any]
    numbers: Sequence[int]
    ordinal: int
    end: int


class LineLimit(NamedTuple):
    """A line may have `plain_bytes`, and more for each of its first `escapes_max` JSON escapes."""

    plain_bytes: int
    escapes_max: int = 0

    @classmethod
    def of_json(cls, body_bytes: int) -> Self:
        """The limit past which no line can hold a body of at most this size, even in base64."""
        return cls(body_bytes * 4 // 3 + _OTHER_FIELDS_BYTES, body_bytes + _OTHER_FIELDS_BYTES)

    def bytes_with(self, escapes: int) -> int:
        return self.plain_bytes + _ESCAPE_EXTRA_BYTES * min(escapes, self.escapes_max)

    def admits(self, line: bytes) -> bool:
        return len(line) <= self.plain_bytes or len(line) <= self.bytes_with(line.count(b"\\"))


_BODY_LIMIT: Final = LineLimit(MAX_MESSAGE_BYTES)


async def read_whole(stream: Any) -> bytes:
    """All of a stream, unchanged.

    Raises: MessageTooLarge.
    """
    body = bytearray()
    async for chunk in _chunks(stream):
        body += chunk
        if len(body) > MAX_MESSAGE_BYTES:
            raise MessageTooLarge(
                f"the input is larger than {MAX_MESSAGE_BYTES} bytes, the limit for one message; "
                "use --lines to send each line"
            )
    return bytes(body)


async def read_lines(
    stream: Any,
    *,
    raw: bool = False,
    first_line: int = 1,
    is_message: Callable[[bytes], object] | None = None,
    limit: LineLimit = _BODY_LIMIT,
) -> AsyncIterator[InputChunk]:
    """Yield lines as they arrive, from `first_line` on, without those that `is_message` rejects.

    Raises: InvalidArgument, MessageTooLarge, after yielding every line before the bad one.
    """
    end = ordinal = 1
    async for chunk in _split(stream, raw=raw, first_line=first_line, limit=limit):
        lines, numbers = chunk, cast("Sequence[int]", range(end, end + len(chunk)))
        end += len(chunk)
        if is_message is not None:
            numbers = list(compress(numbers, map(is_message, chunk)))
            lines = list(filter(is_message, chunk))
        skipped = bisect_left(numbers, first_line)
        yield InputChunk(lines[skipped:], numbers[skipped:], ordinal + skipped, end)
        ordinal += len(lines)


async def read_messages(
    stream: Any, look_up_limit: Callable[[], Awaitable[int]], *, first_line: int = 1
) -> AsyncIterator[InputChunk]:
    """Like `read_lines`, for messages as JSON. Blank lines are skipped.

    Parsing takes many times a line's size in memory, so one that cannot fit the queue is refused before that.
    `look_up_limit` returns the queue's present `max_message_bytes`, and is called only for a long line.
    """
    limit = LineLimit.of_json(DEFAULT_MESSAGE_BYTES)

    def has_text(line: bytes) -> bytes:
        return line.removeprefix(codecs.BOM_UTF8).strip()

    async def check_size(line: bytes, number: int) -> None:
        nonlocal limit
        body_bytes = await look_up_limit()
        limit = LineLimit.of_json(body_bytes)
        if not limit.admits(line):
            raise MessageTooLarge(
                f"line {number} has {len(line)} bytes, which is too large for a message of at most {body_bytes} "
                "bytes (the queue's max_message_bytes)"
            )

    lines = read_lines(stream, first_line=first_line, is_message=has_text, limit=LineLimit.of_json(MAX_MESSAGE_BYTES))
    async for chunk in lines:
        messages = []
        for line, number in zip(chunk.messages, chunk.numbers, strict=True):
            try:
                if not limit.admits(line):
                    await check_size(line, number)
                messages.append(parse_message(line, number))
            except RaftqError:
                yield InputChunk(messages, chunk.numbers[: len(messages)], chunk.ordinal, number)
                raise
        yield chunk._replace(messages=messages)


async def _split(stream: Any, *, raw: bool, first_line: int, limit: LineLimit) -> AsyncIterator[list[bytes]]:
    """Split a stream into lines, which end in LF or CRLF, or in CR if the input has no LF at all.

    With `raw` only LF ends a line, and nothing is converted.
    """
    rest, count = bytearray(), 0
    escapes = 0  # In `rest`.
    try:
        async for chunk in _chunks(stream) if raw else _as_utf8(_chunks(stream)):
            *lines, tail = chunk.split(b"\n")
            if lines:
                lines[0] = bytes(rest) + lines[0]
                rest.clear()
                escapes = 0
                count += len(lines)
                yield lines if raw else [line.removesuffix(b"\r") for line in lines]
            rest += tail
            escapes += tail.count(b"\\")
            bytes_max = limit.bytes_with(escapes)
            if len(rest) > bytes_max + len(b"\r"):
                may_be_many = not (count or raw) and b"\r" in rest
                if count + 1 >= first_line or may_be_many:
                    raise MessageTooLarge(f"line {count + 1} has no line feed within {bytes_max} bytes")
                del rest[READ_BYTES:]  # The line is skipped anyway.
    except InvalidArgument as error:
        raise InvalidArgument(f"line {count + 1}: {error}") from error
    if rest:
        yield [bytes(rest)] if raw or count else bytes(rest).splitlines()


async def _as_utf8(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Convert input that starts with a byte order mark. Other input passes unchanged."""
    start = b""
    async for chunk in chunks:
        start += chunk
        if len(start) >= _MARK_BYTES_MAX or b"\n" in start:
            break
    encoding = encoding_of(start)
    if encoding.startswith("utf-8"):
        if _UNMARKED_UTF16.match(start):
            raise InvalidArgument(f"the input looks like UTF-16 without a byte order mark; {_RAW_ADVICE}")
        yield start.removeprefix(codecs.BOM_UTF8)
        async for chunk in chunks:
            yield chunk
        return
    decoder = codecs.getincrementaldecoder(encoding)()
    try:
        yield decoder.decode(start).encode()
        async for chunk in chunks:
            yield decoder.decode(chunk).encode()
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        valid = error.object[: error.start].decode(error.encoding)
        yield valid.removeprefix("\ufeff").encode()
        name = encoding.upper()
        raise InvalidArgument(f"the input starts like {name} but is not valid {name}; {_RAW_ADVICE}") from error


async def _chunks(stream: Any) -> AsyncIterator[bytes]:
    while True:
        await _readable(stream)
        if not (chunk := stream.read1(READ_BYTES)):
            return
        yield chunk


async def _readable(stream: Any) -> None:
    """Wait until a pipe or terminal is readable. A blocking read would stall connections and delay Ctrl-C."""
    try:
        number = stream.fileno()
        mode = os.fstat(number).st_mode
    except OSError:
        return  # The stream has no file descriptor.
    if not (stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or stream.isatty()):
        return
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(number, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(number)
