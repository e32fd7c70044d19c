"""Decides how long a read of this node's metadata waits for a confirmation that the copy is current.

A read waits through an election or a reconnection, so that it does not miss acknowledged changes. The time
that the node has already been without a metadata leader counts, so that reads are prompt in a long outage.
A client whose timeout is shorter than the wait ends it with CANCEL.
"""

from typing import Final

from raftq.base.ids import METADATA_GROUP, Micros
from raftq.base.limits import SECOND
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.confirmation import MetadataConfirmation
from raftq.broker.server.routing.eager import EagerSignal
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router

LISTING_SECONDS: Final = 0.8
"""Most elections are over by then, and a client with a timeout of 1 s still gets its list."""

LOOKUP_SECONDS: Final = 0.25
"""The wait of a lookup that has found its queue. It is short because sends and receives wait for it."""

_STARTING_US: Final = 2 * SECOND
_RETRY_SECONDS: Final = 0.05


class MetadataFreshness:
    """Repeats confirmations for the reads of one node, within their time limits."""

    def __init__(self, context: NodeContext, router: Router, confirmation: MetadataConfirmation) -> None:
        self._context = context
        self._router = router
        self._confirmation = confirmation
        self._started_at: int | None = None
        self._leaderless_since: int | None = None
        context.events.tick.listen(self._tick)

    def _tick(self, now: Micros) -> None:
        if self._started_at is None:
            self._started_at = now
        if self._router.is_reachable(METADATA_GROUP):
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = now

    @property
    def is_starting(self) -> bool:
        """Whether the node has just started, and has not confirmed the copy from its disk."""
        if self._confirmation.confirmed_until:
            return False
        return self._started_at is None or self._context.now() < self._started_at + _STARTING_US

    @property
    def is_behind(self) -> bool:
        """Whether the metadata leader can be reached, and has reported changes that this node lacks."""
        lacks_changes = self._router.metadata().version < self._confirmation.leader_version
        return lacks_changes and self._router.is_reachable(METADATA_GROUP)

    async def confirm(self, request: Request, seconds: float) -> bool:
        """Return within about `seconds` whether the copy has all that was committed before this call."""
        if self.is_starting:
            # It refuses after the wait, so a client with little time must be able to cancel before.
            seconds = LISTING_SECONDS
        context = self._context
        outcome = EagerSignal[bool](loop=context.loop)
        self._attempt(request, seconds, outcome)
        timer = context.host.delays.call_after(
            seconds, lambda: outcome.set(False), lambda: self._router.needed_by(METADATA_GROUP)
        )
        request.on_cancel = lambda: outcome.set(False)
        try:
            return await outcome
        finally:
            request.on_cancel = None
            timer.cancel()

    def _attempt(self, request: Request, seconds: float, outcome: EagerSignal[bool]) -> None:
        """Confirm until there is an outcome. A callback that named itself would keep the request in a cycle."""
        context = self._context

        def attempt_ended(is_confirmed: bool) -> None:
            since = self._leaderless_since
            is_outage = since is not None and context.now() - since > seconds * SECOND
            if is_confirmed or request.is_cancelled or (is_outage and not self.is_starting):
                outcome.set(is_confirmed)
            elif not outcome.done():
                context.loop.call_later(_RETRY_SECONDS, self._attempt, request, seconds, outcome)

        self._confirmation.confirm(attempt_ended)
