"""Moves a subscription of a log back or forth in its partitions. Any node coordinates that, and receives go on.

Rules:

1. A seek begins only if every group responds, and no earlier seek is running. All refusals come before it begins.
2. Partition 0 records it with every target, as an offset. From then on it is never undone: if its coordinator fails,
   a retry or the leader of partition 0 finishes it (`revisions.py`), at the same offsets.
3. That record has the number of the client's call, so a retry only waits for the end.

Beforehand, each group is surveyed: it reports the subscription's copies, and counts what would change.
"""

import asyncio
from typing import Final, NamedTuple

from raftq.base.backoff import Backoff
from raftq.base.ids import PartitionNumber, only_partition
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS
from raftq.base.wire.refusals import missing_subscription, seek_refusal
from raftq.broker.metadata import Queue
from raftq.broker.queue.administration.seeking import SeekCounter
from raftq.broker.queue.commands.core import UNCOUNTED, MatchCount
from raftq.broker.queue.commands.subscription_commands import OrderSeek, Seek, encode_order_seek, encode_seek
from raftq.broker.queue.state.join_capacity import may_displace_backlog, room_is_reserved
from raftq.broker.queue.state.operation_progress import SeekCounts, SeekOrder
from raftq.broker.queue.state.partition import Partition as PartitionState
from raftq.broker.server.routing.dispatcher import check_partitions, serves
from raftq.broker.server.routing.node_calls import NodeCalls, by_group, whole_error
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted_partitions import check_count, open_partition, open_partitions
from raftq.broker.server.subscriptions.stored_matches import StoredMatches
from raftq.broker.server.subscriptions.subscription_copies import token_of
from raftq.errors import RETRY_SOON_SECONDS, Busy, InvalidArgument, NoQuorum, OffsetOutOfRange

_POLL_SECONDS: Final = Backoff(first=0.005, limit=0.1)
_WAIT_US: Final = 3 * SECOND
"""After this long, the client is told to retry. It would otherwise take the node for dead."""

_Moves = dict[int, int | None]
"""By partition, the offset to seek to; None is the end."""


class _Copy(NamedTuple):
    """The subscription in one partition."""

    start: int
    revision: int
    """That of its last seek, or 0."""
    is_joining: bool


class _Survey(NamedTuple):
    """What all groups have reported."""

    copies: dict[int, _Copy]
    order: SeekOrder | None
    targets: tuple[tuple[int, int], ...]
    counts: SeekCounts
    fits: bool
    matches: dict[int, MatchCount]
    """By partition, bounds on what a filter matches. Sends then need not leave room for all stored messages."""

    @property
    def is_at_rest(self) -> bool:
        is_open = self.order is not None and self.order.is_open
        return not is_open and not any(each.is_joining for each in self.copies.values())


@serves(ops.SEEK)
async def _seek(call: ServerCall, fields: ops.SeekSubscription) -> ops.SeekOutcome:
    queue = call.queue(fields["name"])
    name = fields["subscription"]
    moved = _moved_partitions(queue, fields)
    survey = await _survey_groups(call.cluster, queue, name)
    if not survey.copies:
        raise missing_subscription(queue.name, name)
    order = _order_of_call(survey, name, fields["call"])
    if order is None:
        await _await_rest(call, queue, name, survey)
        moves = await _moves(call.cluster, queue, fields["to"], moved)
        survey = await _survey_groups(call.cluster, queue, name, moves, checks_range=isinstance(fields["to"], int))
        if fields.get("dry_run"):
            return _outcome(survey.targets, survey.counts, fits=survey.fits)
        order = _checked_order(queue, fields, survey)
        command = OrderSeek(
            queue.queue, PartitionNumber(0), name, order.revision, survey.copies[0].start, order.request, order.counts
        )
        await _propose_first(call.cluster, queue, command._replace(targets=order.targets))
    try:
        await _await_rest(call, queue, name, survey._replace(order=order))
    except WIRE_ERRORS as error:
        raise whole_error(error, may_have_effect=True) from None
    return _outcome(order.targets, order.counts, fits=True)


def _moved_partitions(queue: Queue, fields: ops.SeekSubscription) -> list[int]:
    if queue.config.get("retain") != "log":
        raise InvalidArgument(
            f"queue {queue.name!r} does not keep finished messages, so a subscription cannot seek; "
            'that needs retain="log". To drop its backlog, purge it'
        )
    if (number := fields.get("partition")) is not None:
        check_partitions(queue, [number])
        return [number]
    if isinstance(fields["to"], int):
        only_partition(queue.name, len(queue.groups))
    return list(range(len(queue.groups)))


