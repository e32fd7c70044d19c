"""Commits or aborts an exact move: the move of a queue to another cluster with all its state (`exact_move.py`).

The decision is stored in the federation's registry, and these functions carry it out on both clusters. Any
client may call them, any number of times.

The target opens only after the source has recorded the switch, and the source reopens only after the attempt
can no longer commit. So at most one of them accepts writes.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, cast

from raftq.base.ids import QueueId
from raftq.base.placement.federation_layout import Move, QueueRecord
from raftq.base.redaction import printable
from raftq.base.reserved_names import MOVE_LABEL
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.client.administration.older_clusters import with_known_options
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import AccessDenied, Busy, ConnectionFailed, QueueNotFound, RaftqError, Timeout
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.clusters.tenancy import copy_quota
from raftq.federation.federated_queues import extend_dead_letter_queue
from raftq.federation.member_client import MemberClient, log

_LABEL_OPTION: Final = f"label:{MOVE_LABEL}"
_LABELS_MAX: Final = 64
_POLL_SECONDS: Final = 0.02


def advice(name: str, target: str) -> str:
    command = raftq_command("federation move", name, options=["--to", target])
    return (
        f"queue {name!r} may be paused by an interrupted move; run `{command}`"
        ", or the same with --cancel in place of --to"
    )


def note_of(cluster: str) -> str:
    """Return the text with which an export or import names the other cluster."""
    return f"cluster {cluster!r}"


def attempt_of(queue: QueueInfo) -> int | None:
    """If this queue is an unfinished copy, return its attempt: the registry revision with which that move began."""
    label = str(queue.config.get(_LABEL_OPTION))
    return int(label) if label.isascii() and label.isdigit() else None


def marked(config: Mapping[str, Any], attempt: int) -> dict[str, Any]:
    """Return the configuration of an unfinished copy: it is labelled with its attempt, and can be deleted."""
    labels = [name for name in config if name.startswith("label:") and name != _LABEL_OPTION]
    left_out = {"colocate_with", "protected", *labels[_LABELS_MAX - 1 :]}
    kept = {name: value for name, value in config.items() if name not in left_out}
    return kept | {_LABEL_OPTION: str(attempt)}


async def find_queue(member: MemberClient, name: str) -> QueueInfo | None:
    try:
        return await member.current_queue(name)
    except QueueNotFound:
        return None


async def import_of(member: MemberClient, queue: int) -> ops.MoveStatus | None:
    for move in reversed((await member.call(ops.PARTITION_MOVES()))["moves"]):
        # Source group 0 marks an import: the target's side of a move, as an export is the source's.
        if (move["parts"][0]["queue"], move["parts"][0]["source"]) == (queue, 0):
            return move
    return None


async def copy_config(target: MemberClient, queue: QueueId, config: Mapping[str, Any], attempt: int | None) -> None:
    """Give an import the source's configuration. With an `attempt` it stays marked and deletable."""
    copied = {k: v for k, v in config.items() if k not in ("colocate_with", _LABEL_OPTION)}
    if attempt is not None:
        copied = marked(copied, attempt)

    async def configure(known: dict[str, Any]) -> None:
        await target.call(ops.CONFIGURE_IMPORT(id=queue, config=cast("ops.StoredConfig", known)))

    await with_known_options(configure, copied)


async def end_move(member: MemberClient, move: int, *, switch: bool) -> bool:
    """Switch or cancel a cluster's export or import, and wait for its groups. Return whether it is switched."""
    row = (await member.call(ops.END_MOVE(move=move, switch=switch)))["move"]
    is_switched, waited = row["phase"] == "switched", 0.0
    while not row["finished"]:
        if waited > member.timeout:
            raise Timeout(f"a group of cluster {member.name!r} has not finished move {move}")
        await asyncio.sleep(pause := _POLL_SECONDS + waited / 10)
        waited += pause
        moves = (await member.call(ops.PARTITION_MOVES()))["moves"]
        row = next((each for each in moves if each["move"] == move), row | {"finished": True})
    return is_switched


def is_decided(queue: QueueRecord) -> bool:
    """Whether the registry has committed or cancelled an exact move that is not finished yet."""
    return queue.layout.is_switching_exactly or queue.layout.is_cancelling


async def finish_decided(registry: Registry, queue: QueueRecord) -> QueueRecord:
    """Finish a move that is committed or cancelled, and return the new record; without one, return `queue`."""
    if queue.layout.is_switching_exactly:
        return await finish(registry, queue)
    return await finish_cancelling(registry, queue) if queue.layout.is_cancelling else queue


async def give_up(registry: Registry, attempt: QueueRecord) -> QueueRecord:
    """Cancel an attempt, or finish it if it was decided. Returns the record as it is then."""
    move = attempt.layout.move
    assert move is not None
    queue = await registry.fetch(attempt.name)
    if queue.revision == attempt.revision:
        with suppress(Busy):
            # A move from the source to itself is how the registry records "cancelling".
            await registry.update(queue, move=Move(move.source, move.source, "preparing"))
        queue = await registry.fetch(attempt.name)
    if is_decided(queue):
        return await finish_decided(registry, queue)
    if move.source in queue.layout.parts:
        await clean_source(queue, registry.member(move.source))
    return queue


