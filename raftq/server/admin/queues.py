"""Operations that create, update, delete and list queues."""

from collections.abc import Callable
from functools import partial
from typing import cast

from msgspec import UNSET, UnsetType, ValidationError, convert
from msgspec.structs import replace

from raftq import levels
from raftq.errors import AccessDenied, Busy, InvalidArgument, QueueNotEmpty, RaftqError
from raftq.ids import METADATA_GROUP
from raftq.limits import MAX_ADOPTED_MESSAGES, MAX_RECONFIGURED_MESSAGES
from raftq.metadata import (
    CreateQueue,
    DeleteQueue,
    MetadataMachine,
    Queue,
    QueueReply,
    UpdateQueue,
    encode,
)
from raftq.metadata.commands import Avoid, GrowQueue, Ties
from raftq.queue.administration.reconfigure import visits_backlog
from raftq.queue.config import BY_KEY, QueueConfig
from raftq.security.permissions import SYSTEM_QUEUES
from raftq.server.admin import colocation
from raftq.server.admin.fan_out import FanOut, by_group
from raftq.server.admin.growth import QueueGrowth
from raftq.server.admin.metadata_proposer import LEADERLESS, MetadataProposer
from raftq.server.admin.paging import PAGE_BYTES, take_page
from raftq.server.admin.tenants import creator_of
from raftq.server.context import NodeContext
from raftq.server.routing.eager import EagerTasks
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.group_health import GroupHealth
from raftq.wire import cbor, control
from raftq.wire import operations as ops


