"""A group's part in a change of a subscription: it reports its copies, and takes the coordinator's steps.

Each partition has its own copy of a subscription. A copy is pending while it has a marker: a hidden
cursor that holds the coordinator's fencing token (`pending.py`). A step has one of these actions:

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

from raftq.base import levels
from raftq.base.endings import SUBSCRIPTION_EXPIRED, UNSUBSCRIBED
from raftq.base.filters.revisions import newest
from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import MAX_CURSORS
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.operations import last_subscription, may_be_bare
from raftq.broker.queue.commands import SESSIONLESS, encode_subscribe, encode_unsubscribe
from raftq.broker.queue.commands.core import EARLIEST, LATEST, UNCOUNTED, MatchCount
from raftq.broker.queue.commands.offsets import encode_set_cursor
from raftq.broker.queue.commands.set_policy import with_policy
from raftq.broker.queue.state import sweeps
from raftq.broker.queue.state.join_capacity import capacity_to_join
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.locks import KeyedLocks
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import check_available, check_count, hosted, open_partitions
from raftq.broker.server.subscriptions.pending import confirmed, marker, orphaned_markers, token_of
from raftq.broker.server.subscriptions.plan import SubscriptionCopy
from raftq.broker.server.subscriptions.stored_matches import StoredMatches
from raftq.errors import RETRY_SOON_SECONDS, Busy, RaftqError
from raftq.log.host import Group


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
    if subscription.is_running(sweeps.REMOVE):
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
