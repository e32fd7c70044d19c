"""Values as people type and save them: durations, sizes, choices, timestamps, paths and text.

The library, the command line and configuration files all parse here. Ambiguous input is refused
with a message that names the cause; it is never guessed. Callers check ranges, except for times in microseconds.
"""

import json
import re
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import lru_cache
from pathlib import Path
from typing import Final

from raftq.base.limits import DELAY_US_MAX, SECOND, TIMESTAMP_US_MAX
from raftq.base.text.rates import UNIT_SECONDS
from raftq.errors import InvalidArgument

Duration = float | timedelta | str
"""Seconds, a `timedelta`, or text with units such as "500ms", "30s" or "1h30m"."""

Moment = float | datetime
"""Seconds since 1970, or an aware `datetime`."""

Size = int | str
"""Bytes, or text with a unit such as "10MB" or "1GiB"."""

_LENGTH_MAX: Final = 100
_CACHED_DURATIONS: Final = 256
_QUANTITY: Final = re.compile(r"(?<![\d.])(\d+(?:\.\d*)?|\.\d+)\s*([a-zA-Zµμ]+)\s*")

_BYTES: Final[dict[str, int]] = {"b": 1, "byte": 1, "bytes": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgtp", 1)
    for suffix, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}
_WRITTEN_US: Final = (
    ("day", 86_400_000_000),
    ("hour", 3_600_000_000),
    ("minute", 60_000_000),
    ("second", 1_000_000),
    ("millisecond", 1_000),
    ("microsecond", 1),
)
_WRITTEN_BYTES: Final = (
    ("TiB", 1 << 40),
    ("TB", 10**12),
    ("GiB", 1 << 30),
    ("GB", 10**9),
    ("MiB", 1 << 20),
    ("MB", 10**6),
    ("KiB", 1 << 10),
    ("kB", 10**3),
)

LOST_AND_FOUND: Final = "lost+found"
"""The file system's own directory at the top of a volume. Only root can read it."""


def parse_duration(value: object, name: str) -> float:
    """Return a `Duration` in seconds. `name` is what an error calls the value.

    Raises: InvalidArgument.
    """
    if isinstance(value, (int, float)):  # A union would be built anew for each message, at ten times the cost.
        return value
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, str) and len(value) <= _LENGTH_MAX:
        return _parse_duration_text(value, name)
    raise _not_a_duration(value, name)


@lru_cache(_CACHED_DURATIONS)
def _parse_duration_text(text: str, name: str) -> float:
    """The result is cached, because a program gives the same few texts with each of its messages."""
    try:
        return float(text)
    except ValueError:
        parts = _QUANTITY.findall(text)
    _refuse_comma(text, name)
    if any(unit == "M" for _, unit in parts):
        raise InvalidArgument(f"{name} {text!r} is ambiguous: M could mean minutes or months; use m or d")
    is_known = all(unit.lower() in UNIT_SECONDS for _, unit in parts)
    if not parts or not is_known or _QUANTITY.sub("", text).strip():
        raise _not_a_duration(text, name)
    return float(sum(Decimal(number) * UNIT_SECONDS[unit.lower()] for number, unit in parts))


def _not_a_duration(value: object, name: str) -> InvalidArgument:
    return InvalidArgument(
        f"{name} is a number of seconds or a value like 500ms, 30s, 5m, 1h30m or 7d, not {value!r:.100}"
    )


def parse_size(value: object, name: str) -> int:
    """Return a `Size` in bytes. kB, MB and GB are powers of 1000; KiB, MiB and GiB of 1024.

    Raises: InvalidArgument.
    """
    if isinstance(value, int):
        return value
    if isinstance(value, str) and len(value) <= _LENGTH_MAX:
        try:
            return int(value)
        except ValueError:
            _refuse_comma(value, name)
        if found := _QUANTITY.fullmatch(value.strip()):
            number, unit = found[1], found[2].lower()
            if unit in _BYTES:
                # Rounded up: 0 often means "no limit".
                return int((Decimal(number) * _BYTES[unit]).to_integral_value("ROUND_CEILING"))
            if f"{unit}b" in _BYTES:
                stem = number + unit.upper()
                raise InvalidArgument(
                    f"{name} {value!r} is ambiguous: use {stem}B (powers of 1000) or {stem}iB (powers of 1024)"
                )
    raise InvalidArgument(f"{name} is a number of bytes or a value like 64KiB, 10MB or 1GiB, not {value!r:.100}")


def exact_duration(seconds: float) -> str:
    """Text that `parse_duration` reads back, such as "4 days" or "1 minute 30 seconds"."""
    rest, parts = round(seconds * 1_000_000), []
    for unit, length in _WRITTEN_US:
        count, rest = divmod(rest, length)
        if count:
            parts.append(f"{count} {unit}{'s' * (count > 1)}")
    return " ".join(parts) or "0 seconds"


def exact_size(size: int) -> str:
    """Text that `parse_size` reads back, such as "256 KiB" or "1234 bytes"."""
    for unit, length in _WRITTEN_BYTES:
        if size and size % length == 0:
            return f"{size // length} {unit}"
    return f"{size} byte{'s' * (size != 1)}"


def _refuse_comma(text: str, name: str) -> None:
    if re.search(r"\d,\d", text):
        raise InvalidArgument(
            f"{name} {text!r} is ambiguous: the comma could separate decimals or thousands; "
            "write numbers like 1.5 or 1500"
        )


def normalize_choice(text: str) -> str:
    """Return a choice in lower case, with `_` for `-`."""
    return text.strip().lower().replace("-", "_")


