"""Stops the leaders midway through matching stored messages against a filter."""

from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import patch

from raftq.broker.server.subscriptions import stored_matches
from raftq.errors import Busy


@contextmanager
def matching_stalled(commands=1):
    """Until the block ends, only this many small commands are proposed. See the result's `has_stalled`."""
    stall = SimpleNamespace(proposed=0, has_stalled=False)
    propose_next = stored_matches.StoredMatches._propose_next

    async def limited(*arguments):
        if stall.proposed == commands:
            stall.has_stalled = True
            raise Busy("stalled")
        stall.proposed += 1
        await propose_next(*arguments)

    with (
        patch.object(stored_matches.StoredMatches, "_propose_next", limited),
        patch.multiple(stored_matches, MESSAGES_PER_COMMAND=4, _MESSAGES_PER_STEP=4),
    ):
        yield stall
