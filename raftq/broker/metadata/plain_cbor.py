"""Encodes and decodes the strict subset of CBOR that metadata commands and snapshots use ("plain" values).

    None, bool, 64-bit integer, text, bytes, list of these, map of text to these

1. Apart from key order, a value has one encoding: shortest lengths, no duplicate keys and no
   trailing bytes. Floats, tags and indefinite lengths are refused.
2. `decode` sorts keys at every depth, so that equal values re-encode identically. It does not rely
   on cbor2's sorting option, whose order has changed between versions.
3. cbor2 would decode dates, patterns and cyclic tags, so it only gets bytes that `_scan` accepted.
"""

from typing import Any, Final

import cbor2

from raftq.errors import InvalidArgument

_BYTES, _TEXT, _LIST, _MAP = 2, 3, 4, 5
_SIMPLE: Final = (0xF4, 0xF5, 0xF6)
"""False, True, None."""


def encode(value: Any) -> bytes:
    """Encode a value, keeping the order of map keys. Only `decode` checks that it is plain.

    Raises: InvalidArgument if cbor2 cannot encode it.
    """
    try:
        return cbor2.dumps(value)
    except (cbor2.CBOREncodeError, TypeError, ValueError, OverflowError) as error:
        raise InvalidArgument(f"a value is not plain: {error}") from error


def decode(data: bytes, max_depth: int) -> Any:
    """Decode a plain value. Raises: InvalidArgument."""
    try:
        _scan(data, max_depth)
    except IndexError as error:
        raise InvalidArgument("a value is cut short") from error
    try:
        value = cbor2.loads(data)
    except cbor2.CBORDecodeError as error:
        raise InvalidArgument("a text is not UTF-8") from error
    if encode(value) != data:
        raise InvalidArgument("a value has a longer encoding than it needs, or a duplicate key")
    return _ordered(value)


def _scan(data: bytes, max_depth: int) -> None:
    """Check the structure in time linear in the bytes, whatever item counts they claim.

    Raises: InvalidArgument, IndexError.
    """
    position = 0
    left = [1]  # Items to come, for each open container; a map's keys count.
    is_map = [False]
    while left:
        if left[-1] == 0:
            left.pop()
            is_map.pop()
            continue
        is_key = is_map[-1] and left[-1] % 2 == 0
        left[-1] -= 1
        first = data[position]
        position += 1
        major, short = first >> 5, first & 31
        if is_key and major != _TEXT:
            raise InvalidArgument("a key of a map is not text")
        if first in _SIMPLE:
            continue
        if major > _MAP or short > 27:
            raise InvalidArgument(f"CBOR item 0x{first:02x} is not allowed")
        number = short
        if short > 23:
            width = 1 << short - 24
            number = int.from_bytes(data[position : position + width], "big")
            position += width
        if major in {_BYTES, _TEXT}:
            position += number
        elif major in {_LIST, _MAP}:
            if len(left) > max_depth:
                raise InvalidArgument(f"nested more than {max_depth} deep")
            left.append(number * 2 if major == _MAP else number)
            is_map.append(major == _MAP)
    if position != len(data):
        raise InvalidArgument("a value is cut short, or has trailing bytes")


def _ordered(value: Any) -> Any:
    if type(value) is dict:
        return {key: _ordered(value[key]) for key in sorted(value)}
    if type(value) is list:
        return [_ordered(item) for item in value]
    return value
