"""Keeps a user from using another user's session, deliveries or producer. It runs on a group's leader.

Sessions and producers have their owner in the group's state. A producer that was never opened gets its
owner with its first batch. A follower may show that batch before the leader has applied it, so the leader
also remembers in memory who used the id first. What was opened before the cluster was secured, or by a
user who has been deleted, has no owner. A queue's creator may take a producer name from a user who may
only send.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, Final

from raftq.base import batch
from raftq.base.ids import GroupId, PartitionNumber, QueueId, SessionId
from raftq.base.security.permissions import NODE_USER
from raftq.base.wire import cbor, requests
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue.administration.owners import OwnerLookup
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.sessions import unknown_session
from raftq.broker.queue.state.tenants import is_forwarding
from raftq.broker.server.access.access_policy import AccessPolicy
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.router import Router
from raftq.errors import AccessDenied, Busy

_UNOPENED_MAX: Final = 50_000


class OwnershipChecks:
    """Checks each request that the router handles, and raises AccessDenied.

    A check passes where this node does not lead the group, because the leader repeats it.
    """

    def __init__(self, context: NodeContext, router: Router, policy: AccessPolicy) -> None:
        self._context = context
        self._router = router
        self._policy = policy
        self._unopened: OrderedDict[tuple[int, int], int] = OrderedDict()
        router.check_owner = self._check

    def _check(self, request: Request) -> None:
        kind, body, user = request.kind, request.body, request.user_id
        if user == NODE_USER:  # A node's own request.
            return
        if request.hops:  # Another node has forwarded it.
            request.principal = self._policy.user(user)
        if kind == FrameKind.PUBLISH:
            self.check_batch(user, batch.read_header(requests.decode_publish(body).batch))
        elif kind == FrameKind.RECEIVE:
            receive = requests.decode_receive(body)
            if not receive.notify_only:
                self._check_session(user, receive.group, receive.session)
        elif kind == FrameKind.SETTLE:
            settle = requests.decode_settle(body)
            self._check_session(user, settle.group, settle.session, [settle])
        elif kind == FrameKind.COMMIT:
            commit = requests.decode_commit(body)
            self._check_session(user, commit.group, commit.session, commit.acks)
        elif kind == FrameKind.CONTROL:
            self._check_control(user, cbor.decode(body))

    def _check_control(self, user: int, fields: dict[str, Any]) -> None:
        if fields.get("session") and fields.get("group"):
            self._check_session(user, fields["group"], fields["session"])
        if fields["do"] == "open_producer" and not self._may_take_name(user, fields):
            self._check_producer(user, fields["queue"], fields["partition"], fields["producer"])

    def _may_take_name(self, user: int, opening: dict[str, Any]) -> bool:
        metadata, number = self._context.metadata, opening["producer"]
        queue = metadata.machine.queue_by_id(opening["queue"]) if metadata.machine else None
        caller = self._policy.user(user)
        if queue is None or queue.creator != caller.name or not caller.may("manage", queue.name):
            return False
        owners = self._owners(metadata.group_of(queue.queue, opening["partition"]))
        owner = owners.producer(queue.queue, opening["partition"], number) if owners else 0
        owner = owner or self._unopened.get((queue.queue, number), 0)
        holder = self._policy.user(owner)
        # A mirror must keep its producer, whose sequence is its position. Its user may also receive.
        is_trusted = holder.may("receive", queue.name) or holder.may("manage", queue.name)
        # The producer of a dead-letter forwarder is not taken either.
        return not (is_trusted or is_forwarding(owner))

    def check_batch(self, user: int, header: batch.Header) -> None:
        key = (header.queue, header.producer)
        # A producer that was never opened has the epoch 0.
        if not header.producer or (not header.epoch and self._unopened.get(key) == user):
            return
        if self._check_producer(user, header.queue, header.partition, key[1]) and not header.epoch:
            self._unopened[key] = user
            if len(self._unopened) > _UNOPENED_MAX:
                self._unopened.popitem(last=False)

    def _check_producer(self, user: int, queue: QueueId, partition: PartitionNumber, producer: int) -> bool:
        """Refuse another user's producer. Return whether this node could check that, which only the leader can."""
        owners = self._owners(self._context.metadata.group_of(queue, partition))
        if owners is not None:
            owner = owners.producer(queue, partition, producer)
            owner = owner or self._unopened.get((queue, producer), 0)
            self._compare(user, owner, "this producer name belongs to another user; choose another")
        return owners is not None

    def _check_session(
        self,
        user: int,
        group: GroupId,
        session: SessionId,
        settled: Iterable[requests.Settle | requests.SubscriptionAcks] = (),
    ) -> None:
        owners = self._owners(group)
        if owners is None:
            return
        owner = owners.session(session) if session else 0
        if owner is None:
            raise unknown_session(session)
        self._compare(user, owner, "this session belongs to another user")
        for each in settled:
            for partition, delivery in dict.fromkeys(item[:2] for item in each.items):
                owner = owners.delivery(each.queue, partition, each.subscription, delivery)
                if owner is None:
                    raise Busy(f"delivery {delivery} has not been made, as far as this node knows")
                self._compare(user, owner, "this receipt belongs to another user")

    def _owners(self, group: GroupId | None) -> OwnerLookup | None:
        replica = None if group is None else self._router.leading(group)
        if replica is None or not isinstance(replica.machine, QueueMachine):
            return None
        return replica.machine.owners

    def _compare(self, user: int, owner: int, refusal: str) -> None:
        if owner and owner != user and not self._policy.was_deleted(owner):
            raise AccessDenied(refusal)
