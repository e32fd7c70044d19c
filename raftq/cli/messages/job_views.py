"""`raftq job show` and `raftq job list`."""

import json
from dataclasses import asdict
from typing import Annotated, Any, Final

import typer

from raftq.calls.finding import Story
from raftq.calls.resolving import find_job
from raftq.calls.scan import JobScan, Listing, Selection
from raftq.calls.seen import STATES, SeenJob, arguments_text, value_text
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.options import (
    DEFAULT_SERVERS,
    JsonOption,
    QueueArgument,
    ServerOptions,
    choice,
)
from raftq.cli.framework.output import iso, plain, print_json, print_text, print_warning
from raftq.cli.framework.tables import print_table
from raftq.cli.messages.job_options import (
    QueueOption,
    TaskOption,
    suggest_task,
)
from raftq.client.client import AsyncClient
from raftq.errors import AccessDenied

_SAME_TIME_SECONDS: Final = 5
"""The sender's time is shown if it is earlier than the cluster's by more, as after a restore."""
_CELL_LENGTH: Final = 100
_ALIASES: Final = {"delayed": "scheduled", "in_flight": "running"}
"""The names that `raftq queue status` has for these states."""


def show(
    job_id: Annotated[
        str,
        typer.Argument(
            metavar="ID",
            help="The id of a job or of a Django task's result. With --queue, any name of a message.",
        ),
    ],
    queue: QueueOption = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Show a job's task, arguments, state and attempts, and its result or traceback if one is stored.

    ```
    raftq job show default:0:17:9f3c2a71d0b84e65a1c7f02e6b5d4398
    raftq job show 0/17 --queue default --json
    ```
    """
    story = with_client(servers, lambda client: find_job(client, job_id, queue))
    if as_json:
        print_json(_story_map(story))
    else:
        _print_story(story)
    if story.problem:
        print_warning(story.problem, as_json=as_json)


def list_jobs(
    name: QueueArgument,
    task: TaskOption = None,
    state: Annotated[
        str | None, typer.Option("--state", help="Only this state.", **choice((*STATES, *_ALIASES)))
    ] = None,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=0, help="Maximum number to show; 0 shows all.")
    ] = 1_000,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """List a queue's unfinished and dead jobs, the failing ones first. Nothing is consumed.

    ```
    raftq job list default --state retrying
    raftq job list default --task shop.charge --state dead --json
    ```
    """
    selection = Selection(name, task, (_ALIASES.get(state, state),) if state else STATES)
    listing = Listing()

    async def read(client: AsyncClient) -> list[str]:
        scan = JobScan(client)
        await scan.fill(listing, await scan.legs(name, selection.states), selection, limit or None)
        if listing.unreadable and not listing.examined:
            raise AccessDenied(
                "no message can be decrypted or decoded; give the queue's key with encryption_keys"
            )
        return scan.denied

    denied = with_client(servers, read)
    if as_json:
        for job in listing.jobs:
            print_json(_job_map(job))
    elif listing.jobs:
        _print_jobs(listing.jobs)
    else:
        print_text(f"{name} has no {'such' if task or state else 'unfinished or dead'} jobs")
    omissions = [f"the dead jobs in {each} need the receive permission" for each in denied]
    if listing.unreadable:
        omissions.append(f"{listing.unreadable} of the messages cannot be decrypted or decoded")
    if listing.next is not None:
        omissions.append(f"these are the first {limit}; --limit 0 lists all")
    for text in omissions:
        print_warning(text, as_json=as_json)
    suggest_task(task, listing.seen_tasks, as_json=as_json)


def _print_jobs(jobs: list[SeenJob]) -> None:
    """Not a table, which would fold the ids on a terminal so that they cannot be copied."""
    for job in jobs:
        parts = [
            str(job.id),
            f"{job.state:9}",
            f"{job.call.task}({_short(arguments_text(job.call))})",
        ]
        if job.due:
            parts.append(f"due {iso(job.due)}")
        if job.state in {"dead", "retrying"}:
            parts.append(_short(": ".join(filter(None, (job.cause, job.detail.error)))))
        print_text("  ".join(parts))


def _short(text: str) -> str:
    return text if len(text) <= _CELL_LENGTH else f"{text[:_CELL_LENGTH]}..."


def _print_story(story: Story) -> None:
    job, record = story.seen, story.record
    fields: dict[str, object] = {
        "id": story.id,
        "task": story.task,
        "arguments": story.call and f"({arguments_text(story.call)})",
        "state": f"{story.state} ({job.cause})" if job and job.cause else story.state,
        "queue": story.queue,
    }
    if job is not None:
        fields["dead-letter queue"] = job.dead_letter_queue
        sent_at = job.held.message.timestamp
        if 0 < sent_at < job.enqueued_at - _SAME_TIME_SECONDS:
            fields["sent"] = iso(sent_at)
        fields["enqueued"] = iso(job.enqueued_at)
        fields["due"] = job.due and iso(job.due)
        fields["failures"] = job.detail.failures
    fields["last error"] = story.error
    if record is not None and record.has_result:
        fields["result"] = value_text(record.result)
    for name, value in fields.items():
        if value:
            print_text(f"{name}: {value}")
    if job is not None and job.detail.attempts:
        print_text("")
        rows = [
            (number, iso(each.handed_out_at), outcome, each.error)
            for number, outcome, each in job.numbered_attempts()
        ]
        print_table(("attempt", "started", "outcome", "error"), rows)
    elif job is not None and story.state in {"succeeded", "dead"}:
        queue, partition, offset = job.place
        print_text(f"attempts: see `raftq queue history {queue} {partition}/{offset}`")
    if record is not None and record.trace:
        print_text("")
        for line in record.trace.rstrip().split("\n"):
            print_text(f"  {line}")


def _job_map(job: SeenJob) -> dict[str, Any]:
    return {
        "id": str(job.id),
        "call_id": job.call_id,
        **job.place._asdict(),
        "task": job.call.task,
        "args": _strict(job.call.args),
        "kwargs": _strict(job.call.kwargs),
        "state": job.state,
        "message_state": job.detail.state,
        "reason": job.detail.reason,
        "cause": job.cause,
        "error": job.detail.error,
        "failures": job.detail.failures,
        "delivery_count": job.detail.delivery_count,
        "sent_at": job.held.message.timestamp,
        "enqueued_at": job.enqueued_at,
        "due": job.due,
        "dead_letter_queue": job.dead_letter_queue,
    }


def _story_map(story: Story) -> dict[str, Any]:
    job, call, record = story.seen, story.call, story.record
    shown = _job_map(job) if job else {}
    shown |= {
        "id": story.id,
        "queue": story.queue,
        "task": story.task,
        "args": call and _strict(call.args),
        "kwargs": call and _strict(call.kwargs),
        "state": story.state,
        "error": story.error,
        "attempts": [asdict(each) for each in job.detail.attempts] if job else [],
        "traceback": record.trace if record else "",
    }
    if record is not None and record.has_result:
        shown["result"] = _strict(record.result)
    return shown


def _strict(value: object) -> Any:
    """NaN and the infinities become text, because they are not JSON."""
    try:
        return plain(json.loads(json.dumps(value), parse_constant=str))
    except (ValueError, RecursionError):
        return value_text(value)
