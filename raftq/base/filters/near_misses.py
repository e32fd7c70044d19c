"""Finds near misses: messages that a filter rejects only for the type of a header, as "7" for 7.

It only explains. What matches is decided in `raftq.base.filters`.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Final, NamedTuple

from raftq.base.filters import Exact, FilterValue, Matcher, decode_filter, encode_filter

Headers = Mapping[str, FilterValue]

_TYPE_NAMES: Final = {str: "text", Exact: "text", bytes: "bytes", int: "an integer", bool: "a boolean"}


class NearMiss(NamedTuple):
    """A header, with its type and the filter's in words. It leaves out the value, which may be secret."""

    header: str
    sent: str
    wanted: str

    def __str__(self) -> str:
        return f"the header {self.header!r} is {self.sent}, and the filter wants {self.wanted}"


def header_text(value: FilterValue) -> str | None:
    """Return a header's value as text. None stays None."""
    if isinstance(value, bytes):
        return value.decode("utf-8", "backslashreplace")
    if isinstance(value, bool):
        return "true" if value else "false"
    return None if value is None else str(value)


class NearMissFinder:
    """Checks headers against several filters, which are given as canonical text."""

    def __init__(self, texts: Sequence[str]) -> None:
        self._texts = texts
        self._lookalikes: dict[str, set[tuple[type, FilterValue]]] = {}
        """By header, the values that read like a wanted one but have another type."""
        self._with_patterns: set[str] = set()
        for text in texts:
            for name, values in decode_filter(text).items():
                lookalikes = self._lookalikes.setdefault(name, set())
                for value in values:
                    lookalikes.update(_lookalikes(value))
                    if type(value) is str and ("*" in value or "#" in value):
                        self._with_patterns.add(name)

    def may_miss(self, headers: Headers) -> bool:
        """Whether these headers are worth a call of `missed`. It takes a lookup or two for each."""
        for name, value in headers.items():
            if name not in self._lookalikes:
                continue
            if (type(value), value) in self._lookalikes[name]:
                return True
            if type(value) is not str and name in self._with_patterns:
                return True
        return False

    def missed(self, headers: Headers) -> list[int]:
        """Return the positions of the filters that would match if all values were text, and do not."""
        as_text = {name: header_text(value) for name, value in headers.items()}
        mask = self._by_text.match(as_text) & ~self._by_type.match(headers)
        return [position for position in range(mask.bit_length()) if mask >> position & 1]

    @cached_property
    def _by_type(self) -> Matcher:
        return Matcher(self._texts)

    @cached_property
    def _by_text(self) -> Matcher:
        return Matcher(map(_with_text_values, self._texts))


def explain_miss(filter_text: str, headers: Headers) -> NearMiss:
    """Name the first header for which a filter has nearly missed a message."""
    for name, values in decode_filter(filter_text).items():
        if not Matcher([encode_filter({name: values})]).match(headers):
            sent = _type_name(headers[name])
            wanted = sorted(set(map(_type_name, values)) - {sent})
            return NearMiss(header=name, sent=sent, wanted=" or ".join(wanted))
    raise AssertionError("the filter matches these headers")


def _type_name(value: FilterValue) -> str:
    return _TYPE_NAMES.get(type(value), "null")


def _lookalikes(value: FilterValue) -> Iterator[tuple[type, FilterValue]]:
    text = header_text(value)
    if text is None:
        return
    others: list[FilterValue] = [text, text.encode(), True, False]
    with suppress(ValueError):
        others.append(int(text))
    for other in others:
        if header_text(other) == text and _type_name(other) != _type_name(value):
            yield type(other), other


def _with_text_values(filter_text: str) -> str:
    """Convert a filter's values to text. They can grow beyond what `encode_filter` accepts."""
    conditions = decode_filter(filter_text)
    return json.dumps({name: list(map(_text_value, values)) for name, values in conditions.items()})


def _text_value(value: FilterValue) -> object:
    if value is None or type(value) is str:
        return value
    return {"exact": header_text(value)}
