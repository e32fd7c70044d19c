"""The texts with which workers report a crash or an unknown task. They are stored, so none may change."""

import re
from typing import Final

from raftq.base.failure_texts import OVERDUE, without_given_up
from raftq.base.reserved_names import NO_HANDLER_ERROR_PREFIX

UNKNOWN_TASK: Final = NO_HANDLER_ERROR_PREFIX
"""Begins the error of a job that waits for a worker that knows its task. Waiting uses up no attempt."""
HANDLER_DIED: Final = "the handler's process "
"""Begins the error of an attempt whose process ended while its worker lived on."""
WORKER_DIED: Final = "its worker died during its last attempt"
"""The error with which the next worker rejects a job, without running it, when crashes have used up its attempts."""

_OWN_ERROR: Final = re.compile(
    rf"(?:TimeoutError: |ProcessDied: )?(?:{OVERDUE}[0-9.e+-]+ s|{WORKER_DIED}"
    rf"|{HANDLER_DIED}(?:exited with status \d+|was killed by (?:SIG[A-Z0-9]+|signal \d+)))"
)


def is_worker_error(error: str) -> bool:
    """Whether this is one of raftq's texts for a crash or a timeout, which have nothing of the message."""
    return _OWN_ERROR.fullmatch(without_given_up(error)) is not None
