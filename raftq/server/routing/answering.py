"""The data path's callback that turns the result of a proposal into a response."""

from collections.abc import Callable

from raftq.errors import RaftqError
from raftq.host import Done, LogPosition
from raftq.server.routing.request import Request


def answer_with(request: Request, answer: Callable[[object, LogPosition], None]) -> Done:
    """A callback for `Group.propose` that passes the state machine's reply to `answer`.

    An error reply fails the request, and so does a RaftqError that `answer` raises.
    """

    def done(reply: object, position: LogPosition | None) -> None:
        if isinstance(reply, RaftqError):
            request.fail(reply)
            return
        assert position is not None, "an applied entry has a log position"
        try:
            answer(reply, position)
        except RaftqError as error:
            request.fail(error)

    return done
