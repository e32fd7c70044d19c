"""`raftq job show`: print all that is known about one background job or flow, as text or JSON.

A flow is a workflow of several steps, each of which sends jobs.
"""

import time
from dataclasses import asdict
from datetime import timedelta
from typing import Annotated, Any, Final

import msgspec
import typer

from raftq.base.text.shell_commands import quoted, raftq_command
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import iso, print_json, print_text, print_warning
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, ServerOptions
from raftq.cli.framework.suggestions import suggested
from raftq.cli.framework.tables import print_table
from raftq.cli.messages.job_text import QueueOption, job_map, shortened, strict_json
from raftq.client.client import AsyncClient
from raftq.jobs.calls.finding import JobDetails
from raftq.jobs.calls.flows.flow_plan import is_flow
from raftq.jobs.calls.flows.overview import FlowOverview
from raftq.jobs.calls.format import Call, argument_names
from raftq.jobs.calls.job_diagnosis import JobSituation, read_situation
from raftq.jobs.calls.job_messages import with_all_arguments
from raftq.jobs.calls.job_progress import Progress
from raftq.jobs.calls.job_queues import NO_WORKER_FOR_FLOWS
from raftq.jobs.calls.job_summary import arguments_text, labeled_arguments, value_text
from raftq.jobs.calls.message_names import find_job

_SAME_TIME_SECONDS: Final = 5
"""The sender's timestamp is shown only if it precedes the enqueue time by more than this, as after a restore."""


