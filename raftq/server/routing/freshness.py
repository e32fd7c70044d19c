"""Decides how long a read of this node's metadata waits for a confirmation that the copy is current.

A read waits through an election or a reconnection, so that it does not miss acknowledged changes. The time
that the node has already been without a metadata leader counts, so that reads are prompt in a long outage.
"""

from typing import Final

from raftq.ids import METADATA_GROUP, Micros
from raftq.limits import SECOND
from raftq.server.context import NodeContext
from raftq.server.routing.confirmation import MetadataConfirmation
from raftq.server.routing.eager import EagerSignal
from raftq.server.routing.router import Router

LISTING_SECONDS: Final = 1.0
LOOKUP_SECONDS: Final = 0.25
"""The wait of a lookup that has found its queue. It is short because sends and receives wait for it."""

_STARTING_MICROS: Final = 2 * SECOND
_RETRY_SECONDS: Final = 0.05


class MetadataFreshness:
    """Repeats confirmations for the reads of one node, within their time limits."""

    def __init__(
        self, context: NodeContext, router: Router, confirmation: MetadataConfirmation
    ) -> None:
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
        return self._started_at is None or self._context.now() < self._started_at + _STARTING_MICROS

    @property
    def is_behind(self) -> bool:
        """Whether the metadata leader can be reached, and has reported changes that this node lacks."""
        lacks_changes = self._router.metadata().version < self._confirmation.leader_version
        return lacks_changes and self._router.is_reachable(METADATA_GROUP)

    async def confirm(self, seconds: float) -> bool:
        """Return within about `seconds` whether the copy has all that was committed before this call."""
        context = self._context
        outcome = EagerSignal[bool](loop=context.loop)

        def attempt_ended(is_confirmed: bool) -> None:
            since = self._leaderless_since
            is_outage = since is not None and context.now() - since > seconds * SECOND
            if is_confirmed or is_outage:
                outcome.set(is_confirmed)
            elif not outcome.done():
                context.loop.call_later(_RETRY_SECONDS, self._confirmation.confirm, attempt_ended)

        self._confirmation.confirm(attempt_ended)
        timer = context.host.delays.call_after(
            seconds, lambda: outcome.set(False), lambda: self._router.needed_by(METADATA_GROUP)
        )
        try:
            return await outcome
        finally:
            timer.cancel()
