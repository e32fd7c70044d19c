"""Decides whether a subscription's filter wants a message, and which subscription a returned dead letter is for.

It follows the definitions word by word. It shares no code with `raftq.base.filters` or `raftq.base.batch.returned`,
and so none of their bugs.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from raftq.base.batch import Batch
from raftq.base.reserved_names import RETURNED_HEADER

ValuesByHeader = Mapping[str, Sequence[Any]]
"""A filter as a client gives it, or as its stored JSON has it."""


def wants(values_by_header: ValuesByHeader, headers: Mapping[str, object]) -> bool:
    """Whether every header that the filter names matches one of its values."""
    return all(
        any(_value_matches(value, found) for found in _offered(name, headers) for value in values)
        for name, values in values_by_header.items()
    )


def addressees(batch: Batch, subscriptions: Iterable[str]) -> dict[int, str]:
    """Return, by position, the only one of these subscriptions that each returned dead letter is for.

    The batch's stamp must say that it has markers, because only the leader could check the queue that they name.
    """
    names = set(subscriptions)
    found = {}
    for position, headers in enumerate(batch.headers()):
        marker = headers.get(RETURNED_HEADER)
        words = marker.split(" ") if isinstance(marker, str) else []
        addressee = " ".join(words[1:-1])
        if addressee in names and words[-1] == str(batch.times[position]):
            found[position] = addressee
    return found


def _offered(name: str, headers: Mapping[str, object]) -> list[object]:
    """The header's value if it has one, and its strings if it is a flat SQS array."""
    if name not in headers:
        return []
    value = headers[name]
    if headers.get(f"aws.type.{name}") != "String.Array" or not isinstance(value, str):
        return [value]
    try:
        items = json.loads(value, parse_int=float)
    except ValueError, RecursionError:
        return [value]
    if not isinstance(items, list) or any(isinstance(each, (list, dict)) for each in items):
        return [value]
    return [value, *(each for each in items if isinstance(each, str))]


def _value_matches(wanted: object, found: object) -> bool:
    if isinstance(wanted, str):
        return isinstance(found, str) and _words_match(_words(wanted), _words(found))
    if isinstance(wanted, dict):
        wanted = bytes.fromhex(wanted["bytes"]) if "bytes" in wanted else wanted["exact"]
    return type(wanted) is type(found) and wanted == found


def _words(text: str) -> list[str]:
    return text.split(".") if text else []


def _words_match(pattern: list[str], words: list[str]) -> bool:
    """It does not backtrack, or a pattern with many `#` could keep an audit busy for ever."""
    lengths = [0]  # How many words the pattern so far can stand for, ascending.
    for part in pattern:
        if part == "#":
            lengths = list(range(lengths[0], len(words) + 1))
        else:
            lengths = [n + 1 for n in lengths if n < len(words) and part in {"*", words[n]}]
        if not lengths:
            return False
    return lengths[-1] == len(words)
