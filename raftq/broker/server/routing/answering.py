"""Turns the result of a proposal into a response, for the handlers of the data path."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from raftq.broker.server.routing.request import Request
from raftq.errors import RaftqError
from raftq.log.host import Done, LogPosition
from raftq.log.machine import Buffer


class EarlyResponse(NamedTuple):
    """A predicted response, which the host sends and flushes before it has applied the command.

    It implements the host's `PreparedResponse`, for a request that has a `flush`.
    """

    request: Request
    kind: int
    parts: Sequence[Buffer]

    def send(self) -> None:
        if not (self.request.is_cancelled or self.request.is_answered):
            self.request.answer(self.kind, *self.parts)

    def flush(self) -> None:
        assert self.request.flush is not None
        self.request.flush()


def answer_with(request: Request, answer: Callable[[object, LogPosition], None]) -> Done:
    """A callback for `Group.propose` that passes the state machine's reply to `answer`.

    An error reply fails the request, and so does a RaftqError that `answer` raises.
    """

    def done(reply: object, position: LogPosition | None) -> None:
        if isinstance(reply, RaftqError):
            if not request.is_answered:  # Otherwise it had an early response.
                request.fail(reply)
            return
        assert position is not None, "an applied entry has a log position"
        try:
            answer(reply, position)
        except RaftqError as error:
            request.fail(error)

    return done
