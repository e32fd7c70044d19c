"""Serves `message_details`: a page of a subscription's unfinished messages and dead letters, with their errors.

It reads the applied state on the partition's leader, and no message bodies.
"""

from dataclasses import dataclass

from raftq.base.wire import operations as ops
from raftq.broker.queue.administration import details
from raftq.broker.queue.administration.queries import IN_FLIGHT
from raftq.broker.server.admin.holders import SubscriptionHolders, unnamed_consumer
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import open_partition
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import InvalidArgument


@dataclass
class MessageDetailsOperation:
    """Describes messages, and names the consumer of a single one by the leader's open connections."""

    stats: NodeStats

    @serves(ops.MESSAGE_DETAILS)
    async def _details(self, call: ServerCall, fields: ops.GetMessageDetails) -> ops.MessageDetails:
        partition = open_partition(call.machine, *call.partition)
        name, start, tried = fields["subscription"], fields["start"], fields.get("tried")
        if (subscription := partition.subscriptions.get(name)) is None:
            raise InvalidArgument(f"the queue has no subscription {name!r}")
        if tried is not None and tried not in details.HELD:
            raise InvalidArgument(f"tried is one of {', '.join(details.HELD)}")
        is_single = fields.get("single")
        if is_single:
            rows, stop = [details.detail_at(partition, subscription, start)], partition.next_offset
        else:
            rows, stop = details.page(partition, subscription, start, tried)
        lead = call.group.raft.lead_us()  # How far the group's clock is ahead of wall time.
        reply: ops.MessageDetails = {
            "id": call.partition[0],
            "ranges": [_row(each, lead) for each in rows],
            "attempts": list(rows[0].attempts) if is_single else [],
            "stop": stop,
            "more": stop < partition.next_offset,
        }
        if is_single and rows[0].state == IN_FLIGHT:
            holders = SubscriptionHolders(self.stats, call.group, name)
            for _, flight, _ in subscription.in_flight.overlapping(start, start + 1):
                consumer = holders.name_of(partition, start, flight.session) or unnamed_consumer(flight.session)
                reply["holder"] = consumer, max(flight.since - lead, 0)
        return reply


def _row(detail: details.MessageDetail, lead: int) -> ops.DetailRange:
    start, stop, state, delivery_count, failures, until, reason, error, _ = detail
    return (start, stop, state, delivery_count, failures, until and max(until - lead, 0), reason, error)
