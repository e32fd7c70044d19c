"""Subscription filters: their canonical text, and which headers they match.

`revisions` orders the filters that a subscription has had, and tells which of them a stored message met.
`near_misses` explains messages that fail to match only for the type of a header, and `text` parses what people type.

Rules:
1. A message matches if each header that the filter names matches one of its values. A missing header never does.
2. Text matches as in an AMQP topic exchange. Dots separate words, and the empty text has none. The word `*`
   matches one word, and `#` any number. Other values, and `Exact` text, must be equal in type and value.
3. Commands, snapshots and the wire carry a filter as canonical text, so equal filters compare equal. It is
   compact ASCII JSON with sorted names. Each name has a list of distinct values, sorted by their JSON.
4. Replicas match when they apply a publish. So these rules and the limits are frozen like a format: a change
   would replay an old log to another state.
5. An SQS attribute of the type `String.Array` also matches if one of its strings does, as in SNS.
"""

import json
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from raftq.base.limits import KIB
from raftq.base.reserved_names import SQS_TYPE_HEADER_PREFIX
from raftq.base.text.display import is_plain
from raftq.errors import InvalidArgument

FilterValue = str | bytes | int | bool | None
Filter = Mapping[str, FilterValue | Sequence[FilterValue]]
"""By header name, the value or the values that it may have."""

MAX_FILTER_HEADERS: Final = 5
MAX_FILTER_VALUES: Final = 100
MAX_FILTER_VALUE_BYTES: Final = 255
"""Of a header's name, and of each of its values."""
MAX_FILTER_BYTES: Final = 32 * KIB
"""Of one filter's canonical text."""
MAX_QUEUE_FILTER_BYTES: Final = 256 * KIB
MAX_PATTERN_STATES: Final = 16_384
"""Per queue. Each distinct pattern with a wildcard has one for each word, and one more."""

_ONE_WORD: Final = "*"
_ANY_WORDS: Final = "#"
_STATES_PER_STEP: Final = 2_048
"""A word costs one more step for each this many states of the automaton."""
_INTEGERS: Final = range(-1 << 64, 1 << 64)
_to_json: Final = json.JSONEncoder(separators=(",", ":"), sort_keys=True).encode

_SQS_ARRAY: Final = "String.Array"
_ARRAY_CHARACTERS_PER_STEP: Final = 8
_JSON_STRING: Final = r'"[^"\\]*(?:\\.[^"\\]*)*"'
_BETWEEN_STRINGS: Final = r'[^"\[{]*'
_FLAT_ARRAY: Final = re.compile(rf"\s*\[{_BETWEEN_STRINGS}(?:{_JSON_STRING}{_BETWEEN_STRINGS})*")
_parse_array: Final = json.JSONDecoder(parse_int=float).decode


class Exact(str):
    """Text in a filter in which `*` and `#` are not wildcards."""

    __slots__ = ()


# --- The canonical text ------------------------------------------------------------------------


def encode_filter(filter: Filter | None) -> str:  # noqa: A002
    """The canonical text of a filter, or of that text's parsed JSON; "" for None.

    Raises: InvalidArgument.
    """
    if filter is None:
        return ""
    if not isinstance(filter, Mapping):
        raise InvalidArgument(
            'a filter maps header names to values, as in {"type": "order.*"}; '
            f"this one is of type {type(filter).__name__}"
        )
    if not 1 <= len(filter) <= MAX_FILTER_HEADERS:
        raise InvalidArgument(
            f"a filter names 1 to {MAX_FILTER_HEADERS} headers, not {len(filter)}; "
            "to get every message, subscribe without a filter"
        )
    listed = {name: _listed(name, values) for name, values in filter.items()}
    count = sum(map(len, listed.values()))
    if count > MAX_FILTER_VALUES:
        raise InvalidArgument(f"a filter has at most {MAX_FILTER_VALUES} values, not {count}; use wildcards")
    text = _to_json({name: _canonical_values(name, values) for name, values in listed.items()})
    if len(text) > MAX_FILTER_BYTES:
        raise InvalidArgument(f"a filter takes at most {MAX_FILTER_BYTES} bytes as JSON, not {len(text)}")
    return text


def decode_filter(text: str) -> dict[str, list[FilterValue]]:
    """The filter that has this canonical text; empty for ""."""
    stored = json.loads(text) if text else {}
    return {name: list(map(_from_stored, values)) for name, values in stored.items()}


def copy_filter(filter: Filter) -> dict[str, list[FilterValue]]:  # noqa: A002
    """Check a filter, and copy it with a list for each header. Raises: InvalidArgument.

    Unlike the canonical text, it keeps `Exact` on text without wildcards.
    """
    encode_filter(filter)
    return {name: list(map(_from_stored, _listed(name, values))) for name, values in filter.items()}


def check_filter_text(text: str) -> str:
    """Return untrusted text if it is the canonical text of a filter. Raises: InvalidArgument."""
    if len(text) > MAX_FILTER_BYTES:
        raise InvalidArgument(f"a filter takes at most {MAX_FILTER_BYTES} bytes as JSON")
    try:
        parsed = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise InvalidArgument("the text of a filter must be a JSON object") from error
    if encode_filter(parsed) != text:
        raise InvalidArgument("the text of a filter must be in its canonical form")
    return text


