"""Builds the components of access control for `node.py`, and drives their periodic work."""

import asyncio
from collections.abc import Callable
from typing import Final

from raftq.base.addresses import Address
from raftq.base.env.network import is_beyond_loopback, parse_ip
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.broker.server.access.guard import AccessServices
from raftq.broker.server.access.log_lease_owners import LogLeaseOwners
from raftq.broker.server.access.login import Authenticator
from raftq.broker.server.access.master_keys import MasterKeys
from raftq.broker.server.access.ownership import OwnershipChecks
from raftq.broker.server.access.policy import AccessPolicy
from raftq.broker.server.access.quotas import Quotas
from raftq.broker.server.access.securing import SecuritySetup
from raftq.broker.server.access.storage import StoredBytes
from raftq.broker.server.access.trail import AuditTrail, UsageMeter
from raftq.broker.server.access.users import UserOperations
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import OperationDispatcher
from raftq.broker.server.routing.router import Router

_log = logger("raftq.server")

_TICK_SECONDS: Final = 0.25
_MASTER_KEYS_US: Final = 5 * SECOND


class AccessControl:
    """One node's access control. In a cluster without users it runs no timer."""

    def __init__(self, context: NodeContext, router: Router, dispatcher: OperationDispatcher, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        add = dispatcher.add  # Registers a component's request handlers, and returns it.
        policy = self._policy = AccessPolicy(context)  # This node's view of users and grants.
        # A confirmation is a linearizable read, which shows that this view is current.
        confirmation, trail = dispatcher.confirmation, AuditTrail(context, calls)
        self._securing = add(SecuritySetup(context, router, calls, policy, confirmation, trail))
        # They derive the secrets of access keys.
        self.master_keys = add(MasterKeys(context, calls))
        add(UserOperations(context, calls, policy, confirmation, self._securing, self.master_keys))
        self.services = AccessServices(
            context,
            router,
            policy,
            confirmation,
            Authenticator(context, policy, self._securing, trail),
            OwnershipChecks(context, router, policy),
            add(Quotas(context, calls, add(StoredBytes(context, calls)))),
            trail,
            UsageMeter(context, calls),
        )
        # A log lease keeps log files from being compacted while a tool reads them.
        self._log_lease_owners = LogLeaseOwners(context, policy, confirmation, trail)
        self._review: Callable[[], bool] = lambda: False
        self._timer: asyncio.TimerHandle | None = None
        self._revision = self._master_keys_at = 0
        self._addresses: list[Address] = []
        self._warning: str | None = None
        policy.on_marker = self._metadata_changed  # The marker file says that users may exist.
        context.events.metadata_changed.listen(self._metadata_changed)
        context.events.closing.listen(self._stop)

    def start(self, review: Callable[[], bool], addresses: list[Address]) -> None:
        """Start the periodic work. `review` re-checks all client connections and returns whether there are any."""
        self._review, self._addresses = review, addresses
        self._update()
        if verifier := self._context.config.admin_verifier:
            self._calls.spawn(self._securing.apply_admin_password(verifier))

    def _metadata_changed(self) -> None:
        self._policy.refresh()
        self._context.loop.call_soon(self._update)  # Outside the metadata group's Ready loop.

    def _update(self) -> None:
        if self._context.stopped:
            return
        policy = self._policy
        policy.refresh()
        if self._revision != policy.revision:
            self._revision = policy.revision
            self.services.quotas.configure(policy.directory.quotas)
            self._review()
        self.services.confirmation.metadata_changed()
        self._log_lease_owners.review()
        self._warn()
        if self._timer is None and policy.needs_confirmation:
            self._timer = self._context.loop.call_later(_TICK_SECONDS, self._tick)

    def _tick(self) -> None:
        self._timer, services, now = None, self.services, self._context.now()
        self._update()
        if self._review():
            services.confirmation.renew(now)
        services.quotas.tick()
        services.trail.tick(now)
        services.usage.tick(now)
        self._securing.tick()
        if self._policy.is_secured and now >= self._master_keys_at:
            self._master_keys_at = now + _MASTER_KEYS_US
            rows = self._policy.directory.access_keys.values()
            if any(row.master not in self.master_keys for row in rows):
                self._calls.spawn(self._fetch_master_keys())

    async def _fetch_master_keys(self) -> None:
        await self.master_keys.exchange()

    def _warn(self) -> None:
        warning = None
        if self._policy.is_open:
            warning = (
                "this cluster is open and listens beyond loopback: anyone who can connect can read "
                "and delete every queue; enable TLS and set RAFTQ_ADMIN_PASSWORD"
            )
        elif self._policy.is_secured and self._context.environment.peer_network is None:
            warning = (
                "this node listens beyond loopback without TLS: anyone who reaches the peer port "
                "can bypass all permissions; see `raftq tls init --help`"
            )
        if warning and warning != self._warning and self._addresses:
            self._warning = warning
            if exposed := self.exposed_addresses():
                _log.warning(warning, addresses=exposed)

    def exposed_addresses(self) -> list[str]:
        """Return the client and peer addresses that are bound beyond loopback."""
        return [str(each) for each in self._addresses if parse_ip(each.host) and is_beyond_loopback(each.host)]

    def not_ready(self) -> list[str]:
        if self._policy.requires_login and (self._securing.pending or not self._policy.is_secured):
            return [f"the admin user is not set up yet: {self._securing.pending or self._awaited_users()}"]
        return [f"{queue} does not exist yet" for queue in self._securing.missing_queues()]

    def _awaited_users(self) -> str:
        if not self._context.config.requires_login:
            return "catching up"
        return "catching up; if the cluster has no users, restart this node with RAFTQ_ADMIN_PASSWORD or --allow-open"

    async def flush(self) -> None:
        """Write the buffered audit and usage records before a graceful stop, for a second at most."""
        trail, usage = self.services.trail, self.services.usage
        trail.flush()
        usage.flush()
        for _ in range(100):
            if trail.writer.is_idle and usage.writer.is_idle:
                return
            await asyncio.sleep(0.01)

    def _stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
