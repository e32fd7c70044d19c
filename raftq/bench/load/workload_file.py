"""Reads a workload file of the OpenMessaging Benchmark, whose topics are queues here.

A key that an option overrides is not examined, and a missing key leaves raftq's default.
"""

import os
from collections.abc import Callable, Mapping
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftq.base.limits import KIB, MAX_MESSAGE_BYTES, MIB
from raftq.base.text.parsing import decode_text
from raftq.bench.load.rate_search import TRIAL_SECONDS_MIN, USUAL_TRIALS
from raftq.bench.load.workload import RANGES, UNLIMITED_RATE, Workload
from raftq.bench.optional_packages import library
from raftq.errors import InvalidArgument

_FILE_BYTES_MAX: Final = 64 * KIB
_GIB: Final = 1_024 * MIB
_MINUTE_SECONDS: Final = 60
_RATE_MAX: Final = 2**31 - 1
"""The highest that the benchmark reads."""
_KEYS: Final = 10_000
"""The number of keys in that benchmark."""
_KEY_CHOICES: Final = {"NO_KEY": None, "KEY_ROUND_ROBIN": "round-robin", "RANDOM_NANO": "random"}
_COUNTS: Final = {
    "topics": "queues",
    "partitionsPerTopic": "partitions",
    "messageSize": "message_size",
    "producersPerTopic": "producers",
    "consumerPerSubscription": "consumers",
}
_MINUTES: Final = {"testDurationMinutes": "seconds", "warmupDurationMinutes": "warm_up"}
_KNOWN: Final = (
    *_COUNTS,
    *_MINUTES,
    "name",
    "subscriptionsPerTopic",
    "producerRate",
    "keyDistributor",
    "payloadFile",
    "useRandomizedPayloads",
    "randomBytesRatio",
    "randomizedPayloadPoolSize",
    "consumerBacklogSizeGB",
    "backlogDrainRatio",
)


class FileWorkload(NamedTuple):
    """What a file and the options together ask for."""

    fields: dict[str, Any]
    """Arguments of `Workload`."""
    seeks_rate: bool
    """Whether the highest rate is to be found, which a file asks for with a rate of 0."""


class _Entry(NamedTuple):
    line: int
    text: str


def read_workload(path: Path, given: Mapping[str, Any], *, seeks_rate: bool = False) -> FileWorkload:
    """Return the file's workload, overridden by the arguments of `Workload` that are `given`.

    Raises: InvalidArgument, which names the key; OSError.
    """
    file, fields = _File(path), dict(given)
    for key, name in _COUNTS.items():
        if key in file and name not in fields:
            fields[name] = file.whole(key, *RANGES[name])
    if "subscriptions" not in fields:
        fields |= _subscriptions(file, given)
    if "keys" not in fields:
        fields = _keys(file) | fields
    if "random_share" not in fields:
        fields |= _bodies(file, fields)
    if "backlog" not in fields:
        fields |= _backlog(file, fields)
    if "rate" not in fields and "producerRate" in file and fields.get("producers") != 0:
        rate = file.number("producerRate", 0, _RATE_MAX)
        fields["rate"] = rate if 0 < rate < UNLIMITED_RATE else None
        seeks_rate = seeks_rate or rate == 0
    for key, name in _MINUTES.items():
        if key in file and name not in fields:
            fields[name] = _seconds(file, key, *RANGES[name], is_for_trial=seeks_rate)
    return FileWorkload(fields, seeks_rate)


