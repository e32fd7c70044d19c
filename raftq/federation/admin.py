"""The federated client's methods that add, drain and remove clusters, and move queues between them.

A federated queue has one *part*, an ordinary queue, on each of its clusters. A part moves either exactly,
with its offsets and delivery state (`moves/exact.py`), or by publishing its messages again
(`moves/republishing.py`).
"""

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from typing import Self, cast

import msgspec

from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.partial_effects import after_effect
from raftq.base.placement.federation import NAME_PATTERN, ClusterRecord, Move, QueueRecord
from raftq.base.reserved_names import MOVE_GUARD_PREFIX
from raftq.base.task_groups import cancel_all, together
from raftq.base.text.commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.url import parse_url
from raftq.errors import (
    AccessDenied,
    Busy,
    ConnectionFailed,
    InvalidArgument,
    QueueExists,
    QueueNotEmpty,
    QueueNotFound,
    RaftqError,
)
from raftq.federation.adopting import Adoption, adopt, find_conflicts
from raftq.federation.clusters.health import (
    ClusterRow,
    FederationStatus,
    ShardRow,
    least_utilized,
    probe_clusters,
    probe_shards,
)
from raftq.federation.clusters.registry import Registry
from raftq.federation.clusters.shards import ATTEMPT_SECONDS
from raftq.federation.clusters.tenancy import check_quotas
from raftq.federation.live_level import require_live_level
from raftq.federation.member import ClusterClient, MemberClient, log
from raftq.federation.moves import ending, orphans
from raftq.federation.moves.checks import check_move
from raftq.federation.moves.direct_messages import DirectMessages, producer_name
from raftq.federation.moves.exact import held_messages, move_exactly, obstacle
from raftq.federation.moves.missing import correct_parts
from raftq.federation.moves.reopening import reopen_source
from raftq.federation.moves.republishing import Progress, RepublishingMove, close_part, is_own_queue
from raftq.federation.moves.stalled import is_paused
from raftq.federation.queues import extend_dead_letter_queue, holds_messages
from raftq.federation.sending import moving_error


class MovedMessages(int):
    """The number of messages that a move copied.

    Attributes:
        is_exact: Every part moved with all its state. Otherwise messages were published again.
    """

    is_exact: bool

    def __new__(cls, count: int, *, is_exact: bool = True) -> Self:
        made = super().__new__(cls, count)
        made.is_exact = is_exact
        return made


async def _why_not_exact(queue: QueueRecord, source: MemberClient, target: MemberClient) -> str | None:
    """Return why the part must be moved by publishing it again; None if it can move exactly.

    Raises: AccessDenied if an exact move has begun that this user cannot continue.
    """
    move = queue.layout.move  # The layout is the registry's record of the parts and of any move.
    if target.name in queue.layout.parts:
        return f"cluster {target.name!r} has a part of it already"
    copy = await ending.find_queue(target, queue.name) if move else None
    # An exact move labels its unfinished copy with the attempt that created it.
    is_marked = copy is not None and ending.attempt_of(copy) is not None
    if move and (move.phase == "switching" or (copy is not None and not is_marked)):
        return "the move was begun that way"
    reason = await obstacle(source, target)
    if reason and is_marked:
        raise AccessDenied(f"the move of queue {queue.name!r} cannot be continued: {reason}")
    return reason


def _is_on(queue: QueueRecord, cluster: str) -> bool:
    move = queue.layout.move
    # `involved` has the clusters with a part, and the target of a move.
    return cluster in queue.layout.involved or (move is not None and move.source == cluster)