def describe_filter(text: str) -> str:
    """A filter for people to read, as in `region="eu" and type=("order.*" or "refund.#")`."""
    conditions = []
    for name, values in decode_filter(text).items():
        choices = " or ".join(map(_describe_value, values))
        shown = name if is_plain(name) else json.dumps(name)
        conditions.append(f"{shown}=({choices})" if len(values) > 1 else f"{shown}={choices}")
    return " and ".join(conditions)


def _describe_value(value: FilterValue) -> str:
    if isinstance(value, bytes):
        return repr(value)
    shown = json.dumps(value, ensure_ascii=not is_plain(str(value)))
    return f"exactly {shown}" if isinstance(value, Exact) else shown


def _listed(name: object, values: object) -> Sequence[Any]:
    if not isinstance(name, str):
        raise InvalidArgument(f"a header's name in a filter is text, not {type(name).__name__}")
    _check_size(name)
    if not isinstance(values, (list, tuple, set, frozenset)):
        return [values]
    if not values:
        raise InvalidArgument(f"the filter has no value for header {name!r}, so it would match nothing; give it one")
    return list(values)


def _canonical_values(name: str, values: Sequence[object]) -> list[object]:
    stored = [_to_stored(name, value) for value in values]
    by_json = {_to_json(value): value for value in stored}
    return [by_json[key] for key in sorted(by_json)]


def _to_stored(name: str, value: object) -> object:
    if isinstance(value, dict):
        value = _from_stored(value)
    if isinstance(value, bytes):
        _check_size(value)
        return {"bytes": value.hex()}
    if isinstance(value, str):
        _check_size(value)
        return {"exact": value} if isinstance(value, Exact) and _has_wildcard(value) else value
    if value is None or (isinstance(value, int) and int(value) in _INTEGERS):
        return value
    raise InvalidArgument(
        "a filter's values are str, bytes, bool, None, or int of up to 64 bits; "
        f"header {name!r} has another {type(value).__name__}"
    )


def _from_stored(value: FilterValue | dict[str, object]) -> FilterValue:
    if not isinstance(value, dict):
        return value
    match list(value.items()):
        case [("exact", str(text))]:
            return Exact(text)
        case [("bytes", str(digits))]:
            try:
                return bytes.fromhex(digits)
            except ValueError as error:
                raise InvalidArgument("bytes in a filter's JSON are hexadecimal") from error
    raise InvalidArgument(f"a filter has no operator {list(value)!r:.80}; give values, or patterns with * and #")


def _check_size(value: str | bytes) -> None:
    try:
        size = len(value.encode() if isinstance(value, str) else value)
    except UnicodeEncodeError as error:
        raise InvalidArgument("the text in a filter must be valid Unicode") from error
    if size > MAX_FILTER_VALUE_BYTES:
        raise InvalidArgument(f"a name or value in a filter has at most {MAX_FILTER_VALUE_BYTES} bytes, not {size}")


# --- Matching ----------------------------------------------------------------------------------


def _words(text: str) -> list[str]:
    return text.split(".") if text else []


def _has_wildcard(text: str) -> bool:
    words = _words(text)
    return _ONE_WORD in words or _ANY_WORDS in words


def _strings_in(array: str) -> list[str]:
    """The strings of a flat JSON array. Other text has none.

    It parses no nesting and no integers, because Python's limits on those can differ between replicas.
    """
    if not _FLAT_ARRAY.fullmatch(array):
        return []
    try:
        return [each for each in _parse_array(array) if isinstance(each, str)]
    except ValueError:
        return []


def pattern_states(texts: Iterable[str]) -> int:
    """Count the automaton states that the filters of one queue need, which `MAX_PATTERN_STATES` limits."""
    patterns = {
        (name, value)
        for text in texts
        for name, values in decode_filter(text).items()
        for value in values
        if type(value) is str and _has_wildcard(value)
    }
    return sum(len(_words(pattern)) + 1 for _, pattern in patterns)


