"""Parses the options of the data source and the sink. Names are case-insensitive, as everywhere in Spark."""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo
from difflib import get_close_matches
from typing import Any, Final, NamedTuple

from raftq.base.connection_variables import read_keys
from raftq.base.limits import TIMESTAMP_US_MAX
from raftq.base.text.parsing import normalize_choice, parse_local_timestamp, parse_timestamp_us
from raftq.client.client import DEFAULT_TIMEOUT
from raftq.errors import InvalidArgument
from raftq.spark.time_span import TimeSpan

EARLIEST: Final = -2
LATEST: Final = -1

Offsets = int | dict[str, dict[int, int]]
"""EARLIEST or LATEST, or an offset by queue and partition."""

COMMON: Final = ("servers", "queue", "timeout", "tlsCa", "user", "password", "token")
LIVE: Final = (*COMMON, "encryptionKeys", "checkpointLocation", "queryName")
"""What every live read and write takes. Spark sets the last two."""

_FROM_KAFKA: Final = {"kafka.bootstrap.servers": "servers", "subscribe": "queue", "topic": "queue"}


def _normal(name: str) -> str:
    return name.lower().replace("_", "")


def is_live(options: Mapping[str, str]) -> bool:
    """Whether the options name queues in a cluster, not log files."""
    given = {_normal(name): value for name, value in options.items()}
    if given.get("table", "messages").lower() != "messages":
        return False
    if "servers" in given:
        return True
    return given.keys().isdisjoint(("path", "paths", "url", "backup")) and not given.keys().isdisjoint(
        ("queue", *_FROM_KAFKA)
    )


class TimestampOption(NamedTuple):
    """A time from an option. A text without an offset is a `local_time`, and `utc_us` takes it as UTC."""

    utc_us: int
    local_time: datetime | None = None

    def micros(self, zone: tzinfo) -> int:
        """Microseconds since 1970. As in Spark, a change of the clocks leaves the earlier offset."""
        offset = None if self.local_time is None else zone.utcoffset(self.local_time)
        if not offset:
            return self.utc_us
        shifted = self.utc_us - offset // timedelta(microseconds=1)
        return min(max(shifted, 1), TIMESTAMP_US_MAX)


class DataSourceOptions:
    """Typed access to options. Every accessor raises InvalidArgument for a malformed value."""

    def __init__(self, given: Mapping[str, Any], *, strip: bool = True) -> None:
        self._names = list(given)
        self._values = {_normal(name): str(value).strip() if strip else str(value) for name, value in given.items()}

    def refuse_unknown(self, known: Iterable[str]) -> None:
        """Raise InvalidArgument for an option that is not in `known`. Its value is left out: it may be secret."""
        names = {_normal(name): name for name in known}
        for name in self._names:
            if _normal(name) not in names:
                close = get_close_matches(_normal(name), names, 1)
                meant = _FROM_KAFKA.get(name.lower()) or (close and names[close[0]])
                hint = f"did you mean {meant!r}?" if meant else f"the options here are {', '.join(names.values())}"
                raise InvalidArgument(f"raftq has no option {name!r:.100}; {hint}")

    def text(self, name: str) -> str | None:
        return self._values.get(_normal(name))

    def choice(self, name: str, *choices: str) -> str:
        """One of `choices`; the first is the default."""
        value = normalize_choice(self._values.get(_normal(name), choices[0]))
        if value not in choices:
            raise InvalidArgument(f"option {name} is {' or '.join(choices)}, not {value!r:.100}")
        return value

    def flag(self, name: str) -> bool:
        """Parse a boolean option, which is true unless switched off."""
        return self.choice(name, "true", "false") == "true"

    def is_physical(self, *asking: tuple[str, str]) -> bool:
        """Whether the read is of the physical log: by `view`, or by one of these options with that value."""
        implied = [f"{name}={value}" for name, value in asking if normalize_choice(self.text(name) or "") == value]
        is_physical = self.choice("view", "messages", "physical") == "physical"
        if implied and not is_physical and self.text("view") is not None:
            raise InvalidArgument(f"option {implied[0]} reads the physical log; leave out one of it and view")
        return is_physical or bool(implied)

    def items(self, name: str) -> list[str]:
        """Parse a list: a JSON array, as Spark passes `load([...])`, or values separated by commas."""
        text = self.text(name) or ""
        if text.startswith("["):
            with suppress(ValueError):
                return [str(item) for item in json.loads(text)]
        return [item.strip() for item in text.split(",") if item.strip()]

    def number(self, name: str, minimum: int = 1) -> int | None:
        text = self.text(name)
        if text is None:
            return None
        text = text.strip()
        if not (text.isdecimal() and len(text) < 19 and int(text) >= minimum):
            raise InvalidArgument(f"option {name} must be an integer of at least {minimum}, not {text!r:.100}")
        return int(text)

    def connection(self) -> dict[str, Any]:
        """The arguments of `Connection.resolve`, except the encryption keys."""
        return {
            "url": self.text("servers"),
            "timeout": self.text("timeout") or DEFAULT_TIMEOUT,
            "tls_ca": self.text("tlsCa"),
            **{name: self.text(name) for name in ("user", "password", "token")},
        }

    def encryption_keys(self) -> dict[str, list[bytes]] | None:
        keys = self.text("encryptionKeys")
        return None if keys is None else read_keys(keys)

    def queues(self) -> list[str]:
        names = set(self.items("queue"))
        if not names:
            raise InvalidArgument('no queue is named: set .option("queue", "orders")')
        return sorted(names)

    def timestamp(self, name: str) -> TimestampOption | None:
        """Parse a time from ISO 8601 or, as in Spark's Kafka source, from milliseconds since 1970."""
        text = self.text(name)
        if text is None:
            return None
        if text == "0" or (text.isdecimal() and 12 <= len(text) <= 14):
            return TimestampOption(max(int(text) * 1000, 1))
        try:
            found = parse_local_timestamp(text)
            if found.tzinfo is None:
                return TimestampOption(parse_timestamp_us(found.replace(tzinfo=UTC), name), local_time=found)
            return TimestampOption(parse_timestamp_us(found, name))
        except InvalidArgument as error:
            raise InvalidArgument(
                f"option {name} must be like 2030-12-24T18:00:00Z or milliseconds since 1970, not {text!r:.100}"
            ) from error

    def span(self) -> TimeSpan:
        """The options `since` and `until`."""
        return TimeSpan.parse(self.text("since"), self.text("until"), prefix="option ")

    def offsets(self, name: str, default: int) -> Offsets:
        text = self.text(name)
        if text is None:
            return default
        if text.lower() in {"earliest", "latest"}:
            return EARLIEST if text.lower() == "earliest" else LATEST
        try:
            found = {
                queue: {int(partition): offset for partition, offset in offsets.items()}
                for queue, offsets in json.loads(text).items()
            }
        except ValueError, AttributeError, RecursionError:
            found = {}
        values = [offset for offsets in found.values() for offset in offsets.values()]
        if not values or not all(type(each) is int and EARLIEST <= each < 2**63 for each in values):
            raise InvalidArgument(
                f'option {name} must be earliest, latest or JSON like {{"orders": {{"0": 23, '
                f'"1": -2}}}} (-2 is earliest, -1 latest), not {text!r:.100}'
            )
        if sorted(found) != self.queues():
            raise InvalidArgument(f"option {name} names the queues {sorted(found)}, but {self.queues()} are read")
        return found
