"""Finds where an existing queue's options do not suit an application's tasks and settings.

A starting worker logs these findings as warnings, and the pre-deploy check (`--check`) reports them.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from raftq import QueueDescription, QueueSummary
from raftq.base.text.commands import quoted
from raftq.client.internal.settings import differences, read_queue_options
from raftq.jobs.core.advice import how_to_change
from raftq.jobs.core.findings import Finding
from raftq.jobs.core.queues import ignored_key, is_ordered_by_key, uses_keys
from raftq.jobs.core.settings import FEDERATED_QUEUE_OPTIONS, Settings
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.core.time_limits import unstoppable_on
from raftq.jobs.core.wanted import QueueUse, queue_raises
from raftq.jobs.core.workload import Workload


def queue_findings(queue: QueueSummary, settings: Settings, work: Workload) -> Iterator[Finding]:
    name = settings.queue_name(queue.name)  # Without the application's prefix.
    given = settings.given_for(name)
    use = work.use_of(name)
    stated = queue_raises(queue.config, given, use) | given
    yield from _differences(queue, stated, f"the queue {queue.name!r}")
    yield from _capped_tasks(queue, given, use.tasks)
    yield from _ignored_options(queue, name, given, use)
    if work.may_get_own_key(queue):  # A call without a key gets a unique one there.
        yield from _keyless_tenants(queue, use.tasks)
    if name in work.queue_names:
        if problem := unstoppable_on(name, work, settings):
            yield Finding("problem", "time_limit", queue.name, problem)
        yield from _time_limits(queue, work.tasks_on(name), work)


def result_log_findings(results: QueueSummary, settings: Settings) -> Iterator[Finding]:
    subject = f"the log of results, {results.name!r},"
    yield from _differences(results, settings.results_options, subject)
    if "forget_keys" not in settings.results_options and not results.config.get("forget_keys"):
        text = f"{subject} keeps the keys of expired results, and so can fill up"
        yield Finding("note", "options", results.name, text, how_to_change(results, {"forget_keys": True}))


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
        text = f"{subject} differs from the code: {'; '.join(found)}"
        yield Finding("problem", "options", queue.name, text, how_to_change(queue, changes))


def _capped_tasks(queue: QueueSummary, given: dict[str, Any], tasks: Sequence[DeclaredTask]) -> Iterator[Finding]:
    """Report the tasks that need more than the settings allow their queue."""
    limit = given.get("delivery_limit")
    remedy = "Raise the queue's option in the settings, or remove it"
    for task in tasks:
        if limit and limit < (wanted := task.options.delivery_limit or 0):
            text = f"the settings limit {queue.name!r} to {limit} attempts, so {task.name} cannot have its {wanted}"
            yield Finding("problem", "options", queue.name, text, remedy)
        if task.needs_dedup_window and "dedup_window" in given and not queue.config.get("dedup_window_us"):
            text = f"the queue {queue.name!r} has no dedup_window, so it refuses {task.name}, which needs one"
            yield Finding("problem", "unfit_queue", queue.name, text, remedy)


def _ignored_options(queue: QueueSummary, name: str, given: dict[str, Any], use: QueueUse) -> Iterator[Finding]:
    if not uses_keys(queue.config):
        for task_name in use.keyed:
            yield Finding("problem", "key_without_order", queue.name, str(ignored_key(task_name, name)))
    ranked = sorted(task.name for task in use.tasks if task.priority)
    if ranked and queue.config.get("priorities", 1) == 1 and "priorities" not in given:
        text = f"the queue {queue.name!r} has no priorities, so that of {', '.join(ranked)} has no effect"
        yield Finding("problem", "options", queue.name, text, 'Use a new queue, or give this one "priorities": 1')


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
        if hard_limit and not task.options.max_handling_time and not work.can_stop(task):
            unenforced.append(task.name)
        if hard_limit and soft_limit and soft_limit >= hard_limit:
            text = (
                f"this worker fails {task.name} at its max_handling_time of {hard_limit:g} s, so "
                f"its soft_time_limit of {soft_limit:g} s leaves no time to clean up"
            )
            yield Finding("note", "time_limit", queue.name, text)
    if unenforced:
        text = (
            f"without --processes, this worker cannot stop {', '.join(unenforced)} at its own or the queue's "
            "max_handling_time. Unless the queue is ordered by key, it then retries a task that still runs"
        )
        yield Finding("note", "time_limit", queue.name, text)
