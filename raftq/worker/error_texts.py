"""The texts that mark some kinds of failure in a job's error. They are stored, so none may change."""

from typing import Final

from raftq.base.limits import MAX_REASON_BYTES
from raftq.base.reserved_names import NO_HANDLER_ERROR_PREFIX

UNKNOWN_TASK: Final = NO_HANDLER_ERROR_PREFIX
"""Begins the error of a job that waits for a worker that knows its task. Waiting uses up no attempt."""
HANDLER_DIED: Final = "the handler's process "
"""Begins the error of an attempt whose process ended while its worker lived on."""
WORKER_DIED: Final = "its worker died during its last attempt"
"""The error with which the next worker rejects a job, without running it, when crashes have used up its attempts."""
_GIVEN_UP: Final = ": given up, and its on_failure is enqueued"
"""Ends the error of a job that only waits for its expiry. A run now would follow its own `on_failure`."""


def as_given_up(error: str) -> str:
    """Mark a job's last error. It is cut first, because a nack would cut off the mark."""
    kept = error.encode(errors="backslashreplace")[: MAX_REASON_BYTES - len(_GIVEN_UP)]
    return kept.decode(errors="ignore") + _GIVEN_UP


def without_given_up(error: str) -> str:
    """Return an error as its task has raised it, because programs compare that text."""
    return error.removesuffix(_GIVEN_UP)


def is_given_up(state: str, error: str) -> bool:
    """Whether a message with this state and last error only waits for its expiry."""
    return state == "delayed" and error.endswith(_GIVEN_UP)
