"""Stops a consumer that declared a header filter if its subscription is recreated without that filter.

A receive names only its subscription. Between two receives, somebody can delete that and create it again
with another filter or none, and no node can tell that the consumer expects the former one.

After `update_subscription`, messages that do not match are legitimate: new ones for a consumer with the former
filter, and the backlog for one with the new filter. So on a mismatch the consumer fetches the subscription's
filter history, to tell an update from a replacement.
"""

from collections.abc import Awaitable, Callable, Iterable

from raftq.base.filters import Matcher
from raftq.base.filters.revisions import filter_hash
from raftq.base.wire import operations as ops
from raftq.client.message import BaseMessage
from raftq.errors import InvalidArgument, ProtocolError

ChangedFilter = Callable[[int, float], Awaitable[ops.PartitionFilter | None]]
"""Takes a partition and a timeout. Returns the subscription's filter there, if it has ever been changed."""


class ExpectedFilter:
    """The filter that a consumer has declared, given as canonical text, and the others that it has learnt of."""

    def __init__(self, text: str, changed_filter: ChangedFilter) -> None:
        self._declared = text
        self._changed_filter = changed_filter
        self._expect([text])

    def _expect(self, texts: list[str]) -> None:
        self._texts = texts
        self._matcher = Matcher(texts)
        self._names = self._matcher.names_read()

    async def check(self, messages: Iterable[BaseMessage], seconds: float) -> None:
        """Check that delivered messages match the declared filter, or another that the subscription has had.

        Raises: InvalidArgument, which ends the consumer; another RaftqError if the cluster does not respond.
        """
        matched: set[object] = set()
        unexpected = next((each for each in messages if not self._matches(each, matched)), None)
        if unexpected is None:
            return
        # A change reaches partition 0 first, so that may be the only one to know a new filter.
        for partition in dict.fromkeys((unexpected.partition, 0)):
            found = await self._changed_filter(partition, seconds)
            if found is not None and self._is_related(found):
                # With the former texts, a backlog costs one request, and not one for each delivery.
                former = [text for _, _, text in found["periods"]]
                texts = [self._declared, found["filter"], *former]
                if not set(texts) <= set(self._texts):
                    self._expect(texts)
                return
        target = unexpected.source.target
        raise InvalidArgument(
            f"subscription {target.subscription!r} of queue {target.queue!r} was created again "
            "without this consumer's filter; change the consumer, or see `raftq queue update-subscription`"
        )

    def _is_related(self, found: ops.PartitionFilter) -> bool:
        return any(text == found["filter"] or filter_hash(text) in found["former"] for text in self._texts)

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
