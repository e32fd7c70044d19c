"""`raftq job abort`: stop background jobs, even those that are already running, and report how each ended."""

from typing import Annotated

import typer

from raftq.base.task_groups import together
from raftq.base.text.parsing import duration_us
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import print_result
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, JsonOption, ServerOptions
from raftq.cli.framework.suggestions import suggested
from raftq.cli.messages.job_text import QueueOption
from raftq.client.client import AsyncClient
from raftq.client.environment import SECOND_US
from raftq.jobs.calls.aborting import abort_job, check_aborts
from raftq.jobs.calls.aborts import ABORTABLE, WAIT_SECONDS
from raftq.jobs.calls.finding import JobDetails
from raftq.jobs.calls.job_diagnosis import why_still_running
from raftq.jobs.calls.message_names import find_job


def abort(
    ids: Annotated[list[str], typer.Argument(metavar="ID...", help="The jobs, as for `raftq job show`.")],
    queue: QueueOption = None,
    wait: Annotated[
        str | None,
        typer.Option(
            "--wait", metavar="DURATION", help="Wait this long for the jobs to stop, and exit with 1 if one has not."
        ),
    ] = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Stop jobs, whether they wait or run. They end as cancelled, without a retry.

    A job that has not stopped after a few seconds, or after --wait, is reported as still running, and the request
    stands.

    ```
    raftq job abort default:0:17:9f3c2a71d0b84e65a1c7f02e6b5d4398
    raftq job abort default:0:17:9f3c2a71d0b84e65a1c7f02e6b5d4398 --wait 1m --json
    ```
    """
    seconds = WAIT_SECONDS if wait is None else duration_us(wait, "--wait") / SECOND_US

    async def abort_one(client: AsyncClient, found: JobDetails) -> str:
        state = found.state
        if found.seen is not None and state in ABORTABLE:  # `seen` is None if its message is gone.
            await abort_job(client, found.seen, seconds=seconds)
            state = (await find_job(client, found.id, None)).state
        text = _text(found, state, servers)
        print_result(as_json, text, id=found.id, state=state, abort_requested=state in ABORTABLE)
        return state

    async def abort_all(client: AsyncClient) -> list[str]:
        """Abort the jobs. All are checked first, so that a wrong id or a missing grant changes nothing."""
        jobs = [await find_job(client, text, queue) for text in ids]
        distinct = {found.id: found for found in jobs}
        if len(distinct) > 1:
            await check_aborts(client, [found.seen for found in distinct.values() if found.seen])
        return await together(abort_one(client, found) for found in distinct.values())

    states = with_client(servers, abort_all)
    if wait is not None and any(state in ABORTABLE for state in states):
        raise typer.Exit(1)


def _text(found: JobDetails, state: str, servers: ServerOptions) -> str:
    job_id = found.id
    if state == "cancelled":
        return f"aborted {job_id}: it is cancelled"
    if found.state in ABORTABLE and state in {"dead", "discarded"}:
        # The abort itself may have stopped it, because a queue cannot cancel a job past its expiry.
        warning = ". A retry may run it again" if state == "dead" else ""
        return f"{job_id}: it has stopped, but it is {state} instead of cancelled{warning}"
    if state not in ABORTABLE:
        return f"left {job_id}: it has ended first, and its state is {state}"
    return (
        f"{job_id}: abort requested, still {state}. {why_still_running(found)} "
        f"Watch it with `{suggested(servers, 'job show', job_id)}`"
    )
