"""Keeps what a receiver has fetched about its subscription: its policy, and the filters that it has had.

The policy is the options that the subscription has of its own. The cluster applies them. A consumer needs them to
extend its messages and to limit its prefetch, and a worker to tell a last attempt. They are in the queue's groups and
not in the metadata, so they take a request of their own.

A consumer that declared a header filter is stopped if its subscription is recreated without that filter.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final, cast

from raftq.base.filters import Matcher
from raftq.base.filters.revisions import filter_hash
from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy
from raftq.base.subscription_policy import resolved
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS
from raftq.client.message import BaseMessage
from raftq.client.transport.router_cache import QueueInfo
from raftq.client.transport.routing import QUEUE_CACHE_US, Router
from raftq.errors import InvalidArgument, ProtocolError

_REQUEST_SECONDS: Final = 1.0

ChangedFilter = Callable[[int, float], Awaitable[ops.PartitionFilter | None]]
"""Takes a partition and a timeout. Returns the subscription's filter there, if it has ever been changed."""


class PolicyCache:
    """One subscription's policy, as last read."""

    def __init__(self, router: Router, subscription: str) -> None:
        self._router = router
        self._subscription = subscription
        self._policy = NO_POLICY
        self._due_at = 0
        self._turn = 0
        """Selects the group to ask. It moves on when that does not respond."""
        self.changed: Callable[[], None] | None = None
        """Called when another policy has been read."""

    def applied_to(self, info: QueueInfo) -> QueueInfo:
        """Return the queue's metadata with the options that apply to the subscription."""
        if not self._policy.text:
            return info
        return info._replace(config=cast("ops.StoredConfig", resolved(info.config, self._policy)))

    def refresh_soon(self, info: QueueInfo) -> None:
        """Read the policy in the background, unless that was done recently."""
        now = self._router.outside.clock.monotonic()
        if now >= self._due_at:
            self._due_at = now + QUEUE_CACHE_US
            self._router.in_background(self.refresh(info))

    async def refresh(self, info: QueueInfo) -> None:
        """Read the policy. If that fails, the known one stays."""
        self._due_at = self._router.outside.clock.monotonic() + QUEUE_CACHE_US
        policy = await self._read(self._router.latest(info))
        if policy is None:
            self._turn += 1
        elif policy != self._policy:
            self._policy = policy
            if self.changed is not None:
                self.changed()

    async def _read(self, info: QueueInfo) -> SubscriptionPolicy | None:
        router = self._router
        groups = [group for group in dict.fromkeys(info.groups) if group not in router.dead_groups]
        if not groups:
            return None
        group = groups[self._turn % len(groups)]
        seconds = router.allow(_REQUEST_SECONDS)
        with suppress(*WIRE_ERRORS):
            connection = await router.to_leader(group, seconds)
            if not connection.names_release:
                return NO_POLICY  # The last release has none.
            await router.check_queue(connection, info, seconds)
            request = ops.SUBSCRIPTION_POLICY(group=group, queue=info.id, subscription=self._subscription)
            reply = await connection.control(request, seconds)
            if "policy" in reply:
                return SubscriptionPolicy(*reply["policy"])
        return None


class ExpectedFilter:
    """The filter that a consumer has declared, given as canonical text, and the others that it has learnt of.

    A receive names only its subscription. Between two receives, somebody can delete that and create it again
    with another filter or none, and no node can tell that the consumer expects the former one.

    After `update_subscription`, messages that do not match are legitimate: new ones for a consumer with the former
    filter, and the backlog for one with the new filter. So on a mismatch the consumer fetches the subscription's
    filter history, to tell an update from a replacement.
    """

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
