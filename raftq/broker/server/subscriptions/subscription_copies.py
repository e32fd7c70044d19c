"""A group's part in a change of a subscription: it reports its copies, and takes the coordinator's steps.

A copy is pending while it has a *marker*. The marker is stored as a cursor, the named offset in which a reader keeps
its position, and clients do not see it. Instead of an offset it has the change's fencing token, by which a newer
coordinator overrules an older one (`change_plan.py`). A cursor survives a failover, and stays with its partition in
moves, backups and standbys.

A step has one of these actions:

    mark             set the marker
    create           set the marker, then subscribe
    confirm          remove the marker
    delete, expire   unsubscribe, then remove the marker

Rules:

1. A step is taken only if the copies are still as the coordinator found them. This makes the late
   step of a former coordinator fail.
2. The state machine has no conditional commands, so the leader checks and proposes under a lock. The
   lock covers the whole queue, because rule 4 depends on its other subscriptions.
3. The marker is committed before a copy is created, and removed only after it is deleted. An
   interrupted step can therefore leave a marker without a copy, but never a copy that looks confirmed.
4. No deletion begins unless a confirmed subscription remains. Two deletions could otherwise each count
   on the other's subscription, and the state machine would refuse one of them halfway. A log needs none.
5. A pending copy counts as "deleting" from the first message that its deletion has discarded. A recovery would
   otherwise confirm a subscription that has lost its backlog.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

from xxhash import xxh3_128_hexdigest

from raftq.base import levels
from raftq.base.endings import SUBSCRIPTION_EXPIRED, UNSUBSCRIBED
from raftq.base.filters.revisions import newest, newest_of_each
from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import MAX_CURSORS
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.reserved_names import PENDING_CURSOR_PREFIX, READS_ALL_CURSOR_PREFIX
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.operations import last_subscription, may_be_bare
from raftq.broker.queue.commands import SESSIONLESS, encode_subscribe, encode_unsubscribe
from raftq.broker.queue.commands.core import EARLIEST, LATEST, UNCOUNTED, MatchCount
from raftq.broker.queue.commands.offset_commands import encode_set_cursor
from raftq.broker.queue.commands.subscription_commands import with_policy
from raftq.broker.queue.state import operation_progress
from raftq.broker.queue.state.join_capacity import capacity_to_join
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import KeyedLocks, ServerCall
from raftq.broker.server.stats.hosted_partitions import check_available, check_count, hosted, open_partitions
from raftq.broker.server.subscriptions.change_plan import SubscriptionCopy
from raftq.broker.server.subscriptions.stored_matches import StoredMatches
from raftq.errors import RETRY_SOON_SECONDS, Busy, RaftqError
from raftq.log.host import Group


def marker(subscription: str) -> str:
    """Return the cursor's name. The subscription's own name may be too long to follow a prefix."""
    return PENDING_CURSOR_PREFIX + xxh3_128_hexdigest(subscription.encode())


def token_of(partition: Partition, subscription: str) -> int:
    """Return the token of a pending copy, or 0."""
    if not partition.cursors:
        return 0  # This is the usual case, and saves hashing the name.
    return partition.cursors.get(marker(subscription), 0)


def confirmed(partitions: Iterable[Partition]) -> list[SubscriptionSpec]:
    """Return the subscriptions that a new partition beside these must have.

    Pending ones are left out. The new partition's copy would be a confirmed one, and would outlive a
    change that ends in a deletion.
    """
    return newest_of_each(
        subscription.spec
        for partition in partitions
        for name, subscription in partition.subscriptions.items()
        if not token_of(partition, name)
    )


def orphaned_markers(partition: Partition) -> list[str]:
    """Return the markers that have no copy.

    A marker is set before its copy is created, and removed after it is deleted. A step that is
    interrupted in between leaves it behind, where it uses up one of the partition's cursors.
    """
    markers = [
        name
        for name in partition.cursors.starting_with(PENDING_CURSOR_PREFIX)
        # Readers have hidden cursors of their own, whose names begin with the same prefix.
        if name.startswith(PENDING_CURSOR_PREFIX) and not name.startswith(READS_ALL_CURSOR_PREFIX)
    ]
    if not markers:
        return []
    needed = {marker(subscription) for subscription in partition.subscriptions}
    return [name for name in markers if name not in needed]


class SubscriptionCopies:
    """Serves the coordinator's requests. `is_idle` tells whether a subscription may expire in a group."""

    def __init__(self, is_idle: Callable[[Group, QueueId, str], bool], matches: StoredMatches) -> None:
        self._is_idle = is_idle
        self._matches = matches
        self._locks = KeyedLocks[tuple[GroupId, QueueId]]()

    @serves(ops.SURVEY_SUBSCRIPTION)
    async def _report(self, call: ServerCall, fields: ops.OfCopies) -> ops.SubscriptionSurvey:
        partitions = _partitions(call, fields)
        name = fields["subscription"]
        holding = [partition for partition in partitions if name in partition.subscriptions]
        subscriptions = [partition.subscriptions[name] for partition in holding]
        # A copy that is being deleted must not pass its settings on to a new subscription.
        staying = [partition.subscriptions[name] for partition in holding if not _is_deleting(partition, name)]
        report: ops.SubscriptionSurvey = {
            "copies": [_copy(partition, name) for partition in partitions],
            "specs": [newest(each.spec for each in staying).row()] if staying else [],
            "is_idle": not holding or self._is_idle(call.group, fields["queue"], name),
            "can_mark": all(_can_mark(partition, name) for partition in partitions),
        }
        has_filter = any(subscription.filter for subscription in subscriptions)
        if has_filter or any(partition.filters.was_filtered(name) for partition in partitions):
            report["was_filtered"] = True
        if levels.SPARED_BACKLOGS.at(call.machine.level) and any(each.used for each in subscriptions):
            report["is_asked_for"] = True
        return report

    @serves(ops.STEP_SUBSCRIPTION)
    async def _step(self, call: ServerCall, fields: ops.SubscriptionStep) -> ops.Empty:
        queue = fields["queue"]
        name = fields["subscription"]
        action = fields["action"]
        counts = await self._count_matches(call, fields) if action == "create" else {}
        async with self._locks.hold((fields["group"], queue)):  # Rule 2.
            # The leadership may have ended during the wait for the lock.
            call.lead(fields["group"])
            partitions = _partitions(call, fields)
            expected = [SubscriptionCopy(*row) for row in fields["copies"]]
            if [_copy(partition, name) for partition in partitions] != expected:  # Rule 1.
                raise _changing(queue, name)
            if action == "mark" and any(_must_stay(call.machine.level, partition, name) for partition in partitions):
                raise last_subscription(queue, name)
            leaves_copies_pending = action in {"mark", "create"}
            if leaves_copies_pending:
                await _apply(call, _marker_commands(partitions, name, fields["token"]))
            await _apply(call, _subscription_commands(fields, partitions, counts))
            if not leaves_copies_pending:
                await _apply(call, _marker_commands(partitions, name, token=None))
        return {}

    async def _count_matches(self, call: ServerCall, step: ops.SubscriptionStep) -> dict[int, MatchCount]:
        """Count a new filter's matches in each partition whose limits would refuse all its stored messages."""
        spec = SubscriptionSpec.of_row(step["spec"])
        counts: dict[int, MatchCount] = {}
        for partition, start in zip(_partitions(call, step), step["starts"], strict=True):
            if not (spec.filter and partition.config.is_bounded) or start == LATEST:
                continue
            first = partition.bounds.earliest
            if start != EARLIEST:
                first = min(max(int(start), first), partition.next_offset)
            if not partition.has_room(*capacity_to_join(partition, first)):
                counts[partition.number] = await self._matches.count(
                    call.group, partition, spec.name, spec.filter, first
                )
        return counts

    @serves(ops.DROP_MARKERS)
    async def _drop_markers(self, call: ServerCall, fields: ops.InGroup) -> ops.Empty:
        # Without the lock, this could remove the marker of a copy that a step is about to create.
        async with self._locks.hold((fields["group"], fields["queue"])):
            call.lead(fields["group"])
            partitions = open_partitions(call.machine, fields["queue"], fields["partitions"])
            commands = [
                _cursor_command(partition, cursor, token=None)
                for partition in partitions
                for cursor in orphaned_markers(partition)
            ]
            await _apply(call, commands)
        return {}

    @serves(ops.GROUP_SUBSCRIPTIONS)
    async def _group_subscriptions(self, call: ServerCall, fields: ops.InGroup) -> ops.Subscribed:
        """Report the subscriptions, and the mirrors' retention holds, that new partitions of the queue inherit."""
        queue = fields["queue"]
        numbers = fields["partitions"]
        if self._locks.is_held((fields["group"], queue)):
            # The applied state does not show the step's commands yet, so the response could be stale.
            raise Busy("a subscription of the queue is changing", retry_after=RETRY_SOON_SECONDS)
        # A standby's partitions are never in service.
        if queue not in call.context.metadata.standbys:
            check_available(call.machine, queue, numbers)
        partitions = call.machine.partitions_of(queue)
        holds = {name: target for partition in partitions for name, (_offset, target) in partition.holds.items()}
        requested = hosted(call.machine, queue, numbers)
        specs = confirmed([*requested, *partitions])
        reply: ops.Subscribed = {"subscriptions": [spec.row() for spec in specs]}
        if holds:
            reply["holds"] = list(holds.items())
        return reply


