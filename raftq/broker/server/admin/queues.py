"""Serves the operations that create, update, delete and list queues.

A change is a command to the metadata group. Its response waits until the queue's own groups have applied it.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from msgspec import UNSET, UnsetType, ValidationError, convert
from msgspec.structs import replace

from raftq.base import labels, levels, retry_defaults
from raftq.base.limits import LOWEST_LIVE_LEVEL, MAX_ADOPTED_MESSAGES, MAX_RECONFIGURED_MESSAGES, SECOND
from raftq.base.placement.plan import NodeState
from raftq.base.queue_options import RAISABLE_OPTIONS, higher_options, labels_of, options_of
from raftq.base.reserved_names import APPLICATION_LABEL, LONG_RUNNING_QUEUE_SUFFIX
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.base.text.commands import queue_command, raftq_command
from raftq.base.wire import cbor
from raftq.base.wire import operations as ops
from raftq.broker.metadata import (
    Command,
    CreateQueue,
    DeleteQueue,
    MetadataMachine,
    Queue,
    QueueReply,
    UpdateQueue,
    encode,
)
from raftq.broker.metadata.commands import AvoidList, GrowQueue, PlacementTies
from raftq.broker.queue.administration.reconfigure import visits_backlog
from raftq.broker.queue.config import BY_KEY, QueueConfig
from raftq.broker.server.admin import colocation, queue_ids
from raftq.broker.server.admin.create_pacing import CreatePacer
from raftq.broker.server.admin.declared_config import declared_again
from raftq.broker.server.admin.paging import PAGE_BYTES, SLICE_QUEUES
from raftq.broker.server.admin.queue_names import list_names
from raftq.broker.server.admin.retained import check_nothing_retained
from raftq.broker.server.admin.tenants import creator_of
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller import queue_expiry
from raftq.broker.server.controller.new_groups import surplus_nodes
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.fan_out import by_group
from raftq.broker.server.routing.metadata_changes import LEADERLESS
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.group_health import GroupHealth
from raftq.broker.server.subscriptions import filter_label
from raftq.broker.server.subscriptions.policy_changes import check_growth
from raftq.errors import AccessDenied, Busy, InvalidArgument, QueueExists, QueueNotEmpty, UnsupportedVersion


@dataclass
class QueueOperations:
    """Handles operations on queue definitions."""

    health: GroupHealth
    pacer: CreatePacer
    node_states: Callable[[MetadataMachine], Sequence[NodeState]]

    @serves(ops.LIST_QUEUES)
    async def _list_queues(self, call: ServerCall, fields: ops.PageRequest) -> ops.Queues:
        freshness = await call.catch_up()
        row, after = partial(shown_queue, call.context), fields.get("after")
        if after is None:
            rows = [row(each) async for each in visible_after(call, 0)]
            return cast("ops.Queues", {"queues": rows, **freshness})
        page: list[ops.QueueDefinition] = []
        size = 0
        async with aclosing(visible_after(call, after)) as queues:
            async for queue in queues:
                if size >= PAGE_BYTES:
                    return {"queues": page, "next": page[-1]["id"], **freshness}
                page.append(row(queue))
                size += len(cbor.encode(page[-1]))
        return {"queues": page, "next": None, **freshness}

    @serves(ops.QUEUE_NAMES)
    async def _queue_names(self, call: ServerCall, fields: ops.GetQueueNames) -> ops.QueueNames:
        freshness = await call.catch_up()
        return {"names": await list_names(call, fields), **freshness}

    @serves(ops.MEMBER_ENCRYPTION)
    async def _member_encryption(self, call: ServerCall, fields: ops.FindMember) -> ops.MemberEncryption:
        await call.catch_up()
        prefix = fields["name"].removesuffix(LONG_RUNNING_QUEUE_SUFFIX)
        member = call.metadata.queue_by_name(fields["member"])
        if member is None or prefix == fields["name"] or not member.name.startswith(prefix):
            return {"encrypted": False}
        # Otherwise an application without a prefix could guess the names of the others' queues.
        is_own = labels_of(member.config).get(APPLICATION_LABEL, prefix) == prefix
        return {"encrypted": is_own and bool(member.config.get("encrypted"))}

    @serves(ops.CREATE_QUEUE, check=lambda fields: QueueConfig.from_user(fields["config"]))
    async def _create_queue(self, call: ServerCall, fields: ops.NewQueue) -> ops.Configured:
        name = fields["name"]
        config = QueueConfig.from_user(_options_of_new_queue(call, fields)).to_map()
        _check_expiry(call, config)
        request, metadata = call.request, call.metadata
        if metadata.queue_by_name(name) is None:
            await self._wait_for_turn(call)
            # A user who may only send to a queue must not share its dedicated groups.
            colocation.check_neighbor(metadata, request.principal, config)
        creator = creator_of(request)
        if (named := fields.get("creator")) is not None:
            if creator and not request.principal.may("admin"):
                raise AccessDenied("naming the creator of a queue needs the admin permission")
            if not creator or named not in metadata.directory.accounts:
                raise InvalidArgument(f"the creator must be a user, and there is no user {named!r}")
            creator = named
        command = CreateQueue(
            name=name,
            config=config,
            even=True,
            creator=creator,
            ties=ties_of(request, fields.get("ties")),
            avoid=await self._to_avoid(call, config),
            forwarding_user=_forwarding_user(call, fields["config"]),
        )
        _check_new_groups(call, command)
        if call.metadata.queue_by_name(name) is None:
            queue_ids.check_next_is_unused(call)
        reply = await _declare(call, command, fields["config"])
        return {"queue": await _once_active(call, name, reply)}

    async def _wait_for_turn(self, call: ServerCall) -> None:
        """Wait as long as the pacing of creations demands.

        Raises: Busy if the caller's account has changed meanwhile, so that its permissions are checked again.
        """
        if wait := self.pacer.reserve(call.request.user_id, call.context.now()):
            user = call.request.principal.name or ""
            account = call.metadata.directory.accounts.get(user)
            await asyncio.sleep(wait / SECOND)
            if call.metadata.directory.accounts.get(user) != account:
                raise Busy("the user was changed meanwhile; retry", retry_after=0.1)

    async def _to_avoid(self, call: ServerCall, config: dict[str, Any]) -> AvoidList | UnsetType:
        """The groups and nodes that new partitions of a queue with this `config` must avoid."""
        dead, host = await self.health.unusable(), call.context.host
        up = {host.identity.name, *host.links.up()}
        nodes = [each.name for each in host.identity.members if each.name not in up]
        if config.get("dedicated"):
            metadata = call.metadata
            factor = metadata.settings.replication_factor
            nodes += surplus_nodes(self.node_states(metadata), metadata.groups(), factor)
        return AvoidList(tuple(each.group for each in dead), tuple(nodes)) if dead or nodes else UNSET

    @serves(ops.UPDATE_QUEUE)
    async def _update_queue(self, call: ServerCall, fields: ops.QueueUpdate) -> ops.Configured:
        present, changes = call.queue(fields["name"]), fields["config"]
        if fields.get("only_raise"):
            # The command expects this version of the queue, so a concurrent raise is not undone.
            changes = _raising(present, changes)
        given = changes.get("labels") or {}
        if "labels" in changes and isinstance(given, dict):
            combine = labels.merged if fields.get("merge_labels") else labels.replaced
            changes = changes | {"labels": combine(labels_of(present.config), given)}
        return {"queue": await self._update(call, present, changes)}

    @serves(ops.UPDATE_LABELS)
    async def _update_labels(self, call: ServerCall, fields: ops.UpdateLabels) -> ops.Labelled:
        present = call.queue(fields["name"])
        before = labels_of(present.config)
        changed = labels.merged(before, fields["changes"])
        is_expected = all(before.get(name) == value for name, value in fields["expected"].items())
        # A retry finds its own changes. The command's expected version catches concurrent ones.
        if is_expected or changed == before:
            return {"queue": await self._update(call, present, {"labels": changed})}
        return {"queue": None}

    async def _update(self, call: ServerCall, present: Queue, changes: dict[str, Any]) -> ops.QueueDefinition:
        name, old = present.name, QueueConfig.from_map(present.config)
        new = old.updated(changes)
        # This keeps raftq's own label of the subscription names that have had a filter.
        config = filter_label.with_names_of(new.to_map(), present.config)
        _check_expiry(call, config)
        user = _forwarding_user(call, changes)
        await _check_cost(call, present, old, new)
        if old.index_keys and old.is_log and not new.is_log:
            await _check_withholding(call, present)
        command: Command = UpdateQueue(name, config, present.version, user)
        if config.get("partitions") != present.config.get("partitions"):
            await check_growth(call, present)
            avoid = await self._to_avoid(call, config)
            # Colocated queues that must not keep it from growing.
            guests = colocation.guests(call.metadata, call.request.principal, present)
            command = GrowQueue(
                name, config, present.version, avoid=avoid, forwarding_user=user, ignored=guests or UNSET
            )
            _check_new_groups(call, command)
        try:
            reply = await call.change(command, QueueReply)
        except Busy:
            # A pause is urgent, so it does not wait for the client's retry after another update.
            latest = call.metadata.queue_by_id(present.queue)
            if list(changes) == ["paused"] and latest and latest.version != present.version:
                call.restart()
            raise
        if reply.state in {"sealing", "deleting"}:
            # Only the user who forwards its dead letters has changed.
            return shown_queue(call.context, present)
        return await _once_active(call, name, reply)

    @serves(ops.DELETE_QUEUE)
    async def _delete_queue(self, call: ServerCall, fields: ops.DeleteQueue) -> ops.Empty:
        name = fields["name"]
        present, only = call.queue(name), fields.get("id")
        if only not in (None, present.queue):
            return {}  # The name now belongs to a newer queue.
        departure = call.metadata.departures.get(present.queue)  # Its move to another cluster.
        is_exported = departure is not None and departure.has_left and departure.move
        is_copy = is_exported or present.queue in call.context.metadata.standbys
        if present.config.get("protected") and not is_copy:
            raise InvalidArgument(f"queue {name!r} is protected; update it with protected=False (--unprotected) first")
        if not fields["force"]:
            await check_nothing_retained(call, present)
        command = DeleteQueue(name=name, force=fields["force"], queue=present.queue)
        reply = await call.change(command, QueueReply)

        def is_gone_or_refused() -> bool:
            found = call.metadata.queue_by_id(reply.queue)
            return not found or bool(found.refusal and found.refusal.version >= reply.config_version)

        other = present.config.get("dead_letter_queue")
        waits = (
            f"{name!r} is being deleted, but its dead letters must first be forwarded to "
            f"{other!r}: `{queue_command('describe', name)}` shows what blocks them, "
            f"`{raftq_command('dead purge', name)}` discards them"
        )
        await call.until(is_gone_or_refused, waits if other else LEADERLESS)
        if (found := call.metadata.queue_by_id(reply.queue)) and found.refusal:
            raise QueueNotEmpty(
                f"queue {name!r} still holds messages, in partition {found.refusal.partition} at "
                "least; drain it, or delete it with force"
            )
        return {}


def _raising(queue: Queue, changes: dict[str, Any]) -> dict[str, Any]:
    """Leave out the changes that would lower an option. Raises: InvalidArgument."""
    if not changes.keys() <= set(RAISABLE_OPTIONS):
        raise InvalidArgument(f"only_raise applies to {', '.join(RAISABLE_OPTIONS)}")
    wanted = QueueConfig.from_map(queue.config).updated(changes).to_map()
    checked = options_of(wanted)
    return higher_options(queue.config, {name: checked.get(name) for name in changes})


def _options_of_new_queue(call: ServerCall, fields: ops.NewQueue) -> dict[str, Any]:
    """The given options, with the default retries unless the last release has a part in the creation.

    Its tools leave out the options that a copy must keep, and its nodes would refuse to create the queue again.
    """
    host = call.context.host
    level = call.metadata.level
    if level == LOWEST_LIVE_LEVEL and levels.DEFAULT_RETRIES.at(host.identity.level):
        raise Busy("the feature level is being activated", retry_after=0.1)
    has_old_node = any(each.name in host.links.of_last_release for each in host.identity.members)
    if levels.DEFAULT_RETRIES.at(level) or (fields.get("default_retries") and not has_old_node):
        return retry_defaults.with_defaults(fields["config"], level)
    return fields["config"]


def _check_expiry(call: ServerCall, config: dict[str, Any]) -> None:
    """Refuse `expires_after` by its name below its feature level."""
    if "expires_after_us" not in config or levels.QUEUE_EXPIRY.at(call.metadata.level):
        return
    if levels.QUEUE_EXPIRY.at(call.context.host.identity.level):
        raise Busy("the feature level is being activated", retry_after=0.1)
    raise UnsupportedVersion(
        f"{levels.QUEUE_EXPIRY.requirement}; leave it out, or see in `raftq cluster status` what the level waits for"
    )


def _forwarding_user(call: ServerCall, changes: dict[str, Any]) -> int | UnsetType:
    """The caller, if the request names a dead-letter queue."""
    user = call.request.user_id
    return user if user and changes.get("dead_letter_queue") else UNSET


async def _check_cost(call: ServerCall, queue: Queue, old: QueueConfig, new: QueueConfig) -> None:
    """Refuse a change that would keep the groups busy for too long."""
    if visits_backlog(old, new):
        operation, most = ops.GROUP_BACKLOG, MAX_RECONFIGURED_MESSAGES
        refusal = (
            f"queue {queue.name!r} holds over {most} messages that have "
            "their own timer or are ordered by key, too many to change its semantics or "
            "its FIFO delay; consume or purge its oldest messages and dead letters first"
        )
    elif old.ordering == BY_KEY and new.needs_keys and not old.needs_keys:
        operation, most = ops.GROUP_ADOPTED, MAX_ADOPTED_MESSAGES
        refusal = (
            f"queue {queue.name!r} has over {most} messages that are in flight "
            "or to be retried, too many to switch on fair or a limit per key; settle or "
            "purge them first"
        )
    else:
        return
    replies = await call.cluster.gather([operation(**part) for part in by_group(queue)])
    if sum(reply["count"] for reply in replies) > most:
        raise InvalidArgument(refusal)


async def _check_withholding(call: ServerCall, log: Queue) -> None:
    """Refuse to switch `retain="log"` off if the log's expired messages could bring a deleted key back."""
    replies = await call.cluster.gather([ops.GROUP_CURSORS(**part) for part in by_group(log)])
    if any(reply.get("cannot_withhold") for reply in replies):
        raise InvalidArgument(
            f"log {log.name!r} needs a cursor to become a queue, but all are taken; drop an unused one, and try again"
        )