async def finish_cancelling(registry: Registry, queue: QueueRecord) -> QueueRecord:
    """Reopen the source of a cancelled move, remove the move from the layout, and delete the copy.

    The layout keeps the move until the source is known to be open, so that a pause is not hidden.
    """
    assert queue.layout.move is not None
    source = registry.member(queue.layout.move.source)
    await source.reach()
    await clean_source(queue, source)
    # A departure is the source's own record of where the queue is going, or has gone.
    departure = await source.departure(queue.name, queue.layout.parts[source.name])
    queue = await _without_move(registry, queue)
    if departure.destination and (target := await registry.member_at(departure.destination)):
        with suppress(ConnectionFailed):  # The next move to that cluster deletes it.
            await target.run(remove_copy(queue, target))
    return queue


async def clean_source(queue: QueueRecord, source: MemberClient) -> None:
    """Cancel the export of an attempt that is older than this record, in which `source` has a part."""
    found = await source.departure(queue.name, queue.layout.parts[source.name])
    if found.destination is None or found.has_left or found.destination.revision >= queue.revision:
        return
    if found.move:
        await end_move(source, found.move, switch=False)


async def remove_copy(queue: QueueRecord, target: MemberClient) -> None:
    """Delete the target queue of an attempt that is older than this record."""
    copy = await find_queue(target, queue.name)
    attempt = attempt_of(copy) if copy else None
    if copy is None or attempt is None or attempt >= queue.revision:
        return
    if queue.layout.parts.get(target.name) == copy.id:
        return
    with suppress(QueueNotFound):
        await target.call(ops.DELETE_QUEUE(name=queue.name, force=True, id=copy.id))


async def finish(registry: Registry, queue: QueueRecord, *, is_source_lost: bool = False) -> QueueRecord:
    """Carry out a decided move. If either cluster has cancelled its side, the source stays instead."""
    move, name = queue.layout.move, queue.name
    assert move is not None
    source = registry.member((await registry.registered(move.source)).name)
    target, new = registry.member(move.target), QueueId(queue.layout.parts[move.target])
    imported = await import_of(target, new)
    old = None if is_source_lost else await find_queue(source, name)
    if old is not None:
        found = await source.departure(name, old.id)
        destination = found.destination
        if not destination or (destination.cluster_id, destination.queue) != (target.record.id, new):
            old = None  # The name belongs to a newer queue.
        elif not found.has_left:
            switch = imported is not None and imported["phase"] != "cancelled"
            reply = found.move and await source.call(ops.END_MOVE(move=found.move, switch=switch))
            if not reply or reply["move"]["phase"] != "switched":
                return await _take_back(registry, queue, old.id)
    if imported is not None:
        if imported["phase"] == "copying":
            await _complete_config(registry, None if old is None else source, target, name)
            if old is not None:
                await copy_quota(source, target, name)
        await end_move(target, imported["move"], switch=True)
    if old is not None:
        with suppress(QueueNotFound):
            await source.call(ops.DELETE_QUEUE(name=name, force=False, id=old.id))
    return await _without_move(registry, queue)


async def _complete_config(registry: Registry, source: MemberClient | None, target: MemberClient, name: str) -> None:
    """Copy the source's configuration a last time. It is final, because the source now refuses updates."""
    copy = await target.current_queue(name)
    config = ((source and await find_queue(source, name)) or copy).config
    try:
        if config.get("dead_letter_queue") != copy.config.get("dead_letter_queue"):
            await extend_dead_letter_queue(registry, config, [target.name])
        await copy_config(target, copy.id, config, None)
    except RaftqError as error:
        if error.retriable or isinstance(error, AccessDenied):
            raise
        log.warning("queue %r keeps an earlier dead_letter_queue: %s", name, printable(error))
        kept = {k: v for k, v in copy.config.items() if k == "dead_letter_queue"}
        others = {k: v for k, v in config.items() if k != "dead_letter_queue"}
        await copy_config(target, copy.id, others | kept, None)


async def without_target(registry: Registry, queue: QueueRecord) -> QueueRecord:
    """End a committed move whose target is lost for good. The source stays, unless it has already switched."""
    assert queue.layout.move is not None
    source = registry.member(queue.layout.move.source)
    if (old := await find_queue(source, queue.name)) is None:
        return queue
    found = await source.departure(queue.name, old.id)
    if found.destination is None:
        return queue
    if found.has_left or (found.move and await end_move(source, found.move, switch=False)):
        await source.call(ops.DELETE_QUEUE(name=queue.name, force=False, id=old.id))
        return queue
    return await _take_back(registry, queue, old.id)


async def _take_back(registry: Registry, queue: QueueRecord, old: int) -> QueueRecord:
    move = queue.layout.move
    assert move is not None
    layout = queue.layout.replacing(move.target, move.source, old)
    cancelling = Move(move.source, move.source, "preparing")
    with suppress(Busy):
        await registry.update(queue, parts=layout.parts, slots=layout.slots, move=cancelling)
    queue = await registry.fetch(queue.name)
    return await finish_cancelling(registry, queue) if queue.layout.is_cancelling else queue


async def _without_move(registry: Registry, queue: QueueRecord) -> QueueRecord:
    try:
        return await registry.update(queue, move=None)
    except Busy:  # Another client has done that, and more.
        return await registry.fetch(queue.name)
