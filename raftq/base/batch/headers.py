"""Encodes and decodes a message's headers: one flat CBOR map, str -> str | bytes | int | bool | None.

Rules:

1. Lengths are definite. Tags, floats, nesting, duplicate keys and trailing bytes are refused.
2. A message without headers has zero bytes, never an empty map.
3. The input is untrusted, so the decoder supports only these types. A general decoder would have to
   be kept from decoding tags.
"""

from collections.abc import Callable, Mapping
from typing import Final

import cbor2

from raftq.base.limits import MAX_HEADERS_BYTES
from raftq.errors import InvalidArgument, ProtocolError

HeaderValue = str | bytes | int | bool | None
Headers = Mapping[str, HeaderValue]

_VALUE_TYPES: Final = (str, bytes, int, bool, type(None))
_INT_BITS: Final = 64
_INT_MIN: Final = -1 << _INT_BITS
_INT_END: Final = 1 << _INT_BITS
_SIMPLE: Final[dict[int, HeaderValue]] = {0xF4: False, 0xF5: True, 0xF6: None}
_SHORT_TEXT: Final = frozenset(range(0x60, 0x78))
"""The first byte of a text of 0 to 23 bytes, as most names and values are."""
_UNSIGNED, _NEGATIVE, _BYTES, _TEXT, _MAP = 0, 1, 2, 3, 5


class EncodedHeaders(list[bytes | None]):
    """The headers of each message as `encode_headers` returned them; a batch takes them unchanged."""


def encode_headers(headers: Headers | None) -> bytes:
    """The bytes of one message's headers.

    Raises: InvalidArgument.
    """
    if not headers:
        return b""
    least_bytes = 0
    for name, value in headers.items():
        if type(name) is not str or type(value) not in _VALUE_TYPES:
            raise InvalidArgument(f"headers map str to str, bytes, int, bool or None; {name!r} has {value!r}")
        least_bytes += len(name)
        if type(value) is str or type(value) is bytes:
            least_bytes += len(value)
        if least_bytes > MAX_HEADERS_BYTES:  # Encoding would copy them first.
            raise InvalidArgument(f"the headers of a message may take {MAX_HEADERS_BYTES} bytes, these take more")
        if type(value) is int and not _INT_MIN <= value < _INT_END:
            raise InvalidArgument(f"header {name!r} is an integer of more than {_INT_BITS} bits")
    try:
        encoded = cbor2.dumps(dict(headers))
    except ValueError as error:
        raise InvalidArgument(f"headers are not Unicode text: {error}") from error
    if len(encoded) > MAX_HEADERS_BYTES:
        raise InvalidArgument(f"the headers of a message may take {MAX_HEADERS_BYTES} bytes, these take {len(encoded)}")
    return encoded


def decode_headers(encoded: bytes) -> dict[str, HeaderValue]:
    """The headers of one message.

    Raises: ProtocolError if the bytes are not one flat map.
    """
    if not encoded:
        return {}
    if len(encoded) > MAX_HEADERS_BYTES:
        raise ProtocolError(f"the headers of a message take more than {MAX_HEADERS_BYTES} bytes")
    headers: dict[str, HeaderValue] = {}
    try:
        major, pairs, position = _head(encoded, 0)
        if major != _MAP or 2 * pairs > len(encoded) - position:
            raise ProtocolError("the headers of a message are not a map, or claim more than they hold")
        for _ in range(pairs):
            name, position = _item(encoded, position)
            value, position = _item(encoded, position)
            if type(name) is not str or name in headers:
                raise ProtocolError(f"a header's name is not text, or is there twice: {name!r}")
            headers[name] = value
    except (IndexError, UnicodeDecodeError) as error:
        raise ProtocolError("the headers of a message are cut short or not Unicode text") from error
    if position != len(encoded):
        raise ProtocolError("the headers of a message have trailing bytes")
    return headers


def significant_bits(encoded: bytes, is_read: Callable[[str], bool]) -> int:
    """Return a mask of the bits that decide valid headers' validity, their names and the values that are read.

    Filters use it to cache a verdict for headers that differ only in values that no filter reads.

    Any bytes of this length that agree with `encoded` in these bits are valid too, and have those values.
    The result applies to `int.from_bytes(encoded)`.
    """
    significant = bytearray(b"\xff" * len(encoded))
    _, pairs, position = _head(encoded, 0)
    for _ in range(pairs):
        name, start = _item(encoded, position)
        value, position = _item(encoded, start)
        if is_read(str(name)):
            continue
        if isinstance(value, bytes):
            ignored = bytes(len(value))
        elif isinstance(value, str):
            # The top bits show that the text is ASCII. Other text might be invalid UTF-8.
            ignored = b"\x80" * len(value) if value.isascii() else b""
        else:
            ignored = bytes(position - start - 1)
        significant[position - len(ignored) : position] = ignored
    return int.from_bytes(significant)


def _head(encoded: bytes, position: int) -> tuple[int, int, int]:
    """The major type and argument of the item at `position`, and the position after its head."""
    first = encoded[position]
    major, number = first >> 5, first & 31
    position += 1
    if number < 24:
        return major, number, position
    if number > 27:
        raise ProtocolError("the headers of a message have an item of indefinite length")
    end = position + (1 << number - 24)
    if end > len(encoded):
        raise IndexError(end)
    return major, int.from_bytes(encoded[position:end], "big"), end


def _item(encoded: bytes, position: int) -> tuple[HeaderValue, int]:
    """The scalar at `position`, and where it ends."""
    first = encoded[position]
    if first in _SHORT_TEXT and (end := position + 1 + (first & 31)) <= len(encoded):
        return encoded[position + 1 : end].decode(), end
    if first in _SIMPLE:
        return _SIMPLE[first], position + 1
    major, number, position = _head(encoded, position)
    if major == _UNSIGNED:
        return number, position
    if major == _NEGATIVE:
        return -1 - number, position
    end = position + number
    if major not in {_BYTES, _TEXT}:
        raise ProtocolError("the headers of a message hold more than text, bytes and integers")
    if end > len(encoded):
        raise IndexError(end)
    chunk = encoded[position:end]
    return (chunk if major == _BYTES else chunk.decode()), end
