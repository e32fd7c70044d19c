"""The standby operations that read or change the metadata."""

from collections.abc import Callable

from msgspec import UNSET, UnsetType

from raftq import levels
from raftq.errors import InvalidArgument, QueueExists, QueueNotFound, UnsupportedVersion
from raftq.ids import QueueId
from raftq.metadata import MetadataMachine, Queue, QueueReply, commands
from raftq.metadata.records import Standby
from raftq.queue.config import QueueConfig
from raftq.server.admin.metadata_proposer import MetadataProposer
from raftq.server.admin.paging import PAGE_BYTES, take_page
from raftq.server.admin.queues import queue_map, ties_of
from raftq.server.context import NodeContext
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.wire import cbor
from raftq.wire import operations as ops


class StandbyQueues:
    """All but a stale listing run on the leader of group 0."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        operations: Operations,
        proposer: MetadataProposer,
    ) -> None:
        self._context = context
        self._router = router
        self._proposer = proposer
        current = proposer.when_current
        operations.register(ops.STANDBY_QUEUES, self._list)
        operations.register(ops.CREATE_STANDBY, current(self._create))
        operations.register(ops.CLAIM_STANDBY, self._claim)
        operations.register(ops.UPDATE_STANDBY, current(self._update))
        operations.register(ops.DELETE_STANDBY, self._delete)
        operations.register(ops.COMMIT_STANDBYS, self._commit)
        operations.register(ops.PROMOTE_QUEUES, current(self._promote))

    def _metadata(self) -> MetadataMachine:
        """Raises: UnsupportedVersion."""
        metadata = self._router.metadata()
        if not levels.STANDBYS.at(metadata.level):
            raise UnsupportedVersion(f"{levels.STANDBYS.requirement}; upgrade every node")
        return metadata

    def _find(self, number: QueueId) -> tuple[Standby, Queue]:
        """Raises: QueueNotFound."""
        metadata = self._metadata()
        row, queue = metadata.standbys.get(number), metadata.queue_by_id(number)
        if row is None or queue is None:
            raise QueueNotFound(f"standby queue {number} was deleted")
        return row, queue

    def _status(self, number: QueueId) -> ops.StandbyStatus:
        row, queue = self._find(number)
        state, lag = "copying", None
        if row.move:
            move = self._router.metadata().partition_move(row.move)
            state = "promoted" if move is None or move.is_finished else "promoting"
        elif row.generation:
            state, lag = "standby", max(self._context.environment.clock.wall() - row.cut_at, 0)
        return {
            "name": queue.name,
            "queue": queue_map(queue),
            "state": state,
            "source": row.source,
            "source_queue": row.source_queue,
            "run": row.run,
            "generation": row.generation,
            "cut_at": row.cut_at,
            "lag_us": lag,
            "ends": list(row.ends),
        }

    def _list(self, request: Request[ops.StandbyPage], fields: ops.GetStandbys) -> None:
        serve = self._proposer.when_current(self._page) if fields["fresh"] else self._page
        serve(request, fields)

    def _page(self, request: Request[ops.StandbyPage], fields: ops.GetStandbys) -> None:
        numbers = (each for each in sorted(self._metadata().standbys) if each > fields["after"])
        rows = (row for row in map(self._status, numbers) if request.principal.sees(row["name"]))
        page = take_page(rows, lambda row: len(cbor.encode(row)), PAGE_BYTES)
        request.answer_map(
            {
                "queues": page,
                "next": page[-1]["queue"]["id"] if next(rows, None) else None,
                "cluster": f"{self._context.host.identity.cluster:032x}",
                "now": self._context.environment.clock.wall(),
            }
        )

    def _once_active(self, request: Request[ops.OneStandby]) -> Callable[[QueueReply], bool]:
        def settled(reply: QueueReply) -> bool:
            queue = self._router.metadata().queue_by_id(reply.queue)
            if queue is None:
                request.fail(QueueNotFound(f"standby queue {reply.queue} was deleted"))
            elif queue.state == "active":
                request.answer_map({"standby": self._status(reply.queue)})
            return request.is_answered

        return settled

    def _create(self, request: Request[ops.OneStandby], fields: ops.CreateStandby) -> None:
        metadata, config = self._metadata(), QueueConfig.from_map(fields["config"])
        origin = (fields["source"], fields["source_queue"], fields["run"])
        command: commands.Command
        if (known := metadata.queue_by_name(fields["name"])) is None:
            queue = commands.CreateQueue(
                fields["name"],
                config.to_map(),
                even=True,
                forwarding_user=_forwarding_user(request, config),
                ties=ties_of(request, fields.get("ties")),
            )
            command = commands.CreateStandby(queue, *origin)
        elif (row := metadata.standbys.get(known.queue)) and origin == (
            row.source,
            row.source_queue,
            row.run,
        ):
            unchanged = commands.UpdateQueue(known.name, known.config, known.version)
            command = commands.ChangeStandby(known.queue, row.run, unchanged)
        else:
            raise QueueExists(f"queue {known.name!r} exists")
        self._proposer.propose_queue(request, commands.encode(command), self._once_active(request))

    def _claim(self, request: Request[ops.OneStandby], fields: ops.OfRun) -> None:
        header = commands.encode(commands.ClaimStandby(fields["id"], fields["run"]))
        done = answer_map(request, lambda _: {"standby": self._status(fields["id"])})
        self._proposer.propose(request, header, done)

    def _update(self, request: Request[ops.OneStandby], fields: ops.UpdateStandby) -> None:
        _, queue = self._find(fields["id"])
        old, new = QueueConfig.from_map(queue.config), QueueConfig.from_map(fields["config"])
        if new.differs_in_order(old) or new.encrypted != old.encrypted:
            raise InvalidArgument(
                f"the configuration is not one that queue {queue.name!r} can have"
            )
        kind = commands.UpdateQueue if new.partitions == old.partitions else commands.GrowQueue
        user = _forwarding_user(request, new)
        change = kind(queue.name, new.to_map(), queue.version, forwarding_user=user)
        header = commands.encode(commands.ChangeStandby(queue.queue, fields["run"], change))
        self._proposer.propose_queue(request, header, self._once_active(request))

    def _delete(self, request: Request[ops.Empty], fields: ops.OfRun) -> None:
        def settled(reply: QueueReply) -> bool:
            if self._router.metadata().queue_by_id(reply.queue) is None:
                request.answer_map({})
            return request.is_answered

        header = commands.encode(commands.ChangeStandby(fields["id"], fields["run"], None))
        self._proposer.propose_queue(request, header, settled)

    def _commit(self, request: Request[ops.Empty], fields: ops.CommitStandbys) -> None:
        if not all(map(str.isdecimal, fields["ends"])):
            raise InvalidArgument("the keys of ends are queue ids")
        ends = tuple((QueueId(int(queue)), each) for queue, each in fields["ends"].items())
        command = commands.CommitStandbys(
            fields["run"], fields["generation"], fields["cut_at"], ends
        )
        self._proposer.propose(request, commands.encode(command), answer_map(request, lambda _: {}))

    def _promote(self, request: Request[ops.Promoted], fields: ops.PromoteQueues) -> None:
        metadata, force = self._metadata(), fields["force"]
        chosen = _chosen(metadata, fields["patterns"])
        ready = tuple(each for each in chosen if force or metadata.standbys[each].generation)
        now = max(self._context.environment.clock.wall(), 1)
        header = commands.encode(commands.PromoteStandbys(ready, now, force))
        self._proposer.propose(request, header, answer_map(request, lambda _: {"queues": chosen}))


def _forwarding_user(request: Request, config: QueueConfig) -> int | UnsetType:
    return request.user_id if request.user_id and config.dead_letter_queue else UNSET


def _chosen(metadata: MetadataMachine, patterns: str) -> list[QueueId]:
    """Raises: QueueNotFound, InvalidArgument."""
    standbys = {
        each.name: each
        for each in metadata.queues()
        if each.queue in metadata.standbys and each.state != "deleting"
    }
    for name in ops.plain_names(patterns):
        if metadata.queue_by_name(name) is None:
            raise QueueNotFound(f"queue {name!r} does not exist; see `raftq queue list`")
        if name not in standbys:
            raise InvalidArgument(f"queue {name!r} is not a standby; check the cluster's URL")
    pending = [name for name in standbys if ops.matches(patterns, name)]
    if not pending:
        raise QueueNotFound(f"no standby queue matches {patterns!r:.200}; check the cluster's URL")
    chosen = []
    while pending:
        if queue := standbys.pop(pending.pop(), None):
            chosen.append(queue.queue)
            pending.append(queue.config.get("dead_letter_queue", ""))
    return sorted(chosen)
