"""Ends waits for memory on behalf of clients that lack the feature `cancels`: those up to release 0.5.0.

A request waits while the node is short of memory for its response (`buffers/`). A current client cancels one
whose wait would do harm. For an older client the node does so, and the client repeats the request:

1. A receive that later commands of its session have left far behind. The sequence numbers of a session's open
   commands may be at most SESSION_REPLIES apart, so its acks would soon wait for that receive.
2. A lease (an SQS-style receive without a session) that has waited for five seconds. The client does not say
   when it gives up on one, and that lease would hide messages that nobody gets.
"""

from asyncio import AbstractEventLoop
from typing import Final

from raftq.base.limits import SESSION_REPLIES
from raftq.base.wire import errors, requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.server.routing.request import Request, Response
from raftq.errors import Busy
from raftq.log.machine import Buffer

_NUMBERED_KINDS: Final = frozenset({FrameKind.RECEIVE, FrameKind.SETTLE, FrameKind.COMMIT})
_NUMBERS_BEHIND_MAX: Final = SESSION_REPLIES * 3 // 4

_GRACE_SECONDS: Final = 0.1
"""A busy session often leaves a receive behind, but only briefly."""

_LEASE_SECONDS: Final = 5.0
"""A repeated lease starts at the end of the wait queue, so a short limit would starve these clients. It
must also outlast the wait for a moving partition, which a cancellation would end with an empty response.
"""

_NO_MESSAGES: Final = b"".join(requests.encode_delivered(requests.Delivered((), ())))


class WaitsForMemory:
    """The receives and leases in progress of one such client."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = loop
        self._receives: dict[Request, requests.CommandNumber] = {}
        """The receives that do not wait for messages, and have not been left behind yet."""

    def routed(self, request: Request) -> None:
        """Note a request that the router has seen (rule 1)."""
        if request.kind not in _NUMBERED_KINDS:
            return
        command = requests.peek_command_number(request.body)
        if command is None:
            return
        for receive, earlier in list(self._receives.items()):
            if receive.is_answered:
                del self._receives[receive]
            elif _is_left_behind(earlier, by=command):
                del self._receives[receive]
                self._loop.call_later(_GRACE_SECONDS, _displace, receive)
        decoded = request.receives
        if decoded is not None and not decoded.wait_us and not request.is_answered:
            self._receives[request] = command

    def limit_lease(self, request: Request) -> None:
        """Note a lease (rule 2)."""
        timer = self._loop.call_later(_LEASE_SECONDS, request.cancel)
        request.before_answer(lambda _: timer.cancel())


def _is_left_behind(receive: requests.CommandNumber, *, by: requests.CommandNumber) -> bool:
    is_same_session = by.group == receive.group and by.session == receive.session
    return is_same_session and by.number - receive.number >= _NUMBERS_BEHIND_MAX


def _displace(receive: Request) -> None:
    if not receive.is_answered and not receive.is_cancelled:
        receive.replace_response(_start_again_if_unserved)
        receive.cancel()


def _start_again_if_unserved(kind: int, parts: tuple[Buffer, ...]) -> Response:
    """Turn the response of an unserved receive into Moved, which makes the client use a new number.

    After Busy it would keep the number, and an empty response would tell it that the queue is empty.
    """
    if kind == FrameKind.ERROR:
        error = errors.decode_error(b"".join(parts))
        is_unserved = isinstance(error, Busy) and error.outcome == "not_applied"
    else:
        is_unserved = list(parts) == [_NO_MESSAGES]
    if is_unserved:
        return FrameKind.ERROR, (errors.encode_error(errors.Moved()),)
    return kind, parts
