"""Moves a part of a federated queue by publishing its messages again.

It is the fallback if a move with all state (`exact.py`) is impossible. Every step can be repeated.

1. Preparing: the target queue is created. Clients do not know it yet.
2. Copying: clients stop receiving from the source, and its unsettled messages are copied.
3. Switching: clients stop sending to the source. A new subscription, the guard, starts at its end;
   everything before the guard is copied; the older subscriptions are removed; the source is deleted
   without force. A message that a client with a stale layout sent meanwhile is kept by the guard,
   so the deletion fails and the step is repeated. Safety therefore depends on no timing.
   The source also refuses publishes, so that such a client cannot prolong this.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from raftq.base.ids import DEFAULT_SUBSCRIPTION, Partition, QueueId
from raftq.base.placement.federation import Destination, Move, Phase, QueueRecord
from raftq.base.queue_options import SubscriptionSpec, exported_options
from raftq.base.reserved_names import MOVE_GUARD_PREFIX, is_copied
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.client.ports import SECOND_US
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import (
    Busy,
    ConnectionFailed,
    InvalidArgument,
    OffsetOutOfRange,
    QueueExists,
    QueueNotEmpty,
    QueueNotFound,
)
from raftq.federation.clusters.registry import STALE_SECONDS, Registry
from raftq.federation.clusters.tenancy import copy_quota, create_part
from raftq.federation.copying.cancellations import has_delayed
from raftq.federation.copying.partition import RepublishingCopy, open_copies
from raftq.federation.copying.publish_options import OptionHistory, PublishOptions
from raftq.federation.member import MemberClient
from raftq.federation.moves.checks import expires_early, why_unreadable
from raftq.federation.moves.copy_options import follow_options, loosen_limits
from raftq.federation.moves.direct_messages import DirectMessages, producer_name
from raftq.federation.moves.ending import find_queue
from raftq.federation.subscriptions import (
    ask_for_default,
    check_unfiltered,
    copy_policies,
    copy_subscriptions,
    renew,
    specs_of,
)

Progress = Callable[[str, int, int | None], None]
"""Takes a description of the step, the messages copied so far, and their total if it is known."""

_POLL_SECONDS: Final = 0.2
_SETTLE_SECONDS_MAX: Final = 60.0
_SWITCH_SECONDS_MAX: Final = 60.0
_SUBSCRIBE_ATTEMPTS: Final = 20


async def adopt_copy(target: MemberClient, name: str) -> int:
    """Remove a copy's placeholder subscription. Returns the queue's id."""
    queue = await target.describe_queue(name)
    if MOVE_GUARD_PREFIX in queue.subscriptions:
        # If the source was lost, the copy may not have reached every subscription's start.
        for each in [s for s in queue.subscriptions if s != MOVE_GUARD_PREFIX] or [DEFAULT_SUBSCRIPTION]:
            await target.subscribe(name, each, start="latest")
        await target.unsubscribe(name, MOVE_GUARD_PREFIX, force=True)
    return queue.id


async def _drop_last_placeholder(target: MemberClient, name: str) -> None:
    """Leave the complete copy of a log without subscriptions, like its source. A `default` could fill its limits."""
    if (await target.describe_queue(name)).subscriptions.keys() == {MOVE_GUARD_PREFIX}:
        with suppress(InvalidArgument):  # It is no log, or its cluster is at feature level 9.
            await target.unsubscribe(name, MOVE_GUARD_PREFIX, force=True)


async def is_unfinished_copy(target: MemberClient, name: str) -> bool:
    return MOVE_GUARD_PREFIX in (await target.describe_queue(name)).subscriptions


async def is_own_queue(target: MemberClient, queue: QueueInfo) -> bool:
    """Whether a queue on a move's target has had messages that are no copies, so that the move must leave it alone.

    A copy gets its placeholder subscription before its first message.
    """
    if await is_unfinished_copy(target, queue.name):
        return False
    return any(each.stop for each in await target.bounds(queue))


async def remove_guards(registry: Registry, queue: QueueRecord, source: MemberClient) -> None:
    """Undo what a last step that will not be finished has done to the subscriptions of its source.

    A guard would keep every message for good.
    """
    name = queue.name
    present = (await source.describe_queue(name)).subscriptions
    guards = [each for each in present if each.startswith(f"{MOVE_GUARD_PREFIX}-")]
    if not guards or (await registry.fetch(name)).revision != queue.revision:  # A new move needs its guard.
        return
    if others := sorted(queue.layout.parts.keys() - {source.name}):
        model = registry.member(others[0])
        with suppress(ConnectionFailed):  # A receiver is then told to subscribe again.
            await model.run(copy_subscriptions(model, source, name, registry.timeout))
    if (await source.describe_queue(name)).subscriptions.keys() <= set(guards):
        await source.subscribe(name, DEFAULT_SUBSCRIPTION)
    await together(source.unsubscribe(name, each, force=True) for each in guards)


async def close_part(source: MemberClient, name: str, queue: int, destination: Destination | None) -> None:
    """Redirect direct senders to `destination`, or with None accept them again."""
    request = ops.CLOSE_QUEUE(name=name, id=QueueId(queue), destination=msgspec.to_builtins(destination))
    with suppress(QueueNotFound):
        await source.call(request)


class RepublishingMove:
    """One run of a move; `copied` counts its messages."""

    def __init__(
        self, registry: Registry, queue: QueueRecord, source: str, target: str, progress: Progress | None
    ) -> None:
        self.copied = 0
        self._registry = registry
        self._queue = queue
        self._name = queue.name
        self._source = registry.member(source)
        self._target = registry.member(target)
        self._is_merge = target in queue.layout.parts  # The target has a part already.
        self._progress = progress
        self._copied_ids: dict[int, set[bytes]] = {}
        self._loosening = asyncio.Lock()
        self._direct: DirectMessages | None = None

    async def run(self) -> QueueRecord:
        """Start or continue. Returns the new record."""
        move, source, target = self._queue.layout.move, self._source, self._target
        if move is None or move.phase == "preparing":
            await self._enter("preparing")
            if not self._is_merge:
                await self._create_target()
        if move is None or move.phase != "switching":
            await self._enter("copying")
            await self._replace_lost_target()
            await self._wait_for_consumers()
            for _ in range(2):  # The second pass takes what arrived during the first.
                await self._copy()
            if not self._is_merge:  # Only now, or it would slow the copy down.
                await copy_quota(source, target, self._name)
        await self._switch()
        await _drop_last_placeholder(target, self._name)
        new = await adopt_copy(target, self._name)
        layout = self._queue.layout.replacing(source.name, target.name, new)
        return await self._registry.update(self._queue, parts=layout.parts, slots=layout.slots, move=None)

    async def _enter(self, phase: Phase) -> None:
        move = Move(self._source.name, self._target.name, phase)
        self._queue = await self._registry.update(self._queue, move=move)
        self._count(0)

    def _count(self, messages: int) -> None:
        self.copied += messages
        if self._progress and (move := self._queue.layout.move):
            text = f"{self._name}, {move.source} to {move.target}: {move.phase}"
            self._progress(text, self.copied, None)

    async def _create_target(self) -> None:
        """Create the target with only a placeholder subscription.

        The real ones start where the copy reaches them.
        """
        config = (await self._source.get_queue(self._name)).config
        present = await find_queue(self._target, self._name)
        if present is not None and await is_own_queue(self._target, present):
            raise QueueExists(f"cluster {self._target.name!r} has a queue {self._name!r} of its own")
        await create_part(self._source, self._target, self._name, exported_options(config))
        await self._target.subscribe(self._name, MOVE_GUARD_PREFIX)
        specs = await specs_of(self._source, self._name, self._registry.timeout)
        if any(spec.policy.text for spec in specs.values()):
            # A target at a lower feature level must refuse them now. The last step cannot be cancelled.
            await self._target.update_subscription(self._name, MOVE_GUARD_PREFIX, paused=True, dry_run=True)
        await self._target.unsubscribe(self._name, DEFAULT_SUBSCRIPTION, force=True)

    async def _replace_lost_target(self) -> None:
        """Create the target again if it was deleted during an interruption. The last step cannot be cancelled."""
        if self._is_merge:
            return
        with suppress(QueueNotFound):
            if await is_unfinished_copy(self._target, self._name):
                return
        await self._create_target()
        await copy_quota(self._source, self._target, self._name)

    async def _wait_for_consumers(self) -> None:
        """Wait for the messages in flight. Those that are still being handled afterwards are delivered again."""
        await asyncio.sleep(STALE_SECONDS + 2 * _POLL_SECONDS)  # Clients cache the layout that long.
        visibility = (await self._source.current_queue(self._name)).visibility_us / SECOND_US
        deadline = self._registry.now() + min(visibility, _SETTLE_SECONDS_MAX)
        while self._registry.now() < deadline:
            queue = await self._source.describe_queue(self._name)
            if not any(each.in_flight for each in queue.subscriptions.values()):
                return
            await asyncio.sleep(_POLL_SECONDS)

    async def _switch(self) -> None:
        source, name = self._source, self._name
        deadline = self._registry.now() + _SWITCH_SECONDS_MAX
        while self._registry.now() < deadline:
            await self._enter("switching")
            try:
                summary = await source.get_queue(name)
            except QueueNotFound:
                return
            if summary.id != self._queue.layout.parts[source.name]:
                return
            if summary.state not in ("sealing", "deleting"):
                await self._replace_lost_target()
                await close_part(source, name, summary.id, self._target.destination())
                # Listed before the guard exists, so two clients never remove each other's guards.
                older = (await source.describe_queue(name)).subscriptions
                guard = f"{MOVE_GUARD_PREFIX}-{self._registry.outside.entropy.bits(64):x}"
                await source.subscribe(name, guard, start="latest")
                await self._renew_subscriptions()
                await self._copy()
                if summary.config.get("retain") == "log" and await self._is_default_in_use():
                    await ask_for_default(self._target, name, self._registry.timeout)
                if not self._is_merge:
                    await follow_options(self._registry, source, self._target, name)
                    await copy_policies(source, self._target, name, self._registry.timeout)
                await together(source.unsubscribe(name, each, force=True) for each in older)
                if summary.config.get("protected"):
                    await source.update_queue(name, protected=False)
            with suppress(QueueNotEmpty, QueueNotFound):
                await source.call(ops.DELETE_QUEUE(name=name, force=False, id=QueueId(summary.id)))
                return
            await asyncio.sleep(_POLL_SECONDS)
        raise Busy(
            f"clients keep sending to {name!r} on cluster {source.name!r}; stop those that bypass "
            "the federation or cannot reach its home cluster, then repeat the move"
        )

    async def _is_default_in_use(self) -> bool:
        [stats] = await self._source.queue_stats(self._name)
        default = stats.subscriptions.get(DEFAULT_SUBSCRIPTION)
        return default is not None and not default.is_unused

    async def _renew_subscriptions(self) -> None:
        """Keep the target's subscriptions from expiring between the last copy and their receivers' arrival."""
        specs = await specs_of(self._target, self._name, self._registry.timeout)
        await together(renew(self._target, self._name, each) for each in specs.values())

    async def _copy(self) -> None:
        source, target, name = self._source, self._target, self._name
        old = await source.current_queue(name)
        present = await target.get_queue(name)
        if not self._is_merge:
            await loosen_limits(target, name, old.config, present.config)
        if present.partitions < len(old.groups):
            await target.update_queue(name, partitions=len(old.groups))
        new = await target.current_queue(name)
        producer = producer_name(await source.cluster_id(), old.id)
        # A merge's target has its subscriptions already, and a log keeps what they have passed.
        may_skip_direct = not self._is_merge and old.config.get("retain") != "log"
        self._direct = DirectMessages(target, new, producer) if may_skip_direct else None
        copies = [
            RepublishingCopy((source, old), (target, new), partition, producer, self._count)
            for partition in range(len(old.groups))
        ]
        await open_copies(copies)
        await together(each.recover_position() for each in copies)
        bounds_of_source = await source.bounds(old)
        await together(self._copy_partition(old, each, bounds_of_source[each.partition].start) for each in copies)
        is_delayed = await has_delayed(target, name)
        await together(each.copy_cancellations(may_be_scheduled=is_delayed) for each in copies)
        if old.config.get("retain") == "log":
            await self._copy_cursors(old, new, copies)

    async def _copy_cursors(self, old: QueueInfo, new: QueueInfo, copies: list[RepublishingCopy]) -> None:
        """Copy a log's cursors, so that each stays as many messages behind the end as it was."""
        ends = await self._target.bounds(new)
        for name, cursor in (await self._source.reads(old).cursors()).items():
            if not is_copied("cursor", name):  # Such a cursor describes only the source.
                continue
            for partition, offset in cursor.offsets.items():
                unread = range(offset, copies[partition].position)
                skipped = await self._source.skipped(old, partition)  # By a standby's promotion.
                behind = len(unread) - skipped.count_in(unread)
                await self._target.reads(new).commit(
                    name,
                    Partition(partition),
                    max(ends[partition].stop - behind, 0),
                    reads_all=cursor.reads_all and partition == 0,
                )

    async def _copy_partition(self, queue: QueueInfo, copy: RepublishingCopy, first: int) -> None:
        if not copy.position:  # Otherwise an earlier run may have copied any id.
            self._copied_ids[copy.partition] = set()
        copy.copied_ids = self._copied_ids.get(copy.partition)
        if self._is_merge:
            copy.check_expiry = partial(self._refuse_early_expiry, queue, copy.target_queue)
        copy.dedup_since = self._source.wall_us() - queue.config.get("dedup_window_us", 0)
        of_partition: ops.OfPartition = {"name": self._name, "partition": copy.partition}
        while True:
            # `ranges` are the offsets that some subscription still needs.
            page = await self._source.call(ops.UNSETTLED(start=copy.position, **of_partition))
            if reason := why_unreadable(page, copy.partition):  # Retention goes on after the move's check.
                raise InvalidArgument(
                    f"the move of queue {self._name!r} has stopped: {reason}, through the URL of cluster "
                    f"{self._source.name!r}, then repeat the move"
                )
            copy.history = OptionHistory.read(page)
            copy.note_source_state(page)
            ranges, more = page["ranges"], page["more"]
            has_unsettled = any(begin < page["end"] for begin, *_ in page["subscriptions"])
            if has_unsettled:
                await copy.watch_source(self._refuse_step_back)
            if queue.config.get("retain") == "log":
                ranges, more = [(first, page["end"])], False
            if ranges and not self._is_merge:
                await self._admit(copy, queue, max(copy.position, ranges[0][0]))
            for begin, *row in sorted(page["subscriptions"]):
                spec = SubscriptionSpec.of_row(row)
                if spec.name.startswith(MOVE_GUARD_PREFIX) or (more and begin > ranges[-1][1]):
                    continue
                if spec.filter:  # It was created after the move was checked.
                    check_unfiltered(self._name, [spec.name])
                for start, stop in ranges:
                    await copy.copy(start, min(stop, begin))
                await self._subscribe(copy, spec, begin)
            for start, stop in ranges:
                await copy.copy(start, stop)
            if not more:
                return

    async def _admit(self, copy: RepublishingCopy, queue: QueueInfo, start: int) -> None:
        """Loosen the copy's limits for the messages from `start` on, if they were sent under other options."""
        assumed = PublishOptions.of(queue.config)
        needed = assumed.admitting(*copy.history.since(start))
        if needed != assumed:
            async with self._loosening:  # Or one partition could tighten what another has just loosened.
                present = await self._target.current_queue(self._name)
                await loosen_limits(self._target, self._name, queue.config | needed._asdict(), present.config)

    def _refuse_early_expiry(self, old: QueueInfo, new: QueueInfo, ends: list[int] | None, appended: int) -> None:
        """Stop a merge if either part's `message_ttl` has changed since its check, so that copies would expire early.

        The target is not changed, because its options apply to its own messages too.
        """
        ttl = PublishOptions.of(new.config).message_ttl_us
        keeps_age = old.config.get("semantics") == new.config.get("semantics") == "sqs"
        copied_at = appended if keeps_age else max(self._source.wall_us(), appended)
        if keeps_age and (source_ttl := PublishOptions.of(old.config).message_ttl_us):
            ends = [appended + source_ttl]  # The current retention period applies to earlier messages too.
        if expires_early(ends, ttl, copied_at=copied_at):
            raise InvalidArgument(
                f"the merge of queue {self._name!r} has stopped, because messages of cluster {self._source.name!r} "
                f"would expire early; raise or remove message_ttl for them through the URL of cluster "
                f"{self._target.name!r}, then repeat the move"
            )

    def _refuse_step_back(self, partition: int) -> None:
        raise InvalidArgument(
            f"partition {partition} of queue {self._name!r} has lost messages that were copied, as after a recovery "
            "or a restore, and new messages at their offsets would be lost; consume the queue through the URL of "
            f"cluster {self._source.name!r}, then repeat the move"
        )

    async def _first_direct(self, partition: int, subscription: str) -> int | None:
        """The offset of the first message that was sent directly to the copy, if the subscription has yet to start."""
        if self._direct is None:
            return None
        page = await self._target.call(ops.UNSETTLED(start=0, name=self._name, partition=partition))
        return None if subscription in dict(page["starts"]) else await self._direct.first(partition)

    async def _subscribe(self, copy: RepublishingCopy, spec: SubscriptionSpec, begin: int) -> None:
        """Start a subscription on the target at the copy of source offset `begin`, or at an earlier direct message."""
        of_partition: ops.OfPartition = {"name": self._name, "partition": copy.partition}
        name, expires = spec.name, spec.expires_us
        fields = ops.SubscribePartition(
            subscription=name, expires_after=expires, name=self._name, partition=copy.partition
        )
        first_direct = await self._first_direct(copy.partition, name)
        if begin >= copy.position and first_direct is None:
            await self._target.call(ops.SUBSCRIBE_PARTITION(**fields))
            return
        for _ in range(_SUBSCRIBE_ATTEMPTS):  # In a merge, consumers advance `earliest`.
            page = await self._target.call(ops.UNSETTLED(start=0, **of_partition))
            if name in dict(page["starts"]):
                return
            start = max([page["earliest"], *await copy.locate([begin])])
            if first_direct is not None:
                start = min(start, first_direct) if begin < copy.position else first_direct
            with suppress(OffsetOutOfRange):
                await self._target.call(ops.SUBSCRIBE_PARTITION(**fields | {"start": start}))
                return
        raise Busy(f"subscription {name!r} could not be created on the target; repeat the move")
