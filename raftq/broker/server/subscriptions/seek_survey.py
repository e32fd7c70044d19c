"""One group's part in a seek: it reports the subscription's copies, and counts what would change."""

import asyncio

from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.seek_counts import SeekCounter
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import check_count, open_partition, open_partitions
from raftq.broker.server.subscriptions.pending import token_of
from raftq.broker.server.subscriptions.stored_matches import StoredMatches
from raftq.errors import RETRY_SOON_SECONDS, Busy, OffsetOutOfRange


class SeekSurveys:
    """Serves the coordinator's queries."""

    def __init__(self, matches: StoredMatches) -> None:
        self._matches = matches

    @serves(ops.SURVEY_SEEK)
    async def _survey_seek(self, call: ServerCall, fields: ops.SurveySeek) -> ops.SeekSurvey:
        return await _survey(call, fields, self._matches)


async def _survey(call: ServerCall, fields: ops.SurveySeek, matches: StoredMatches) -> ops.SeekSurvey:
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


def _check_range(partition: Partition, name: str, to: int) -> None:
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
    while True:
        partition = open_partition(call.machine, fields["queue"], number)
        subscription = partition.subscriptions.get(fields["subscription"])
        if subscription is None:
            raise _changing(fields["subscription"])
        if is_first:
            counter.count_in_flight(partition, subscription)
            is_first = False
        if counter.cursor >= counter.stop:
            return counter.fits(partition)
        counter.step(partition, subscription)
        await asyncio.sleep(0)  # A scattered backlog would otherwise stall the node.
