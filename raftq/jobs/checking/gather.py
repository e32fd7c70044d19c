"""Reads the queues, grants and waiting jobs that the pre-deploy check (`--check`) needs from the cluster.

It only looks up queues and reads logs. It opens no consumer or producer, so it creates no queue or
subscription, and no job gets a delivery. A check must not pass calls that it has not seen. So an outage raises, and it
is a problem if the jobs of the worker's queues, or the flows that may send to them, cannot be read.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from raftq import QueueClient, QueueDescription, QueueSummary
from raftq.base.endings import FORMER_DEAD_LETTERS
from raftq.base.env.threads import offload
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.schedule_records import ScheduleRecord
from raftq.base.security.permissions import User
from raftq.client.internal.control_requests import BaseClient, list_schedule_records
from raftq.client.internal.message_copies import BaseMessage
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker
from raftq.errors import AccessDenied, ConnectionFailed, InvalidArgument, InvalidQueueName, QueueNotFound
from raftq.federation.internal.part_requests import on_available_parts
from raftq.federation.internal.worker_client import BaseFederatedClient
from raftq.jobs.calls.job_summary import died_as_job, origin_of
from raftq.jobs.calls.log_names import CREATE_FLAGS, FLOWS_QUEUE, JOURNAL_LOG
from raftq.jobs.checking.deployment import Deployment
from raftq.jobs.checking.incompatible_jobs import Backlog, FlowBacklog, OptionalBacklog, ResultBacklog
from raftq.jobs.core.app_settings import RESULTS_LOG

Progress = Callable[[int, int], None]
"""Takes the number of jobs that were read so far, and their total."""

_NEEDS_RECEIVE: Final = "that needs the permission receive on the whole queue"
_NO_GRANT: Final = "the user has no grant on it"


@dataclass
class DeploymentFacts:
    """What the check has read. A queue in neither `queues` nor `missing` is hidden from the user."""

    user: User | None = None
    """None in a federation, where each cluster has its own users."""
    queues: dict[str, QueueSummary] = field(default_factory=dict)
    missing: set[str] = field(default_factory=set)
    abandoned: list[QueueDescription] = field(default_factory=list)
    """The application's queues that still store jobs, although no task names them."""
    schedules: list[ScheduleRecord] = field(default_factory=list)
    backlogs: list[Backlog] = field(default_factory=list)
    """For each queue, the tally of jobs that the new code could not run. A `refusal` says why it was not read."""
    optional_backlogs: list[Backlog] = field(default_factory=list)
    """The tallies of dead jobs and of results, which do not count as unfinished jobs."""


class _Part(NamedTuple):
    """A queue in one cluster, and the check's user there. Only a federated queue has several."""

    cluster: BaseClient[Any]
    user: User
    queue: QueueDescription


async def gather(client: QueueClient[Any], deployment: Deployment, progress: Progress) -> DeploymentFacts:
    """Read everything that `assess` needs. Raises: RaftqError."""
    facts = DeploymentFacts()
    if isinstance(client, BaseClient):
        facts.user = await client.whoami()
        facts.abandoned = await deployment.abandoned_queues(client)
        facts.schedules = await list_schedule_records(client)
        await _gather_logs(client, deployment.settings.queue_prefix, facts)
    for name in dict.fromkeys(_queues_to_look_up(deployment)):
        if facts.user is None or facts.user.sees(name):
            try:
                facts.queues[name] = await client.get_queue(name)
            except QueueNotFound:
                facts.missing.add(name)
    parts = []
    for name in map(deployment.settings.queue, deployment.work.queue_names):
        if name in facts.queues:
            parts += await _parts_of(client, name)
        elif name not in facts.missing:
            facts.backlogs.append(Backlog(name, refusal=_NO_GRANT))
    if isinstance(client, BaseClient):
        assert facts.user is not None
        parts += [_Part(client, facts.user, queue) for queue in facts.abandoned]
    facts.backlogs += await _read_all(deployment, parts, progress)
    if isinstance(client, BaseClient):
        if deployment.subscription == DEFAULT_SUBSCRIPTION:
            await _gather_dead(client, deployment, facts, [part.queue for part in parts])
        if deployment.has_flows:
            await _gather_flows(client, deployment, facts, progress)
    return facts


