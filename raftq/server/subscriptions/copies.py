"""A group's part in a change: it reports its copies, and takes one step at a time for each queue."""

from collections.abc import Callable, Iterable, Sequence

from raftq import levels
from raftq.errors import RETRY_SOON_SECONDS, Busy, RaftqError
from raftq.host import Group
from raftq.ids import GroupId, QueueId
from raftq.limits import MAX_CURSORS
from raftq.queue.administration.operations import last_subscription
from raftq.queue.commands import SESSIONLESS, encode_subscribe, encode_unsubscribe
from raftq.queue.commands.activate import encode_activate_level
from raftq.queue.commands.offsets import encode_set_cursor
from raftq.queue.feature_level import concerns_expiry
from raftq.queue.state import sweeps
from raftq.queue.state.partition import Partition
from raftq.queue_options import SubscriptionSpec
from raftq.server.routing.dispatcher import serves
from raftq.server.routing.locks import Locks
from raftq.server.routing.server_call import ServerCall
from raftq.server.stats.hosted import check_available, check_count, hosted, open_partitions
from raftq.server.subscriptions.pending import confirmed, marker, orphaned_markers, token_of
from raftq.server.subscriptions.plan import Copy
from raftq.wire import operations as ops


class SubscriptionCopies:
    """The state machine has no conditional commands, so the leader checks and proposes under a lock."""

    def __init__(self, is_idle: Callable[[Group, QueueId, str], bool]) -> None:
        self._is_idle = is_idle
        self._locks = Locks[tuple[GroupId, QueueId]]()

    @serves(ops.SURVEY_SUBSCRIPTION)
    async def _survey(self, call: ServerCall, fields: ops.OfCopies) -> ops.SubscriptionSurvey:
        partitions, name = _partitions(call, fields), fields["subscription"]
        held = [each for each in partitions if name in each.subscriptions]
        return {
            "copies": [_copy(each, name) for each in partitions],
            "specs": [each.subscriptions[name].spec for each in held[:1]],
            "is_idle": not held or self._is_idle(call.group, fields["queue"], name),
            "can_mark": all(
                len(each.cursors) < MAX_CURSORS or token_of(each, name) for each in partitions
            ),
        }

    @serves(ops.STEP_SUBSCRIPTION)
    async def _step(self, call: ServerCall, fields: ops.SubscriptionStep) -> ops.Empty:
        queue, name, action = fields["queue"], fields["subscription"], fields["action"]
        async with self._locks.hold((fields["group"], queue)):
            call.lead(fields["group"])
            partitions = _partitions(call, fields)
            if [_copy(each, name) for each in partitions] != [Copy(*c) for c in fields["copies"]]:
                raise _changing(queue, name)
            if action == "mark" and any(_is_last(each, name) for each in partitions):
                raise last_subscription(queue, name)
            if action in {"mark", "create"}:
                await _apply(call, [_set(p, marker(name), fields["token"]) for p in partitions])
            await _apply(call, _commands(fields, partitions))
            if action not in {"mark", "create"}:
                await _apply(call, [_set(each, marker(name), None) for each in partitions])
        return {}

    @serves(ops.DROP_MARKERS)
    async def _drop_markers(self, call: ServerCall, fields: ops.InGroup) -> ops.Empty:
        async with self._locks.hold((fields["group"], fields["queue"])):
            call.lead(fields["group"])
            found = open_partitions(call.machine, fields["queue"], fields["partitions"])
            await _apply(call, [_set(p, name, None) for p in found for name in orphaned_markers(p)])
        return {}

    @serves(ops.GROUP_SUBSCRIPTIONS)
    async def _group_subscriptions(self, call: ServerCall, fields: ops.InGroup) -> ops.Subscribed:
        if self._locks.is_held((fields["group"], fields["queue"])):
            raise Busy("a subscription of the queue is changing", retry_after=RETRY_SOON_SECONDS)
        where = (call.machine, fields["queue"], fields["partitions"])
        if fields["queue"] not in call.context.metadata.standbys:
            check_available(*where)
        partitions = call.machine.partitions_of(fields["queue"])
        holds = {name: target for each in partitions for name, (_, target) in each.holds.items()}
        reply: ops.Subscribed = {"subscriptions": [*confirmed([*hosted(*where), *partitions])]}
        return reply | {"holds": list(holds.items())} if holds else reply


async def activate_expiry(call: ServerCall, header: bytes) -> None:
    """Raise the group's level before its first command for a subscription that expires."""
    rule = levels.QUEUE_WIDE_SUBSCRIPTIONS
    is_due = rule.begins(call.machine.level, call.context.host.identity.level)
    if is_due and concerns_expiry(header):
        await call.propose(encode_activate_level(rule.level))


def _partitions(call: ServerCall, fields: ops.OfCopies) -> list[Partition]:
    check_count(call.machine, fields["queue"], fields["count"])
    return open_partitions(call.machine, fields["queue"], fields["partitions"])


def _copy(partition: Partition, name: str) -> Copy:
    found = partition.subscriptions.get(name)
    state: ops.CopyState = "absent"
    if found is not None:
        is_deleting = found.is_running(sweeps.REMOVE)
        state = "deleting" if is_deleting else "joining" if found.is_joining else "present"
    return Copy(partition.number, state, token_of(partition, name))


def _is_last(partition: Partition, name: str) -> bool:
    """Whether no other subscription is certain to remain, if this one is deleted."""
    others = (_copy(partition, each) for each in partition.subscriptions if each != name)
    has_other = any(each.state == "present" and not each.token for each in others)
    return not (has_other or token_of(partition, name))


def _changing(queue: QueueId, name: str) -> Busy:
    text = f"subscription {name!r} of queue {queue} is being created or deleted; retry"
    return Busy(text, retry_after=RETRY_SOON_SECONDS)


def _commands(step: ops.SubscriptionStep, partitions: Iterable[Partition]) -> list[bytes]:
    queue, spec, action = step["queue"], SubscriptionSpec(*step["spec"]), step["action"]
    if action == "create":
        return [
            encode_subscribe(
                SESSIONLESS, queue=queue, partition=each.number, subscription=spec.name,
                start=start, expires_us=spec.expires_us,
            )
            for each, start in zip(partitions, step["starts"], strict=True)
        ]  # fmt: skip
    return [
        encode_unsubscribe(
            SESSIONLESS, queue=queue, partition=each.number, subscription=spec.name,
            has_expired=action == "expire",
        )
        for each in partitions
        if action in {"delete", "expire"}
    ]  # fmt: skip


def _set(partition: Partition, cursor: str, token: int | None) -> bytes:
    return encode_set_cursor(
        SESSIONLESS, queue=partition.queue, partition=partition.number, cursor=cursor, offset=token
    )


async def _apply(call: ServerCall, headers: Sequence[bytes]) -> None:
    """Wait for every command, even after a failure, so that none is in flight once the lock is free."""
    if headers:
        await activate_expiry(call, headers[0])
    for reply in [await outcome for outcome in list(map(call.submit, headers))]:
        if isinstance(reply, RaftqError):
            raise reply.with_traceback(None)
