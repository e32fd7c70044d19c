"""The arguments that the commands of `raftq job` share."""

from difflib import get_close_matches
from typing import Annotated, Final

import typer

from raftq.cli.framework.output import print_warning
from raftq.client.administration.stats import QueueStats
from raftq.client.client import AsyncClient
from raftq.client.internal.message_walk import MessageWalker
from raftq.errors import NoQuorum
from raftq.jobs.calls.job_queues import may_have_jobs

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