async def _parts_of(client: QueueClient[Any], name: str) -> list[_Part]:
    if isinstance(client, BaseClient):
        return [_Part(client, await client.whoami(), await client.describe_queue(name))]
    assert isinstance(client, BaseFederatedClient)
    parts: list[_Part] = []

    async def add_part(cluster: BaseClient[Any]) -> None:
        parts.extend(await _parts_of(cluster, name))

    await on_available_parts(client, name, add_part)
    if len(parts) < len((await client.get_queue(name)).clusters):
        raise ConnectionFailed(f"a part of queue {name!r} is unavailable, so its jobs cannot be checked")
    return parts


async def _gather_dead(
    client: BaseClient[Any], deployment: Deployment, facts: DeploymentFacts, queues: list[QueueDescription]
) -> None:
    """Add the dead jobs of these queues, also those in dead-letter queues. Somebody may retry them."""
    assert facts.user is not None
    names = {queue.name for queue in queues}
    targets = {queue.config.get("dead_letter_queue") or "" for queue in queues}
    holders = []
    for name in filter(facts.user.sees, sorted(targets - names - {""})):
        with suppress(QueueNotFound):
            holders.append(await client.describe_queue(name))
    for queue in [*queues, *holders]:
        is_holder = queue.name not in names
        if not queue.dead and not (is_holder and queue.depth):
            continue
        # A dead letter keeps the encryption of its first queue.
        sources = [each for each in queues if each.config.get("dead_letter_queue") == queue.name]
        is_encrypted = any(each.config.get("encrypted") for each in [queue, *sources])
        backlog = OptionalBacklog(queue.name, is_encrypted=is_encrypted)
        facts.optional_backlogs.append(backlog)
        if not facts.user.may("receive", queue.name):
            backlog.refusal = _NEEDS_RECEIVE
            continue
        with _noting_refusal(backlog):
            only = partial(_has_died_in, names) if is_holder else None
            held = await MessageWalker.open(client, queue.name, only=only)
            tried = None if is_holder else "dead"
            await _read(held, queue, deployment, backlog, keeps=_is_still_held, tried=tried)


def _is_alive(row: MessageStateRange) -> bool:
    return row.state != "dead"


def _is_still_held(row: MessageStateRange) -> bool:
    return row.reason not in FORMER_DEAD_LETTERS


def _has_died_in(queue_names: set[str], letter: BaseMessage) -> bool:
    origin = origin_of(letter)
    return origin is not None and origin.queue in queue_names and died_as_job(letter)


async def _read_results(
    client: BaseClient[Any], deployment: Deployment, facts: DeploymentFacts, name: str
) -> ResultBacklog:
    """Read a log with results. Code that may not receive from it reads none of them either."""
    assert facts.user is not None
    log = facts.queues.get(deployment.settings.queue_prefix + name)
    results = ResultBacklog(deployment.settings.queue_prefix + name)
    if log is not None and facts.user.may("receive", log.name):
        results.is_encrypted = bool(log.config.get("encrypted"))
        with _noting_refusal(results):
            await results.read_from(client, deployment)
    return results


async def _gather_logs(client: BaseClient[Any], prefix: str, facts: DeploymentFacts) -> None:
    """Add the application's auxiliary logs and its queue of flows, if visible."""
    assert facts.user is not None
    names = [prefix + name for name in CREATE_FLAGS]
    for name in filter(facts.user.sees, names):
        try:
            facts.queues[name] = await client.get_queue(name)
        except QueueNotFound, InvalidQueueName:  # A prefix may leave no room for the name.
            facts.missing.add(name)


