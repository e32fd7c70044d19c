"""Finishes a queue's move to another cluster (`exact.py`) if its client died while the queue was paused.

Every federated client watches the moves of the queues that it uses. Any client may repeat a move's steps, so
taking over from one that is still alive does no harm. A client without the admin permission logs what to do
instead.
"""

import asyncio
from typing import Final

from raftq.base.placement.federation import QueueRecord
from raftq.base.redaction import printable
from raftq.errors import AccessDenied, Busy, QueueNotFound, RaftqError
from raftq.federation.clusters.registry import Registry
from raftq.federation.member import log
from raftq.federation.moves import ending, legacy
from raftq.federation.moves.checks import check_admin
from raftq.federation.moves.exact import ExactMove

CHECK_SECONDS: Final = 5.0
"""A move has stalled if the queue is paused at two checks in a row."""
_WARN_SECONDS: Final = 60.0


async def is_paused(registry: Registry, queue: QueueRecord) -> bool:
    """Whether a move may be keeping clients of this queue waiting. Raises: RaftqError."""
    layout, move = queue.layout, queue.layout.move
    if ending.is_decided(queue):
        return True
    if move is None or move.phase == "switching" or move.target in layout.parts:
        return False
    source = registry.member(move.source)
    found = await source.run(source.departure(queue.name, layout.parts[move.source], probe=True))
    return found.is_fenced


async def watch(registry: Registry, queue: QueueRecord) -> None:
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
        log.warning("%s", ending.advice(queue.name, move.target))
        await asyncio.sleep(_WARN_SECONDS)
        return
    log.warning("finishing the interrupted move of queue %r", queue.name)
    if ending.is_decided(queue):
        await ending.finish_decided(registry, queue)
    else:
        await ExactMove(registry, queue, None).run()
