"""Turns access control on: creates the first user and the system queues, and resets the admin password.

The system queues store the audit trail and the usage records. Before the first user is created, every node
stores a marker, so that none goes on taking the cluster for one without users (`policy.py`).
"""

import asyncio
from contextlib import suppress
from typing import Final, Literal

from raftq.base.ids import METADATA_GROUP, NodeIncarnation
from raftq.base.limits import MIB
from raftq.base.observability.logs import logger
from raftq.base.observability.repeats import LogRateLimiter
from raftq.base.security.permissions import ADMIN_USER, SYSTEM_QUEUES
from raftq.base.wire import operations as ops
from raftq.broker.metadata.commands import CreateSystemQueue, CreateUser
from raftq.broker.queue.config import QueueConfig
from raftq.broker.server.access.policy import AccessPolicy
from raftq.broker.server.access.trail import AuditTrail
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.confirmation import MetadataConfirmation
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, RaftqError, StorageFull

_log = logger("raftq.server")

_RETRY_SECONDS: Final = 0.1
_SYSTEM_QUEUE: Final = {"retain": "log", "retain_seconds": 90 * 86_400, "retain_bytes": 256 * MIB, "protected": True}


class SecuritySetup:
    """Creates the administrator and the system queues."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        calls: NodeCalls,
        policy: AccessPolicy,
        confirmation: MetadataConfirmation,
        trail: AuditTrail,
    ) -> None:
        self._context = context
        self._router = router
        self._calls = calls
        self._policy = policy
        self._confirmation = confirmation
        self._trail = trail
        # `admin_verifier` is the SCRAM verifier of the configured admin password.
        self.pending = "the node is starting" if context.config.admin_verifier else None
        """Why the configured admin password has not been applied yet."""
        if policy.has_lost_users and self.pending is None:
            self.pending = "a recovery has lost all users; restart it with --admin-password-file"

    @serves(ops.PREPARE_ACCESS_CONTROL)
    async def _prepare_access_control(self, _call: ServerCall, _fields: ops.Empty) -> ops.Prepared:
        return self._prepare()

    def _prepare(self) -> ops.Prepared:
        try:
            self._policy.store_marker()
        except OSError as error:
            raise StorageFull(f"node {self._context.config.name} cannot write: {error}") from error
        # The incarnation is the random id of this node's data directory.
        return {"incarnation": self._context.host.identity.incarnation}

    async def create_admin(self, name: str, verifier: str, mode: Literal["first", "reset"]) -> None:
        """Create the administrator or reset its password.

        Raises: Busy unless the cluster is secured, or all its nodes are up.
        """
        prepared = []
        given_up: list[NodeIncarnation] = []
        if not self._policy.is_secured:
            machine, own = self._router.metadata(), self._context.config.name
            peers = [node.name for node in machine.nodes() if node.is_member and node.name != own]
            if self._policy.has_lost_users:
                # The recovery has shut out the other nodes, and only an administrator can replace them.
                given_up = [node.incarnation for node in machine.nodes() if node.name in peers]
                peers = []
            if down := [peer for peer in peers if peer not in self._context.host.links.up()]:
                raise Busy(f"securing a cluster needs every node; start {', '.join(down)}")
            prepared = [self._prepare()]
            for peer in peers:
                prepared.append(await self._calls.peer(peer, ops.PREPARE_ACCESS_CONTROL()))
        incarnations = (*(each["incarnation"] for each in prepared), *given_up)
        await self._calls.propose(CreateUser(name, verifier, mode, incarnations))
        self._trail.record("reset_admin_password" if mode == "reset" else "secure_cluster", user=name)
        await self._confirmation.confirmed()  # A linearizable read of the metadata.
        await self._create_system_queues()

    async def apply_admin_password(self, verifier: str) -> None:
        """Create `admin` if the cluster is open, or reset it after --reset-admin-password."""
        reset, repeats = self._context.config.reset_admin_password, LogRateLimiter()
        while reset or not self._policy.is_secured:
            try:
                await self.create_admin(ADMIN_USER, verifier, "reset" if reset else "first")
                break
            except RaftqError as error:
                self.pending = str(error) if error.retriable else "another node is creating it"
                if repeats.due(("admin", ""), now=self._context.now()):  # From the second minute.
                    _log.warning("cannot set the admin password yet", reason=self.pending)
            await asyncio.sleep(_RETRY_SECONDS)
        self.pending = None
        if reset:
            _log.warning("admin password was reset; remove --reset-admin-password")

    def missing_queues(self) -> list[str]:
        """The system queues that a secured cluster still lacks."""
        machine = self._context.metadata.machine
        if machine is None or not machine.is_secured:
            return []
        return [name for name in SYSTEM_QUEUES if machine.queue_by_name(name) is None]

    def tick(self) -> None:
        if self._router.leading(METADATA_GROUP) and self.missing_queues():
            self._calls.spawn(self._create_system_queues())

    async def _create_system_queues(self) -> None:
        config = QueueConfig.from_user(_SYSTEM_QUEUE).to_map()
        with suppress(RaftqError):  # The leader retries on every tick.
            for name in self.missing_queues():
                await self._calls.propose(CreateSystemQueue(name, config, even=True))
