"""Applies the permissions and quotas of the user who set up a queue's dead-letter queue.

A node forwards dead letters by itself, with no client's login. Without these checks, a user could send to any
queue by naming it as a dead-letter queue. `server/dead_letter_forwarder.py` calls them for each batch.
"""

from raftq.base.text.shell_commands import queue_command
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Queue, queue_lifecycle
from raftq.broker.metadata.table_rows import DeadLetterSource
from raftq.broker.server.access.access_policy import unconfirmed
from raftq.broker.server.access.audit_trail import SENT
from raftq.broker.server.access.guard import AccessServices, denied
from raftq.broker.server.dead_letter_forwarder import QuotaCharge
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import AccessDenied, Busy


class ForwardingAccess:
    """Checks and charges forwarded dead letters. A queue without a recorded user is exempt."""

    def __init__(self, services: AccessServices) -> None:
        self._services = services
        self._policy = services.policy

    async def confirm(self, source: Queue) -> None:
        """Make sure that this node would know of a revocation. Raises: Busy."""
        confirmation = self._services.confirmation  # Of the metadata, by a linearizable read.
        is_stale = self._services.context.now() >= confirmation.confirmed_until
        if source.forwarder is not None and is_stale and not await confirmation.confirmed():
            raise unconfirmed()

    def check(self, source: Queue, target: str) -> str | None:
        """The user on whose behalf `source` may forward to `target` now; None if it is exempt.

        Raises: AccessDenied, Busy, Throttled.
        """
        self._policy.refresh()
        if self._policy.is_secured and queue_lifecycle.dead_letter_target_of(source) != target:
            raise Busy("the dead-letter queue is being changed")
        if source.forwarder is None:  # `forwarder` is the user who set up forwarding.
            return None
        user = self._policy.user(source.forwarder.user)
        take_over = (
            "another user can take forwarding over with "
            f"`{queue_command('update', source.name, '--dead-letter-queue', target)}`"
        )
        if user.name is None:
            raise AccessDenied(f"the user who set up forwarding was deleted; {take_over}")
        if not user.may("send", target):
            raise AccessDenied(f"{denied(user.name, 'send', target)}, or {take_over}")
        if missing := queue_lifecycle.missing_on_source(user, source.name, source.forwarder):
            raise AccessDenied(f"{denied(user.name, missing, source.name)}, or {take_over}")
        self._services.quotas.check(user.name, target, source=source.name)
        return user.name

    def batch_limits(self, user: str | None, target: str, limits: list[int]) -> list[int]:
        """`limits` (messages, bytes), lowered to one second of quota.

        A larger batch would pass too, but other senders would wait until it is paid off.
        """
        lowered = list(limits)
        for subject in (f"user:{user}", f"queue:{target}") if user else ():
            for unit, bucket in self._services.quotas.buckets.get(subject, {}).items():
                lowered[unit] = min(lowered[unit], bucket.rate)
        return lowered

    def reserve(self, user: str, target: str, data: bytes) -> QuotaCharge:
        charge = self._services.quotas.charge_for(user, target, data)
        self._services.quotas.spend(charge)
        return charge

    def settle(self, charge: QuotaCharge, *, has_arrived: bool) -> None:
        """Record the usage of a batch that arrived, or refund one that did not."""
        self._services.quotas.settle(charge, is_refused=not has_arrived)
        if has_arrived:
            self._services.usage.add(charge.user, charge.queue, SENT, charge.messages, charge.size)

    @serves(ops.DEAD_LETTER_SOURCES)
    async def _sources(self, call: ServerCall, fields: ops.FindSources) -> ops.Sources:
        """Return the candidate source queues whose encryption keys the caller may use on this dead-letter queue."""
        freshness = await call.catch_up_on(fields["name"])
        machine, caller = call.metadata, call.request.principal
        self._policy.refresh()

        def is_allowed(source: DeadLetterSource) -> bool:
            if source.forwarder is None or caller.may("receive", source.name):
                return True
            user = self._policy.user(source.forwarder.user)
            return queue_lifecycle.missing_on_source(user, source.name, source.forwarder) is None

        target = call.queue(fields["name"])
        sources = queue_lifecycle.dead_letter_sources_of(target, machine.forwarding_to, is_allowed)
        # A source that was deleted below feature level 3 has left no record.
        allowed = [
            name
            for name in fields["candidates"].split(",")
            if name in sources or (machine.queue_by_name(name) is None and caller.may("receive", name))
        ]
        return {"sources": allowed, **freshness}