def _partitions(call: ServerCall, fields: ops.OfCopies) -> list[Partition]:
    # A change that knows too few partitions would miss those that have been added.
    check_count(call.machine, fields["queue"], fields["count"])
    return open_partitions(call.machine, fields["queue"], fields["partitions"])


def _copy(partition: Partition, name: str) -> SubscriptionCopy:
    subscription = partition.subscriptions.get(name)
    state: ops.CopyState
    if subscription is None:
        state = "absent"
    elif _is_deleting(partition, name):
        state = "deleting"
    elif subscription.is_joining:  # It is still getting its backlog.
        state = "joining"
    else:
        state = "present"
    return SubscriptionCopy(partition=partition.number, state=state, token=token_of(partition, name))


def _is_deleting(partition: Partition, name: str) -> bool:
    """Return whether a copy is being emptied, or was emptied but still has messages in flight (rule 5)."""
    subscription = partition.subscriptions[name]
    if subscription.is_running(operation_progress.REMOVE):
        return True
    was_emptied = UNSUBSCRIBED in subscription.discarded or SUBSCRIPTION_EXPIRED in subscription.discarded
    return was_emptied and token_of(partition, name) != 0


def _can_mark(partition: Partition, name: str) -> bool:
    """Return whether the partition can store another cursor, or has this marker already."""
    return len(partition.cursors) < MAX_CURSORS or token_of(partition, name) != 0


