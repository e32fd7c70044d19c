"""Encodes and decodes errors on the wire: the body of an ERROR frame.

    {code: int, message: text, outcome: "not_applied" | "unknown", retry_after_us: int,
     failed: list, leader: text, reason: text}          the last four are omitted if empty

The codes are those of `raftq.errors`; an unknown one becomes a plain RaftqError. `NotLeader` and
`Moved` never reach a user: they redirect a client or a forwarding node, and mean that the request
was not applied.
"""

from collections.abc import Callable
from typing import Any, Final, cast

from raftq.base import last_release
from raftq.base.wire import cbor
from raftq.errors import ProtocolError, RaftqError, Reason, from_code

NOT_LEADER: Final = 1_001
MOVED: Final = 1_002
_MESSAGE_LENGTH_MAX: Final = 800
"""In characters. An error must fit in the small frames allowed before authentication."""

_RETRY_AFTER_US_MAX: Final = 3_600 * 1_000_000
_OUTCOMES: Final = ("not_applied", "unknown")


class NotLeader(Exception):
    """This node does not lead the group. `leader` is the leader's name, if known."""

    code: Final = NOT_LEADER

    def __init__(self, leader: str | None = None) -> None:
        # This text is part of the simulator's traces.
        super().__init__(f"not the leader; {leader or 'nobody'} is known to be")
        self.leader = leader


class Moved(Exception):
    """The partition has moved to another Raft group; refresh the metadata."""

    code: Final = MOVED
    leader: None = None


WireError = RaftqError | NotLeader | Moved
WIRE_ERRORS = (RaftqError, NotLeader, Moved)
"""The same, for `except`."""


def encode_error(error: WireError, reword: Callable[[str], str] = str) -> bytes:
    """The body of the ERROR frame for `error`, with `reword` applied to its message."""
    values: dict[str, Any] = {
        "code": error.code,
        "message": reword(str(error))[:_MESSAGE_LENGTH_MAX],
        "outcome": "not_applied",
    }
    if isinstance(error, RaftqError):
        values["outcome"] = error.outcome
        if error.retry_after > 0:
            values["retry_after_us"] = min(int(error.retry_after * 1e6), _RETRY_AFTER_US_MAX)
        if error.failed:
            values["failed"] = list(error.failed)
        if error.reason is not None:
            values["reason"] = error.reason
    elif error.leader is not None:
        values["leader"] = error.leader
    return cbor.encode(values)


def decode_error(body: memoryview | bytes) -> WireError:
    """The error that an ERROR frame carries.

    Raises: ProtocolError if the body is malformed.
    """
    values = cbor.decode(body)
    code = values.get("code")
    message = values.get("message", "")
    outcome = values.get("outcome")
    retry_after_us = values.get("retry_after_us", 0)
    failed = values.get("failed", [])
    leader = values.get("leader")
    reason = values.get("reason")
    if (
        type(code) is not int
        or type(message) is not str
        or outcome not in _OUTCOMES
        or type(retry_after_us) is not int
        or type(failed) is not list
        or not isinstance(leader, str | None)
        or not isinstance(reason, str | None)
    ):
        raise ProtocolError("an ERROR frame has fields of the wrong type")
    if code == NOT_LEADER:
        return NotLeader(leader)
    if code == MOVED:
        return Moved()
    retry_after = min(max(retry_after_us, 0), _RETRY_AFTER_US_MAX) / 1e6
    error = from_code(code, message, outcome=outcome, retry_after=retry_after)
    error.failed = tuple(failed)
    error.reason = cast("Reason | None", reason) or last_release.reason_of(code, message)
    return error
