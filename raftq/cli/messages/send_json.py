"""Parses the lines of `raftq send --from-json`. Every field is honored or refused."""

import base64
import codecs
import json
from difflib import get_close_matches
from typing import Any, Final, NamedTuple, NoReturn

import msgspec

from raftq.base.batch import HeaderValue
from raftq.base.text.parsing import parse_timestamp
from raftq.base.text.units import parse_duration_with_unit, parse_recent_timestamp
from raftq.errors import InvalidArgument

_OPTIONS: Final = ("delay", "deliver_at", "ttl", "priority", "dedup_id", "timestamp", "acks")
_FIELDS: Final = ("body", "body_base64", "key", "key_base64", "headers", *_OPTIONS)
_NAMES: Final = {**{name.replace("_", ""): name for name in _FIELDS}, "at": "deliver_at", "header": "headers"}
_POSITION: Final = ("queue", "partition", "offset", "timestamp", "delivery_count", "duplicate")
_RECEIVED: Final = frozenset({*_POSITION, "reason", "error", "died_at", "history"})
"""What `receive`, `tail` and `dead peek` write about the stored copy of a message."""

_EXAMPLE: Final = '--from-json takes one object per line, like {"body": "text", "key": "k"}'


class JsonMessage(NamedTuple):
    """A message to send. `options` are keyword arguments of `Producer.submit`."""

    body: bytes
    key: bytes | None = None
    headers: dict[str, HeaderValue] | None = None
    options: dict[str, Any] | None = None


class _JsonObject(list[tuple[str, Any]]):
    """The members of a JSON object, including those that repeat a name."""


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"JSON has no {name}; write null or a string")


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_JsonObject, parse_constant=_refuse_constant)
_AS_WRITTEN: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


def parse_message(line: bytes, number: int) -> JsonMessage:
    """Parse the input line with this `number` into a message.

    Raises: InvalidArgument, which gives the line number.
    """
    # Concatenated files have a byte order mark at the start of each.
    line = line.removeprefix(codecs.BOM_UTF8)
    try:
        return _message(line, _fields(_decode(line)))
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"line {number} is not a message ({error})") from error


def _fields(members: _JsonObject) -> dict[str, tuple[str, Any]]:
    """Map each field's canonical name to its name as written and its value. Nulls are left out.

    An unknown field is refused: its data would be lost, and a misspelled `delay` would deliver at once.
    """
    names = {name for name, _ in members}
    is_received = "offset" in names or "delivery_count" in names
    fields: dict[str, tuple[str, Any]] = {}
    for name, value in members:
        if value is None or (is_received and name in _RECEIVED):
            continue
        known = _NAMES.get(name) or _NAMES.get(_fold(name))
        if known is None:
            raise ValueError(f"it has the unknown field {name!r:.80}; {_advice_for(name)}")
        if known in fields:
            raise ValueError(f"it has both {fields[known][0]!r:.80} and {name!r:.80}")
        fields[known] = name, value
    return fields


def _advice_for(unknown: str) -> str:
    if close := get_close_matches(_fold(unknown[:80]), _NAMES, 1, cutoff=0.7):
        return f"did you mean {_NAMES[close[0]]!r}?"
    return "put it in body or headers, or to send each line as it is, leave out --from-json"


def _fold(name: str) -> str:
    return name.strip().lower().replace("_", "").replace("-", "")


def _decode(line: bytes) -> _JsonObject:
    try:
        found = _DECODER.decode(line.decode())
    except UnicodeDecodeError as error:
        raise ValueError(f"byte {error.start + 1} is not UTF-8; save the file as UTF-8") from error
    except json.JSONDecodeError as error:
        problem = f"invalid JSON at column {error.colno}: {error.msg}"
        if line.strip() in {b"{", b"["}:
            problem = "a JSON document spans several lines; compact it with `jq -c`"
        raise ValueError(f"{problem}; {_EXAMPLE}") from error
    if not isinstance(found, _JsonObject):
        advice = "; split it with `jq -c '.[]'`" if isinstance(found, list) else ""
        raise ValueError(f"it is {_kind(found)}{advice}; {_EXAMPLE}")  # noqa: TRY004
    return found


def _message(line: bytes, fields: dict[str, tuple[str, Any]]) -> JsonMessage:
    def content(name: str, kinds: tuple[type, ...], expected: str) -> bytes | None:
        """Text as UTF-8, and a value of one of `kinds` exactly as it is written."""
        if encoded := fields.get(f"{name}_base64"):
            if name in fields:
                raise ValueError(f"it has both {name} and {name}_base64")
            return _base64(*encoded)
        if name not in fields:
            return None
        written, value = fields[name]
        if isinstance(value, str):
            return value.encode()
        if type(value) not in kinds:
            raise ValueError(f"{name} must be {expected}, not {_kind(value)}")
        return bytes(_AS_WRITTEN.decode(line)[written])

    body = content("body", (_JsonObject, list), "a string, an object or an array")
    if body is None:
        raise ValueError("its body is missing or null; to send each line as it is, leave out --from-json")
    key = content("key", (int, float), "a string or a number")
    headers = _headers(fields["headers"][1]) if "headers" in fields else {}
    options = {name: _option(name, value) for name, (_, value) in fields.items() if name in _OPTIONS}
    if "dedup_id" in options:
        options["dedup_id"] = content("dedup_id", (int, float), "a string or a number")
    return JsonMessage(body, key, headers, options)


def _option(name: str, value: Any) -> Any:
    """Convert an option's value to the type that the producer takes. The producer checks its range."""
    if type(value) not in (str, int, float):
        raise ValueError(f"{name} must be a string or a number, not {_kind(value)}")
    if name in {"deliver_at", "timestamp"}:
        parse = parse_recent_timestamp if name == "deliver_at" else parse_timestamp
        try:
            return parse(str(value))
        except InvalidArgument as error:
            raise ValueError(f"{name} {error}") from error
    if name in {"delay", "ttl"}:
        try:
            return parse_duration_with_unit(value, name)
        except InvalidArgument as error:
            raise ValueError(str(error)) from error
    if name == "priority" and str(value).removesuffix(".0").isdecimal():
        return int(str(value).removesuffix(".0"))
    return value


def _headers(members: Any) -> dict[str, HeaderValue]:
    if not isinstance(members, _JsonObject):
        raise ValueError(f"headers must be an object, not {_kind(members)}")  # noqa: TRY004
    headers: dict[str, HeaderValue] = {}
    for name, value in members:
        if name in headers:
            raise ValueError(f"it has the header {name!r:.80} twice")
        if isinstance(value, _JsonObject) and len(value) == 1 and value[0][0] == "base64":
            headers[name] = _base64(f"header {name!r:.80}", value[0][1])
        elif isinstance(value, (list, float)):
            raise ValueError(
                f"header {name!r:.80} must be a string, an integer, true, false, null or "
                '{"base64": ...}; write it as a string'
            )
        else:
            headers[name] = value
    return headers


def _base64(name: str, value: Any) -> bytes:
    try:
        return base64.b64decode(value, validate=True)
    except (TypeError, ValueError) as error:
        raise ValueError(f"{name} is not a base64 string") from error


def _kind(value: object) -> str:
    kinds = {_JsonObject: "an object", list: "an array", str: "a string", int: "a number"}
    return kinds.get(int if type(value) is float else type(value)) or json.dumps(value)