class QueueOperations:
    """Handles operations on queue definitions."""

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        operations: Operations,
        proposer: MetadataProposer,
        growth: QueueGrowth,
        health: GroupHealth,
    ) -> None:
        self._health = health
        self._growth = growth
        self._context = context
        self._router = router
        self._proposer = proposer
        operations.register(ops.LIST_QUEUES, self._list_queues)
        operations.register(ops.CREATE_QUEUE, self._create_queue)
        # These read the current definition, and may respond without proposing anything.
        operations.register(ops.UPDATE_QUEUE, proposer.when_current(self._update_queue))
        operations.register(ops.UPDATE_LABELS, proposer.when_current(self._update_labels))
        operations.register(ops.DELETE_QUEUE, proposer.when_current(self._delete_queue))

    def _list_queues(self, request: Request[ops.Queues], fields: ops.PageRequest) -> None:
        machine, after = self._router.metadata(), fields.get("after")
        row = partial(shown_queue, self._context)
        if after is None:
            request.answer_map({"queues": list(map(row, visible_queues(machine, request)))})
            return
        rows = (
            row(each)
            for each in machine.queues()
            if each.queue > after and _is_listed(each, request)
        )
        page = take_page(rows, lambda each: len(cbor.encode(each)), PAGE_BYTES)
        request.answer_map({"queues": page, "next": page[-1]["id"] if next(rows, None) else None})

    def _create_queue(self, request: Request[ops.Configured], fields: ops.NewQueue) -> None:
        config = QueueConfig.from_user(fields["config"]).to_map()
        name = control.check_queue_name(fields["name"])
        if self._router.leading(METADATA_GROUP) is None:
            self._router.forward(request, METADATA_GROUP)
            return
        if self._router.metadata().queue_by_name(name) is None:
            colocation.check_neighbor(self._router.metadata(), request.principal, config)
        creator = creator_of(request, self._router.metadata())
        if (named := fields.get("creator")) is not None:
            if creator and not request.principal.may("admin"):
                raise AccessDenied("naming the creator of a queue needs the admin permission")
            if not creator or named not in self._router.metadata().directory.accounts:
                raise InvalidArgument(
                    f"a creator needs feature level {levels.TENANTS.level} and a user {named!r}"
                )
            creator = named
        ties = ties_of(request, fields.get("ties"))

        def propose(avoid: Avoid | UnsetType) -> None:
            user = self._forwarding_user(request, fields)
            command = CreateQueue(
                name=name,
                config=config,
                even=True,
                avoid=avoid,
                forwarding_user=user,
                creator=creator,
                ties=ties,
            )
            self._proposer.propose_queue(request, encode(command), self._once_active(request, name))

        self._place(request, propose)

    def _forwarding_user(self, request: Request, fields: ops.ConfigureQueue) -> int | UnsetType:
        """The caller, if the request names a dead-letter queue and the cluster can record that."""
        is_recorded = levels.FORWARDING_USERS.at(self._router.metadata().level)
        is_named = bool(fields["config"].get("dead_letter_queue"))
        return request.user_id if is_recorded and is_named and request.user_id else UNSET

    def _place(self, request: Request, propose: Callable[[Avoid | UnsetType], None]) -> None:
        """Call `propose` with the dead groups and down nodes that new partitions must avoid."""
        machine, host = self._router.metadata(), self._context.host
        if not levels.ABANDONED_GROUPS.at(machine.level):
            propose(UNSET)
            return

        async def place() -> None:
            dead = await self._health.unusable()
            up = {host.identity.name, *host.links.up()}
            down = tuple(each.name for each in host.identity.members if each.name not in up)
            try:
                propose(Avoid(tuple(each.group for each in dead), down) if dead or down else UNSET)
            except RaftqError as error:
                request.fail(error)

        EagerTasks(self._context.loop).run(place())

    def _update_queue(self, request: Request[ops.Configured], fields: ops.ConfigureQueue) -> None:
        name = control.check_queue_name(fields["name"])
        present = self._context.metadata.queue(name)
        old = QueueConfig.from_map(present.config)
        new = old.updated(fields["config"])
        config = new.to_map()
        user = self._forwarding_user(request, fields)
        update = UpdateQueue(name, config, present.version, user)
        once_active = self._once_active(request, name)

        def settled(reply: QueueReply) -> bool:
            if reply.state not in {"sealing", "deleting"}:
                return once_active(reply)
            # Only its forwarder has changed.
            request.answer_map({"queue": shown_queue(self._context, present)})
            return True

        def retried() -> bool:
            """A pause is urgent, so it does not wait for the client's retry after another update."""
            machine = self._context.metadata.machine
            latest = machine.queue_by_id(present.queue) if machine is not None else None
            if (
                list(fields["config"]) != ["paused"]
                or not latest
                or latest.version == present.version
            ):
                return False
            self._proposer.when_current(self._update_queue)(request, fields)
            return True

        def propose(command: UpdateQueue | GrowQueue) -> None:
            self._proposer.propose_queue(request, encode(command), settled, retried=retried)

        def grow(command: GrowQueue) -> None:
            machine = self._router.metadata()
            guests = (
                colocation.guests(machine, request.principal, present)
                if levels.PARTITION_MOVES.at(machine.level)
                else ()
            )
            propose(replace(command, forwarding_user=user, ignored=guests or UNSET))

        def begin() -> None:
            if config.get("partitions") == present.config.get("partitions"):
                propose(update)
            else:
                self._place(request, partial(self._growth.plan, request, present, config, grow))

        is_checked = levels.FAIR_QUEUES.at(self._router.metadata().level)
        if is_checked and visits_backlog(old, new):
            self._check_backlog(request, present, begin)
        elif is_checked and old.ordering == BY_KEY and new.needs_keys and not old.needs_keys:
            self._check_adopted(request, present, begin)
        else:
            begin()

    def _check_backlog(self, request: Request, queue: Queue, then: Callable[[], None]) -> None:
        refusal = (
            f"queue {queue.name!r} holds over {MAX_RECONFIGURED_MESSAGES} messages that have "
            "their own timer or are ordered by key, too many to change its semantics or "
            "its FIFO delay; consume or purge its oldest messages and dead letters first"
        )
        parts = [ops.GROUP_BACKLOG(**part) for part in by_group(queue)]
        self._check_count(request, parts, MAX_RECONFIGURED_MESSAGES, refusal, then)

    def _check_adopted(self, request: Request, queue: Queue, then: Callable[[], None]) -> None:
        refusal = (
            f"queue {queue.name!r} has over {MAX_ADOPTED_MESSAGES} messages that are in flight "
            "or to be retried, too many to switch on fair or a limit per key; settle or "
            "purge them first"
        )
        parts = [ops.GROUP_ADOPTED(**part) for part in by_group(queue)]
        self._check_count(request, parts, MAX_ADOPTED_MESSAGES, refusal, then)

    def _check_count(
        self,
        request: Request,
        parts: list[ops.Call[ops.Count]],
        most: int,
        refusal: str,
        then: Callable[[], None],
    ) -> None:
        """Refuse a change that would keep the groups busy for too long."""

        def counted(replies: list[ops.Count]) -> None:
            if sum([reply["count"] for reply in replies]) > most:
                raise InvalidArgument(refusal)
            then()

        FanOut(self._router).gather(request, parts, counted)

    def _update_labels(self, request: Request[ops.Labelled], fields: ops.UpdateLabels) -> None:
        labels = QueueConfig.from_map(self._context.metadata.queue(fields["name"]).config).labels
        merged = labels | fields["changes"]
        changed = {name: value for name, value in merged.items() if value is not None}
        is_expected = all(labels.get(name) == value for name, value in fields["expected"].items())
        # A retry finds its own changes. The command's expected version catches concurrent ones.
        if is_expected or changed == labels:
            update = ops.ConfigureQueue(name=fields["name"], config={"labels": changed})
            self._update_queue(cast("Request[ops.Configured]", request), update)
        else:
            request.answer_map({"queue": None})

    def _delete_queue(self, request: Request[ops.Empty], fields: ops.DeleteQueue) -> None:
        name = control.check_queue_name(fields["name"])
        present, only = self._context.metadata.queue(name), fields.get("id")
        if only not in (None, present.queue):
            request.answer_map({})  # The name now belongs to a newer queue.
            return
        departure = self._router.metadata().departures.get(present.queue)
        is_exported = departure is not None and departure.has_left and departure.move
        is_copy = is_exported or present.queue in self._context.metadata.standbys
        if present.config.get("protected") and not is_copy:
            raise InvalidArgument(
                f"queue {name!r} is protected; update it with protected=False (--unprotected) first"
            )

        def settled(reply: QueueReply) -> bool:
            found = self._by_id(reply)
            if found is None:
                request.answer_map({})
            elif found.refusal is not None and found.refusal.version >= reply.config_version:
                request.fail(
                    QueueNotEmpty(
                        f"queue {name!r} still holds messages, in partition "
                        f"{found.refusal.partition} at least; drain it, or delete it with force"
                    )
                )
            else:
                return False
            return True

        other = present.config.get("dead_letter_queue")
        command = DeleteQueue(name=name, force=fields["force"], queue=only)
        waits = (
            f"{name!r} is being deleted, but its dead letters must first be forwarded to "
            f"{other!r}: `raftq queue describe {name}` shows what blocks them, `raftq dead "
            f"purge {name}` discards them"
        )
        self._proposer.propose_queue(
            request, encode(command), settled, waits if other else LEADERLESS
        )

    def _by_id(self, reply: QueueReply) -> Queue | None:
        machine = self._context.metadata.machine
        return machine.queue_by_id(reply.queue) if machine is not None else None

    def _once_active(
        self, request: Request[ops.Configured], name: str
    ) -> Callable[[QueueReply], bool]:
        """A waiter that responds with the queue once its groups have applied its configuration."""

        def settled(reply: QueueReply) -> bool:
            found = self._by_id(reply)
            if found is None:
                request.fail(Busy(f"queue {name!r} was deleted meanwhile", retry_after=0.1))
            elif found.state == "active":
                request.answer_map({"queue": shown_queue(self._context, found)})
            return request.is_answered

        return settled