class FederationAdministration:
    """The methods of a federated client that manage member clusters and move queues.

    Changing clusters needs the admin permission on the home cluster.
    """

    _registry: Registry

    async def add_cluster(
        self, name: str, url: str, *, adopted: Callable[[Adoption], None] | None = None
    ) -> ClusterRecord:
        """Register a cluster and pin its id, or change the URL of a registered one.

        If the registry has had shards, queues that it lost with a cluster are registered again (adopted).

        Args:
            name: 1 to 63 letters, digits, dots, hyphens and underscores.
            url: Its nodes. Credentials in it are used by this client and never stored.
            adopted: Called with the adopted queues and the conflicts, which are otherwise logged.

        Raises:
            ConnectionFailed: The cluster is unreachable.
            ClusterMismatch: The name belongs to another cluster.
            InvalidArgument: The name is malformed, or the cluster has another name already.
        """
        if not isinstance(name, str) or not re.match(NAME_PATTERN, name):
            raise InvalidArgument("a cluster name is 1 to 63 of A-Z a-z 0-9 . _ -, such as eu-west")
        registry, public = self._registry, parse_url(url).public_url
        options = registry.options_for(name, url)
        client = ClusterClient(public, **options)
        try:
            await client.call(ops.METADATA(fresh=True))
            await require_live_level(client)
            status = await client.status()
        except RaftqError as error:
            raise type(error)(f"cannot add cluster {name!r}: {error}", reason=error.reason) from error
        finally:
            await client.close()
        known = (await registry.list_clusters()).get(name)
        record = ClusterRecord(name, status["cluster"], public, bool(known and known.draining))
        await self._put(record)
        registry.remember_login(name, options)
        registry.learn_cluster(record)
        await adopt(registry, name, adopted)
        return record

    async def _put(self, record: ClusterRecord, **changes: bool) -> None:
        record = msgspec.structs.replace(record, **changes)
        await self._registry.call_home(
            ops.PUT_FEDERATION_CLUSTER(name=record.name, id=record.id, url=record.url, draining=record.draining)
        )

    async def status(self) -> FederationStatus:
        """Probe every cluster. Returns what `raftq federation status --json` prints."""
        registry = self._registry
        names = await registry.list_clusters()
        # In sequence, the probes and the listing could each take the whole timeout.
        probing = asyncio.create_task(probe_clusters(registry, names))
        try:
            shards = await probe_shards(registry)
            queues, error = await self._listed_queues(shards)
            clusters = await probing
        finally:
            await cancel_all([probing])
        healthy = [each.name for each in clusters if each.healthy]
        return {
            "clusters": [cast("ClusterRow", asdict(each)) for each in clusters],
            "queues": [
                {
                    "name": queue.name,
                    "clusters": sorted(queue.layout.parts),
                    "prefer": queue.layout.prefer,
                    "move": await self._move_row(queue),
                }
                for queue in queues
            ],
            "shards": shards,
            "conflicts": await find_conflicts(registry, healthy, queues),
            "error": error,
        }

    async def _listed_queues(self, shards: list[ShardRow]) -> tuple[list[QueueRecord], str | None]:
        """Return the queues, or why a shard prevents that. Raises: RaftqError."""
        is_down = any(each["state"] in {"unreachable", "lost"} for each in shards)
        try:
            return await self._registry.list_queues(seconds=ATTEMPT_SECONDS if is_down else 0), None
        except RaftqError as problem:
            if not (is_down or (shards and isinstance(problem, Busy))):
                raise
            return [], f"the queues cannot be listed: {problem}"

    async def _move_row(self, queue: QueueRecord) -> dict[str, str] | None:
        row: dict[str, str] | None = msgspec.to_builtins(queue.layout.move)
        if row and queue.layout.is_cancelling:
            row["phase"] = "cancelling"
        elif row and row["phase"] != "switching":
            with suppress(RaftqError):
                # "fenced": the move may be keeping the queue's clients waiting.
                row["phase"] = "fenced" if await is_paused(self._registry, queue) else row["phase"]
        return row

    async def move_queue(
        self, name: str, to: str, *, source: str | None = None, redrive: bool = False, progress: Progress | None = None
    ) -> MovedMessages:
        """Move a live queue, or finish an interrupted move. Returns the number of messages copied.

        A part moves with all its state if the user is an administrator of both clusters, and the
        target has no part yet. Such a move cancels itself after an error. Otherwise the messages are
        published again, and the result's `is_exact` is false.

        Args:
            name: The name of the queue.
            to: The cluster that takes it.
            source: Move only the part on this cluster. By default, all parts.
            redrive: If messages are published again, send dead letters too instead of refusing.
            progress: Called with a description, the messages copied so far, and None.

        Raises:
            InvalidArgument: A cluster is unknown or draining, or the move would lose something.
            ConnectionFailed: A cluster is unreachable. Repeat the call when it is back.
            Busy: The queue is being moved elsewhere.
        """
        registry = self._registry
        target, before = await registry.registered(to), await registry.fetch(name)
        queue = await ending.finish_decided(registry, before)
        was_last_step = source and before.layout.move == Move(source, to, "switching")
        if was_last_step and source not in queue.layout.parts:
            return MovedMessages(await held_messages(registry.member(to), name))
        running, copied, is_exact = queue.layout.move, 0, True
        if running and running.target != to:
            raise moving_error(name, queue.layout)
        if target.draining and not running:
            raise InvalidArgument(f"cluster {to!r} is draining; choose another")
        if source is not None and source not in queue.layout.parts:
            raise InvalidArgument(f"queue {name!r} has no part on cluster {source!r}")
        wanted = [source] if source else sorted(queue.layout.parts)
        if heirs := await correct_parts(registry, queue, wanted, to):
            if source and heirs.get(source) == to:
                return MovedMessages(0)
            return await self.move_queue(name, to, source=source, redrive=redrive, progress=progress)
        parts = [p for p in dict.fromkeys([running.source, *wanted] if running else wanted) if p != to]
        for at, part in enumerate(parts):
            members = registry.member(part), registry.member(to)
            await together(each.reach() for each in members)
            await together(map(require_live_level, members))
            reason = await _why_not_exact(queue, *members)
            try:
                if queue.layout.move is None:
                    await self._prepare_move(queue, parts[at:], to, is_exact=not reason, redrive=redrive)
            except (Busy, QueueExists, QueueNotFound):
                if (await registry.fetch(name)).revision == queue.revision:
                    raise
            now = await registry.fetch(name)
            if now.revision != queue.revision:  # Another client is moving it.
                if source and source not in now.layout.parts and not now.layout.move:
                    break
                more = await self.move_queue(name, to, source=source, redrive=redrive, progress=progress)
                return MovedMessages(copied + more, is_exact=is_exact and more.is_exact)
            if reason:
                log.warning("moving %r by publishing its messages again, because %s", name, reason)
                move = RepublishingMove(registry, queue, part, to, progress)
                queue = await move.run()
                copied, is_exact = copied + move.copied, False
            else:
                queue = await move_exactly(registry, queue, part, to, progress)
                copied += await held_messages(members[1], name)
        return MovedMessages(copied, is_exact=is_exact)

    async def _prepare_move(
        self, queue: QueueRecord, parts: list[str], to: str, *, is_exact: bool, redrive: bool
    ) -> None:
        """Check all remaining parts, so that none moves if a later one cannot."""
        target, *sources = members = [self._registry.member(each) for each in (to, *parts)]
        await together(member.reach() for member in members)
        await together(map(require_live_level, sources[1:]))
        await together(ending.clean_source(queue, each) for each in sources)
        await ending.remove_copy(queue, target)
        is_merge = to in queue.layout.parts
        await check_move(queue.name, sources, target, is_merge=is_merge, is_exact=is_exact, redrive=redrive)
        if not is_merge:
            await check_quotas(sources[0], target, queue.name)
        config = (await sources[0].get_queue(queue.name)).config
        await extend_dead_letter_queue(self._registry, config, [to])

    async def cancel_move(self, name: str) -> None:
        """Abandon a move of queue `name`, whether it is interrupted or still running.

        Raises:
            Busy: The move is switching, so it can only be finished.
            ConnectionFailed: The source is unreachable. Repeat the call when it is back.
            AccessDenied: The move is exact, and the user is not an administrator of the source.
            QueueNotEmpty: The move is cancelled, but its copy is kept, as messages were sent to it directly.
        """
        registry = self._registry
        queue = await registry.fetch(name)
        if (move := queue.layout.move) is None:
            for member in map(registry.member, queue.layout.parts):
                with suppress(ConnectionFailed):
                    await member.run(reopen_source(registry, queue, member))
        elif move.phase == "switching":
            raise moving_error(name, queue.layout)
        elif queue.layout.is_cancelling:
            await ending.finish_cancelling(registry, queue)
        elif move.target not in queue.layout.parts and await self._may_be_exact(name, move):
            ended = await ending.give_up(registry, queue)
            if move.source not in ended.layout.parts:
                raise Busy(f"queue {name!r} has moved meanwhile; move it back instead")
            await self._delete_copy(ended, move)
        else:
            await self._delete_copy(await registry.update(queue, move=None), move)

    async def _may_be_exact(self, name: str, move: Move) -> bool:
        """Whether the move may be an exact one. Any other can be cancelled without reaching its source."""
        if move.phase == "copying":
            target = self._registry.member(move.target)
            with suppress(RaftqError):
                copy = await target.run(ending.find_queue(target, name))
                return copy is None or ending.attempt_of(copy) is not None
        return True

    async def _delete_copy(self, queue: QueueRecord, move: Move) -> None:
        cluster = move.target
        if cluster in queue.layout.involved:
            return
        target, name = self._registry.member(cluster), queue.name
        try:
            await target.run(ending.remove_copy(queue, target))
            copy = await ending.find_queue(target, name)
            if copy is None or ending.attempt_of(copy) is not None:
                return
            if cluster in (await self._registry.fetch(name)).layout.involved:
                return  # A later move has made it.
            with suppress(QueueNotFound):
                if await is_own_queue(target, copy):
                    return
                with after_effect():
                    await self._close_copy(queue, move, copy)
                await target.update_queue(name, protected=False, dead_letter_queue=None)
                await target.call(ops.DELETE_QUEUE(name=name, force=True, id=copy.id))
        except ConnectionFailed:
            log.warning("delete the partial copy of %r on cluster %r", name, cluster)

    async def _close_copy(self, queue: QueueRecord, move: Move, copy: QueueInfo) -> None:
        """Let a copy refuse further messages. Raises: QueueNotEmpty if it has any that its source lacks."""
        source, target = self._registry.member(move.source), self._registry.member(move.target)
        direct = DirectMessages(target, copy, producer_name(source.record.id, queue.layout.parts[move.source]))
        if not await direct.exist():
            await close_part(target, queue.name, copy.id, source.destination())
            if not await direct.exist():  # One may have arrived during the first search.
                return
            await close_part(target, queue.name, copy.id, None)
        await target.subscribe(queue.name, DEFAULT_SUBSCRIPTION, start="earliest")
        # Otherwise a rebuild would take it for a mere copy.
        await target.unsubscribe(queue.name, MOVE_GUARD_PREFIX, force=True)
        raise QueueNotEmpty(
            f"the move of queue {queue.name!r} is cancelled, but its copy on cluster {target.name!r} is kept, because "
            "messages were sent to it directly; consume and delete it through that cluster's URL"
        )

    async def drain_cluster(
        self, name: str, *, cancel: bool = False, redrive: bool = False, progress: Progress | None = None
    ) -> dict[str, str]:
        """Close a cluster to new queues and move its queues away. Returns where each went.

        Args:
            name: The cluster.
            cancel: Accept new queues again instead.
            redrive: As for `move_queue`, whose errors this raises.
            progress: As for `move_queue`.
        """
        registry = self._registry
        await self._put(await registry.registered(name), draining=not cancel)
        moved: dict[str, str] = {}
        while not cancel and (queues := await self._queues_on(name)):
            member = registry.member(name)
            await member.reach()
            fed = {each.config.get("dead_letter_queue") for each in await member.list_queues()}
            for queue in [each for each in queues if each.name not in fed] or queues[:1]:
                if to := await self._move_away(queue.name, name, progress, redrive=redrive):
                    moved[queue.name] = to
        return moved

    async def _move_away(self, name: str, cluster: str, progress: Progress | None, *, redrive: bool) -> str | None:
        """Run or end one move of a queue, if it is still on the cluster. Returns where it went."""
        registry = self._registry
        try:
            queue = await registry.fetch(name)
        except QueueNotFound:
            return None
        if not _is_on(queue, cluster):
            return None
        if (move := queue.layout.move) and ending.is_decided(queue):
            await ending.finish_decided(registry, queue)
            return move.target if queue.layout.is_switching_exactly else None
        to = move.target if move else await least_utilized(registry, avoid=queue.layout.slots)
        source = move.source if move else cluster
        await self.move_queue(name, to, source=source, redrive=redrive, progress=progress)
        return to

    async def _queues_on(self, cluster: str) -> list[QueueRecord]:
        return [queue for queue in await self._registry.list_queues() if _is_on(queue, cluster)]

    async def remove_cluster(self, name: str, *, force: bool = False) -> None:
        """Unregister a cluster. Its empty queues move to other clusters.

        Args:
            name: The cluster.
            force: Give up its messages, as for a cluster that is lost for good. Its keys go to the
                other parts; a queue without another part is forgotten. No data is deleted.

        Raises:
            InvalidArgument: The cluster is unknown, or is a shard of the registry.
            Busy: A shard is unreachable.
            QueueNotEmpty: It holds messages.
            ConnectionFailed: It has queues and is unreachable.
        """
        record = await self._registry.registered(name)
        if self._registry.shards:
            self._registry.shards.check_no_shard(record)
        member, queues = self._registry.member(name), await self._queues_on(name)
        for queue in queues:
            if force:
                await self._abandon(queue, name)
                continue
            try:
                await member.reach()
            except ConnectionFailed as error:
                advice = "it may hold messages, which --force gives up"
                raise ConnectionFailed(f"{error}; {advice}") from error
            if queue.layout.move or holds_messages(await member.describe_queue(queue.name)):
                raise QueueNotEmpty(
                    f"cluster {name!r} holds messages of queue {queue.name!r}; move them with "
                    f"`{raftq_command('federation drain', name)}`"
                )
        if queues and not force:
            await self.drain_cluster(name)
        await self._registry.call_home(ops.REMOVE_FEDERATION_CLUSTER(name=name))

    async def _has_deleted_source(self, queue: QueueRecord, move: Move) -> bool:
        """Whether a move that publishes again has deleted its source, which the layout still names as a part."""
        if move.phase != "switching" or move.source not in queue.layout.parts:
            return False
        source = self._registry.member(move.source)
        try:
            part = await source.run(source.get_queue(queue.name))
        except QueueNotFound:
            return True
        except ConnectionFailed:  # It may be lost too, and is then removed next.
            return False
        return part.id != queue.layout.parts[move.source] or part.state == "deleting"

    async def _abandon(self, queue: QueueRecord, cluster: str) -> None:
        """Remove a lost cluster from a queue's layout, and give its keys to the remaining parts."""
        registry, move = self._registry, queue.layout.move
        if move and queue.layout.is_switching_exactly and cluster == move.source:
            await ending.finish(registry, queue, is_source_lost=True)
            return
        if move and queue.layout.is_switching_exactly and cluster == move.target:
            queue = await ending.without_target(registry, queue)
        layout, move = queue.layout, queue.layout.move
        lost = {cluster}
        if move and move.target == cluster and await self._has_deleted_source(queue, move):
            lost.add(move.source)
        parts = {name: part for name, part in layout.parts.items() if name not in lost}
        others = sorted(parts)
        if move and move.source == cluster != move.target:
            target = registry.member(move.target)
            copy = await ending.find_queue(target, queue.name)
            if copy is not None and await orphans.keep_copy(target, copy, layout):
                parts[move.target], others = copy.id, [move.target]
        if not parts:
            await registry.write(queue.name, queue.revision, None)
            return
        # Keys hash to slots, each of which names a cluster.
        slots = tuple(others[at % len(others)] if name in lost else name for at, name in enumerate(layout.slots))
        move = None if move and cluster in (move.source, move.target) else move
        ended = await registry.update(queue, parts=parts, slots=slots, move=move)
        if move is None and layout.move and layout.move.source in parts:
            await reopen_source(registry, ended, registry.member(layout.move.source))