def show(
    job_id: Annotated[
        str,
        typer.Argument(
            metavar="ID", help="The id of a job or of a Django task's result. With --queue, any name of a message."
        ),
    ],
    queue: QueueOption = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Show a job's task, arguments, state, progress and attempts, and its result or traceback if one is stored.

    For a flow, it shows the steps and the jobs that have failed.

    ```
    raftq job show default:0:17:9f3c2a71d0b84e65a1c7f02e6b5d4398
    raftq job show 0/17 --queue default --json
    ```
    """

    async def read(client: AsyncClient) -> tuple[JobDetails, JobSituation]:
        found = await find_job(client, job_id, queue)
        return found, await read_situation(client, found)

    found, situation = with_client(servers, read)
    found = _with_all_values(found)
    if as_json:
        print_json(_details_map(found, situation))
    else:
        _print_job(found, situation, servers)
    for problem in situation.problems:
        print_warning(problem, as_json=as_json)


def _with_all_values(found: JobDetails) -> JobDetails:
    """Undo the abridging of large arguments and results."""
    call, record = found.call, found.record and found.record.with_all_values()
    if found.seen is not None:
        call = with_all_arguments(found.seen.call, found.seen.held.message.body)
    elif record is not None and record.args is not None:
        call = Call(task=record.task, args=record.args, kwargs=record.kwargs)
    return found._replace(call=call, record=record)


def _progress_map(progress: Progress) -> dict[str, Any]:
    fields = {"done": progress.done, "of": progress.of, "cursor": progress.cursor}
    return {name: strict_json(value) for name, value in fields.items()}


def _named_arguments(found: JobDetails) -> dict[str, str]:
    if found.call is None or not argument_names(found.call):
        return {}
    return {f"  {name}": shortened(value_text(value)) for name, value in labeled_arguments(found.call)}


def _next_attempt_text(due: float | None) -> str:
    if due is None:
        return "as soon as a worker takes it"
    return f"in {timedelta(seconds=max(round(due - time.time()), 0))}"


def _member_of(found: JobDetails) -> dict[str, Any] | None:
    """Return the flow that has sent the job, and its step, counted from 1."""
    flow = found.call and found.call.flow
    return {"id": flow["id"], "step": flow["step"] + 1} if flow else None


def _print_steps(flow: FlowOverview, servers: ServerOptions) -> None:
    rows: list[tuple[object, ...]] = []
    for row in flow.rows:
        calls, *endings = row.counts
        shown = ["unknown"] * len(endings) if row.state == "unknown" else endings
        rows.append((row.label, row.state, row.tasks, calls, *shown))
    print_text("")
    print_table(("step", "state", "tasks", "calls", "succeeded", "failed"), rows)
    if flow.unfinished or flow.failed:
        print_text("")
    for member in flow.unfinished:
        print_text(f"{member.state}: {quoted(member.id)}  {shortened(member.task)}")
    if not flow.failed:
        return
    for each in flow.failed:  # Not a table, which would fold the ids.
        cause = ": ".join(filter(None, (each.reason.replace("_", " "), each.error)))
        print_text(f"failed: {quoted(each.id)}  {shortened(each.task)}  {shortened(cause)}")
    print_text(f"see a job with `{suggested(servers, 'job show', flow.failed[0].id)}`")


def _print_job(found: JobDetails, situation: JobSituation, servers: ServerOptions) -> None:
    job, record = found.seen, found.record  # From its message, and from the log of results.
    fields: dict[str, object] = {
        "id": quoted(found.id),
        "task": found.task,
        "arguments": found.call and f"({arguments_text(found.call)})",
        **_named_arguments(found),
        "state": f"{found.state} ({found.cause})" if found.cause else found.state,
        "queue": found.queue + (", which has no worker" if situation.lacks_worker else ""),
    }
    if is_flow(found.queue, found.task):
        fields["arguments"] = None
        if situation.lacks_worker:
            fields["queue"] = f"{found.queue}, and {NO_WORKER_FOR_FLOWS}"
    if member_of := _member_of(found):
        fields["flow"] = f"{quoted(member_of['id'])}, step {member_of['step']}"
    if situation.is_abort_pending:
        fields["state"] = f"{found.state} (abort requested, still {found.state})"
    fields["progress"] = situation.progress_text
    if situation.progress is not None and situation.progress.cursor is not None:
        # Where the next attempt can resume.
        fields["cursor"] = value_text(situation.progress.cursor)
    if situation.flow is not None:
        fields["step not sent"] = situation.flow.problem
        fields["on failure"] = situation.flow.on_failure
    if job is not None:
        fields["dead-letter queue"] = job.dead_letter_queue
        sent_at = job.held.message.timestamp
        if 0 < sent_at < job.enqueued_at - _SAME_TIME_SECONDS:
            fields["sent"] = iso(sent_at)
        fields["enqueued"] = iso(job.enqueued_at)
        if (holder := job.holder) is not None:
            fields["started"] = iso(holder.since)
            fields["worker"] = holder.name
        fields["due"] = job.due and iso(job.due)
        if job.is_given_up:
            fields["next attempt"] = "none, because it expires first"
        elif job.state == "retrying":
            fields["next attempt"] = _next_attempt_text(job.due)
        fields["failures"] = job.detail.failures
    fields["last error"] = found.error
    fields["failed at"] = situation.location
    if record is not None and record.has_result:
        fields["result"] = value_text(record.result)
    for name, value in fields.items():
        if value:
            print_text(f"{name}: {value}")
    if situation.flow is not None and situation.flow.steps:
        _print_steps(situation.flow, servers)
    if job is not None and job.detail.attempts:
        print_text("")
        rows = [
            (number, iso(each.handed_out_at), outcome, each.error) for number, outcome, each in job.numbered_attempts()
        ]
        print_table(("attempt", "started", "outcome", "error"), rows)
    elif job is not None and found.state in {"succeeded", "dead"} and situation.flow is None:
        queue, partition, offset = job.place
        history = raftq_command("queue history", queue, f"{partition}/{offset}")
        print_text(f"attempts: see `{history}`")
    if record is not None and record.trace:
        print_text("")
        for line in record.trace.rstrip().split("\n"):
            print_text(f"  {line}")


def _flow_map(flow: FlowOverview) -> dict[str, Any]:
    return {
        "steps": msgspec.to_builtins(flow.steps),
        "failed": msgspec.to_builtins(flow.failed),
        "problem": flow.problem,
        "on_failure": flow.on_failure,
    }


def _details_map(found: JobDetails, situation: JobSituation) -> dict[str, Any]:
    job, call, record = found.seen, found.call, found.record
    shown = job_map(job) if job else {}
    holder = job.holder if job else None
    shown |= {
        "id": found.id,
        "queue": found.queue,
        "task": found.task,
        "args": call and strict_json(call.args),
        "kwargs": call and strict_json(call.kwargs),
        "state": found.state,
        "cause": found.cause,
        "error": found.error,
        "error_location": situation.location,
        "started_at": holder and holder.since,
        "worker": holder and holder.name,
        "lacks_worker": situation.lacks_worker,
        "progress": situation.progress and _progress_map(situation.progress),
        "abort_requested": situation.is_abort_pending,
        "flow": situation.flow and _flow_map(situation.flow),
        "member_of": _member_of(found),
        "attempts": [asdict(each) for each in job.detail.attempts] if job else [],
        "traceback": record.trace if record else "",
    }
    if record is not None and record.has_result:
        shown["result"] = strict_json(record.result)
    return shown
