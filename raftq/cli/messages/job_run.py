"""`raftq job run`: make scheduled or retrying background jobs ready now, instead of at their due time."""

from itertools import islice
from typing import Final

import typer

from raftq.base.text.quantities import counted
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import print_json, print_text, print_warning
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, ServerOptions
from raftq.cli.framework.suggestions import suggested
from raftq.cli.messages.job_text import DryRunOption, IdsArgument, QueueOption, TaskOption, suggest_task
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError
from raftq.jobs.calls.message_names import find_job
from raftq.jobs.calls.run_now import REFUSALS, RunNow

_NAMED_MAX: Final = 20
"""The most jobs that the text lists for one reason. JSON has all."""


def run(
    ids: IdsArgument = None,
    queue: QueueOption = None,
    task: TaskOption = None,
    dry_run: DryRunOption = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Make jobs ready now: the retrying or scheduled ones with these ids, or the retrying ones of a queue or task.

    A job keeps its id, its failures and its position among the jobs of its key.
    Queues with timestamp order or SQS semantics refuse it.

    ```
    raftq job run default:0:17:9f3c2a71d0b84e65a1c7f02e6b5d4398
    raftq job run --queue default --task shop.charge --dry-run
    ```
    """
    if (ids and task is not None) or (not ids and queue is None):
        raise typer.BadParameter("give either the ids of jobs, or --queue with or without --task")

    async def change(client: AsyncClient) -> RunNow:
        request = RunNow(client, dry_run)
        try:
            if ids:
                await request.run_named([await find_job(client, text, queue) for text in ids])
            elif queue is not None:
                await _run_retrying(request, queue, task)
        except RaftqError:
            if request.changed:
                print_warning(f"{_summary(request)} before this error", as_json=as_json)
            raise
        return request

    request = with_client(servers, change)
    suggest_task(task, request.seen_tasks, as_json=as_json)
    if as_json:
        print_json(_result_map(request))
        return
    _print_result(request, servers)
    if not ids and not request.changed:
        print_text("none waits for a retry; to run a scheduled job, give its id")


async def _run_retrying(request: RunNow, queue: str, task: str | None) -> None:
    with ProgressBar() as bar:
        await request.run_retrying(queue, task, lambda: bar.advance(request.changed, "jobs"))


def _result_map(request: RunNow) -> dict[str, object]:
    return {
        "ready": request.changed,
        "by_task": request.by_task,
        "skipped": request.skipped,
        "waiting_for_key": request.waiting_for_key,
        "paused_queues": request.paused_queues,
        "raised_groups": [],
        "dry_run": request.dry_run,
    }


def _summary(request: RunNow) -> str:
    verb = "would make" if request.dry_run else "made"
    tasks = f" of {', '.join(sorted(request.by_task))}" if request.by_task else ""
    return f"{verb} {counted(request.changed, 'job')}{tasks} ready"


def _print_result(request: RunNow, servers: ServerOptions) -> None:
    print_text(_summary(request))
    for job_id, state in islice(request.skipped.items(), _NAMED_MAX):
        print_text(f"left {job_id}: {_why_left(job_id, state, servers)}")
    if len(request.skipped) > _NAMED_MAX:
        print_text(f"left {len(request.skipped) - _NAMED_MAX} more, which --json lists")
    for job_id in request.waiting_for_key[:_NAMED_MAX]:
        print_text(f"{job_id} still waits for an earlier job of its key")
    if len(request.waiting_for_key) > _NAMED_MAX:
        print_text(f"so do {len(request.waiting_for_key) - _NAMED_MAX} more, which --json lists")
    for queue in request.paused_queues:
        resume = suggested(servers, "queue resume", queue)
        print_text(f"the queue {queue} is paused, so no job starts before `{resume}`")


def _why_left(job_id: str, state: str, servers: ServerOptions) -> str:
    if state in REFUSALS:
        return REFUSALS[state]
    if state == "ready":
        return "it is ready already"
    if state == "dead":
        return f"its state is dead; `{suggested(servers, 'job retry', job_id)}` runs it again"
    return f"its state is {state}"