def _must_stay(level: int, partition: Partition, name: str) -> bool:
    """Return whether rule 4 forbids marking this copy."""
    if may_be_bare(level, partition.config):
        return False
    if token_of(partition, name):
        # Marking a pending copy only changes its token, which every recovery has to do.
        return False
    others = (_copy(partition, other) for other in partition.subscriptions if other != name)
    return not any(copy.state == "present" and not copy.token for copy in others)


def _changing(queue: QueueId, name: str) -> Busy:
    text = f"subscription {name!r} of queue {queue} is being created or deleted; retry"
    return Busy(text, retry_after=RETRY_SOON_SECONDS)


def _subscription_commands(
    step: ops.SubscriptionStep, partitions: Iterable[Partition], counts: Mapping[int, MatchCount]
) -> list[bytes]:
    spec = SubscriptionSpec.of_row(step["spec"])
    action = step["action"]
    if action == "create":
        return [
            with_policy(
                encode_subscribe(
                    SESSIONLESS,
                    queue=step["queue"],
                    partition=partition.number,
                    subscription=spec.name,
                    start=start,
                    expires_us=spec.expires_us,
                    filter=spec.filter,
                    matches=counts.get(partition.number, UNCOUNTED),
                ),
                spec.policy,
            )
            for partition, start in zip(partitions, step["starts"], strict=True)
        ]
    if action in {"delete", "expire"}:
        return [
            encode_unsubscribe(
                SESSIONLESS,
                queue=step["queue"],
                partition=partition.number,
                subscription=spec.name,
                has_expired=action == "expire",
            )
            for partition in partitions
        ]
    return []


def _marker_commands(partitions: Iterable[Partition], name: str, token: int | None) -> list[bytes]:
    return [_cursor_command(partition, marker(name), token) for partition in partitions]


def _cursor_command(partition: Partition, cursor: str, token: int | None) -> bytes:
    """Encode the command that sets a marker to the token, or removes it if that is None."""
    return encode_set_cursor(
        SESSIONLESS, queue=partition.queue, partition=partition.number, cursor=cursor, offset=token
    )


async def _apply(call: ServerCall, headers: Sequence[bytes]) -> None:
    """Propose the commands together, and raise the first error.

    This waits for every command, even after a failure, so that none is in flight once the lock is free.
    """
    outcomes = [call.submit(header) for header in headers]
    replies = [await outcome for outcome in outcomes]
    for reply in replies:
        if isinstance(reply, RaftqError):
            raise reply.with_traceback(None)
