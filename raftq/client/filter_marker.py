"""Tells which of the finished messages that a `Browser` finds were filtered out."""

from typing import Final

from raftq.client.administration.filter_changes import changed_filter
from raftq.client.browse import FINISHED, Peeked
from raftq.client.client import AsyncClient
from raftq.endings import FILTERED
from raftq.errors import RaftqError
from raftq.filters import Filter, Matcher, encode_filter

_REQUEST_SECONDS: Final = 2.0


class FilterMarker:
    """Matches headers, because a leader reports a filtered message as finished, like a handled one."""

    def __init__(
        self, client: AsyncClient, queue: str, subscription: str, wanted: Filter | None
    ) -> None:
        self._router = client._router  # noqa: SLF001
        self._queue = queue
        self._subscription = subscription
        self._text = encode_filter(wanted)
        self._matcher = Matcher([self._text])
        self._first_offsets: dict[int, int | None] = {}

    async def marked(self, peeked: Peeked) -> Peeked:
        """A message from before a change of the filter stays finished, because it may have been handled."""
        message = peeked.message
        if peeked.state != FINISHED or self._matcher.match(message.headers):
            return peeked
        if message.partition not in self._first_offsets:
            self._first_offsets[message.partition] = await self._first_offset(message.partition)
        first = self._first_offsets[message.partition]
        if first is None or message.offset < first:
            return peeked
        return peeked._replace(state=FILTERED)

    async def _first_offset(self, partition: int) -> int | None:
        """Return the offset from which the filter applies, or None if that is unknown."""
        seconds = self._router.allow(_REQUEST_SECONDS)
        try:
            found = await changed_filter(
                self._router, self._queue, self._subscription, partition, seconds
            )
        except RaftqError as error:
            if not error.retriable:
                raise
            return None
        if found is None:
            return 0
        return found["since"] if found["filter"] == self._text else None
