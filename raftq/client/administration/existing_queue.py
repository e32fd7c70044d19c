"""Compares an existing queue with the options given to `create_queue(exist_ok=True)`.

A difference in kind is refused: the program relies on a replay, an order or a deduplication that it would not get.
Other differences, such as an amount that an operator has tuned, are only logged.
"""

import logging
from collections.abc import Iterator, Mapping
from typing import Any, Final

from raftq.base.limits import SECOND
from raftq.base.queue_options import ENCODING_OPTIONS, OPTIONS, ORDER_OPTIONS, AllowedValues
from raftq.base.reserved_names import is_compared
from raftq.base.text.rates import exact_rate, parse_rate
from raftq.base.text.shell_commands import raftq_command
from raftq.client.results import QueueSummary
from raftq.errors import InvalidArgument, QueueExists

_log = logging.getLogger("raftq.client")

_IMPLYING_LOG: Final = ("retain_seconds", "retain_bytes", "keep_last")


def check_exist_ok(value: object) -> None:
    """Check that the argument is a bool. Raises: InvalidArgument."""
    if not isinstance(value, bool):
        raise InvalidArgument(f"exist_ok must be True or False, not {value!r:.100}")


def check_kind(queue: QueueSummary, given: Mapping[str, Any]) -> None:
    """Refuse a queue of another kind than `given`, a result of `read_queue_options`. Raises: QueueExists."""
    if fixed := list(_fixed_differences(queue, given)):
        raise QueueExists(
            f"queue {queue.name!r} exists, and {', and '.join(fixed)}; that cannot be changed: "
            "use another name, delete the queue, or declare it as it is"
        )
    if changeable := list(_changeable_differences(queue, given)):
        raise QueueExists(
            f"queue {queue.name!r} exists, and {', and '.join(changeable)}; change it with update_queue or "
            f"`{raftq_command('queue update', queue.name)}`, or declare it as it is"
        )


def _fixed_differences(queue: QueueSummary, given: Mapping[str, Any]) -> Iterator[str]:
    for name in (*ORDER_OPTIONS, *ENCODING_OPTIONS):
        if name not in given:
            continue
        default = OPTIONS[name].values.default
        present = queue.config.get(name, default)
        wanted = default if given[name] is None else given[name]
        if present == wanted:
            continue
        if name == "encrypted":
            yield "it is encrypted" if present else "it is not encrypted"
        else:
            yield f"its {name} is {present!r}, not {wanted!r}"


def _changeable_differences(queue: QueueSummary, given: Mapping[str, Any]) -> Iterator[str]:
    is_log = queue.config.get("retain") == "log"
    implying = [name for name in _IMPLYING_LOG if given.get(name)]
    if "retain" in given:
        if is_log != (given["retain"] == "log"):
            yield f"it is {'a' if is_log else 'no'} log, unlike with retain={given['retain']!r}"
    elif implying and not is_log:
        yield f"it is no log, unlike with {implying[0]}"
    deduplicates = bool(queue.config.get("dedup_window_us"))
    if "dedup_window" in given and deduplicates != bool(given["dedup_window"]):
        yield f"it has {'a' if deduplicates else 'no'} dedup_window"


def log_differences(name: str, differences: list[str]) -> None:
    if differences:
        _log.warning("queue %r exists and is used as it is: %s", name, "; ".join(differences))


def differences(queue: QueueSummary, given: Mapping[str, Any]) -> Iterator[str]:
    """Describe each option in which the queue differs from `given`, a result of `read_queue_options`."""
    options: Mapping[str, Any] = queue.options
    for name, value in given.items():
        if name == "labels":
            present: object = _declared_labels(options.get(name, {}))
            is_same = present == _declared_labels(value or {})
        else:
            option = OPTIONS[name]
            present = options.get(name, option.default)
            stored = queue.config.get(option.stored_name, option.values.default)
            if name in {"min_partitions", "max_partitions"} and value and not stored:
                present = stored = queue.partitions  # Equal bounds are not stored.
            is_same = name == "paused" or stored == _stored(name, option.values, value)
        if not is_same:
            yield f"{name} is {present!r}, not {value!r}"


def _declared_labels(labels: Mapping[str, str]) -> dict[str, str]:
    return {name: text for name, text in labels.items() if is_compared(name)}


def _stored(name: str, allowed: AllowedValues, value: Any) -> object:
    if value is None:
        return allowed.default if allowed.kind in {"choice", "queue"} else 0
    if allowed.kind == "duration":
        return round(value * SECOND, 0)
    return exact_rate(parse_rate(value, name)) if allowed.kind == "rate" else value
