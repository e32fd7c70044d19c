"""`raftq job retry` and `raftq job cancel`: run dead background jobs again, and cancel waiting ones.

Both commands select jobs either by id, or by queue and task.
"""

from typing import Annotated, Final

import typer

from raftq.base.text.quantities import counted
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import print_json, print_text, print_warning
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, ServerOptions, choice
from raftq.cli.framework.suggestions import suggested
from raftq.cli.messages.job_text import (
    DryRunOption,
    IdsArgument,
    QueueOption,
    TaskOption,
    flow_fields,
    print_flows,
    suggest_task,
)
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError
from raftq.jobs.calls.flows.advice import FlowAdvice, advise_on_flows
from raftq.jobs.calls.job_actions import ACTS_ON, Action, RetryOrCancel
from raftq.jobs.calls.job_summary import WAITING
from raftq.jobs.calls.message_names import find_job
from raftq.jobs.calls.scan import JobSelection

_DONE: Final = {"retry": "retried", "cancel": "cancelled"}


def retry(
    ids: IdsArgument = None,
    queue: QueueOption = None,
    task: TaskOption = None,
    dry_run: DryRunOption = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Make dead jobs ready again, with all their attempts: those with these ids, or all of a queue or task.

    ```
    raftq job retry default:0:17:9f3c2a71d0b84e65a1c7f02e6b5d4398
    raftq job retry --queue default --task shop.charge --dry-run
    ```
    """
    selection = _selection(ids, queue, task, None, "retry")
    _change_jobs(servers, "retry", selection or ids or [], queue, dry_run=dry_run, as_json=as_json)


def cancel(
    ids: IdsArgument = None,
    queue: QueueOption = None,
    task: TaskOption = None,
    state: Annotated[str | None, typer.Option("--state", help="Only this state.", **choice(WAITING))] = None,
    dry_run: DryRunOption = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Cancel waiting jobs: those with these ids, or all of a task. `raftq job abort` stops a running one.

    ```
    raftq job cancel default:0:17:9f3c2a71d0b84e65a1c7f02e6b5d4398
    raftq job cancel --queue default --task shop.charge --state retrying
    ```
    """
    selection = _selection(ids, queue, task, state, "cancel")
    if selection is not None and task is None and state is None:
        # An empty list of ids from a script must not empty the queue.
        raise typer.BadParameter("give --task or --state too; `raftq queue purge` discards all jobs")
    _change_jobs(servers, "cancel", selection or ids or [], queue, dry_run=dry_run, as_json=as_json)


def _selection(
    ids: list[str] | None, queue: str | None, task: str | None, state: str | None, action: Action
) -> JobSelection | None:
    """Return the filter that --queue, --task and --state describe, or None if the jobs are named by their ids.

    Raises: typer.BadParameter.
    """
    if ids and task is None and state is None:
        return None
    if ids or queue is None:
        raise typer.BadParameter("give either the ids of jobs, or --queue and --task")
    return JobSelection(queue, task, (state,) if state else ACTS_ON[action])


def _change_jobs(
    servers: ServerOptions,
    action: Action,
    chosen: JobSelection | list[str],
    queue: str | None,
    *,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Retry or cancel the `chosen` jobs, and print which were changed and which were not."""
    skipped: dict[str, str] = {}
    new_ids: dict[str, str] = {}
    flows: list[FlowAdvice] = []

    async def change_named(changer: RetryOrCancel, texts: list[str]) -> None:
        """Change the jobs with these ids. All are looked up first, so that a wrong id changes nothing."""
        jobs = {}
        for text in texts:
            found = await find_job(changer.client, text, queue)
            # `seen` is None if the job's message is gone.
            if found.seen is not None and changer.applies_to(found.seen):
                jobs[found.id] = found.seen
            else:
                skipped[found.id] = found.state
        for old, new in (await changer.change(list(jobs.values()))).items():
            new_ids[str(old)] = str(new)

    async def change(client: AsyncClient) -> RetryOrCancel:
        changer = RetryOrCancel(client, action, dry_run)
        try:
            if isinstance(chosen, JobSelection):
                await changer.change_all(chosen)
            else:
                await change_named(changer, chosen)
        except RaftqError:
            if changer.changed:
                print_warning(f"{_summary(changer)} before this error", as_json=as_json)
            raise
        flows.extend(await advise_on_flows(client, changer.flows))
        return changer

    changer = with_client(servers, change)
    if isinstance(chosen, JobSelection):
        suggest_task(chosen.task, changer.seen_tasks, as_json=as_json)
    if as_json:
        counts: dict[str, object] = {
            _DONE[action]: changer.changed,
            "missed": changer.missed,
            "kept": changer.kept.total(),  # Dead jobs that no worker would get, or begun flows.
            "kept_by_reason": changer.kept,
            "by_task": changer.by_task,
            **flow_fields(flows),
        }
        print_json({**counts, "skipped": skipped, "new_ids": new_ids, "dry_run": dry_run})
    else:
        _print_result(changer, skipped, new_ids)
        print_flows(flows, servers)
    dead_jobs = changer.changed + changer.kept.total()
    if action == "retry" and (command := _run_command(servers, chosen, skipped, dead_jobs)):
        advice = f"only dead jobs are retried; to run waiting ones now, use `{command}`"
        if not as_json:
            print_text(advice)
        elif skipped:
            print_warning(advice, as_json=True)


def _run_command(
    servers: ServerOptions, chosen: JobSelection | list[str], skipped: dict[str, str], dead_jobs: int
) -> str | None:
    """Return a `raftq job run` to suggest, or None if there is no reason to.

    A user who retries jobs that are not dead probably wants to run waiting ones now.
    """
    if not isinstance(chosen, JobSelection):
        ids = [job_id for job_id, state in skipped.items() if state in {"retrying", "scheduled"}]
        return suggested(servers, "job run", *ids) if ids else None
    if dead_jobs:
        return None
    options = ["--queue", chosen.queue, *(["--task", chosen.task] if chosen.task else [])]
    return suggested(servers, "job run", options=options)


def _print_result(changer: RetryOrCancel, skipped: dict[str, str], new_ids: dict[str, str]) -> None:
    action = changer.action
    print_text(_summary(changer))
    for line in changer.describe_kept():
        print_text(line)
    if changer.missed:
        print_text(f"left {counted(changer.missed, 'job')} that a worker or someone else had taken")
    for job_id, state in skipped.items():
        why = "its queue no longer has it" if state in ACTS_ON[action] else f"its state is {state}"
        print_text(f"left {job_id}: {why}")
    for old, new in new_ids.items():
        print_text(f"{old} has left the dead-letter queue, and is now {new}")
    if action == "cancel" and "running" in skipped.values():
        print_text("`raftq job abort` stops a running job")
    if action == "cancel" and changer.kept:
        print_text("`raftq job abort` stops a flow together with its jobs")
    if action == "cancel" and "dead" in skipped.values():
        print_text("a dead job does not run again; `raftq dead purge` discards all those of a queue")


def _summary(changer: RetryOrCancel) -> str:
    verb = f"would {changer.action}" if changer.dry_run else _DONE[changer.action]
    tasks = f" of {', '.join(sorted(changer.by_task))}" if changer.by_task else ""
    return f"{verb} {counted(changer.changed, 'job')}{tasks}"
