"""An error of a task reaches the driver with its class and reason, although Spark keeps only its traceback."""

import traceback
from types import SimpleNamespace

import pytest

from raftq.errors import QueueNotFound, RaftqError
from raftq.spark import task_runner


@pytest.mark.parametrize(
    ("raised", "kind", "reason", "message"),
    [
        (QueueNotFound("it is elsewhere", reason="moved"), QueueNotFound, "moved", "it is elsewhere"),
        (QueueNotFound("code=1 reason=moved gone"), QueueNotFound, None, "code=1 reason=moved gone"),
        (OSError("no space"), RaftqError, None, "on an executor: no space"),
    ],
)
def test_the_marker_in_a_traceback_restores_the_error(raised, kind, reason, message):
    async def task(_item):
        raise raised

    def collect():
        try:
            task_runner._run(task, None)
        except task_runner.TaskFailed:
            raise RuntimeError(f"Job aborted: {traceback.format_exc()}") from None

    with pytest.raises(RaftqError) as caught:
        task_runner._collect(SimpleNamespace(collect=collect))
    assert (type(caught.value), caught.value.reason, str(caught.value)) == (kind, reason, message)