def _check_new_groups(call: ServerCall, command: CreateQueue | GrowQueue) -> None:
    """Refuse with Busy if a dedicated group would have no majority of its nodes running.

    It could not start, and until it did its queue could be neither changed nor deleted.
    """
    if not command.config.get("dedicated"):
        return
    host, draft = call.context.host, call.metadata.draft()
    draft.attempt(encode(command))
    new = [group for group in draft.groups() if call.metadata.group(group.group) is None]
    up = {host.identity.name, *host.links.up()}
    for group in new:
        down = [name for name in group.planned_nodes if name not in up]
        if 2 * len(down) >= len(group.planned_nodes):
            raise Busy(
                f"queue {command.name!r} needs a new dedicated group, but {down[0]} is down and no other node can "
                "take its replica; start that node or add another",
                retry_after=1,
            )


async def _declare(call: ServerCall, command: CreateQueue, options: dict[str, Any]) -> QueueReply:
    """Create the queue, or check that the present one has these `options`, apart from what raftq has added.

    It retries if raftq's labels change meanwhile, as they do during a redrive.
    """
    while True:
        present = call.metadata.queue_by_name(command.name)
        config = command.config
        if present is not None and present.state != "deleting":
            config = declared_again(options, present.config)
        try:
            return await call.change(replace(command, config=config), QueueReply)
        except QueueExists:
            if call.metadata.queue_by_name(command.name) == present:
                raise


