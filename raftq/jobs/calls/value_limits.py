"""Measures a value before it is copied or encoded, so that one beyond a limit is refused quickly."""

from collections.abc import Iterator, Sequence
from itertools import chain
from operator import length_hint
from typing import Any

from raftq.base.limits import MAX_MESSAGE_BYTES, MAX_NESTING
from raftq.errors import MessageTooLarge

_CONTAINERS = (dict, list, tuple, set, frozenset)
_TEXTS = (str, bytes)
_NUMBERS = frozenset({int, float, bool, type(None)})
_SCALARS = _NUMBERS | {str}
_PLAIN = _SCALARS | {dict, list, tuple}
_QUICK_LEVELS = 20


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
