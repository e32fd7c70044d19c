"""Parses and prints subscription filters for the commands and the dashboard: `--filter`, JSON and prose.

A misread filter would discard wanted messages without an error, and correcting it does not bring them back.
So text that could mean two things is refused.
"""

import json
import re
from collections.abc import Sequence
from typing import Any, Final

from raftq.base.filters import Exact, Filter, copy_filter, describe_filter, encode_filter
from raftq.errors import InvalidArgument

_EXAMPLE: Final = '{"type": ["order.*.paid", "refund.#"], "region": "eu"}'
_OTHER_SYNTAX: Final = re.compile(r"""[,;|=!<>~'"\u2018\u2019\u201c\u201d\[\]{}\r\n]""")
"""What a list, a comparison or stray quotes would leave in a name or a pattern."""
_WILDCARD_INSIDE_WORD: Final = re.compile(r"[^.][*#]|[*#][^.]")


def filter_as_text(wanted: Filter) -> str:
    return describe_filter(encode_filter(wanted))


def filter_as_json(wanted: Filter) -> dict[str, list[object]]:
    """Return the object that `--filter` reads as the same filter, also if it has bytes or exact text."""
    return dict(json.loads(encode_filter(wanted)))


def mistaken_patterns(wanted: Filter) -> list[str]:
    """Return the values, such as `order*`, in which `*` or `#` looks like a wildcard but is none."""
    return [
        value
        for values in copy_filter(wanted).values()
        for value in values
        if isinstance(value, str) and not isinstance(value, Exact) and _WILDCARD_INSIDE_WORD.search(value)
    ]


def parse_filter_flags(texts: Sequence[str] | None) -> Filter | None:
    """Return the filter of all `--filter` flags, or None without one. Raises: InvalidArgument."""
    if not texts:
        return None
    # `--filter "$(cat FILE)"` passes the file's byte order mark on.
    flags = [text.removeprefix("\ufeff").strip() for text in texts]
    if not any(flag.startswith("{") for flag in flags):
        given = _parse_pairs(flags)
    elif len(flags) == 1:
        given = parse_filter_json(flags[0])
    else:
        raise InvalidArgument("a --filter in JSON must be the only one; put all headers into it")
    return copy_filter(given)


def parse_filter_json(text: str) -> dict[str, Any]:
    """Parse a JSON object, without checking its values. Raises: InvalidArgument."""
    try:
        found = json.loads(text, object_pairs_hook=_without_repeats)
    except InvalidArgument:
        raise
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(
            f'the filter is not valid JSON ({error}); write it like {{"region": ["eu", "us"]}}'
        ) from None
    if not isinstance(found, dict):
        raise InvalidArgument('a filter is a JSON object, such as {"region": ["eu", "us"]}')
    return found


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, value in pairs:
        if name in found:
            raise InvalidArgument(f"the filter names {name!r:.80} twice; put its values in one list")
        found[name] = value
    return found


def _parse_pairs(flags: list[str]) -> dict[str, Any]:
    patterns: dict[str, list[str]] = {}
    for flag in flags:
        name, _, pattern = (part.strip() for part in flag.partition("="))
        if not name or not pattern:
            raise InvalidArgument(f"--filter is NAME=PATTERN or JSON such as '{_EXAMPLE}', not {flag!r:.80}")
        if found := _OTHER_SYNTAX.search(name + pattern):
            raise InvalidArgument(
                f"--filter {flag!r:.80} has a stray {found[0]!r}: give each NAME=PATTERN its own "
                f"--filter. To match that character, use JSON such as '{_EXAMPLE}'"
            )
        patterns.setdefault(name, []).append(pattern)
    return patterns
