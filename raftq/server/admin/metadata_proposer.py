"""Proposes commands to the metadata group and waits for them to take effect.

Only a command that changes something enters the log. A rejected or duplicate command gets its
response from the applied state, after a linearizable read.

A command that affects other groups (create, delete) gets its response once they have applied it:
the leader of group 0 waits until the queue's state in the metadata shows that.
"""

from collections.abc import Callable

from raftq.errors import Busy, RaftqError
from raftq.host import Done, Group, LogPosition
from raftq.host.delays.monitor import Timeout
from raftq.ids import METADATA_GROUP
from raftq.metadata import QueueReply
from raftq.server.context import NodeContext
from raftq.server.routing.answering import answer_with
from raftq.server.routing.metadata_changes import ChangeFilter
from raftq.server.routing.operations import Fields, OperationHandler
from raftq.server.routing.request import Reply, Request
from raftq.server.routing.router import Router

_WAIT_SECONDS = 2.0
"""How long a request waits for its change to take effect before it fails with Busy, at least."""

LEADERLESS = (
    "the change is in progress, but one of its groups has no leader yet; see `raftq cluster "
    "status`, then retry"
)

Waiter = Callable[[], bool]
"""Called on every metadata change; returns True once it has responded."""


class MetadataProposer:
    """Holds the requests that wait for a metadata change."""

    def __init__(self, context: NodeContext, router: Router, changes: ChangeFilter) -> None:
        self._context = context
        self._router = router
        self._filter = changes
        context.events.metadata_changed.listen(self.metadata_changed)
        context.events.deposed.listen(self.deposed)
        context.events.closed.listen(self.stop)
        self._waiters: list[tuple[Request, Waiter, Timeout]] = []

    def propose(self, request: Request, header: bytes, done: Done) -> None:
        group = self._router.leading(METADATA_GROUP)
        if group is None:
            self._router.forward(request, METADATA_GROUP)
        else:
            self._filter.submit(group, header, done)

    def when_current(
        self, handler: OperationHandler[Reply, Fields]
    ) -> OperationHandler[Reply, Fields]:
        """Wrap a handler to run on the leader, once its metadata has every acknowledged change."""

        def serve(request: Request[Reply], fields: Fields) -> None:
            def handle(_reply: object, _position: LogPosition) -> None:
                try:
                    handler(request, fields)
                except Exception as error:
                    if not request.is_answered:
                        request.fail(error)
                    if not isinstance(error, RaftqError):
                        raise

            group = self._router.leading(METADATA_GROUP)
            if group is None:
                self._router.forward(request, METADATA_GROUP)
            else:
                group.read(answer_with(request, handle))

        return serve

    def propose_queue(
        self,
        request: Request,
        header: bytes,
        settled: Callable[[QueueReply], bool],
        otherwise: str = LEADERLESS,
        retried: Callable[[], bool] | None = None,
    ) -> None:
        """Propose, then call `settled` on each metadata change until it has responded.

        After `_WAIT_SECONDS` the request fails with Busy and the message `otherwise`.
        If the command itself gets Busy, `retried` may take the request over and return True.
        """

        def applied(reply: object, _position: LogPosition) -> None:
            assert isinstance(reply, QueueReply)
            if not settled(reply):
                self._wait(request, lambda: settled(reply), otherwise)

        def done(reply: object, position: LogPosition | None) -> None:
            if not (isinstance(reply, Busy) and retried is not None and retried()):
                answer_with(request, applied)(reply, position)

        self.propose(request, header, done)

    def _wait(self, request: Request, waiter: Waiter, otherwise: str) -> None:
        def give_up() -> None:
            if not request.is_answered:
                request.fail(Busy(otherwise, outcome="unknown", retry_after=0.5))
                self._waiters = [each for each in self._waiters if not each[0].is_answered]

        request.on_cancel = give_up
        timer = self._context.host.delays.call_after(_WAIT_SECONDS, give_up)
        self._waiters.append((request, waiter, timer))

    def metadata_changed(self) -> None:
        """Re-check the waiting requests after group 0 has applied entries."""
        waiters, self._waiters = self._waiters, []
        for request, waiter, timer in waiters:
            if request.is_answered or waiter():
                timer.cancel()
            else:
                self._waiters.append((request, waiter, timer))

    def stop(self) -> None:
        """Drop the waiting requests without a response; their connections are closing."""
        for _, _, timer in self._waiters:
            timer.cancel()
        self._waiters.clear()

    def deposed(self, group: Group) -> None:
        if group.group == METADATA_GROUP:
            waiters, self._waiters = self._waiters, []
            for request, _, timer in waiters:
                timer.cancel()
                if not request.is_answered:
                    request.fail(group.redirect(applied=True))
