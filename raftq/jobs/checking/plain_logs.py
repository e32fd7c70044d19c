"""Finds an application's plain auxiliary logs beside an encrypted queue, for the pre-deploy check (`--check`).

Such a log goes on serving plain tasks. It is a problem if the application has flows: senders refuse those with an
encrypted task, and below feature level 10, one that cannot see its queue stores the arguments in a plain plan.
Otherwise the encrypted tasks only lack a feature.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from raftq import QueueSummary
from raftq.base.text.shell_commands import queue_command
from raftq.jobs.calls.log_names import (
    CREATE_FLAGS,
    FAILURES_LOG,
    FLOWS_QUEUE,
    JOURNAL_LOG,
    RESULTS_LOG,
    create_command,
)
from raftq.jobs.checking.deployment import Deployment
from raftq.jobs.core.findings import Finding, Kind

_FOR_FLOWS: Final = (RESULTS_LOG, JOURNAL_LOG, FLOWS_QUEUE)
_CONSEQUENCES: Final = {
    RESULTS_LOG: "its tasks cannot keep results or be part of a flow",
    JOURNAL_LOG: "a flow with one of its tasks is refused",
    FLOWS_QUEUE: "a flow with one of its tasks is refused, or leaves its arguments in the clear",
    FAILURES_LOG: "its workers do not record where jobs have failed",
}
"""The log of aborts has nothing of a job but its position, and that of progress takes encrypted records."""


def plain_log_findings(
    deployment: Deployment, queues: Mapping[str, QueueSummary], earlier: Iterable[Finding]
) -> list[Finding]:
    """Return a finding for each such log. `queues` includes those that the application would create."""
    prefix = deployment.settings.queue_prefix
    names = sorted({*deployment.worker_queues(), *deployment.sender_queues()})
    visible = [queues[prefix + name] for name in names if prefix + name in queues]
    encrypted = next((queue.name for queue in visible if queue.config.get("encrypted")), None)
    if encrypted is None:
        return []
    has_flows = deployment.has_flows and prefix + FLOWS_QUEUE in queues
    unfit = {finding.queue for finding in earlier if finding.name == "unfit_queue"}
    findings = []
    for name, consequence in _CONSEQUENCES.items():
        log = queues.get(prefix + name)
        if log is None or log.config.get("encrypted"):
            continue
        if name == RESULTS_LOG and not deployment.refuses_plain_result_log:
            continue
        is_problem = has_flows and name in _FOR_FLOWS and log.name not in unfit
        kind: Kind = "problem" if is_problem else "note"
        text = f"{log.name!r} is not encrypted, but the queue {encrypted!r} is, so {consequence}"
        findings.append(Finding(kind, "encryption", log.name, text, _remedy(prefix, name)))
    return findings


def _remedy(prefix: str, name: str) -> str:
    """Return how to replace the log. A running process could create it again between the two commands."""
    wait = "Let all flows end, stop" if name in _FOR_FLOWS else "Stop"
    delete = f"`{queue_command('delete', prefix + name, '--force')}`"
    create = "a worker with the key and the permission manage then creates it with encryption"
    if name in CREATE_FLAGS:
        create = f"then run `{create_command(prefix, name, is_encrypted=True)}`"
    return (
        f"{wait} the application, and give the key to each process that uses it. As an "
        f"administrator, discard its contents with {delete}; {create}"
    )
