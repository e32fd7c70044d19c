"""Serves `message_states`: which messages of a partition are ready, delayed, in flight or dead in a subscription.

A worker also uses it to look ahead of a hot key's backlog, and so renews its notice that it is skipping that
backlog (`skip_notices.py`).
"""

from typing import Final

from raftq.base.ids import Offset
from raftq.base.wire import operations as ops
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import open_partition
from raftq.errors import InvalidArgument

PAGE_RANGES: Final = 2_000
_UNFINISHED: Final = ("ready", "delayed", "in_flight", "dead")


@serves(ops.MESSAGE_STATES)
async def _message_states(call: ServerCall, fields: ops.GetMessageStates) -> ops.MessageStates:
    machine, (queue, number), name = call.machine, call.partition, fields["subscription"]
    partition = open_partition(machine, queue, number)
    if (subscription := partition.subscriptions.get(name)) is None:
        raise InvalidArgument(f"the queue has no subscription {name!r}")
    end = partition.next_offset
    is_lookahead = fields.get("skipping") is not None
    if is_lookahead and not _may_read(call.request, fields["name"]):
        # A worker reads the log at the offsets that it gets. With a grant on only its subscription,
        # each such read would be a denial in the audit trail.
        return {"ranges": [], "stop": end, "more": False, "may_skip": False}
    start = min(max(fields["start"], subscription.lowest_needed()), end)
    stop = subscription.reach(start, end, partition.timers.scheduled.waiting, PAGE_RANGES)
    stop = subscription.dead.reach(start, stop, PAGE_RANGES)
    # A standing is a range of offsets that share a state.
    standings = machine.standings(queue, number, Offset(start), Offset(stop))[name]
    unfinished = [each for each in standings if each.state in _UNFINISHED]
    if len(unfinished) > PAGE_RANGES:
        stop = unfinished[PAGE_RANGES].start
    lead = call.group.raft.lead_us()  # How far the group's clock is ahead of wall time.
    reply: ops.MessageStates = {
        "ranges": [
            (each.start, each.stop, each.state, each.delivery_count, max(each.until - lead, 0))
            for each in unfinished[:PAGE_RANGES]
        ],
        "stop": stop,
        "more": stop < end,
    }
    if fields.get("skipping"):
        context = call.context
        reply["may_skip"] = context.skip_notices.renew((queue, number, name), context.now())
    return reply


def _may_read(request: Request, queue: str) -> bool:
    return not request.user_id or request.principal.may("receive", queue)
