"""Turns what the pre-deploy check (`--check`) has read from the cluster into its report.

It makes no request. It checks queue options, encryption keys, the result log, schedules, workflows and grants.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, cast

from raftq import QueueSummary
from raftq.base.limits import SECOND
from raftq.base.queue_options import OPTIONS
from raftq.base.wire.operations import StoredConfig
from raftq.client.internal.setting_checks import read_queue_options
from raftq.jobs.calls.log_names import FLOWS_QUEUE, JOURNAL_LOG
from raftq.jobs.calls.log_setup import has_encrypted_sibling
from raftq.jobs.checking.deployment import Deployment
from raftq.jobs.checking.gather import DeploymentFacts
from raftq.jobs.checking.grants import grant_findings, takes_flows
from raftq.jobs.checking.plain_logs import plain_log_findings
from raftq.jobs.core.advice import possible_changes
from raftq.jobs.core.app_settings import FEDERATED_QUEUE_OPTIONS, RESULTS_LOG, Settings
from raftq.jobs.core.findings import CheckReport, Finding, Kind
from raftq.jobs.core.result_log import result_log_problem
from raftq.jobs.core.startup import queue_findings, result_log_findings
from raftq.jobs.core.task_queues import plain_queue_problem
from raftq.jobs.core.workload import new_queue, queue_raises, result_log_raises
from raftq.jobs.flows.flow import journal_problem
from raftq.worker.recurring import schedule_problem
from raftq.worker.schedule_records import has_vanished

_Queues = Mapping[str, QueueSummary]
"""Queues by their names in the cluster: those that exist, and those that the application would create."""


def assess(deployment: Deployment, facts: DeploymentFacts) -> CheckReport:
    """Apply every rule, and return the findings.

    Raises: InvalidArgument if a missing queue could not be created with its options.
    """
    settings = deployment.settings  # The deployment describes the new worker: `Jobs` or Django.
    queues = dict(facts.queues)
    findings: list[Finding] = []
    for queue_name in dict.fromkeys([*deployment.worker_queues(), *deployment.sender_queues()]):
        name = settings.queue(queue_name)  # With the application's prefix; `queue_name` removes it.
        use = deployment.work.use_of(queue_name)
        if name in facts.missing:
            queues[name] = _as_created(name, new_queue(settings, queue_name, use), -len(queues))
        elif name in queues and queue_name in deployment.work.used_queues:
            raises = queue_raises(queues[name].config, settings.given_for(queue_name), use)
            findings += _raise(queues, name, raises, facts)
        findings += _queue(name, deployment, facts, queues)
    with_results = _queues_with_results(deployment, facts)
    if results := queues.get(settings.queue(RESULTS_LOG)):
        findings += _raise(queues, results.name, result_log_raises(results.config, settings), facts)
        if with_results or settings.results_options:
            findings += result_log_findings(queues[results.name], settings)
    if with_results:
        findings += _result_log(deployment, with_results, queues)
    findings += _schedules(deployment, facts, queues)
    if takes_flows(deployment, facts):  # A flow is a workflow of jobs.
        findings += _flows(settings, queues)
    findings += plain_log_findings(deployment, queues, findings)
    findings += deployment.findings(queues)
    findings += grant_findings(deployment, facts, has_results=bool(with_results))
    findings += map(deployment.abandoned_finding, facts.abandoned)
    for backlog in [*facts.backlogs, *facts.optional_backlogs]:
        findings += backlog.findings()
    return CheckReport(
        findings=list(dict.fromkeys(findings)),
        jobs_read=sum(each.read for each in facts.backlogs),
        jobs_total=sum(each.total for each in facts.backlogs),
    )


def _raise(queues: dict[str, QueueSummary], name: str, raises: dict[str, Any], facts: DeploymentFacts) -> list[Finding]:
    """Apply to `queues` what the starting worker would raise, so that only the other differences are problems."""
    queue = queues[name]
    may_manage = facts.user is None or facts.user.may("manage", name)
    if not raises or not may_manage or possible_changes(queue, raises) != raises:
        return []
    stored = {
        OPTIONS[option].stored_name: round((value or 0) * (1 if option == "delivery_limit" else SECOND))
        for option, value in raises.items()
    }
    queues[name] = replace(queue, config=cast("StoredConfig", {**queue.config, **stored}))
    return [Finding("note", "options", name, f"the worker will raise {' and '.join(raises)} of {name!r} at its start")]


def _as_created(name: str, options: dict[str, Any], unused_id: int) -> QueueSummary:
    # This import loads the whole state machine, which an application rarely needs.
    from raftq.broker.queue.config import QueueConfig  # noqa: PLC0415

    local = {each: options[each] for each in options if each not in FEDERATED_QUEUE_OPTIONS}
    config = QueueConfig.from_user(read_queue_options(local))
    stored = cast("StoredConfig", config.to_map())
    return QueueSummary(name, unused_id, stored, config.partitions, "active")


def _queue(name: str, deployment: Deployment, facts: DeploymentFacts, queues: _Queues) -> Iterator[Finding]:
    settings = deployment.settings
    queue = queues.get(name)
    if queue is None:
        text = f"the user has no grant on the queue {name!r}, and cannot see its options"
        yield Finding("unchecked", "options", name, text)
        return
    if name in facts.missing:
        text = f"the queue {name!r} does not exist yet; its first use creates it"
        yield Finding("note", "new_queue", name, text)
    yield from queue_findings(queue, settings, deployment.work)
    if problem := plain_queue_problem(queue, settings):
        yield Finding("problem", "encryption", name, problem, settings.migration(settings.queue_name(name)))
    is_needed = _needs_key(name, deployment, facts)
    yield from _encryption(queue, settings, key_sources=[], is_needed=is_needed)


def _needs_key(name: str, deployment: Deployment, facts: DeploymentFacts) -> bool:
    """Return whether the worker is certain to need this queue's own key. Any queue's key may decrypt."""
    targets = {schedule.queue for schedule in deployment.schedules}
    targets.update(need.queue for need in deployment.needs() if need.permission == "send")
    is_consumed = deployment.settings.queue_name(name) in deployment.work.queue_names
    has_unreadable = any(each.unreadable for each in facts.backlogs if each.queue == name)
    return name in targets or (is_consumed and has_unreadable)


def _encryption(
    queue: QueueSummary, settings: Settings, *, key_sources: list[str], is_needed: bool = True
) -> Iterator[Finding]:
    """Report an encrypted queue for which the application has no key.

    A queue without a key of its own uses the key that all queues in `key_sources` have in common.
    """
    keys = settings.client.get("encryption_keys") or {}
    if not queue.config.get("encrypted"):
        return
    inherited_keys = {_sealing_key(keys[name]) for name in key_sources}
    if queue.name not in keys and "*" not in keys and len(inherited_keys) != 1:
        text = f"the queue {queue.name!r} is encrypted, and there is no key for it"
        remedy = "Add it to the application's encryption keys"
        # A check may run where secrets are not available. Other keys show that it has them.
        kind: Kind = "problem" if keys and is_needed else "unchecked"
        yield Finding(kind, "encryption", queue.name, text, remedy)


def _sealing_key(given: Any) -> object:
    return given if isinstance(given, bytes) else next(iter(given), None)


def _queues_with_results(deployment: Deployment, facts: DeploymentFacts) -> list[str]:
    # A result is promised if a waiting call was sent with `keep_result`.
    promised = {each.queue for each in facts.backlogs if each.has_promised_result}
    settings = deployment.settings
    return [
        settings.queue(name)
        for name in deployment.work.queue_names
        if deployment.keeps_results(name) or settings.queue(name) in promised
    ]


def _result_log(deployment: Deployment, sources: list[str], queues: _Queues) -> Iterator[Finding]:
    settings = deployment.settings
    known = [queues[name] for name in sources if name in queues]
    encrypted = [queue.name for queue in known if queue.config.get("encrypted")]
    name = settings.queue(RESULTS_LOG)
    results = queues.get(name)
    if results is None:
        is_needed = has_encrypted_sibling(
            queues.values(), prefix=settings.queue_prefix, log=RESULTS_LOG, sources=sources
        )
        options = settings.new_results_log(has_encrypted_sibling=is_needed)
        results = _as_created(name, options, 0)
    if problem := result_log_problem(results, encrypted if deployment.refuses_plain_result_log else []):
        yield Finding("problem", "unfit_queue", name, f"the log of results, {name!r}, {problem}")
    yield from _encryption(results, settings, key_sources=settings.queues_with_keys)


def _flows(settings: Settings, queues: _Queues) -> Iterator[Finding]:
    key_sources = settings.queues_with_keys
    if settings.queue(RESULTS_LOG) in key_sources:
        key_sources = [settings.queue(RESULTS_LOG)]
    yield from _encryption(queues[settings.queue(FLOWS_QUEUE)], settings, key_sources=key_sources)
    if journal := queues.get(settings.queue(JOURNAL_LOG)):
        yield from _encryption(journal, settings, key_sources=key_sources)
        if problem := journal_problem(journal):
            text = f"the journal of flows, {journal.name!r}, {problem}"
            yield Finding("problem", "unfit_queue", journal.name, text)


def _schedules(deployment: Deployment, facts: DeploymentFacts, queues: _Queues) -> Iterator[Finding]:
    for schedule in deployment.schedules:
        problem = None
        if queue := queues.get(schedule.queue):
            problem = schedule_problem(schedule, queue)
        elif schedule.queue in facts.missing:
            problem = "does not exist; create it with a dedup_window"
        if problem:
            text = f"schedule {schedule.name!r}: the queue {schedule.queue!r} {problem}"
            yield Finding("problem", "unfit_queue", schedule.queue, text)
    for record in facts.schedules:
        if record.application == deployment.settings.queue_prefix and has_vanished(record, deployment.schedules):
            text = f"the schedule {record.name!r} of the queue {record.queue!r} has vanished from the code"
            remedy = "If it was renamed or its task has moved, give it its old name: a new one runs no missed tick"
            if any(schedule.name == record.name for schedule in deployment.schedules):
                text += ", because its namesake has both another queue and another task or other times"
                remedy = "Change the queue in a deploy of its own: a new schedule can miss or repeat a tick"
            yield Finding("note", "vanished_schedule", record.queue, text, remedy)