async def _once_active(call: ServerCall, name: str, reply: QueueReply) -> ops.QueueDefinition:
    """The queue, once its groups have applied its configuration. This counts as its use."""

    def find() -> Queue | None:
        return call.metadata.queue_by_id(reply.queue)

    await call.until(lambda: (found := find()) is None or found.state == "active")
    is_too_late = (queue := find()) and queue.expires_us and await queue_expiry.renew(call, [queue.queue])
    if queue is None or is_too_late:
        raise Busy(f"queue {name!r} was deleted meanwhile", retry_after=0.1)
    return shown_queue(call.context, queue)


async def visible_after(
    call: ServerCall, after: int, among: list[Queue] | None = None, search: str = ""
) -> AsyncGenerator[Queue]:
    """The caller's queues with a higher id, or `among` these, whose lower-case names contain `search`.

    It lets other work run, because few of many may match.
    """
    queues = call.metadata.queues_after(after) if among is None else among
    for visited, queue in enumerate(queues, 1):
        if search in queue.name.lower() and _is_listed(queue, call.request):
            yield queue
        if not visited % SLICE_QUEUES:
            await asyncio.sleep(0)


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
        "partitions": [{"partition": number, "group": group} for number, group in enumerate(queue.groups)],
    }
    if not queue.creator:
        del found["creator"]
    if queue.placement:  # It counts the moves of partitions.
        found["placement"] = queue.placement
    return found


def ties_of(request: Request, given: ops.QueueTies | None) -> PlacementTies | None:
    """Parse a request's constraints on the groups of a new queue, which only an administrator may give.

    Raises: AccessDenied, InvalidArgument.
    """
    if given is None:
        return None
    if not request.principal.may("admin"):
        raise AccessDenied("choosing the groups of a queue needs the admin permission")
    try:
        return convert(given, PlacementTies)
    except ValidationError as error:
        raise InvalidArgument(f"ties: {error}") from error
