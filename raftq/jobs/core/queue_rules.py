"""Finds where an existing queue's options do not suit an application's tasks and settings.

A starting worker logs these findings as warnings, and the pre-deploy check (`--check`) reports them.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from raftq import QueueDescription, QueueSummary
from raftq.base.queue_options import OPTIONS
from raftq.base.text.commands import quoted
from raftq.client.internal.settings import differences, read_queue_options
from raftq.jobs.core.advice import how_to_change
from raftq.jobs.core.findings import Finding
from raftq.jobs.core.queues import is_ordered_by_key, refuses_keys, uses_keys
from raftq.jobs.core.settings import DEDUP_SECONDS_MIN, FEDERATED_QUEUE_OPTIONS, Settings
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.core.workload import Workload


def queue_findings(queue: QueueSummary, settings: Settings, work: Workload) -> Iterator[Finding]:
    name = settings.queue_name(queue.name)  # Without the application's prefix.
    declared = [task for task in work.tasks if task.queue_name == name]
    yield from _differences(queue, settings.given_for(name), f"the queue {queue.name!r}")
    yield from _ignored_keys(queue, settings, work)
    yield from _lacking_options(queue, declared)
    if work.may_get_own_key(name):  # A call without a key gets a unique one there.
        yield from _keyless_tenants(queue, declared)
    if name in work.queue_names:
        yield from _time_limits(queue, work.tasks_on(name), work)


def result_log_findings(results: QueueSummary, settings: Settings) -> Iterator[Finding]:
    wanted = {"retain_seconds": settings.results_ttl, "forget_keys": True, **settings.results_options}
    return _differences(results, wanted, f"the log of results, {results.name!r},")


def abandoned_queue(queue: QueueDescription, settings: Settings) -> Finding:
    text = f"no task names the queue {queue.name!r}, which still holds jobs ({queue.depth})"
    remedy = (
        "Unless it is another service's, run a worker that has their tasks with "
        f"`--queue {quoted(settings.queue_name(queue.name))}` until it is empty"
    )
    return Finding("note", "queue_without_worker", queue.name, text, remedy)


def _differences(queue: QueueSummary, given: dict[str, Any], subject: str) -> Iterator[Finding]:
    local = {name: value for name, value in given.items() if name not in FEDERATED_QUEUE_OPTIONS}
    options: dict[str, Any] = read_queue_options(local)
    if "labels" in options:
        # Labels that others have added are no difference.
        options["labels"] = {**queue.options.get("labels", {}), **(options["labels"] or {})}
    changes = {name: value for name, value in options.items() if any(differences(queue, {name: value}))}
    found = list(differences(queue, changes))
    for option in FEDERATED_QUEUE_OPTIONS:
        wanted = given.get(option)
        if wanted and sorted(present := getattr(queue, option, wanted)) != sorted(wanted):
            found.append(f"{option} is {present!r}, not {wanted!r}")
            changes[option] = wanted
    if found:
        text = f"{subject} differs from the settings: {'; '.join(found)}"
        yield Finding("note", "options", queue.name, text, how_to_change(queue, changes))


def _ignored_keys(queue: QueueSummary, settings: Settings, work: Workload) -> Iterator[Finding]:
    name = settings.queue_name(queue.name)
    if uses_keys(queue):
        return
    for task in work.keyed.get(name, ()):
        # `Jobs` refuses a key that its queue would ignore; Django does not.
        if work.enforces_keys and refuses_keys(queue, settings):
            effect = "each enqueue of it raises InvalidArgument"
        else:
            effect = "two workers can run its jobs with one key at once"
        text = f"{task} declares a key, but the queue {queue.name!r} is not ordered by key, so {effect}"
        remedy = (
            f'Give the task a new queue, such as "{name}-keyed", with '
            f'{{"{name}-keyed": {{"ordering": "key"}}}} in the setting "queues"'
        )
        yield Finding("problem", "key_without_order", queue.name, text, remedy)


def _lacking_options(queue: QueueSummary, tasks: Sequence[DeclaredTask]) -> Iterator[Finding]:
    limit = queue.config.get("delivery_limit", OPTIONS["delivery_limit"].default)
    for task in tasks:
        wanted = task.options.delivery_limit or 0
        if 0 < limit < wanted:
            highest = max(each.options.delivery_limit or 0 for each in tasks)
            text = f"the queue {queue.name!r} has a delivery_limit of {limit}, so {task.name} cannot have its {wanted}"
            remedy = how_to_change(queue, {"delivery_limit": highest})
            yield Finding("note", "options", queue.name, text, remedy)
        if task.needs_dedup_window and not queue.config.get("dedup_window_us"):
            text = (
                f"the queue {queue.name!r} has no dedup_window, so it refuses {task.name}, which "
                "has a dedup_id or is unique"
            )
            remedy = how_to_change(queue, {"dedup_window": DEDUP_SECONDS_MIN})
            yield Finding("problem", "unfit_queue", queue.name, text, remedy)


def _keyless_tenants(queue: QueueSummary, tasks: Sequence[DeclaredTask]) -> Iterator[Finding]:
    keyless = sorted(task.name for task in tasks if not task.options.key)
    if keyless and queue.config.get("fair") and is_ordered_by_key(queue):
        text = (
            f"the queue {queue.name!r} is fair and ordered by key, so each job without a key counts "
            "as a tenant, and many of them crowd out the real ones"
        )
        remedy = f"Give a key or another queue to {', '.join(keyless)}"
        yield Finding("note", "keys", queue.name, text, remedy)


def _time_limits(queue: QueueSummary, tasks: Sequence[DeclaredTask], work: Workload) -> Iterator[Finding]:
    unenforced = []
    for task in tasks:
        hard_limit = task.options.max_handling_time or work.time_limit(queue)
        soft_limit = task.options.soft_time_limit
        if hard_limit and not work.can_stop(task):
            unenforced.append(task.name)
        if hard_limit and soft_limit and soft_limit >= hard_limit:
            text = (
                f"this worker fails {task.name} at its max_handling_time of {hard_limit:g} s, so "
                f"its soft_time_limit of {soft_limit:g} s leaves no time to clean up"
            )
            yield Finding("note", "time_limit", queue.name, text)
    if unenforced:
        text = (
            f"this worker cannot enforce the max_handling_time of {', '.join(unenforced)} without "
            "--processes. A task that exceeds it counts as failed, although it runs on"
        )
        yield Finding("note", "time_limit", queue.name, text)
