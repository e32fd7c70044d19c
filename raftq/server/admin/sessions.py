"""Operations that open and close consumer sessions and producers in one group."""

from collections.abc import Callable, Iterator

from raftq import levels
from raftq.errors import Busy
from raftq.host import LogPosition
from raftq.ids import GroupId, Offset, Partition
from raftq.queue import commands
from raftq.queue.commands.claim import encode_claim
from raftq.queue.commands.tenant import encode_open_as
from raftq.queue.machine import QueueMachine
from raftq.queue.replies import Attached, Delivery, ProducerOpened, SessionOpened
from raftq.queue.state.tenants import forwarding_owner
from raftq.server.admin.tenants import Table, tenant_of
from raftq.server.context import NodeContext
from raftq.server.routing.answering import answer_map, answer_with
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Reply, Request
from raftq.server.routing.router import Router
from raftq.wire import operations as ops

HELD_RANGES_MAX = 5_000
"""The number of delivery ranges in the response to `attach`."""


class SessionOperations:
    """Handles operations on sessions and producers."""

    def __init__(self, context: NodeContext, router: Router, operations: Operations) -> None:
        self._context = context
        self._router = router
        operations.register(ops.OPEN_SESSION, self._open_session)
        operations.register(ops.ATTACH, self._attach)
        operations.register(ops.OPEN_PRODUCER, self._open_producer)
        operations.register(ops.OPEN_NODE_PRODUCER, self._open_forwarder)

    def _propose_mapped(
        self,
        request: Request[Reply],
        number: GroupId,
        header: bytes,
        answer: Callable[[object], Reply],
        *,
        table: Table | None = None,
        owner: int = 0,
        producer: ops.OpenProducer | None = None,
    ) -> None:
        """`owner` is charged for the row that the command adds to `table`."""
        group = self._router.lead_or_forward(request, number)
        if group is None:
            return
        assert isinstance(group.machine, QueueMachine)
        claimant = request.user_id
        if owner and table and levels.TENANTS.at(group.machine.level):
            tenant = tenant_of(
                self._router.metadata().directory, group.machine.owners, owner, table
            )
            header, claimant = encode_open_as(tenant, header), 0

        def applied(reply: object, _position: LogPosition) -> None:
            claim = _claim(claimant, producer, reply) if claimant else None
            if claim is None:
                request.answer_map(answer(reply))
            else:
                group.propose(
                    claim, b"", answer_map(request, lambda _: answer(reply)), reserve=True
                )

        group.propose(header, b"", answer_with(request, applied), reserve=True)

    def _open_session(self, request: Request[ops.Session], fields: ops.GroupRequest) -> None:
        def answer(reply: object) -> ops.Session:
            assert isinstance(reply, SessionOpened)
            return {"session": reply.session, "attachment": 0}

        header, user = commands.encode_open_session(), request.user_id
        self._propose_mapped(request, fields["group"], header, answer, table="sessions", owner=user)

    def _attach(self, request: Request[ops.Attached], fields: ops.Attach) -> None:
        def answer(reply: object) -> ops.Attached:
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
                        "ranges": [
                            (Offset(start), Offset(stop), count)
                            for start, stop, count in delivery.ranges
                        ],
                    }
                    for delivery in _first_ranges(reply.held)
                ],
            }

        header = commands.encode_attach(
            fields["session"], fields["attachment"], fields["last_seen"]
        )
        self._propose_mapped(request, fields["group"], header, answer)

    def _open_forwarder(
        self, request: Request[ops.ProducerState], fields: ops.OpenForwarder
    ) -> None:
        self._open_as(forwarding_owner(fields.get("user", 0)), request, fields)

    def _open_producer(self, request: Request[ops.ProducerState], fields: ops.OpenProducer) -> None:
        self._open_as(request.user_id, request, fields)

    def _open_as(
        self, owner: int, request: Request[ops.ProducerState], fields: ops.OpenProducer
    ) -> None:
        queue, partition = fields["queue"], Partition(fields["partition"])
        group = self._context.metadata.group_of(queue, partition)
        if group is None:
            raise Busy(f"partition {partition} of queue {queue} is not known", retry_after=0.1)
        if self._router.lead_partition(request, group, queue, partition) is None:
            return

        def answer(reply: object) -> ops.ProducerState:
            assert isinstance(reply, ProducerOpened)
            state: ops.ProducerState = {
                "opened": reply.opened,
                "epoch": reply.epoch,
                "last_sequence": reply.last_sequence,
                "last_offset": reply.last_offset,
            }
            return (
                state | {"evicted_time": reply.evicted_time} if reply.evicted_time >= 0 else state
            )

        header = commands.encode_open_producer(
            queue,
            partition,
            fields["producer"],
            epoch=fields["epoch"],
            opener=fields["opener"],
            min_sequence=fields.get("min_sequence") or 0,
        )
        self._propose_mapped(
            request, group, header, answer, table="producers", owner=owner, producer=fields
        )


def _claim(user: int, fields: ops.OpenProducer | None, reply: object) -> bytes | None:
    """The command that makes the user the owner of what they have opened."""
    if isinstance(reply, SessionOpened | Attached):
        return encode_claim(user, reply.session)
    if fields and isinstance(reply, ProducerOpened) and reply.opened:
        return encode_claim(user, fields["producer"], fields["queue"], fields["partition"])
    return None


def _first_ranges(held: tuple[Delivery, ...]) -> Iterator[Delivery]:
    """The deliveries that fit a response. The rest are redelivered after their visibility timeout."""
    ranges = 0
    for delivery in held:
        ranges += len(delivery.ranges)
        if ranges > HELD_RANGES_MAX:
            return
        yield delivery
