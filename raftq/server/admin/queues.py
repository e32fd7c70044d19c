"""Operations that create, update, delete and list queues."""

from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from raftq.errors import Busy, InvalidArgument, QueueNotEmpty, RaftqError
from raftq.ids import METADATA_GROUP
from raftq.metadata import (
    CreateQueue,
    DeleteQueue,
    MetadataMachine,
    Queue,
    QueueReply,
    UpdateQueue,
    encode,
    forwarding,
)
from raftq.metadata.commands import Avoid, GrowQueue
from raftq.queue.config import QueueConfig
from raftq.security.permissions import SYSTEM_QUEUES
from raftq.server.admin import colocation
from raftq.server.admin.growth import QueueGrowth
from raftq.server.admin.metadata_proposer import LEADERLESS, MetadataProposer
from raftq.server.admin.paging import PAGE_BYTES, take_page
from raftq.server.admin.tenants import creator_of
from raftq.server.context import NodeContext
from raftq.server.routing.operations import Operations, Permission
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.group_health import GroupHealth
from raftq.server.stats.quorums import Quorum
from raftq.wire import cbor, control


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
        operations.register("list_queues", self._list_queues, Permission.AUTHENTICATED)
        operations.register("create_queue", self._create_queue, Permission.MANAGE)
        # These decide by the present definition, and may answer without proposing anything.
        for name, handler in (
            ("update_queue", self._update_queue),
            ("update_labels", self._update_labels),
            ("delete_queue", self._delete_queue),
        ):
            operations.register(name, partial(proposer.when_current, handler), Permission.MANAGE)

    def _list_queues(self, request: Request, wanted: dict[str, Any]) -> None:
        machine, after = self._router.metadata(), wanted.get("after")
        if after is None:
            request.answer_map({"queues": list(map(queue_map, visible_queues(machine, request)))})
            return
        rows = (
            queue_map(each)
            for each in machine.queues()
            if each.queue > after and _is_listed(each, request)
        )
        page = take_page(rows, lambda row: len(cbor.encode(row)), PAGE_BYTES)
        request.answer_map({"queues": page, "next": page[-1]["id"] if next(rows, None) else None})

    def _create_queue(self, request: Request, wanted: dict[str, Any]) -> None:
        config = QueueConfig.from_user(wanted["config"]).to_map()
        name = control.check_queue_name(wanted["name"])
        if self._router.leading(METADATA_GROUP) is None:
            self._router.forward(request, METADATA_GROUP)
            return
        if self._router.metadata().queue_by_name(name) is None:
            colocation.check_neighbor(self._router.metadata(), request.principal, config)
        creator = creator_of(request, self._router.metadata())

        def propose(avoid: Avoid | UnsetType) -> None:
            user = self._forwarding_user(request, wanted)
            command = CreateQueue(
                name=name,
                config=config,
                even=True,
                avoid=avoid,
                forwarding_user=user,
                creator=creator,
            )
            self._proposer.propose_queue(request, encode(command), self._once_active(request, name))

        self._place(request, propose)

    def _forwarding_user(self, request: Request, wanted: dict[str, Any]) -> int | UnsetType:
        """The caller, if the request names a dead-letter queue and the cluster can record that."""
        is_recorded = self._router.metadata().level >= forwarding.LEVEL
        is_named = bool(wanted["config"].get("dead_letter_queue"))
        return request.user_id if is_recorded and is_named and request.user_id else UNSET

    def _place(self, request: Request, propose: Callable[[Avoid | UnsetType], None]) -> None:
        """Find out what new partitions must avoid, then call `propose`."""
        machine, host = self._router.metadata(), self._context.host
        if machine.level < 3:
            propose(UNSET)
            return

        def found(dead: list[Quorum]) -> None:
            up = {host.identity.name, *host.links.up()}
            down = tuple(each.name for each in host.identity.members if each.name not in up)
            try:
                propose(Avoid(tuple(each.group for each in dead), down) if dead or down else UNSET)
            except RaftqError as error:
                request.fail(error)

        self._health.unusable(found)

    def _update_queue(self, request: Request, wanted: dict[str, Any]) -> None:
        name = control.check_queue_name(wanted["name"])
        present = self._context.metadata.queue(name)
        config = QueueConfig.from_map(present.config).updated(wanted["config"]).to_map()
        user = self._forwarding_user(request, wanted)
        update = UpdateQueue(name, config, present.version, user)
        once_active = self._once_active(request, name)

        def settled(reply: QueueReply) -> bool:
            if reply.state not in {"sealing", "deleting"}:
                return once_active(reply)
            request.answer_map({"queue": queue_map(present)})  # Only its forwarder has changed.
            return True

        def propose(command: UpdateQueue | GrowQueue) -> None:
            self._proposer.propose_queue(request, encode(command), settled)

        def grow(command: GrowQueue) -> None:
            machine = self._router.metadata()
            guests = (
                colocation.guests(machine, request.principal, present) if machine.level >= 3 else ()
            )
            propose(replace(command, forwarding_user=user, ignored=guests or UNSET))

        if config.get("partitions") == present.config.get("partitions"):
            propose(update)
        else:
            self._place(request, partial(self._growth.plan, request, present, config, grow))

    def _update_labels(self, request: Request, wanted: dict[str, Any]) -> None:
        labels = QueueConfig.from_map(self._context.metadata.queue(wanted["name"]).config).labels
        merged = labels | wanted["changes"]
        changed = {name: value for name, value in merged.items() if value is not None}
        is_expected = all(labels.get(name) == value for name, value in wanted["expected"].items())
        # A retry finds its own changes. The command's expected version catches concurrent ones.
        if is_expected or changed == labels:
            self._update_queue(request, {"name": wanted["name"], "config": {"labels": changed}})
        else:
            request.answer_map({"queue": None})

    def _delete_queue(self, request: Request, wanted: dict[str, Any]) -> None:
        name = control.check_queue_name(wanted["name"])
        present, only = self._context.metadata.queue(name), wanted.get("id")
        if only not in (None, present.queue):
            request.answer_map({})  # Another one has its name by now.
            return
        if present.config.get("protected"):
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
        command = DeleteQueue(name=name, force=wanted["force"], queue=only)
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

    def _once_active(self, request: Request, name: str) -> Callable[[QueueReply], bool]:
        """Answers with the queue when the groups have taken over what it is to be."""

        def settled(reply: QueueReply) -> bool:
            found = self._by_id(reply)
            if found is None:
                request.fail(Busy(f"queue {name!r} was deleted meanwhile", retry_after=0.1))
            elif found.state == "active":
                request.answer_map({"queue": queue_map(found)})
            return request.is_answered

        return settled


def visible_queues(machine: MetadataMachine, request: Request) -> list[Queue]:
    """The queues to list for the caller. System queues are found only by name."""
    return [each for each in machine.queues() if _is_listed(each, request)]


def _is_listed(queue: Queue, request: Request) -> bool:
    return queue.name not in SYSTEM_QUEUES and request.principal.sees(queue.name)


def queue_map(queue: Queue) -> dict[str, Any]:
    """A queue as clients see it."""
    return {
        "name": queue.name,
        "id": queue.queue,
        "config": queue.config,
        "state": queue.state,
        **({"creator": queue.creator} if queue.creator else {}),
        "partitions": [
            {"partition": number, "group": group} for number, group in enumerate(queue.groups)
        ],
    }
