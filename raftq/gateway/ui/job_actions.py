"""The actions behind the Retry, Cancel and Abort buttons of the dashboard's Jobs pages.

Each returns the URL of the page to show next, with the outcome in its parameters.
"""

from raftq.base.text.plurals import counted
from raftq.errors import InvalidArgument, RaftqError
from raftq.gateway.ui.forms import integer, require_count
from raftq.gateway.ui.job_lookup import find_requested_job, selection_of
from raftq.gateway.ui.job_run import run_outcome
from raftq.gateway.ui.rendering import jobs_url
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.jobs.calls.aborting import abort_job
from raftq.jobs.calls.job_actions import ACTS_ON, Action, RetryOrCancel
from raftq.jobs.calls.scan import JobSelection


async def change_one(action: Action, visit: Visit, params: Params) -> str:
    details = await find_requested_job(visit, params)
    operation = RetryOrCancel(visit.client, action)
    new_ids = await operation.change([details.seen] if details.seen else [])
    _report_kept(operation)
    job_id = next(iter(new_ids.values()), details.id)
    return jobs_url("job", id=job_id, action=action, changed=operation.changed)


async def abort_one(visit: Visit, params: Params) -> str:
    """Abort a job. The next page tells what has come of it, from the job's state at that time."""
    details = await find_requested_job(visit, params)
    visit.require("send", details.queue)
    if details.seen is not None:
        await abort_job(visit.client, details.seen)
    return jobs_url("job", id=details.id, action="abort")


def _selected(action: Action, visit: Visit, params: Params) -> JobSelection:
    """The jobs of the task that a form names. Raises: AccessDenied, InvalidArgument."""
    selection = selection_of(params, ACTS_ON[action])
    if selection.task is None:
        raise InvalidArgument("give the task of the jobs")
    visit.require("manage" if action == "retry" else "send", selection.queue)
    return selection


async def count_all(action: Action, visit: Visit, params: Params) -> int:
    """The number of jobs that `change_all` would change."""
    planned = RetryOrCancel(visit.client, action, dry_run=True)
    await planned.change_all(_selected(action, visit, params))
    return planned.changed


async def change_all(action: Action, visit: Visit, params: Params) -> str:
    """Retry or cancel all selected jobs of a task. There is no time limit, which would leave some jobs out."""
    selection = _selected(action, visit, params)
    if action == "cancel":
        require_count(params, await count_all(action, visit, params))
    operation = RetryOrCancel(visit.client, action)
    try:
        await operation.change_all(selection)
    except RaftqError as error:
        if not operation.changed:
            raise
        raise RaftqError(f"stopped after {operation.changed} of the jobs: {error}") from error
    _report_kept(operation)
    missed, flows = operation.missed or None, len(operation.flows) or None
    return jobs_url(action=action, changed=operation.changed, missed=missed, flows=flows)


def _report_kept(operation: RetryOrCancel) -> None:
    """Fail with `InvalidArgument`, which the page shows, if some jobs had to stay as they are."""
    if operation.kept:
        verb = "retried" if operation.action == "retry" else "cancelled"
        done = f"{verb} {counted(operation.changed, 'job')}"
        raise InvalidArgument("; ".join([done, *operation.describe_kept()]))


def outcome_of(params: Params) -> Context:
    """Return the template's data on what the button that has led to this page has done."""
    return {
        "outcome": {
            "is_retry": params.get("action") == "retry",
            "is_abort": params.get("action") == "abort",
            "changed": integer(params, "changed"),
            "missed": integer(params, "missed"),
            "flows": integer(params, "flows"),
            "run": run_outcome(params),
        }
    }
