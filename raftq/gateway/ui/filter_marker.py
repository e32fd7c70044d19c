"""Tells the dashboard which of a subscription's finished messages its filter had left out.

A leader reports a filtered message as finished, just like an acknowledged one. So this matches the message's
headers against the filter that the subscription had at the time.
"""

from typing import Final

from raftq import AsyncClient
from raftq.base.endings import FILTERED
from raftq.base.filters import Filter, encode_filter
from raftq.base.filters.periods import FilterHistory
from raftq.client.internal.requests import ControlRequests
from raftq.client.internal.state import adaptive_timeout
from raftq.errors import RaftqError
from raftq.gateway.ui.browse import FINISHED, PeekedMessage

_REQUEST_SECONDS: Final = 2.0


class FilterMarker:
    """Gives the state "filtered" to the results of a `MessageBrowser`. It caches each partition's filters."""

    def __init__(self, client: AsyncClient, queue: str, subscription: str, wanted: Filter | None) -> None:
        self._client = client
        self._queue = queue
        self._subscription = subscription
        self._text = encode_filter(wanted)
        self._histories: dict[int, FilterHistory | None] = {}

    async def marked(self, peeked: PeekedMessage) -> PeekedMessage:
        """Mark the message if the filter that applied at its offset is known to have left it out."""
        message = peeked.message
        if peeked.state != FINISHED or not self._text:
            return peeked
        if message.partition not in self._histories:
            self._histories[message.partition] = await self._history(message.partition)
        history = self._histories[message.partition]
        if history is not None and history.has_filtered(message.offset, message.headers):
            return peeked._replace(state=FILTERED)
        return peeked

    async def _history(self, partition: int) -> FilterHistory | None:
        """Fetch the subscription's past filters in a partition. Return None if its leader does not respond."""
        requests = ControlRequests(self._client, adaptive_timeout(self._client, _REQUEST_SECONDS))
        try:
            found = await requests.changed_filter(self._queue, self._subscription, partition)
        except RaftqError as error:
            if not error.retriable:
                raise
            return None
        if found is None:
            return FilterHistory(self._text)
        return FilterHistory(found["filter"], found["since"], found["periods"])
