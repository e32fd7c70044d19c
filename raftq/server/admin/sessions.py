"""Operations that open and close consumer sessions and producers in one group."""

from collections.abc import Callable, Iterator

from raftq.errors import Busy
from raftq.host import LogPosition
from raftq.ids import Partition, QueueId
from raftq.queue import commands
from raftq.queue.commands.claim import encode_claim
from raftq.queue.commands.tenant import encode_open_as
from raftq.queue.machine import QueueMachine
from raftq.queue.replies import Attached, Delivery, ProducerOpened, SessionOpened
from raftq.queue.tenants import forwarding_owner
from raftq.server.admin.fan_out import Map
from raftq.server.admin.tenants import Table, tenant_of
from raftq.server.context import NodeContext
from raftq.server.routing.answering import answer_map, answer_with
from raftq.server.routing.operations import Operations, Permission
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router

HELD_RANGES_MAX = 5_000
"""Ranges of deliveries in the answer to an attach."""

_TABLES: dict[str, Table] = {
    "open_session": "sessions",
    "open_producer": "producers",
    "open_node_producer": "producers",
}


class SessionOperations:
    """Handles operations on sessions and producers."""

    def __init__(self, context: NodeContext, router: Router, operations: Operations) -> None:
        self._context = context
        self._router = router
        operations.register("open_session", self._open_session, Permission.AUTHENTICATED)
        operations.register("attach", self._attach, Permission.AUTHENTICATED)
        operations.register("close_session", self._close_session, Permission.AUTHENTICATED)
        operations.register("open_producer", self._open_producer, Permission.SEND)
        operations.register("open_node_producer", self._open_producer, Permission.NODE)

    def _propose_mapped(
        self, request: Request, wanted: Map, header: bytes, answer: Callable[[object], Map]
    ) -> None:
        group = self._router.lead_or_forward(request, wanted["group"])
        if group is None:
            return
        assert isinstance(group.machine, QueueMachine)
        claimant, table = request.user_id, _TABLES.get(wanted["do"])
        is_forwarder = wanted["do"] == "open_node_producer"
        owner = forwarding_owner(wanted.get("user", 0)) if is_forwarder else request.user_id
        if owner and table and group.machine.level >= 3:
            tenant = tenant_of(
                self._router.metadata().directory, group.machine.owners, owner, table
            )
            header, claimant = encode_open_as(tenant, header), 0

        def applied(reply: object, _place: LogPosition) -> None:
            claim = _claim(claimant, wanted, reply) if claimant else None
            if claim is None:
                request.answer_map(answer(reply))
            else:
                group.propose(
                    claim, b"", answer_map(request, lambda _: answer(reply)), reserve=True
                )

        group.propose(header, b"", answer_with(request, applied), reserve=True)

    def _open_session(self, request: Request, wanted: Map) -> None:
        def answer(reply: object) -> Map:
            assert isinstance(reply, SessionOpened)
            return {"session": reply.session, "attachment": 0}

        self._propose_mapped(request, wanted, commands.encode_open_session(), answer)

    def _attach(self, request: Request, wanted: Map) -> None:
        def answer(reply: object) -> Map:
            assert isinstance(reply, Attached)
            return {
                "attachment": reply.attachment,
                "held": [
                    {
                        "delivery": delivery.delivery,
                        "queue": delivery.queue,
                        "partition": delivery.partition,
                        "subscription": delivery.subscription,
                        "deadline": delivery.deadline,
                        "ranges": [list(each) for each in delivery.ranges],
                    }
                    for delivery in _first_ranges(reply.held)
                ],
            }

        header = commands.encode_attach(
            wanted["session"], wanted["attachment"], wanted["last_seen"]
        )
        self._propose_mapped(request, wanted, header, answer)

    def _close_session(self, request: Request, wanted: Map) -> None:
        header = commands.encode_release(wanted["session"], wanted["attachment"], goodbye=True)
        self._propose_mapped(request, wanted, header, lambda _: {})

    def _open_producer(self, request: Request, wanted: Map) -> None:
        queue, partition = QueueId(wanted["queue"]), Partition(wanted["partition"])
        group = self._context.metadata.group_of(queue, partition)
        if group is None:
            raise Busy(f"partition {partition} of queue {queue} is not known", retry_after=0.1)

        def answer(reply: object) -> Map:
            assert isinstance(reply, ProducerOpened)
            return {
                "opened": reply.opened,
                "epoch": reply.epoch,
                "last_sequence": reply.last_sequence,
                "last_offset": reply.last_offset,
                **({"evicted_time": reply.evicted_time} if reply.evicted_time >= 0 else {}),
            }

        header = commands.encode_open_producer(
            queue,
            partition,
            wanted["producer"],
            epoch=wanted["epoch"],
            opener=wanted["opener"],
            min_sequence=wanted.get("min_sequence") or 0,
        )
        self._propose_mapped(request, {**wanted, "group": group}, header, answer)


def _claim(user: int, wanted: Map, reply: object) -> bytes | None:
    """The command that makes the user the owner of what they have opened."""
    if isinstance(reply, SessionOpened | Attached):
        return encode_claim(user, reply.session)
    if isinstance(reply, ProducerOpened) and reply.opened:
        return encode_claim(user, wanted["producer"], wanted["queue"], wanted["partition"])
    return None


def _first_ranges(held: tuple[Delivery, ...]) -> Iterator[Delivery]:
    """As many deliveries as an answer takes; the others come back with their visibility timeout."""
    ranges = 0
    for delivery in held:
        ranges += len(delivery.ranges)
        if ranges > HELD_RANGES_MAX:
            return
        yield delivery