def visible_queues(machine: MetadataMachine, request: Request) -> list[Queue]:
    """The queues to list for the caller. System queues are found only by name."""
    return [each for each in machine.queues() if _is_listed(each, request)]


def _is_listed(queue: Queue, request: Request) -> bool:
    return queue.name not in SYSTEM_QUEUES and request.principal.sees(queue.name)


def stored_config(queue: Queue) -> ops.StoredConfig:
    return cast("ops.StoredConfig", queue.config)


def shown_queue(context: NodeContext, queue: Queue) -> ops.QueueDefinition:
    """A queue as clients are shown it, also while it is a standby or being restored."""
    view, now = context.metadata, context.environment.clock.wall()
    return {**queue_map(queue), "state": view.state_of(queue), **view.standby_fields(queue, now)}


def queue_map(queue: Queue) -> ops.QueueDefinition:
    found: ops.QueueDefinition = {
        "name": queue.name,
        "id": queue.queue,
        "config": stored_config(queue),
        "state": queue.state,
        "creator": queue.creator,
        "partitions": [
            {"partition": number, "group": group} for number, group in enumerate(queue.groups)
        ],
    }
    if not queue.creator:
        del found["creator"]
    if queue.placement:
        found["placement"] = queue.placement
        for route, home in zip(found["partitions"], queue.homes, strict=True):
            if home != route["group"]:
                route["home"] = home
    return found


def ties_of(request: Request, given: ops.QueueTies | None) -> Ties | None:
    """Raises: AccessDenied, InvalidArgument."""
    if given is None:
        return None
    if not request.principal.may("admin"):
        raise AccessDenied("choosing the groups of a queue needs the admin permission")
    try:
        return convert(given, Ties)
    except ValidationError as error:
        raise InvalidArgument(f"ties: {error}") from error