def parse_choice(value: object, choices: Iterable[str], name: str) -> str:
    """Return the choice that `value` names in any letter case, with `-` or `_`.

    Raises: InvalidArgument.
    """
    known = {normalize_choice(choice): choice for choice in choices}
    if isinstance(value, str) and (found := known.get(normalize_choice(value))):
        return found
    raise InvalidArgument(f"{name} is one of {', '.join(known.values())}, not {value!r:.100}")


def parse_timestamp(text: str) -> datetime:
    """Parse ISO 8601 (UTC unless it has an offset) or seconds since 1970.

    Raises: InvalidArgument.
    """
    found = parse_local_timestamp(text)
    return found if found.tzinfo is not None else found.replace(tzinfo=UTC)


def parse_local_timestamp(text: str) -> datetime:
    """As `parse_timestamp`, but a time without an offset has no time zone."""
    text = text.strip()
    advice = "write it like 2030-12-24T18:00:00Z"
    if text.isdecimal() and len(text) in {4, 6, 8}:
        raise InvalidArgument(
            f"{text!r} is ambiguous: it could be a date or time without separators, or seconds "
            f"since 1970; {advice}, or {text}.0 for seconds"
        )
    if text.isdecimal() and len(text) >= 12:
        raise InvalidArgument(
            f"{text!r:.100} is ambiguous: it could be a date without separators or milliseconds "
            f"since 1970; {advice}, or in seconds since 1970"
        )
    if re.match(r"\d\d?([/.-])\d\d?\1\d\d", text):
        raise InvalidArgument(f"{text!r:.100} is ambiguous: the order of day and month varies by country; {advice}")
    try:
        try:
            return datetime.fromtimestamp(float(text), UTC)
        except ValueError:
            found = datetime.fromisoformat(re.sub(r" ?(UTC|GMT)$", "Z", text.upper()))
    except (ValueError, OverflowError, OSError) as error:
        raise InvalidArgument(f"{text!r:.100} is not a timestamp; {advice}, or in seconds since 1970") from error
    return found


def parse_path(value: str | Path) -> Path:
    """Return a path with a leading `~` expanded to the home directory.

    A relative path that exists as written is left alone, so that a node whose data is under a
    directory named `~` does not restart empty somewhere else.
    """
    path = Path(value)
    if not str(path).startswith("~") or path.exists():
        return path
    try:
        return path.expanduser()
    except RuntimeError:  # No such user: like a shell, take the name literally.
        return path


def is_empty(directory: Path) -> bool:
    """Return whether a directory is missing, or has no entry except a fresh volume's."""
    return all(each.name == LOST_AND_FOUND for each in directory.glob("*"))


def encoding_of(start: bytes) -> str:
    """The encoding that the byte order mark in a file's first four bytes names, and without one "utf-8"."""
    encoding = json.detect_encoding(start)
    # It names a byte order only if it has guessed from zero bytes. A guess could change a secret or a body.
    return "utf-8" if encoding.endswith(("-le", "-be")) else encoding


def decode_text(data: bytes, name: str) -> str:
    """Decode a text file (UTF-8, or as its byte order mark says) and normalize its line endings.

    Raises: InvalidArgument.
    """
    try:
        text = data.decode(encoding_of(data))
    except UnicodeDecodeError as error:
        # Not chained: the error holds the file's content, which may be secret.
        line = data.count(b"\n", 0, error.start) + 1
        raise InvalidArgument(
            f"line {line} of {name} is not valid {error.encoding.upper()}; save the file as UTF-8"
        ) from None
    if "\0" in text:
        raise InvalidArgument(f"{name} is binary, or UTF-16 without a byte order mark; save the file as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def duration_us(seconds: Duration, name: str, *, high_us: int = DELAY_US_MAX) -> int:
    """Convert a duration to microseconds. `name` is for the error. Raises: InvalidArgument."""
    seconds = parse_duration(seconds, name)
    # Check the range first: infinities and huge numbers cannot be converted.
    if not 0 <= seconds <= high_us // SECOND:
        raise InvalidArgument(f"{name} must be 0 to {high_us // SECOND} seconds, not {shown(seconds)}")
    return round(seconds * SECOND)


def parse_timestamp_us(timestamp: Moment | None, name: str) -> int:
    """Convert a timestamp to microseconds since 1970. Only None becomes 0. Raises: InvalidArgument."""
    if timestamp is None:
        return 0
    if isinstance(timestamp, datetime):
        if timestamp.tzinfo is None:
            raise InvalidArgument(f"{name} needs a time zone: use datetime.now(UTC)")
        timestamp = timestamp.timestamp()
    if not isinstance(timestamp, (int, float)) or not 0 <= timestamp < TIMESTAMP_US_MAX / SECOND:
        raise InvalidArgument(
            f"{name} must be a datetime, or seconds since 1970, up to the year 9999, not {shown(timestamp)}"
        )
    return max(round(timestamp * SECOND), 1)


def text_bytes(text: object, name: str) -> bytes:
    """Encode text as UTF-8. Raises: InvalidArgument for other types and for lone surrogates."""
    try:
        if isinstance(text, str):
            return text.encode()
    except UnicodeEncodeError:
        pass
    raise InvalidArgument(f"{name} must be Unicode text, not {shown(text)}")


def check_names(options: Mapping[str, object], known: type) -> None:
    """Refuse unknown options, so that a misspelt one is not ignored. Raises: InvalidArgument."""
    names = known.__annotations__
    for name in options:
        if name not in names:
            raise InvalidArgument(f"there is no option {name!r}; choose from {', '.join(names)}")


def shown(value: object) -> str:
    """Return a short repr of an invalid value, for an error message. Python refuses to print huge integers."""
    if isinstance(value, int) and abs(value) >> 64:
        return "a number of more than 64 bits"
    if type(value) is str or type(value) is bytes:
        value = value[:100]  # The whole text could take seconds to escape.
    return f"{value!r:.100}"
