"""Packs and unpacks the numbers and strings in command headers.

Packing raises InvalidArgument for a value that does not fit. Unpacking raises ProtocolError for a truncated header.
"""

from collections.abc import Iterable, Sequence
from struct import Struct
from struct import error as StructError  # noqa: N812 - it is a class, only named like a module.
from typing import Any, Final

from raftq.broker.queue.commands.layout import RANGE_STRUCT
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.errors import InvalidArgument, ProtocolError

OFFSET_MAX: Final = 1 << 62
"""Higher offsets are invalid. No partition reaches it, and sums of offsets stay within 64 bits."""


def packed(fields: Struct, *values: int | bytes) -> bytes:
    try:
        found: bytes = fields.pack(*values)
    except StructError as error:
        raise _does_not_fit(error) from error
    return found


def _does_not_fit(error: StructError) -> InvalidArgument:
    return InvalidArgument(f"a number does not fit its field in a command: {error}")


class NameTable:
    """The string table of one command, in order of first use. Its other fields refer to a string by number."""

    __slots__ = ("_numbers", "_parts")

    def __init__(self) -> None:
        self._numbers = {DEFAULT_SUBSCRIPTION: 0}
        self._parts: list[bytes] = []

    def number(self, name: str) -> int:
        known = self._numbers.get(name)
        return self.add(name) if known is None else known

    def add(self, name: str) -> int:
        encoded = name.encode()
        if len(encoded) > 255:
            raise InvalidArgument(f"a name has at most 255 bytes, {name[:40]!r}... has more")
        self._parts += (bytes((len(encoded),)), encoded)
        number = self._numbers[name] = len(self)
        return number

    def __len__(self) -> int:
        return len(self._parts) // 2

    def encoded(self) -> bytes:
        return b"".join(self._parts)


def packed_names(*texts: str) -> bytes:
    """Pack each text with its length, even one that is repeated or is the default subscription."""
    names = NameTable()
    for text in texts:
        names.add(text)
    return names.encoded()


def packed_ranges(ranges: Iterable[Sequence[int]]) -> bytes:
    return b"".join([packed(RANGE_STRUCT, start, stop) for start, stop in ranges])


def packed_items(fields: Struct, names: NameTable, items: Iterable[tuple[int, int, str, int, int, int]]) -> list[bytes]:
    """Pack the ranges of an ack or nack. There may be one per message, so this avoids a call of `packed` for each."""
    pack, number, last_name, rows = fields.pack, 0, DEFAULT_SUBSCRIPTION, []
    try:
        for queue, partition, name, delivery, start, stop in items:
            if name != last_name:
                last_name, number = name, names.number(name)
            rows.append(pack(queue, partition, number, delivery, start, stop))
    except StructError as error:
        raise _does_not_fit(error) from error
    return rows


def unpacked(fields: Struct, header: bytes, position: int = 0) -> tuple[Any, ...]:
    try:
        return fields.unpack_from(header, position)
    except StructError as error:
        raise ProtocolError(f"a command of {len(header)} bytes is cut short") from error


def exactly(fields: Struct, header: bytes) -> tuple[int, ...]:
    if len(header) != fields.size:
        raise ProtocolError(f"a command has {len(header)} bytes instead of {fields.size}")
    return fields.unpack(header)


def read_names(header: bytes, position: int, count: int) -> tuple[list[str], int]:
    """Read `count` names at `position`; return them after the default name, with their end position."""
    names = [DEFAULT_SUBSCRIPTION]
    for _ in range(count):
        if position >= len(header):
            raise ProtocolError("a command has fewer names than it declares")
        end = position + 1 + header[position]
        if end > len(header):
            raise ProtocolError("a name in a command is cut short")
        try:
            names.append(header[position + 1 : end].decode())
        except UnicodeDecodeError as error:
            raise ProtocolError("a name in a command is not UTF-8") from error
        position = end
    return names, position


def check_end(header: bytes, position: int) -> None:
    if position != len(header):
        raise ProtocolError(f"a command has {len(header) - position} trailing bytes")
