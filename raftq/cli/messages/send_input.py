"""Reads the input of `raftq send`: whole files, lines in common encodings, and JSON messages."""

import asyncio
import codecs
import os
import re
import stat
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable, Sequence
from itertools import compress
from typing import Any, Final, NamedTuple, cast

from raftq.base.limits import MAX_BATCH_BYTES, MAX_MESSAGE_BYTES
from raftq.base.text.parsing import encoding_of
from raftq.cli.messages.send_json import parse_message
from raftq.errors import InvalidArgument, MessageTooLarge

READ_BYTES = 256 * 1024
"""The size of one read, which bounds memory for input of any length."""

JSON_LINE_BYTES: Final = 6 * MAX_BATCH_BYTES
"""JSON escapes a control character in six bytes."""

_MARK_BYTES_MAX: Final = 4
_UNMARKED_UTF16: Final = re.compile(rb"\0?(?:[\t\r -~]\0){2,}\n(?:\0|$)")
_RAW_ADVICE: Final = "save it as UTF-8, or use --raw to send its bytes unchanged"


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
    limit: int = MAX_MESSAGE_BYTES,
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


async def read_messages(stream: Any, *, first_line: int = 1) -> AsyncIterator[InputChunk]:
    """Like `read_lines`, for messages as JSON. Blank lines are skipped."""

    def has_text(line: bytes) -> bytes:
        return line.removeprefix(codecs.BOM_UTF8).strip()

    lines = read_lines(stream, first_line=first_line, is_message=has_text, limit=JSON_LINE_BYTES)
    async for chunk in lines:
        messages = []
        for line, number in zip(chunk.messages, chunk.numbers, strict=True):
            try:
                messages.append(parse_message(line, number))
            except InvalidArgument:
                yield InputChunk(messages, chunk.numbers[: len(messages)], chunk.ordinal, number)
                raise
        yield chunk._replace(messages=messages)


async def _split(stream: Any, *, raw: bool, first_line: int, limit: int) -> AsyncIterator[list[bytes]]:
    """Split a stream into lines, which end in LF or CRLF, or in CR if the input has no LF at all.

    With `raw` only LF ends a line, and nothing is converted.
    """
    rest, count = bytearray(), 0
    try:
        async for chunk in _chunks(stream) if raw else _as_utf8(_chunks(stream)):
            *lines, tail = chunk.split(b"\n")
            if lines:
                lines[0] = bytes(rest) + lines[0]
                rest.clear()
                count += len(lines)
                yield lines if raw else [line.removesuffix(b"\r") for line in lines]
            rest += tail
            if len(rest) > limit + len(b"\r"):
                may_be_many = not (count or raw) and b"\r" in rest
                if count + 1 >= first_line or may_be_many:
                    raise MessageTooLarge(f"line {count + 1} has no line feed within {limit} bytes")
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
