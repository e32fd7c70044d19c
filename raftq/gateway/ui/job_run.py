"""The actions behind the dashboard's "Run now" buttons, which make scheduled or retrying jobs ready at once."""

from raftq.errors import InvalidArgument, RaftqError
from raftq.gateway.ui.forms import integer
from raftq.gateway.ui.job_lookup import find_requested_job, selection_of
from raftq.gateway.ui.rendering import jobs_url
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.jobs.calls.run_now import REFUSALS, RunNow


async def run_one(visit: Visit, params: Params) -> str:
    details = await find_requested_job(visit, params)
    request = RunNow(visit.client)
    await request.run_named([details])
    if refusal := REFUSALS.get(request.skipped.get(details.id, "")):
        raise InvalidArgument(f"the job cannot run now: {refusal}")
    return jobs_url("job", id=details.id, **_result_params(request))


def selected(visit: Visit, params: Params) -> tuple[str, str]:
    """The queue and the task that a form names. Raises: AccessDenied, InvalidArgument."""
    selection = selection_of(params, ("retrying",))
    if selection.task is None:
        raise InvalidArgument("give the task of the jobs")
    visit.require("manage", selection.queue)
    return selection.queue, selection.task


async def run_all(visit: Visit, params: Params) -> str:
    """Run a task's retrying jobs."""
    queue, task = selected(visit, params)
    request = RunNow(visit.client)
    try:
        await request.run_retrying(queue, task)
    except RaftqError as error:
        if not request.changed:
            raise
        raise RaftqError(f"stopped after {request.changed} of the jobs: {error}") from error
    return jobs_url("", **_result_params(request))


def _result_params(request: RunNow) -> dict[str, object]:
    return {
        "made_ready": request.changed,
        "behind_key": len(request.waiting_for_key) or None,
        "paused": len(request.paused_queues) or None,
    }


def run_outcome(params: Params) -> Context | None:
    """Return what a "Run now" button has done, if one has led to this page. Only numbers come from the URL."""
    changed = integer(params, "made_ready")
    if changed is None:
        return None
    return {
        "changed": changed,
        "behind_key": integer(params, "behind_key"),
        "is_paused": bool(params.get("paused")),
    }
