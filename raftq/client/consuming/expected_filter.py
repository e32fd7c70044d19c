"""Keeps a consumer with a filter from getting messages that do not match it.

A receive names only its subscription. Between two receives, somebody can delete that and create it again
with another filter or none, and no node can tell that the consumer expects the former one.
"""

from collections.abc import Iterable

from raftq.client.message import BaseMessage
from raftq.errors import InvalidArgument, ProtocolError
from raftq.filters import Matcher


class ExpectedFilter:
    """The filter that a consumer has declared, given as canonical text."""

    def __init__(self, text: str) -> None:
        self._matcher = Matcher([text])
        self._names = self._matcher.names_read()

    def refusal(self, messages: Iterable[BaseMessage]) -> InvalidArgument | None:
        """Return the error that ends the consumer, unless every message matches."""
        matched: set[object] = set()
        for message in messages:
            if not self._matches(message, matched):
                target = message.source.target
                return InvalidArgument(
                    f"subscription {target.subscription!r} of queue {target.queue!r} was created "
                    "again without this consumer's filter; unsubscribe it, or change the consumer"
                )
        return None

    def _matches(self, message: BaseMessage, matched: set[object]) -> bool:
        """`matched` collects the header values that have passed, which most messages repeat."""
        try:
            headers = message.headers
        except ProtocolError:
            return False
        values = tuple(map(headers.get, self._names))
        typed_values = (values, *map(type, values))  # A filter tells 1 from True.
        if typed_values not in matched:
            if not self._matcher.match(headers):
                return False
            matched.add(typed_values)
        return True
