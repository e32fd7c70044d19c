"""Words a worker's verdict on a call for the pre-deploy check (`--check`), which never calls the task.

A job that a worker would not run is a problem. One that it would run is unchecked if its meaning is in doubt.
"""

from typing import Final

from raftq.jobs.calls.format import Call
from raftq.jobs.checking.deployment import Incompatibility
from raftq.jobs.core.arguments import CallVerdict, foreseen_behind
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.values.value_free import describe_without_values

_KEEP_ARGUMENTS: Final = (
    "Keep the old task until those jobs have run, and give the changed one a new name. "
    "Or add parameters only at the end, with defaults"
)


def incompatibility_of(task: DeclaredTask, verdict: CallVerdict) -> Incompatibility | None:
    """Return why the job would wait or fail, or else what is in doubt."""
    call, wait_reason, refusal = verdict
    if wait_reason or refusal:
        reason = wait_reason or str(refusal)
        value_free = describe_without_values(refusal) if refusal and reason == str(refusal) else ""
        return Incompatibility("problem", "arguments", reason, _KEEP_ARGUMENTS, value_free)
    return _behind_decorators(task, call)


def _behind_decorators(task: DeclaredTask, call: Call) -> Incompatibility | None:
    found = foreseen_behind(task, call)
    if found is None:
        return None
    if found.is_change:
        return Incompatibility("problem", "arguments", found.reason, _KEEP_ARGUMENTS)
    reason = f"unless a decorator changes the arguments, {found.reason}"
    return Incompatibility("unchecked", "arguments", reason)
