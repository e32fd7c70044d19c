"""Builds the result that `get_result` returns for a Django task that is still a row in the transactional outbox."""

from typing import Any

from raftq.contrib.django.api import base
from raftq.contrib.django.encryption import opened
from raftq.contrib.django.messages import to_seconds
from raftq.contrib.django.options import BackendOptions
from raftq.contrib.django.records import TaskRecord
from raftq.jobs.calls.format import decode


def record_of_row(row: Any, options: BackendOptions) -> TaskRecord:
    """Return the row as a READY result. The task is not imported, because a relaying worker may not have it."""
    call = decode(opened(options, bytes(row.body)))
    return TaskRecord(
        id=row.task_id,
        task=call.task,
        queue_name=row.queue_name,
        priority=call.priority,
        run_after=call.run_after,
        args=call.args,
        kwargs=call.kwargs,
        status=str(base.TaskResultStatus.READY),
        enqueued_at=to_seconds(row.created_at),
    )