class _Automaton:
    """All wildcard patterns on one header. It never backtracks, so it reads each word of a value once.

    A set of states is an integer. A pattern has one bit before each of its words, and one at its end.
    So "a.#.b" has bit 0 before `a`, bit 1 before `#`, bit 2 before `b`, and bit 3 at its end. A word that
    matches shifts its bit left by one. A bit before `#` also stays, and sets the next bit at once, because
    `#` may match no word. The value "a.x.b" matches, since bit 3 is set after its last word:

        start: 0001     after a: 0110     after x: 0110     after b: 1110
    """

    __slots__ = ("_any_words", "_by_word", "_ends", "_filters_by_end", "_one_word", "_start")

    def __init__(self, filters_by_pattern: Mapping[str, int]) -> None:
        self._by_word: dict[str, int] = {}
        """The states that stand before each literal word."""
        self._filters_by_end: dict[int, int] = {}
        self._start = self._ends = 0
        state = 0
        for pattern, filters in filters_by_pattern.items():
            self._start |= 1 << state
            previous = ""
            for word in _words(pattern):
                # `#.#` means `#`. Without repeats, one shift passes every `#` that matches no word.
                if not word == previous == _ANY_WORDS:
                    self._by_word[word] = self._by_word.get(word, 0) | 1 << state
                    state += 1
                previous = word
            self._ends |= 1 << state
            self._filters_by_end[state] = filters
            state += 1
        self._one_word = self._by_word.pop(_ONE_WORD, 0)
        self._any_words = self._by_word.pop(_ANY_WORDS, 0)
        self._start |= (self._start & self._any_words) << 1

    def match(self, value: str, most: int) -> tuple[int, int]:
        """The filters that have a pattern for this value, and the steps; see `Matcher.match_counting`."""
        by_word, one_word, any_words = self._by_word, self._one_word, self._any_words
        states = self._start
        words = _words(value)
        weight = 1 + self._ends.bit_length() // _STATES_PER_STEP
        steps = weight * len(words)
        if steps > most:
            return 0, steps
        for word in words:
            advancing = states & (by_word.get(word, 0) | one_word)
            states = advancing << 1 | states & any_words
            if not states:
                break
            states |= (states & any_words) << 1
        ends = states & self._ends
        steps += ends.bit_count()
        filters = 0
        while ends:
            end = ends.bit_length() - 1
            filters |= self._filters_by_end[end]
            ends ^= 1 << end
        return filters, steps


class _HeaderTest:
    """What all filters require of one header."""

    __slots__ = ("automaton", "by_value")

    def __init__(self, values: Iterable[tuple[FilterValue, int]]) -> None:
        self.by_value: dict[tuple[type, FilterValue], int] = {}
        """The type is part of the key, because True equals 1."""
        patterns: dict[str, int] = {}
        for value, bit in values:
            if type(value) is str and _has_wildcard(value):
                patterns[value] = patterns.get(value, 0) | bit
            else:
                key = (str if isinstance(value, str) else type(value), value)
                self.by_value[key] = self.by_value.get(key, 0) | bit
        self.automaton = _Automaton(patterns) if patterns else None

    def match_array(self, array: str, most: int) -> tuple[int, int]:
        """The filters that want one of its strings, and the steps; see `Matcher.match_counting`."""
        filters = 0
        steps = 2 + len(array) // _ARRAY_CHARACTERS_PER_STEP
        for text in dict.fromkeys(_strings_in(array)):
            filters |= self.by_value.get((str, text), 0)
            if self.automaton is not None:
                by_pattern, taken = self.automaton.match(text, most - steps)
                filters |= by_pattern
                steps += taken
        return filters, steps


class Matcher:
    """Matches headers against many filters at once. In a *mask*, bit i stands for filter i.

    The text "" is no filter, and matches every message.
    """

    __slots__ = ("_by_header_count", "_tests")

    def __init__(self, texts: Iterable[str]) -> None:
        self._by_header_count = [0] * (MAX_FILTER_HEADERS + 1)
        """The filters that name no header, one header, and so on."""
        wanted: dict[str, list[tuple[FilterValue, int]]] = {}
        for position, text in enumerate(texts):
            bit = 1 << position
            conditions = decode_filter(text)
            self._by_header_count[len(conditions)] |= bit
            for name, values in conditions.items():
                wanted.setdefault(name, []).extend((value, bit) for value in values)
        self._tests = {name: _HeaderTest(values) for name, values in wanted.items()}

    def names_read(self) -> list[str]:
        """The headers whose values can change a match."""
        return [*self._tests, *(SQS_TYPE_HEADER_PREFIX + name for name in self._tests)]

    def reads(self, name: str) -> bool:
        """Whether this header's value can change a match."""
        return name in self._tests or name.removeprefix(SQS_TYPE_HEADER_PREFIX) in self._tests

    def match(self, headers: Mapping[str, FilterValue]) -> int:
        """The mask of the filters that match."""
        mask, _ = self.match_counting(headers, sys.maxsize)
        return mask

    def match_counting(self, headers: Mapping[str, FilterValue], most: int) -> tuple[int, int]:
        """The mask of the filters that match, and the steps that their patterns took.

        If the steps exceed `most`, it may have stopped early, and the mask is invalid.
        """
        # Item n has the filters of which at most n more headers must match. Each header that a filter
        # accepts copies its bit one item down, so a filter on two headers reaches item 0 after both.
        lacking = self._by_header_count.copy()
        steps = 0
        for name, value in headers.items():
            test = self._tests.get(name)
            if test is None:
                continue
            passed = test.by_value.get((type(value), value), 0)
            if test.automaton is not None and isinstance(value, str):
                by_pattern, taken = test.automaton.match(value, most - steps)
                passed |= by_pattern
                steps += taken
            if isinstance(value, str) and headers.get(SQS_TYPE_HEADER_PREFIX + name) == _SQS_ARRAY:
                by_element, taken = test.match_array(value, most - steps)
                passed |= by_element
                steps += taken
            for count in range(MAX_FILTER_HEADERS if passed else 0):
                lacking[count] |= lacking[count + 1] & passed
        return lacking[0], steps
