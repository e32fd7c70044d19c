"""Derives a queue's options from what an application declares, for `Jobs` and Django alike. It makes no request.

Rules:
1. The settings decide. Tasks and schedules only add what the settings leave open.
2. A default is for a new queue only. In an existing one, it would undo what an operator has chosen.
3. An existing queue gets only more attempts and a longer memory. During a deploy, the code that needs the higher
   value runs beside the code that states the lower.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftq.base.limits import SECOND
from raftq.base.queue_options import KEY_OPTIONS, higher_options
from raftq.base.reserved_names import APPLICATION_LABEL
from raftq.base.retry_defaults import DELIVERY_LIMIT
from raftq.client.internal.settings import read_queue_options
from raftq.jobs.core.settings import DEDUP_SECONDS_MIN, Settings
from raftq.jobs.core.task_options import DeclaredTask

_PRIORITIES: Final = 10


class QueueUse(NamedTuple):
    """What an application's code sends to one queue."""

    tasks: Sequence[DeclaredTask] = ()
    keyed: Sequence[str] = ()
    """The names of the tasks and schedules that declare a key."""
    dedup_seconds: int = 0
    """The shortest `dedup_window` that suits all schedules."""
    sends_dedup_ids: bool = False
    """Whether any call can have one, as from an outbox."""


def new_queue(settings: Settings, queue_name: str, use: QueueUse) -> dict[str, Any]:
    """Return the options to create a queue with. Raises: InvalidArgument."""
    settings.check_key_name(queue_name)
    given = settings.given_for(queue_name)
    defaults: dict[str, Any] = {
        "priorities": 1,
        # Unless a limit is named, a queue that is ordered by key spares its jobs.
        "delivery_limit": max(DELIVERY_LIMIT, _attempts(use)),
        "dedup_window": max(DEDUP_SECONDS_MIN, use.dedup_seconds),
    }
    if not _has_own_order(given):
        defaults["priorities"] = _PRIORITIES
        if use.keyed:
            defaults["ordering"] = "key"
    if settings.has_key_for(queue_name):
        defaults["encrypted"] = True
    labels = {**(given.get("labels") or {}), APPLICATION_LABEL: settings.queue_prefix}
    return {**defaults, **given, "labels": labels}


def queue_raises(config: Mapping[str, Any], given: Mapping[str, Any], use: QueueUse) -> dict[str, Any]:
    """Return the options that a starting worker raises in a queue. `given` are those from the settings."""
    stated: dict[str, Any] = {}
    if attempts := _attempts(use):
        stated["delivery_limit"] = attempts
    window = config.get("dedup_window_us", 0) / SECOND
    is_needed = use.sends_dedup_ids or any(task.needs_dedup_window for task in use.tasks)
    if window < use.dedup_seconds or (is_needed and not window):
        stated["dedup_window"] = max(DEDUP_SECONDS_MIN, use.dedup_seconds)
    stated |= {name: given[name] for name in ("delivery_limit", "dedup_window") if name in given}
    return higher_options(config, read_queue_options(stated))


def result_log_raises(config: Mapping[str, Any], settings: Settings) -> dict[str, Any]:
    """Return the options that a starting worker raises in the log of results."""
    stated = {name: value for name, value in settings.results_options.items() if name == "retain_seconds"}
    return higher_options(config, read_queue_options(stated))


def _attempts(use: QueueUse) -> int:
    return max((task.options.delivery_limit or 0 for task in use.tasks), default=0)


def _has_own_order(options: Mapping[str, Any]) -> bool:
    """Whether these queue options decide the order of delivery, so that priorities and order by key cannot."""
    is_sqs = options.get("semantics") == "sqs"
    is_by_time = options.get("ordering") == "timestamp"
    return is_sqs or is_by_time or any(map(options.get, KEY_OPTIONS))
