"""The error of a failed attempt: the texts that mark some kinds, its encrypted form, and how failures are counted.

The marks and the form are stored, so neither may change. The error of an encrypted message is

    [CLASS ": "] "[encrypted:" base64 of the sealed text "]" [the mark of a job that is given up]

To a node that is a text like any other, so it needs no feature level.
"""

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

from raftq.base.limits import MAX_REASON_BYTES
from raftq.base.reserved_names import NO_HANDLER_ERROR_PREFIX
from raftq.base.text.display import start_of

OVERDUE: Final = "handled for more than "
"""Is in the error of an attempt that has reached its `max_handling_time`."""
_GIVEN_UP: Final = ": given up, and its on_failure is enqueued"
"""A worker of 0.9.0 ends the error of a job with this, if it has enqueued the `on_failure` ahead of the expiry."""

CLASS_NAME_MAX: Final = 60
SEALED_BYTES_MAX: Final = (MAX_REASON_BYTES - CLASS_NAME_MAX - len(f": [encrypted:]{_GIVEN_UP}")) // 4 * 3
"""A sealed text of this size fits a nack, with the longest class and the mark. One that is cut cannot be read."""

_ENCRYPTED: Final = re.compile(r"(?:(\w+): )?\[encrypted:((?:[\w-]{4})*(?:[\w-]{2}==|[\w-]{3}=)?)\]", re.ASCII)


def cut_to(text: str, size: int) -> str:
    """Return as much of a text as fits `size` bytes of UTF-8, with lone surrogates escaped."""
    return start_of(text[: size + 1].encode(errors="backslashreplace"), size)


def without_given_up(error: str) -> str:
    """Return an error as its task has raised it, because programs compare that text."""
    return error.removesuffix(_GIVEN_UP)


def was_given_up(error: str) -> bool:
    """Whether a job with this last error has had its `on_failure`."""
    return error.endswith(_GIVEN_UP)


def is_given_up(state: str, error: str) -> bool:
    """Whether a message with this state and last error only waits for its expiry."""
    return state == "delayed" and was_given_up(error)


def with_mark_of(error: str, text: str) -> str:
    """Return `text`, marked as given up if `error` is."""
    return text + _GIVEN_UP if was_given_up(error) else text


def only_marks(error: str) -> str:
    """Return no more of an error than a job's sender needs to tell why the job waits."""
    return with_mark_of(error, NO_HANDLER_ERROR_PREFIX if error.startswith(NO_HANDLER_ERROR_PREFIX) else "")


class EncryptedError(NamedTuple):
    """The parts of an encrypted error. The class is "" if the text does not come from an exception."""

    class_name: str
    sealed: bytes

    @classmethod
    def parse(cls, error: str) -> "EncryptedError | None":
        """Return the parts of a stored error, or None if it is not encrypted."""
        match = _ENCRYPTED.fullmatch(without_given_up(error))
        return match and cls(match[1] or "", urlsafe_b64decode(match[2]))

    def stored(self) -> str:
        return self._with_class(f"[encrypted:{urlsafe_b64encode(self.sealed).decode()}]")

    def shown(self) -> str:
        """Return what a reader without the key sees."""
        return self._with_class("[encrypted]")

    def _with_class(self, text: str) -> str:
        return f"{self.class_name}: {text}" if self.class_name else text


def without_ciphertext(error: str) -> str:
    """Return a stored error as a reader without the key sees it. Errors of one class then look alike."""
    encrypted = EncryptedError.parse(error)
    return error if encrypted is None else with_mark_of(error, encrypted.shown())


class EndedDelivery(Protocol):
    """An attempt, as a node or a client has it."""

    @property
    def outcome(self) -> str: ...

    @property
    def error(self) -> str: ...


def is_failure(attempt: EndedDelivery) -> bool:
    """Whether an attempt counts as a failure.

    A consumer gives an error with each failure, and none when it requeues a message that it has only prefetched.
    """
    is_returned = attempt.outcome == "nacked" and not attempt.error
    return not is_returned and attempt.outcome != "released"


def failures_before_death(delivery_count: int, attempts: Sequence[EndedDelivery]) -> int:
    """Count a dead letter's failures since its last redrive. Deliveries too old for `attempts` count too.

    A dead letter stores only its number of deliveries and the outcomes of the last ones, so this is an estimate.
    """
    failures = max(delivery_count - len(attempts), 0)
    previous = ""
    for attempt in attempts:
        if previous == "rejected":  # It was redriven, which gave it all its attempts again.
            failures = 0
        failures += is_failure(attempt)
        previous = attempt.outcome
    return failures