async def _moves(cluster: NodeCalls, queue: Queue, to: str | int | dict[str, int], moved: list[int]) -> _Moves:
    """Find the targets. The earliest is 0 and not the floor, or the backlog that retention spares would be skipped."""
    if not isinstance(to, dict):
        return dict.fromkeys(moved, to if isinstance(to, int) else {"earliest": 0, "latest": None}[to])
    replies = await cluster.gather([ops.GROUP_OFFSETS_AT(**part, time=to["time"]) for part in by_group(queue)])
    rows = (row for reply in replies for row in reply["offsets"])
    found = {
        number: 0 if is_earliest and not is_complete else offset for number, offset, is_complete, is_earliest in rows
    }
    return {number: found[number] for number in moved}


def _order_of_call(survey: _Survey, name: str, call: int) -> SeekOrder | None:
    """The seek that an earlier attempt of this call has begun (rule 3)."""
    order = survey.order
    if order is not None and call in order.earlier_requests:
        raise InvalidArgument(
            f"subscription {name!r} has made this seek, and another one since; check where it is now", outcome="unknown"
        )
    return order if order is not None and order.request == call else None


def _checked_order(queue: Queue, fields: ops.SeekSubscription, survey: _Survey) -> SeekOrder:
    """Return the record of a new seek, unless it is to be refused."""
    name = fields["subscription"]
    is_retry = _order_of_call(survey, name, fields["call"]) is not None
    if is_retry or not survey.is_at_rest or 0 not in survey.copies or not survey.targets:
        raise _still_seeking(name)
    force = bool(fields.get("force"))
    if refusal := seek_refusal(queue.name, name, skipped=survey.counts.skipped, fits=survey.fits, force=force):
        raise refusal
    revisions = [each.revision for each in (*survey.copies.values(), survey.order) if each is not None]
    return SeekOrder(max(revisions) + 1, fields["call"], survey.targets, survey.counts)


def _outcome(targets: tuple[tuple[int, int], ...], counts: SeekCounts, *, fits: bool) -> ops.SeekOutcome:
    repeated, skipped, dead = counts
    return {"targets": list(targets), "repeated": repeated, "skipped": skipped, "dead": dead, "fits": fits}


def _still_seeking(name: str) -> Busy:
    text = f"subscription {name!r} is seeking, or reading its backlog; retry to wait for that"
    return Busy(text, retry_after=RETRY_SOON_SECONDS)


async def _await_rest(call: ServerCall, queue: Queue, name: str, survey: _Survey) -> None:
    """Finish the recorded seek, and wait until every partition delivers again. Raises: WireError."""
    give_up_at = call.context.now() + _WAIT_US
    pauses = _POLL_SECONDS.pauses()
    while not survey.is_at_rest:
        if call.context.now() > give_up_at:
            raise _still_seeking(name)
        await _finish(call.cluster, queue, name, survey)
        await asyncio.sleep(next(pauses))
        survey = await _survey_groups(call.cluster, queue, name)


async def finish_seek(cluster: NodeCalls, queue: Queue, name: str) -> None:
    """Move the partitions that an interrupted seek has not reached. Raises: WireError."""
    await _finish(cluster, queue, name, await _survey_groups(cluster, queue, name))


async def _finish(cluster: NodeCalls, queue: Queue, name: str, survey: _Survey) -> None:
    order = survey.order
    if order is None or not order.is_open:
        return
    requests = []
    for number, target in order.targets:
        copy = survey.copies.get(number)
        if copy is not None and copy.revision < order.revision:
            matches = survey.matches.get(number, UNCOUNTED)
            command = Seek(queue.queue, PartitionNumber(number), name, order.revision, copy.start, target, matches)
            requests.append(ops.GROUP_PROPOSE(group=queue.groups[number], header=encode_seek(command)))
    await cluster.gather(requests)
    await _propose_first(cluster, queue, OrderSeek(queue.queue, PartitionNumber(0), name, order.revision))


async def _propose_first(cluster: NodeCalls, queue: Queue, command: OrderSeek) -> None:
    await cluster.gather([ops.GROUP_PROPOSE(group=queue.groups[0], header=encode_order_seek(command))], writes=True)


async def _survey_groups(
    cluster: NodeCalls, queue: Queue, name: str, moves: _Moves | None = None, *, checks_range: bool = False
) -> _Survey:
    """Query every group; with `moves`, also for their effects. Raises: WireError."""
    if not cluster.can_reach(queue.groups):  # Rule 1.
        raise NoQuorum(
            f"a seek of subscription {name!r} needs every group of queue "
            f"{queue.name!r}, and one has no leader; see `raftq cluster status`"
        )
    requests = []
    for part in by_group(queue):
        own = [(number, moves[number]) for number in part["partitions"] if moves and number in moves]
        requests.append(
            ops.SURVEY_SEEK(**part, count=len(queue.groups), subscription=name, moves=own, checks_range=checks_range)
        )
    replies = await cluster.gather(requests)
    return _Survey(
        copies={row[0]: _Copy(*row[1:]) for reply in replies for row in reply["copies"]},
        order=next((SeekOrder.restored(reply["order"]) for reply in replies if "order" in reply), None),
        targets=tuple(sorted((number, offset) for reply in replies for number, offset in reply["targets"])),
        counts=SeekCounts(
            repeated=sum(reply["repeated"] for reply in replies),
            skipped=sum(reply["skipped"] for reply in replies),
            dead=sum(reply["dead"] for reply in replies),
        ),
        fits=all(reply["fits"] for reply in replies),
        matches={row[0]: MatchCount(*row[1:]) for reply in replies for row in reply.get("matches", ())},
    )


