"""Decodes the JSON records that applications write, for tools that must survive any of them.

Decoded JSON can be twenty times as large as its text, so a record's size alone is no bound. Every function
here raises only `ValueError`, also for a record that is nested too deeply.
"""

import json
import re
from contextlib import suppress
from functools import cache
from typing import Any, Final, TypeVar

import msgspec

from raftq.base.limits import KIB, MAX_DECODED_BYTES, MAX_DECODED_VALUES
from raftq.base.text.display import start_of

Record = TypeVar("Record")

TOO_LARGE: Final = "(too large to show)"

_VALUE_BYTES: Final = 100
"""About the most memory that one decoded value takes."""
_START_BYTES: Final = 4 * KIB
_CONTAINER: Final = re.compile(rb"[\[{]")
_STRICT_SPELLINGS: Final = ((b"NaN", b"0e0"), (b"Infinity", b"0e000000"), (b"\\ud", b"\\u0"), (b"\\uD", b"\\u0"))
"""What only `json` reads, each with text of the same length that msgspec reads too."""


def values_in(text: bytes) -> int:
    """Return an upper bound of the values in JSON text, without decoding it."""
    return text.count(b",") + text.count(b"[") + text.count(b"{")


def decoded_bytes(body: bytes) -> int:
    """Estimate the memory of a body together with its abridged record."""
    return len(body) + _VALUE_BYTES * min(values_in(body), MAX_DECODED_VALUES)


def whole_decoded_bytes(body: bytes) -> int:
    """Estimate the memory of a record that is not abridged."""
    return len(body) + _VALUE_BYTES * values_in(body)


def check_value_count(body: bytes, max_values: int) -> None:
    """Refuse a record that may have more values than its kind ever has. Raises: ValueError."""
    if len(body) > max_values and values_in(body) > max_values:
        raise ValueError(f"it has more than {max_values:,} values")


def decode_record(body: bytes, kind: type[Record], *, max_values: int | None) -> Record:
    """Decode a whole record. Raises: ValueError, also if it may have more than `max_values` values."""
    if max_values is not None:
        check_value_count(body, max_values)
    with suppress(ValueError, RecursionError):
        return msgspec.json.decode(body, type=kind)
    try:  # Only the slower `json` reads NaN and lone surrogates.
        return msgspec.convert(json.loads(body), kind)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def is_large(body: bytes) -> bool:
    """Return whether `abridged` may leave something out of this record."""
    if len(body) > MAX_DECODED_BYTES:
        return True
    return len(body) > MAX_DECODED_VALUES and values_in(body) > MAX_DECODED_VALUES


def abridged(body: bytes, kind: type[msgspec.Struct]) -> bytes:
    """Return a record that is cheap to decode as a `kind`. Raises: ValueError.

    A field with too many values or bytes keeps its JSON type, and holds only the start of its text.
    """
    if not is_large(body):
        return body
    fields = (b'"%s":%s' % (name.encode(), _abridged_field(text)) for name, text in _field_texts(body, kind).items())
    return b"{%s}" % b",".join(fields)


def _abridged_field(text: memoryview) -> bytes:
    if len(text) <= MAX_DECODED_BYTES:
        whole = bytes(text)
        if not _CONTAINER.match(whole) or values_in(whole) <= MAX_DECODED_VALUES:
            return whole
    start = start_of(bytes(text[: 2 * _START_BYTES]), _START_BYTES) + "..."
    note = f"{TOO_LARGE} {start}"
    stand_ins = {"[": [note], "{": {TOO_LARGE: start}}
    return json.dumps(stand_ins.get(start[0], note)).encode()


def _field_texts(body: bytes, kind: type[msgspec.Struct]) -> dict[str, memoryview]:
    """Split a record into the JSON texts of the fields that `kind` has. Raises: ValueError."""
    strict = body
    for loose_spelling, strict_spelling in _STRICT_SPELLINGS:
        strict = strict.replace(loose_spelling, strict_spelling)
    try:
        fields = _splitter(kind).decode(strict)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    texts = {}
    for name, raw in msgspec.structs.asdict(fields).items():
        if raw:  # Its place in `strict` is also its place in the body, which has the true text.
            start = strict.find(raw)
            texts[name] = memoryview(body)[start : start + len(raw)]
    return texts


@cache
def _splitter(kind: type[msgspec.Struct]) -> msgspec.json.Decoder[Any]:
    fields = [(name, msgspec.Raw, msgspec.Raw()) for name in kind.__struct_fields__]
    return msgspec.json.Decoder(msgspec.defstruct("FieldTexts", fields))
