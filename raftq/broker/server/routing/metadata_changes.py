"""Proposes commands to the metadata group, and waits for them to take effect.

Only a command that changes something enters the log. A rejected or duplicate command gets its
reply from the applied state, after a linearizable read.

A command that affects other groups (create, delete) gets its response once they have applied it:
the metadata leader waits until the queue's state in the metadata shows that.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftq.base.ids import METADATA_GROUP
from raftq.broker.metadata import MetadataMachine
from raftq.broker.metadata.draft import DraftTables
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.eager import EagerSignal
from raftq.broker.server.routing.request import Request
from raftq.errors import Busy, RaftqError
from raftq.log.host import Done, Group, LogPosition

_WAIT_SECONDS: Final = 2.0
"""How long a request waits for its change to take effect before it fails with Busy, at least."""

LEADERLESS: Final = (
    "the change is in progress, but one of its groups has no leader yet; see `raftq cluster status`, then retry"
)


class ChangeFilter:
    """Keeps commands that change nothing out of the log."""

    def __init__(self) -> None:
        self._draft: DraftTables | None = None
        """The state after the proposals in flight, if any. Replies never come from it."""
        self._deferred: list[Callable[[], None]] = []
        """Run when the newest proposal has finished."""

    def submit(self, leader: Group, header: bytes, done: Done) -> None:
        """Propose the command if it changes the metadata. Either way `done` gets its reply."""
        draft = self._draft or _draft_of(leader)
        if draft.attempt(header).is_change:
            self._append(leader, header, done, draft)
        elif self._draft is not None:
            self._deferred.append(partial(self._confirm, leader, header, done))
        else:
            self._confirm(leader, header, done)

    def _append(self, leader: Group, header: bytes, done: Done, draft: DraftTables) -> None:
        deferred: list[Callable[[], None]] = []
        self._draft, self._deferred = draft, deferred

        def finished(reply: object, position: LogPosition | None) -> None:
            if self._deferred is deferred:
                self._draft = None
            for confirm in deferred:
                confirm()
            done(reply, position)

        leader.propose(header, b"", finished, reserve=True)

    def _confirm(self, leader: Group, header: bytes, done: Done) -> None:
        """Evaluate a command that seemed to change nothing again, after a linearizable read.

        This node may be a stale leader.
        """

        def confirmed(error: object, position: LogPosition | None) -> None:
            if isinstance(error, RaftqError):
                done(error, None)
                return
            draft = _draft_of(leader)
            outcome = draft.attempt(header)
            if outcome.is_change:
                self._append(leader, header, done, draft)
            else:
                done(outcome.reply, position)

        leader.read(confirmed)


def _draft_of(leader: Group) -> DraftTables:
    assert isinstance(leader.machine, MetadataMachine)
    return leader.machine.draft()


class MetadataWaiters:
    """The requests on the metadata leader that wait for a condition of the metadata."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._waiting: dict[EagerSignal[RaftqError | None], Callable[[], object]] = {}
        context.events.metadata_changed.listen(self._check)
        context.events.deposed.listen(self._deposed)

    async def until(self, request: Request, condition: Callable[[], object], late: str) -> None:
        """Wait until `condition` is true.

        Raises: Busy with the message `late` after a timeout; Redirect if this node loses the leadership.
        """
        if condition():
            return
        ended = EagerSignal[RaftqError | None](loop=self._context.loop)
        give_up = partial(ended.set, Busy(late, outcome="unknown", retry_after=0.5))
        timer = self._context.host.delays.call_after(_WAIT_SECONDS, give_up)
        self._waiting[ended], request.on_cancel = condition, give_up
        try:
            if error := await ended:
                raise error
        finally:
            del self._waiting[ended]
            request.on_cancel = None
            timer.cancel()

    def _check(self) -> None:
        for ended, condition in list(self._waiting.items()):
            if condition():
                ended.set(None)

    def _deposed(self, group: Group) -> None:
        if group.group == METADATA_GROUP:
            for ended in list(self._waiting):
                ended.set(group.redirect(applied=True))