class _File:
    """The keys of a file. Its methods raise InvalidArgument."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._entries = _entries(path)

    def __contains__(self, key: str) -> bool:
        return key in self._entries

    def refusal(self, key: str, reason: str) -> InvalidArgument:
        line, text = self._entries[key]
        return InvalidArgument(f"line {line} of {self.path}: {key} {reason}; it is {text!r:.80}")

    def text(self, key: str, default: str = "") -> str:
        return self._entries[key].text if key in self else default

    def number(self, key: str, low: float, high: float) -> float:
        return self._within(key, float, f"a number from {low:.2g} to {high:,.10g}", low, high)

    def whole(self, key: str, low: float, high: float) -> int:
        return int(self._within(key, int, f"a whole number from {low:,} to {high:,}", low, high))

    def _within(self, key: str, parse: Callable[[str], float], wanted: str, low: float, high: float) -> float:
        try:
            value = parse(self.text(key))
        except ValueError:
            raise self.refusal(key, f"must be {wanted}") from None
        if not low <= value <= high:
            raise self.refusal(key, f"must be {wanted}")
        return value

    def is_true(self, key: str) -> bool:
        word = self.text(key, "false").lower()
        if word not in {"true", "yes", "on", "false", "no", "off"}:
            raise self.refusal(key, "must be true or false")
        return word in {"true", "yes", "on"}


def _entries(path: Path) -> dict[str, _Entry]:
    """Return the keys that have a value. Values stay text, because YAML would read 010 as 8."""
    entries: dict[str, _Entry] = {}
    unknown = []
    for key_node, value_node in _pairs(path):
        line = key_node.start_mark.line + 1
        key = key_node.value if key_node.id == "scalar" else f"the key in line {line}"
        if key not in _KNOWN:
            similar = get_close_matches(key, _KNOWN, n=1, cutoff=0.85)
            unknown.append(f"{key!r:.80}" + (f" (did you mean {similar[0]}?)" if similar else ""))
        elif value_node.id != "scalar":
            raise InvalidArgument(f"line {line} of {path}: {key} must have a single value")
        elif key in entries and entries[key].text != value_node.value:
            raise InvalidArgument(f"line {line} of {path}: {key} is given twice; remove one")
        elif not value_node.tag.endswith(":null"):
            entries[key] = _Entry(line, value_node.value.strip())
    if unknown:
        raise InvalidArgument(f"{path} has keys that raftq cannot honor: {', '.join(unknown)}")
    return entries


def _pairs(path: Path) -> list[tuple[Any, Any]]:
    """Return YAML's nodes for each key and its value."""
    yaml = library("yaml")
    data = _read_at_most(path, _FILE_BYTES_MAX + 1)
    if len(data) > _FILE_BYTES_MAX:
        raise InvalidArgument(f"{path} is no workload: it exceeds {_FILE_BYTES_MAX // KIB} KiB")
    try:
        document = yaml.compose(decode_text(data, str(path)), yaml.SafeLoader)
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1
        raise InvalidArgument(f"line {line} of {path} is not valid YAML: {error.problem}") from None
    except yaml.YAMLError:
        raise InvalidArgument(f"{path} is not valid YAML: it has a control character") from None
    except RecursionError:
        raise InvalidArgument(f"{path} is no workload: it is nested too deeply") from None
    if document is None or document.id != "mapping":
        raise InvalidArgument(f"{path} is no workload: it needs lines like `producerRate: 1000`")
    return list(document.value)


def _read_at_most(path: Path, size: int) -> bytes:
    with path.open("rb") as file:
        return file.read(size)


def _seconds(file: _File, key: str, low: float, high: float, *, is_for_trial: bool) -> float:
    """The trials of a search share the file's time."""
    seconds = file.number(key, low / _MINUTE_SECONDS, high / _MINUTE_SECONDS) * _MINUTE_SECONDS
    return max(seconds / USUAL_TRIALS, TRIAL_SECONDS_MIN) if is_for_trial else seconds


def _subscriptions(file: _File, given: Mapping[str, Any]) -> dict[str, Any]:
    """A queue always has a subscription, so one without consumers stands for none."""
    if "subscriptionsPerTopic" not in file:
        return {}
    if count := file.whole("subscriptionsPerTopic", 0, RANGES["subscriptions"][1]):
        return {"subscriptions": count}
    return {"consumers": given.get("consumers", 0)}


def _keys(file: _File) -> dict[str, Any]:
    distributor = file.text("keyDistributor", "NO_KEY").upper()
    if distributor not in _KEY_CHOICES:
        raise file.refusal("keyDistributor", f"must be one of {', '.join(_KEY_CHOICES)}")
    choice = _KEY_CHOICES[distributor]
    return {"keys": _KEYS, "key_choice": choice} if choice else {}


def _bodies(file: _File, fields: Mapping[str, Any]) -> dict[str, Any]:
    if not file.is_true("useRandomizedPayloads"):
        if "payloadFile" not in file:
            return {}
        payload = _payload(file)
        return {"payload": payload, "message_size": fields.get("message_size", len(payload))}
    readers: dict[str, tuple[str, Callable[..., float]]] = {
        "randomBytesRatio": ("random_share", file.number),
        "randomizedPayloadPoolSize": ("body_pool", file.whole),
    }
    return {name: read(key, *RANGES[name]) for key, (name, read) in readers.items() if key in file}


def _payload(file: _File) -> bytes:
    """That project names the file relative to its checkout, which holds the workloads in folders."""
    refusal = partial(file.refusal, "payloadFile")
    for folder in Path(), *file.path.absolute().parents:
        path = folder / file.text("payloadFile")
        if os.path.isfile(path):  # noqa: PTH113 - pathlib raises for a name that is too long.
            if payload := _read_at_most(path, MAX_MESSAGE_BYTES):
                return payload
            raise refusal("names an empty file")
    raise refusal(
        "names no file in this directory, the workload's or one above that "
        "(--random-share 1 sends random bytes instead)"
    )


def _backlog(file: _File, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Its size counts a message once for each subscription."""
    if "consumerBacklogSizeGB" not in file:
        return {}
    default = Workload()
    message_size = fields.get("message_size", default.message_size)
    counted_bytes = max(message_size * fields.get("subscriptions", default.subscriptions), 1)
    largest = RANGES["backlog"][1] * counted_bytes // _GIB
    gibibytes = file.number("consumerBacklogSizeGB", 0, largest)
    if gibibytes and "backlogDrainRatio" in file and file.number("backlogDrainRatio", 0, 1) < 1:
        raise file.refusal("backlogDrainRatio", "must be 1, as every message is accounted for")
    backlog = int(gibibytes * _GIB / counted_bytes)
    if backlog and fields.get("producers") != 0:
        return {"backlog": backlog, "is_catch_up": True}
    return {"backlog": backlog}
