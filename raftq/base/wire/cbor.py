"""A bounded CBOR codec for the maps in control operations, errors and handshakes.

    a map of text -> None, bool, integer of 64 bits, finite double, text, bytes, list, such a map

Rules:

1. Lengths are definite. Tags, duplicate keys and trailing bytes are refused. A number need not use
   its shortest encoding, because encoders differ.
2. Depth, size and item count are bounded. A declared length is checked against the remaining bytes
   before anything is allocated.
3. cbor2 only gets bytes that `_Scanner` has accepted. It has no limit on items, and would decode tags
   (bignums of a million digits, regular expressions, cycles) before they could be refused.
"""

from collections.abc import Mapping
from math import isfinite
from struct import Struct
from typing import Any, Final

import cbor2

from raftq.base.limits import MAX_CBOR_BYTES, MAX_CBOR_DEPTH
from raftq.errors import InvalidArgument, ProtocolError

Buffer = bytes | bytearray | memoryview

MAX_ITEMS: Final = 200_000
"""Items in one map, including nested ones. An empty list takes 1 byte encoded and 56 in memory."""

_UNSIGNED, _NEGATIVE, _BYTES, _TEXT, _LIST, _MAP = 0, 1, 2, 3, 4, 5
_DOUBLE: Final = 0xFB
_SIMPLE: Final = (0xF4, 0xF5, 0xF6)
"""False, True, None."""
_HEAD_SIZES: Final = (*[1] * 24, 2, 3, 5, 9)
"""The bytes of an item's head, by the low five bits of its first byte."""
_CONTAINERS: Final = (dict, list, tuple)
_DOUBLE_STRUCT: Final = Struct(">d")


def encode(values: Mapping[str, object], *, max_bytes: int = MAX_CBOR_BYTES) -> bytes:
    """Encode a map.

    Raises: InvalidArgument if a value cannot be encoded, or the result exceeds `max_bytes`.
    """
    _check_numbers(values)
    try:
        encoded = cbor2.dumps(values)
    except (cbor2.CBORError, ValueError, OverflowError, TypeError) as error:
        raise InvalidArgument(f"a value cannot be sent: {error}") from error
    if len(encoded) > max_bytes:
        raise InvalidArgument(f"a control message of {len(encoded)} bytes; {max_bytes} are allowed")
    return encoded


def _check_numbers(values: Any) -> None:
    """Raise InvalidArgument for an integer that needs a CBOR tag, which `decode` refuses."""
    for each in values.values() if isinstance(values, dict) else values:
        if isinstance(each, int):
            if not -(1 << 64) <= each < 1 << 64:
                raise InvalidArgument("a number takes more than 64 bits")
        elif isinstance(each, _CONTAINERS):
            _check_numbers(each)


def decode(data: Buffer, *, max_bytes: int = MAX_CBOR_BYTES, max_depth: int = MAX_CBOR_DEPTH) -> dict[str, Any]:
    """Decode a map.

    Raises: ProtocolError.
    """
    if len(data) > max_bytes:
        raise ProtocolError(f"a map of {len(data)} bytes; {max_bytes} are allowed")
    encoded = bytes(data)
    try:
        end = _Scanner(encoded).skip(0, (_VALUE_SIZES,), max_depth)
    except IndexError as error:
        raise ProtocolError("a map is cut short") from error
    if end != len(encoded):
        raise ProtocolError("a map is cut short, or has trailing bytes")
    try:
        value = cbor2.loads(encoded, allow_duplicate_keys=False)
    except cbor2.CBORDecodeError as error:
        raise ProtocolError(f"a map has a key twice, or text that is not UTF-8: {error!s:.200}") from error
    if type(value) is not dict:
        raise ProtocolError("a map was expected, not a single value")
    return value


def _item_size(first: int) -> int:
    """The size of an item that is valid whatever follows its first byte; otherwise 0."""
    major, short = divmod(first, 32)
    if major in {_UNSIGNED, _NEGATIVE} and short < len(_HEAD_SIZES):
        return _HEAD_SIZES[short]
    if major in {_BYTES, _TEXT} and short < 24:
        return 1 + short
    return 1 if first in _SIMPLE else 0


_VALUE_SIZES: Final = tuple(map(_item_size, range(256)))
_KEY_SIZES: Final = tuple(size if first >> 5 == _TEXT else 0 for first, size in enumerate(_VALUE_SIZES))


class _Scanner:
    """Checks the types, depth and count of items, without building them."""

    __slots__ = ("_data", "_items")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._items = 1

    def skip(self, position: int, items: tuple[tuple[int, ...], ...], depth: int) -> int:
        """Return the position after adjacent items, each given as `_KEY_SIZES` or `_VALUE_SIZES`.

        Raises: ProtocolError, IndexError.
        """
        data = self._data
        for sizes in items:
            first = data[position]
            if size := sizes[first]:
                position += size
            elif sizes is _KEY_SIZES and first >> 5 != _TEXT:
                raise ProtocolError("a key of a map is not text")
            elif first == _DOUBLE:
                position = self._skip_double(position)
            else:
                position = self._skip_with_length(position, depth)
        return position

    def _skip_with_length(self, position: int, depth: int) -> int:
        data = self._data
        first = data[position]
        major, length = first >> 5, first & 31
        if major > _MAP:
            raise ProtocolError(f"a map holds an item (0x{first:02x}) that is not allowed")
        if length >= len(_HEAD_SIZES):
            raise ProtocolError("a map holds an item of indefinite or reserved length")
        begin = position + _HEAD_SIZES[length]
        if length >= 24:
            length = int.from_bytes(data[position + 1 : begin])
        if begin + length > len(data):
            raise ProtocolError(f"an item claims {length} bytes or items, more than the map has left")
        if major <= _TEXT:
            return begin + length
        if depth <= 0:
            raise ProtocolError("a map is nested too deeply")
        element = (_VALUE_SIZES,) if major == _LIST else (_KEY_SIZES, _VALUE_SIZES)
        self._items += length * len(element)
        if self._items > MAX_ITEMS:
            raise ProtocolError(f"a map holds more than {MAX_ITEMS} items")
        return self.skip(begin, element * length, depth - 1)

    def _skip_double(self, position: int) -> int:
        end = position + 1 + _DOUBLE_STRUCT.size
        if end <= len(self._data) and not isfinite(*_DOUBLE_STRUCT.unpack_from(self._data, position + 1)):
            raise ProtocolError("a map holds a number that is not finite")
        return end
