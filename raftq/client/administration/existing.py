"""Compares an existing queue with the options given to `create_queue(exist_ok=True)`, and warns of differences."""

import logging
from collections.abc import Iterator, Mapping
from typing import Any

from raftq.base.limits import SECOND
from raftq.base.queue_options import OPTIONS, AllowedValues
from raftq.base.reserved_names import is_compared
from raftq.base.text.rates import exact_rate, parse_rate
from raftq.client.results import QueueSummary
from raftq.errors import InvalidArgument, QueueExists

_log = logging.getLogger("raftq.client")


def check_exist_ok(value: object) -> None:
    """Check that the argument is a bool. Raises: InvalidArgument."""
    if not isinstance(value, bool):
        raise InvalidArgument(f"exist_ok must be True or False, not {value!r:.100}")


def check_encryption(queue: QueueSummary, given: Mapping[str, Any]) -> None:
    """Refuse an existing queue that would store in plaintext what should be encrypted. Raises: QueueExists."""
    if given.get("encrypted") and not queue.config.get("encrypted"):
        raise QueueExists(
            f"queue {queue.name!r} exists and is not encrypted, which cannot be changed: use another name, or delete it"
        )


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
