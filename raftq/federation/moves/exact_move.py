"""Runs an exact move, which takes a queue to another cluster with its offsets and delivery state.

It moves a part of a federated queue to a cluster that has none. Any client can repeat any step.

The queue's layout in the registry records the progress:

1. The layout says "preparing". Its revision identifies this attempt.
2. The target queue is created, with that revision in a label, and the partitions are copied and paused (fenced).
3. A compare-and-swap from that revision decides: the target replaces the source in the layout.
   Any other change of the layout makes that swap fail, and so aborts the attempt.
4. `move_ending.py` tells both clusters.

Every federated client watches the moves of the queues that it uses, and finishes one whose client died while the queue
was paused. Taking over from one that is still alive does no harm. A client without the admin permission logs what to do
instead.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from raftq.base.backoff import Backoff
from raftq.base.placement.federation_layout import Move, QueueRecord
from raftq.base.queue_options import exported_options
from raftq.base.redaction import printable
from raftq.base.wire import operations as ops
from raftq.broker.partition_copy import PartitionCopy, copy_partitions
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import AccessDenied, Busy, InvalidArgument, QueueExists, QueueNotFound, RaftqError
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.clusters.tenancy import create_part
from raftq.federation.federated_queues import extend_dead_letter_queue
from raftq.federation.member_client import MemberClient, log
from raftq.federation.mirrors.retention_holds import list_holds
from raftq.federation.moves import legacy, move_ending
from raftq.federation.moves.move_checks import check_admin
from raftq.federation.moves.move_ending import attempt_of, copy_config, import_of, marked
from raftq.federation.queue_origin import record_origin

Progress = Callable[[str, int, int | None], None]
"""Takes a description of the step, the messages copied so far, and their total if it is known."""

_FENCED_SECONDS: Final = 10.0
"""While clients wait, a step that fails for this long cancels the move."""
_RESTART_SECONDS: Final = Backoff(first=0.05, limit=51.2)

CHECK_SECONDS: Final = 5.0
"""A move has stalled if the queue is paused at two checks in a row."""
_WARN_SECONDS: Final = 60.0


async def move_exactly(
    registry: Registry, queue: QueueRecord, source: str, target: str, progress: Progress | None
) -> QueueRecord:
    """Begin or continue a move. Returns the new record."""
    move = queue.layout.move or Move(source, target, "preparing")
    queue = await registry.update(queue, move=move)
    return await ExactMove(registry, queue, progress).run()


class ExactMove:
    """One run of a move that is not decided yet."""

    def __init__(self, registry: Registry, queue: QueueRecord, progress: Progress | None) -> None:
        assert queue.layout.move is not None
        self._registry = registry
        self._queue = queue
        self._name = queue.name
        self._source = registry.member(queue.layout.move.source)
        self._target = registry.member(queue.layout.move.target)
        self._progress = progress
        self._copies: list[PartitionCopy] = []
        self._has_copy = False
        self._is_fencing = False
        self._state_streams = Counter[int]()

    async def run(self) -> QueueRecord:
        """Run the move, and return the queue's new record.

        After an error or a cancellation of the task, the move is cancelled if that is still possible, and
        else finished.
        """
        with self._registry.moving():
            return await self._run()

    async def _run(self) -> QueueRecord:
        try:
            decided = await self._decide(await self._copy())
        except (RaftqError, asyncio.CancelledError) as error:
            try:
                is_deleted = await self._was_copy_deleted(error)
            finally:
                ended = await self._give_up()
            if isinstance(error, RaftqError) and ended and self._has_moved(ended):
                return ended  # Another client was first, or the decision's response was lost.
            if is_deleted:
                raise Busy(
                    f"the copy of queue {self._name!r} on cluster {self._target.name!r} was deleted, "
                    "which has cancelled the move; repeat it"
                ) from error
            raise
        self._report("switching")
        try:
            ended = await move_ending.finish(self._registry, decided)
        except asyncio.CancelledError:
            await self._give_up()
            raise
        if not self._has_moved(ended):
            raise self._cancelled()
        return ended

    async def _was_copy_deleted(self, error: BaseException) -> bool:
        if self._has_copy and isinstance(error, (QueueNotFound, InvalidArgument)):
            with suppress(RaftqError):
                target = self._target
                return await target.run(move_ending.find_queue(target, self._name)) is None
        return False

    def _has_moved(self, queue: QueueRecord) -> bool:
        return self._target.name in queue.layout.parts and self._source.name not in queue.layout.parts

    def _cancelled(self) -> Busy:
        return Busy(f"the move of queue {self._name!r} was cancelled meanwhile; repeat it")

    async def _give_up(self) -> QueueRecord | None:
        try:
            self._registry.check_open()
            ended = await move_ending.give_up(self._registry, self._queue)
            if not self._has_moved(ended):
                await move_ending.remove_copy(ended, self._target)
        except RaftqError as error:
            log.warning("%s: %s", move_ending.advice(self._name, self._target.name), printable(error))
            return None
        return ended

    def _report(self, step: str, _size: int = 0) -> None:
        if self._progress:
            text = f"{self._name}, {self._source.name} to {self._target.name}: {step}"
            self._progress(text, sum(each.offset for each in self._copies), None)

    async def _copy(self) -> QueueInfo:
        """Create the target queue and copy all partitions. Return that queue once it has a verified copy."""
        self._report("preparing")
        source, target, name = self._source, self._target, self._name
        await move_ending.clean_source(self._queue, source)  # These two undo an earlier attempt.
        await move_ending.remove_copy(self._queue, target)
        old = await source.current_queue(name)
        if old.id != self._queue.layout.parts[source.name]:
            raise QueueNotFound(f"queue {name!r} was replaced on cluster {source.name!r}")
        # A fenced source would not respond. Its origin was recorded before its export began.
        has_export = bool((await source.departure(name, old.id)).move)
        if not has_export and await list_holds(source, name):
            await record_origin(source, old)  # So that its mirrors recognize the moved queue.
        new = await self._create_target(old)
        self._has_copy = True
        destination = target.destination(new.id, self._queue.revision)
        note = move_ending.note_of(target.name)
        # The export is the source's side of the move, and the import the target's.
        request = ops.BEGIN_EXPORT(name=name, id=old.id, note=note, destination=msgspec.to_builtins(destination))
        export = (await source.call(request))["move"]
        # Whoever cancels after this check finds the export.
        if (await self._registry.fetch(name)).revision != self._queue.revision:
            raise self._cancelled()
        if len(export["parts"]) != len(new.groups):
            raise Busy(f"queue {name!r} has grown meanwhile; repeat the move")
        note = move_ending.note_of(source.name)
        imported = (
            await import_of(target, new.id)
            or (await target.call(ops.BEGIN_IMPORT(name=name, id=new.id, note=note)))["move"]
        )
        self._copies = [
            PartitionCopy(
                (partial(self._call, source), _side(export, out, out["source"])),
                (partial(self._call, target), _side(imported, into, into["target"])),
                partial(self._report, "copying"),
            )
            for out, into in zip(export["parts"], imported["parts"], strict=True)
        ]
        self._report("copying")
        await copy_partitions(self._copies)
        config = (await source.run(source.current_queue(name))).config
        # `marked` adds the attempt's label.
        if marked(config, self._queue.revision) != dict(new.config):
            await self._follow_config(new, config)
        return new

    async def _follow_config(self, new: QueueInfo, config: ops.StoredConfig) -> None:
        """Copy a changed configuration while an error can still cancel the move. Its ending copies it again."""
        await extend_dead_letter_queue(self._registry, config, [self._target.name])
        await self._target.run(copy_config(self._target, new.id, config, self._queue.revision))

    async def _create_target(self, old: QueueInfo) -> QueueInfo:
        target, name = self._target, self._name
        await extend_dead_letter_queue(self._registry, old.config, [target.name])
        options = exported_options(marked(old.config, self._queue.revision))
        with suppress(QueueExists):  # The configuration may have changed since an earlier run.
            await create_part(self._source, target, name, options)
        new = await target.current_queue(name)
        if attempt_of(new) != self._queue.revision:
            raise QueueExists(f"cluster {target.name!r} has a queue {name!r} of its own")
        return new

    async def _call(self, member: MemberClient, request: ops.Call[Any]) -> Any:
        self._is_fencing |= request["do"] == ops.FENCE_PARTITION.name
        if request["do"] == ops.EXPORT_STATE.name and not request["stream"]:
            await self._yield_to_others(request["partition"])
        if not self._is_fencing:
            return await member.call_group(request, member.timeout)
        return await member.run(member.call_group(request, min(member.timeout, member.allow(_FENCED_SECONDS))))

    async def _yield_to_others(self, partition: int) -> None:
        """Back off before sending a partition's state again.

        Two clients that send it at once restart each other.
        """
        if restarts := self._state_streams[partition]:
            longest = _RESTART_SECONDS.pause(restarts)
            await asyncio.sleep(longest * self._registry.outside.entropy.below(1_000) / 1_000)
        self._state_streams[partition] += 1

    async def _decide(self, new: QueueInfo) -> QueueRecord:
        source, target = self._source.name, self._target.name
        layout = self._queue.layout.replacing(source, target, new.id)
        move = Move(source, target, "switching")
        return await self._registry.update(self._queue, parts=layout.parts, slots=layout.slots, move=move)


def _side(move: ops.MoveStatus, part: ops.MovedPartition, group: Any) -> ops.InMove:
    return {"group": group, "move": move["move"], "queue": part["queue"], "partition": part["partition"]}


async def held_messages(member: MemberClient, name: str) -> int:
    """How many messages of the part some subscription has yet to settle, at least."""
    try:
        rows = (await member.describe_queue(name)).partitions
    except QueueNotFound:  # It has moved on already.
        return 0
    return sum(max((s.depth + s.dead for s in row.subscriptions.values()), default=0) for row in rows)


async def is_paused(registry: Registry, queue: QueueRecord) -> bool:
    """Whether a move may be keeping clients of this queue waiting. Raises: RaftqError."""
    layout, move = queue.layout, queue.layout.move
    if move_ending.is_decided(queue):
        return True
    if move is None or move.phase == "switching" or move.target in layout.parts:
        return False
    source = registry.member(move.source)
    found = await source.run(source.departure(queue.name, layout.parts[move.source], probe=True))
    return found.is_fenced


async def watch_move(registry: Registry, queue: QueueRecord) -> None:
    """Watch a queue's move and take it over if it stalls. Return when the layout has changed."""
    was_paused = False
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        try:
            if (await registry.fetch(queue.name)).revision != queue.revision:
                return
            is_stalled, was_paused = was_paused, await is_paused(registry, queue)
            if is_stalled and was_paused:
                await _take_over(registry, queue)
            elif queue.layout.move and queue.layout.move.phase != "preparing":
                await _warn_if_republishing(registry, queue)
        except QueueNotFound:
            return
        except RaftqError as error:
            if not error.retriable:
                log.warning("cannot finish the move of %r: %s", queue.name, printable(error))
                return


async def _warn_if_republishing(registry: Registry, queue: QueueRecord) -> None:
    """Say why the source delivers nothing. Receivers would otherwise wait in silence."""
    try:
        await legacy.check_not_republishing(registry, queue)
    except Busy as error:
        log.warning("%s", printable(error))
        await asyncio.sleep(_WARN_SECONDS)


async def _take_over(registry: Registry, queue: QueueRecord) -> None:
    move = queue.layout.move
    assert move is not None
    await registry.list_clusters()
    try:
        await check_admin(map(registry.member, (move.source, move.target)))
    except AccessDenied:
        log.warning("%s", move_ending.advice(queue.name, move.target))
        await asyncio.sleep(_WARN_SECONDS)
        return
    log.warning("finishing the interrupted move of queue %r", queue.name)
    if move_ending.is_decided(queue):
        await move_ending.finish_decided(registry, queue)
    else:
        await ExactMove(registry, queue, None).run()
