"""Bounds the size and depth of the values that applications write, in both directions.

A value is measured before it is copied or encoded, so that one beyond a limit is refused quickly.

Tools must survive any record that they decode. Decoded JSON can be twenty times as large as its text, so a record's
size alone is no bound. Decoding raises only `ValueError`, also for a record that is nested too deeply.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from itertools import chain
from operator import length_hint
from typing import Any, Final, TypeVar

import msgspec

from raftq.base.limits import KIB, MAX_DECODED_BYTES, MAX_DECODED_VALUES, MAX_MESSAGE_BYTES, MAX_NESTING
from raftq.base.text.display import start_of
from raftq.errors import MessageTooLarge

_CONTAINERS = (dict, list, tuple, set, frozenset)
_TEXTS = (str, bytes)
_NUMBERS = frozenset({int, float, bool, type(None)})
_SCALARS = _NUMBERS | {str}
_PLAIN = _SCALARS | {dict, list, tuple}
_QUICK_LEVELS = 20

Record = TypeVar("Record")

TOO_LARGE: Final = "(too large to show)"

_VALUE_BYTES: Final = 100
"""About the most memory that one decoded value takes."""
_START_BYTES: Final = 4 * KIB
_CONTAINER: Final = re.compile(rb"[\[{]")
_STRICT_SPELLINGS: Final = ((b"NaN", b"0e0"), (b"Infinity", b"0e000000"), (b"\\ud", b"\\u0"), (b"\\uD", b"\\u0"))
"""What only `json` reads, each with text of the same length that msgspec reads too."""


class NestedTooDeeply(ValueError):
    """A value has more levels of lists and dicts than its limit, or contains itself."""


def _is_plainly_within(level: Sequence[Any], max_bytes: int, max_nesting: int) -> bool:
    """Accept ordinary values a level at a time. Visiting each item would cost more than encoding it."""
    size = 0
    for _ in range(max_nesting):
        kinds = set(map(type, level))
        if kinds <= _NUMBERS:
            return True
        if not kinds <= _PLAIN:
            return False
        size += 2 * sum(map(length_hint, level))
        if size > min(max_bytes, MAX_MESSAGE_BYTES):
            return False
        if kinds <= _SCALARS:
            return True
        containers = [each for each in level if type(each) not in _SCALARS]
        dicts = [each.values() for each in containers if type(each) is dict]
        level = list(chain.from_iterable(containers + dicts))
    return False


def check_values(
    values: Sequence[object], *, max_bytes: int = MAX_MESSAGE_BYTES, max_nesting: int = MAX_NESTING
) -> None:
    """Refuse values whose JSON is certain to exceed a limit. Other objects than containers count as scalars.

    The work is bounded by `max_bytes`, even if a list is shared a billion times.
    Raises: NestedTooDeeply, MessageTooLarge.
    """
    if _is_plainly_within(values, max_bytes, min(max_nesting, _QUICK_LEVELS)):
        return
    size = 0
    open_containers: list[Iterator[object]] = [iter(values)]
    while open_containers:
        for value in open_containers[-1]:
            if isinstance(value, _TEXTS):
                size += len(value)
            elif isinstance(value, _CONTAINERS) and len(open_containers) > max_nesting:
                raise NestedTooDeeply(f"it is nested too deeply: a value has at most {max_nesting} levels")
            elif isinstance(value, _CONTAINERS) and value:
                size += 2 * len(value)  # Each item has a character and a separator.
                parts = chain(value, value.values()) if isinstance(value, dict) else iter(value)
                open_containers.append(parts)
                break
        else:
            open_containers.pop()
        if size > max_bytes:
            raise MessageTooLarge(
                f"the value has more than {max_bytes} bytes, above any max_message_bytes; "
                "store the data elsewhere and pass a reference"
            )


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