async def _gather_flows(
    client: BaseClient[Any], deployment: Deployment, facts: DeploymentFacts, progress: Progress
) -> None:
    """Add the stored results, and the calls that flows have yet to make, if visible."""
    assert facts.user is not None
    results = await _read_results(client, deployment, facts, RESULTS_LOG)
    facts.optional_backlogs.append(results)
    flows = deployment.settings.queue_prefix + FLOWS_QUEUE
    journal = deployment.settings.queue_prefix + JOURNAL_LOG
    if flows in facts.missing:
        return
    if flows not in facts.queues:
        facts.backlogs.append(FlowBacklog(flows, refusal=f"{_NO_GRANT}, and cannot see whether there are any"))
        return
    described = await client.describe_queue(flows)
    plain = {name for name, queue in facts.queues.items() if not queue.config.get("encrypted")}
    plans = FlowBacklog(flows, described.depth + described.dead, plain_queues=plain)
    if flows in plain:  # Otherwise a missing queue may be created with encryption.
        plain.update(facts.missing)
    facts.backlogs.append(plans)
    if not plans.total:
        return
    if not facts.user.may("receive", flows):
        plans.refusal = _NEEDS_RECEIVE
        return
    copies = await _read_results(client, deployment, facts, JOURNAL_LOG)
    plans.unreadable_results = results.by_call | copies.by_call
    log = facts.queues.get(journal) if facts.user.may("receive", journal) else None
    with _noting_refusal(plans):
        report = partial(_report, progress, facts.backlogs)
        await plans.read_from(client, deployment, described, log, report)


def _report(progress: Progress, backlogs: list[Backlog]) -> None:
    progress(sum(each.read for each in backlogs), sum(each.total for each in backlogs))


def _queues_to_look_up(deployment: Deployment) -> Iterator[str]:
    settings = deployment.settings
    for name in [*deployment.worker_queues(), *deployment.sender_queues()]:
        yield settings.queue(name)
        if target := settings.given_for(name).get("dead_letter_queue"):
            yield target
    yield from (schedule.queue for schedule in deployment.other_schedules)
    if not settings.is_federated:
        yield settings.queue(RESULTS_LOG)


async def _read_all(deployment: Deployment, parts: list[_Part], progress: Progress) -> list[Backlog]:
    backlogs = [
        Backlog(
            queue.name,
            _depth(queue, deployment.subscription),
            is_encrypted=bool(queue.config.get("encrypted")),
            # Any other queue may be that of another service, with keys and grants of its own.
            must_be_read=deployment.settings.queue_name(queue.name) in deployment.work.queue_names,
        )
        for _, _, queue in parts
    ]
    report = partial(_report, progress, backlogs)
    for (cluster, user, queue), backlog in zip(parts, backlogs, strict=True):
        if not backlog.total:
            continue
        if not user.may("receive", queue.name):  # A denied request would count towards an alert.
            backlog.refusal = _NEEDS_RECEIVE
            continue
        with _noting_refusal(backlog):
            held = await MessageWalker.open(cluster, queue.name, subscription=deployment.subscription)
            await _read(held, queue, deployment, backlog, keeps=_is_alive, report=report)
    return backlogs


def _depth(queue: QueueDescription, subscription: str) -> int:
    """Count the unfinished jobs. If the subscription is missing, its first worker will get all retained ones."""
    with suppress(KeyError):
        return queue.subscriptions[subscription].depth
    return sum(each.retained for each in queue.partitions)


@contextmanager
def _noting_refusal(backlog: Backlog) -> Iterator[None]:
    try:
        yield
    except (AccessDenied, InvalidArgument) as error:
        backlog.refusal = str(error)


async def _read(
    held: MessageWalker,
    queue: QueueDescription,
    deployment: Deployment,
    backlog: Backlog,
    *,
    keeps: Callable[[MessageStateRange], bool],
    tried: str | None = None,
    report: Callable[[], None] = lambda: None,
) -> None:
    """Read up to where each partition ended, so that senders cannot keep the check from finishing.

    Jobs in flight count too, because an old worker requeues those that it has not finished.
    """
    for each in queue.partitions:
        if deployment.subscription in queue.subscriptions:
            steps = held.walk(each.partition, range(each.next_offset), tried=tried, keeps=keeps)
        else:  # Its first worker will get the retained jobs.
            offsets = await held.retained(each.partition)
            rows = [MessageStateRange(offsets.start, offsets.stop, "unknown")] if offsets else []
            steps = held.read(each.partition, rows)
        async for step in steps:
            backlog.unreadable += step.unreadable
            # Leave out dead letters that were returned to another subscription than the default one.
            is_default = deployment.subscription == DEFAULT_SUBSCRIPTION
            messages = [found.message for found in step.found if not (is_default and found.is_for_others)]
            backlog.total -= len(step.found) - len(messages)
            # Validators and imports are the application's code, which may block or use this client.
            await offload(backlog.add, messages, deployment)
            report()