class SeekSurveys:
    """Serves the coordinator's queries."""

    def __init__(self, matches: StoredMatches) -> None:
        self._matches = matches

    @serves(ops.SURVEY_SEEK)
    async def _survey_seek(self, call: ServerCall, fields: ops.SurveySeek) -> ops.SeekSurvey:
        return await _survey_group(call, fields, self._matches)


async def _survey_group(call: ServerCall, fields: ops.SurveySeek, matches: StoredMatches) -> ops.SeekSurvey:
    name = fields["subscription"]
    check_count(call.machine, fields["queue"], fields["count"])
    reply = ops.SeekSurvey(copies=[], targets=[], repeated=0, skipped=0, dead=0, fits=True)
    moves = dict(fields.get("moves", ()))
    counters = {}
    filtered = []
    for partition in open_partitions(call.machine, fields["queue"], fields["partitions"]):
        subscription = partition.subscriptions.get(name)
        if subscription is None:
            continue
        if token_of(partition, name):  # Only a pending copy has a fencing token.
            raise _changing(name)
        revision = subscription.seek.revision if subscription.seek else 0
        reply["copies"].append((partition.number, subscription.start, revision, subscription.is_joining))
        if subscription.seek_order is not None:
            reply["order"] = subscription.seek_order.encoded()
        if partition.number in moves:
            target = moves[partition.number]
            if target is None:
                target = partition.next_offset
            elif fields.get("checks_range"):
                _check_range(partition, name, target)
            counters[partition.number] = SeekCounter(target=target, stop=partition.next_offset)
            if subscription.filter:
                filtered.append((partition, subscription.filter))
    for partition, text in filtered:
        counter = counters[partition.number]
        found = await matches.find(call.group, partition, name, text, start=counter.target, stop=counter.stop)
        counter.wanted = found.wanted
        counter.foreign = found.foreign
        if partition.config.is_bounded:
            counted = await matches.count(call.group, partition, name, text, counter.target)
            reply.setdefault("matches", []).append((partition.number, *counted))
    for number, counter in counters.items():
        reply["fits"] &= await _count(call, fields, number, counter)
        reply["targets"].append((number, counter.target))
        reply["repeated"] += counter.repeated
        reply["skipped"] += counter.skipped
        reply["dead"] += counter.dead
    return reply


def _changing(name: str) -> Busy:
    return Busy(f"subscription {name!r} is being created or deleted; retry", retry_after=RETRY_SOON_SECONDS)


def _check_range(partition: PartitionState, name: str, to: int) -> None:
    """Refuse an offset that is neither retained nor in the subscription's backlog."""
    first = min(partition.bounds.earliest, partition.subscriptions[name].lowest_needed())
    if not first <= partition.jumps.skip(to) <= partition.next_offset:
        raise OffsetOutOfRange(
            f"partition {partition.number} has offsets {first} to {partition.next_offset}, so subscription {name!r} "
            f"cannot seek to {to}; use one of those, a time, 'earliest' or 'latest'"
        )


async def _count(call: ServerCall, fields: ops.SurveySeek, number: int, counter: SeekCounter) -> bool:
    """Run the counter to its end, and return whether the seek fits the partition."""
    is_first = True
    has_met_join = False
    while True:
        partition = open_partition(call.machine, fields["queue"], number)
        subscription = partition.subscriptions.get(fields["subscription"])
        if subscription is None:
            raise _changing(fields["subscription"])
        if is_first:
            counter.count_in_flight(partition, subscription)
            is_first = False
        has_met_join |= any(each.is_joining for each in partition.subscriptions.values())
        if counter.cursor >= counter.stop:
            fits = counter.fits(partition)
            if has_met_join and not fits:  # What the other has taken meanwhile may be counted twice.
                raise room_is_reserved(partition)
            adds = counter.messages > 0
            if fits and adds and may_displace_backlog(partition, counter.messages, counter.message_bytes):
                raise room_is_reserved(partition)
            return fits
        counter.step(partition, subscription)
        await asyncio.sleep(0)  # A scattered backlog would otherwise stall the node.
