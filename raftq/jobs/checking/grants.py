"""Finds the permissions that a worker's user lacks, for the pre-deploy check (`--check`).

A missing permission is a problem if the worker needs it to run jobs, and a note if only an optional feature
needs it. Each finding includes the command that grants the permission, or that creates a missing log.
"""

from collections.abc import Iterable, Iterator

from raftq.base.security.permissions import User
from raftq.base.text.shell_commands import raftq_command
from raftq.jobs.calls.log_names import (
    ABORTS_LOG,
    FAILURES_LOG,
    FLOWS_QUEUE,
    JOURNAL_LOG,
    PROGRESS_LOG,
    create_command,
)
from raftq.jobs.calls.log_setup import has_encrypted_sibling
from raftq.jobs.checking.deployment import Deployment, WorkerPermission
from raftq.jobs.checking.gather import DeploymentFacts
from raftq.jobs.core.app_settings import RESULTS_LOG
from raftq.jobs.core.findings import Finding
from raftq.jobs.flows.flow_consumer import NEEDED_GRANTS


def grant_findings(deployment: Deployment, facts: DeploymentFacts, *, has_results: bool) -> Iterator[Finding]:
    user = facts.user
    if user is None:
        text = "each cluster of a federation has its own grants; check each with its own URL"
        yield Finding("unchecked", "grant", "", text)
        return
    for need in _lacking(user, _needs(deployment, facts, has_results=has_results)):
        text = (
            f"the user {user.name!r} lacks the permission {need.permission} on {need.queue!r}, "
            f"which it needs to {need.purpose}"
        )
        yield Finding("problem", "grant", need.queue, text, _remedy(user, [need]))
    optional = _lacking(user, _optional_needs(deployment, facts))
    for purpose in dict.fromkeys(need.purpose for need in optional):
        needs = [need for need in optional if need.purpose == purpose]
        text = f"the user {user.name!r} lacks the optional grants to {purpose}"
        yield Finding("note", "grant", needs[0].queue, text, _remedy(user, needs))
    yield from _missing_logs(deployment, facts, user)


def _missing_logs(deployment: Deployment, facts: DeploymentFacts, user: User) -> Iterator[Finding]:
    """Report the optional logs that the worker may use but not create. Its grants on them have no effect yet."""
    prefix = deployment.settings.queue_prefix
    for name, feature in _optional_logs(deployment):
        queue = prefix + name
        if queue in facts.missing and not user.may("manage", queue):
            text = (
                f"{queue!r} is needed for {feature}, but does not exist, and the user {user.name!r} may not create it"
            )
            is_encrypted = deployment.settings.encrypts_logs or has_encrypted_sibling(
                facts.queues.values(), prefix=prefix, log=name, sources=facts.queues.keys()
            )
            command = create_command(prefix, name, is_encrypted=is_encrypted)
            yield Finding("note", "new_queue", queue, text, f"As an administrator, run `{command}`")


def _optional_logs(deployment: Deployment) -> Iterator[tuple[str, str]]:
    """Yield each log's name without the prefix, and the feature that needs it."""
    yield ABORTS_LOG, "aborting running jobs"
    yield FAILURES_LOG, "showing where jobs have failed"
    if deployment.has_progress:
        yield PROGRESS_LOG, "keeping the progress of jobs"
    if deployment.has_flows:
        yield JOURNAL_LOG, "flows"
        yield FLOWS_QUEUE, "flows"


def _needs(deployment: Deployment, facts: DeploymentFacts, *, has_results: bool) -> Iterator[WorkerPermission]:
    settings = deployment.settings
    for name in deployment.work.queue_names:
        yield WorkerPermission("receive", settings.queue(name), "run its jobs", deployment.subscription)
    for schedule in deployment.schedules:
        yield WorkerPermission("send", schedule.queue, f"send the ticks of {schedule.name}")
    if has_results:
        results = settings.queue(RESULTS_LOG)
        yield WorkerPermission("send", results, "store results")
        if results in facts.missing:
            yield WorkerPermission("manage", results, "create that log")
    for name in deployment.worker_queues():
        if settings.queue(name) not in facts.missing:
            continue
        yield WorkerPermission("manage", settings.queue(name), "create that queue")
        if target := settings.given_for(name).get("dead_letter_queue"):
            yield WorkerPermission("send", target, "create a queue that forwards its dead letters there")
            if target in facts.missing:
                yield WorkerPermission("manage", target, "create that queue")
    yield from deployment.needs()
    if takes_flows(deployment, facts):
        yield from _flow_needs(deployment, facts)


def takes_flows(deployment: Deployment, facts: DeploymentFacts) -> bool:
    """Whether the application has flows, and this worker is meant to run them."""
    flows = deployment.settings.queue_prefix + FLOWS_QUEUE
    return flows in facts.queues and facts.user is not None and facts.user.may("receive", flows)


def _flow_needs(deployment: Deployment, facts: DeploymentFacts) -> Iterator[WorkerPermission]:
    prefix = deployment.settings.queue_prefix
    for name in NEEDED_GRANTS:
        yield WorkerPermission("send", prefix + name, "run flows")
        yield WorkerPermission("receive", prefix + name, "run flows")
        if prefix + name in facts.missing:
            yield WorkerPermission("manage", prefix + name, "run flows")
    for name in deployment.flow_queues():
        yield WorkerPermission("send", prefix + name, "run flows")


def _optional_needs(deployment: Deployment, facts: DeploymentFacts) -> Iterator[WorkerPermission]:
    """Yield the permissions without which a worker still runs its jobs."""
    prefix = deployment.settings.queue_prefix
    aborting = "stop aborted jobs"
    for permission in "send", "receive":
        yield WorkerPermission(permission, prefix + ABORTS_LOG, aborting)
        if deployment.has_progress:
            yield WorkerPermission(permission, prefix + PROGRESS_LOG, "keep the progress of jobs")
    for name in deployment.work.queue_names:
        yield WorkerPermission("send", prefix + name, aborting)
    yield WorkerPermission("send", prefix + FAILURES_LOG, "record where in the code a job has failed")
    if takes_flows(deployment, facts):
        yield WorkerPermission("manage", prefix + JOURNAL_LOG, "remove the journals of ended flows")
    elif deployment.has_flows and prefix + FLOWS_QUEUE not in facts.missing:
        # It leaves flows to other workers. Without any grant, it cannot see whether there are some.
        yield from _flow_needs(deployment, facts)


def _lacking(user: User, needs: Iterable[WorkerPermission]) -> list[WorkerPermission]:
    """Return each missing permission once, with its first purpose."""
    lacking: dict[tuple[str, str], WorkerPermission] = {}
    for need in needs:
        if not user.may(need.permission, need.queue, need.subscription):
            lacking.setdefault((need.permission, need.queue), need)
    return list(lacking.values())


def _remedy(user: User, needs: list[WorkerPermission]) -> str:
    commands = []
    for queue in dict.fromkeys(need.queue for need in needs):
        permissions = [need.permission for need in needs if need.queue == queue]
        grant = raftq_command("user grant", user.name or "", *permissions, options=["--queues", queue])
        commands.append(f"`{grant}`")
    return f"As an administrator, run {' and '.join(commands)}"
