"""Keeps a receiver's copy of its subscription's policy: the options that it has of its own.

The cluster applies them. A consumer needs them to extend its messages and to limit its prefetch, and a worker to tell
a last attempt. They are in the queue's groups and not in the metadata, so they take a request of their own.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final, cast

from raftq.base.queue_options import NO_POLICY, SubscriptionPolicy
from raftq.base.subscription_policy import resolved
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.routing import QUEUE_CACHE_US, Router

_REQUEST_SECONDS: Final = 1.0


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
