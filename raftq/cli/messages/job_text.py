"""The text that the commands about jobs share: their arguments, and the wording and JSON of their output.

That includes what a flow still needs after a command has retried, redriven or returned its jobs.
"""

import json
from collections.abc import Sequence
from difflib import get_close_matches
from typing import Annotated, Any, Final

import typer

from raftq.base.text import display
from raftq.base.text.quantities import counted
from raftq.cli.framework.output import print_text, print_warning
from raftq.cli.framework.shared_options import ServerOptions
from raftq.cli.framework.suggestions import suggested
from raftq.client.administration.queue_listings import QueueStats
from raftq.client.client import AsyncClient
from raftq.client.internal.message_walk import MessageWalker
from raftq.errors import NoQuorum
from raftq.jobs.calls.flows.advice import FlowAdvice
from raftq.jobs.calls.format import argument_names
from raftq.jobs.calls.job_messages import with_all_arguments
from raftq.jobs.calls.job_queues import NO_WORKER_FOR_FLOWS, may_have_jobs
from raftq.jobs.calls.job_summary import SeenJob, is_printable
from raftq.jobs.calls.log_names import holds_flows
from raftq.jobs.calls.value_limits import TOO_LARGE

_SIMILARITY_MIN: Final = 0.9
"""It is high, because the tasks of one module share much of their names."""

IdsArgument = Annotated[list[str] | None, typer.Argument(metavar="[ID]...", help="The jobs, as for `raftq job show`.")]
AnyQueueArgument = Annotated[
    str | None,
    typer.Argument(metavar="[QUEUE]", help="The queue's name. The default is all that you may receive from."),
]
QueueOption = Annotated[
    str | None, typer.Option("--queue", "-q", help="The queue's name, with the application's prefix.")
]
TaskOption = Annotated[str | None, typer.Option("--task", help="Only this task, by its full name, like shop.charge.")]
DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Count the jobs and change nothing.")]

_CELL_LENGTH: Final = 100

_FLOWS_SHOWN: Final = 10


async def chosen_queues(client: AsyncClient, name: str | None, warnings: list[str]) -> list[QueueStats]:
    """Return the named queue, or else all queues whose jobs the user may read. The others go to `warnings`.

    Raises: RaftqError.
    """
    queues = await client.queue_stats(name)
    user = await client.whoami()
    if name is not None:
        if not user.may("receive", name):
            messages = await MessageWalker.open(client, name)
            await messages.detail_at(0, 0)  # The node's refusal says which grant is missing.
        return queues
    readable = []
    for queue in filter(may_have_jobs, queues):
        if not user.may("receive", queue.name):
            warnings.append(f"left out {queue.name}, which needs the receive permission")
        elif queue.unavailable_partitions:
            raise NoQuorum(
                f"the jobs cannot all be listed, because queue {queue.name!r} has unavailable partitions; "
                "name another queue, or see `raftq cluster status`",
                outcome="not_applied",
            )
        else:
            readable.append(queue)
    return readable


def suggest_task(task: str | None, seen_tasks: set[str], *, as_json: bool) -> None:
    """Warn of a name that lacks its module or is misspelled, which would look like a task without jobs."""
    if task is None or task in seen_tasks:
        return
    with_module = sorted(name for name in seen_tasks if name.endswith(f".{task}"))
    if similar := with_module or get_close_matches(task, seen_tasks, cutoff=_SIMILARITY_MIN):
        names = " or ".join(map(repr, similar))
        print_warning(f"found no job of the task {task!r}; did you mean {names}?", as_json=as_json)


def shortened(text: str) -> str:
    return display.shortened(text, _CELL_LENGTH)


def no_worker_text(queue: str) -> str:
    if holds_flows(queue):
        return f"{queue}: {NO_WORKER_FOR_FLOWS}"
    return f"the queue {queue} has no worker, so none of its jobs runs"


def arguments_map(job: SeenJob) -> dict[str, Any]:
    call = with_all_arguments(job.call, job.held.message.body)
    return {"args": strict_json(call.args), "kwargs": strict_json(call.kwargs), "argument_names": argument_names(call)}


def job_map(job: SeenJob, arguments: dict[str, Any] | None = None) -> dict[str, Any]:
    """Return a job as JSON. `arguments` replaces the fields of `arguments_map`."""
    return {
        "id": str(job.id),
        "call_id": job.call_id,
        **job.place._asdict(),
        "task": job.call.task,
        **(arguments or arguments_map(job)),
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


def strict_json(value: object) -> Any:
    """Convert a value to valid JSON. NaN and the infinities become text, because JSON lacks them."""
    if not is_printable(value):
        return TOO_LARGE
    return json.loads(json.dumps(value), parse_constant=str)


def print_flows(flows: Sequence[FlowAdvice], servers: ServerOptions) -> None:
    for each in flows[:_FLOWS_SHOWN]:
        command = suggested(servers, "job retry", each.flow)
        print_text(f"{each}: `{command}`" if each.needs_retry else str(each))
    if others := len(flows[_FLOWS_SHOWN:]):
        print_text(f"{counted(others, 'more flow')} may need a retry; `raftq job list` shows dead ones")


def flow_fields(flows: Sequence[FlowAdvice]) -> dict[str, object]:
    """Return the key `flows` of the JSON output, or nothing if no job was in a flow."""
    rows = [{"id": each.flow, "needs_retry": each.needs_retry, "note": str(each)} for each in flows]
    return {"flows": rows} if rows else {}
