"""The texts and the JSON that the commands of `raftq job` share."""

import json
from typing import Any, Final

from raftq.base.text import display
from raftq.jobs.calls.decoding import TOO_LARGE
from raftq.jobs.calls.flow_queues import holds_flows
from raftq.jobs.calls.format import argument_names
from raftq.jobs.calls.job_queues import NO_WORKER_FOR_FLOWS
from raftq.jobs.calls.reading import with_all_arguments
from raftq.jobs.calls.seen import SeenJob, is_printable

_CELL_LENGTH: Final = 100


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
