"""Serves `wake`, which makes chosen delayed messages ready now, or only tells what that would do.

It runs on the partition's leader.
"""

import asyncio
from typing import Final

from raftq.base.ids import Offset
from raftq.base.limits import DELAY_US_MAX
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.key_waits import behind_their_keys
from raftq.broker.queue.administration.queries import DELAYED, Standing, standings_at
from raftq.broker.queue.administration.waking import refusal_for
from raftq.broker.queue.commands.wake import Wake, encode_wake
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import union
from raftq.broker.server.admin.offsets import known_queue
from raftq.broker.server.replicas.batches import batch_at
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import open_partition
from raftq.errors import InvalidArgument
from raftq.log.host import Group

_PARKED_US: Final = DELAY_US_MAX // 10 * 9
"""A message that was sent with a longer delay is reported as "parked", and never woken.

A mirror to another cluster gives its copy of a cancelled message the longest delay, until it has cancelled that
too. The margin is for partition moves and restores, which shift due times.
"""
_WOKEN_TOGETHER: Final = 1_024
"""The messages of one command, counted once for each subscription, since they may wake in all."""


@serves(ops.WAKE)
async def _wake(call: ServerCall, fields: ops.WakeMessages) -> ops.WakeResult:
    # This refuses if the name no longer belongs to the queue with this id.
    known_queue(call, ops.KnownQueue(name=fields["name"], id=fields["id"]))
    if any(number != fields["partition"] for number, _ in fields["offsets"]):
        raise InvalidArgument(f"all messages must be in partition {fields['partition']}")
    await call.read_with_early_acks()  # Also sees sends that were acknowledged before their commit.
    offsets = [offset for _, offset in fields["offsets"]]
    if (wanted_count := fields.get("delivery_count")) is not None:
        await _end_delays(call, fields["subscription"], offsets, wanted_count)
    return await _describe(call, fields["subscription"], offsets)


async def _end_delays(call: ServerCall, name: str, offsets: list[int], wanted_count: int) -> None:
    """Wake those of the messages that are delayed after this many deliveries to the subscription."""
    partition, subscription = _open(call, name)
    chosen = [
        (offset, offset + 1)
        # A standing is a message's state and delivery count in one subscription.
        for offset, each in standings_at(partition, subscription, offsets).items()
        if each.delivery_count == wanted_count and _state(call.group, partition, each) == DELAYED
    ]
    together = _WOKEN_TOGETHER // (len(partition.subscriptions) or 1)
    for start in range(0, len(chosen), together):
        ranges = tuple(union(chosen[start : start + together]))
        command = Wake(partition.queue, partition.number, name, wanted_count, ranges)
        await call.propose(encode_wake(command))


def _open(call: ServerCall, subscription: str) -> tuple[Partition, Subscription]:
    """Return the partition and the subscription to wake in. Raises: InvalidArgument, Busy, QueueNotFound."""
    partition = open_partition(call.machine, *call.partition)
    if (refusal := refusal_for(partition, subscription)) is not None:
        raise refusal
    return partition, partition.subscriptions[subscription]


async def _describe(call: ServerCall, name: str, offsets: list[int]) -> ops.WakeResult:
    partition, subscription = _open(call, name)
    standings = standings_at(partition, subscription, offsets)
    states = {offset: _state(call.group, partition, each) for offset, each in standings.items()}
    behind: set[int] = set()  # The offsets that an earlier message of their key blocks.
    for found in behind_their_keys(partition, subscription, standings.values()):
        behind.update(found)
        await asyncio.sleep(0)  # A deep backlog would otherwise stall the node.
    return {
        "messages": [
            (offset, states[offset], each.delivery_count, offset in behind) for offset, each in standings.items()
        ],
        "paused": subscription.config.paused,
        "group": call.group.group,
        "level": call.machine.level,
    }


def _state(group: Group, partition: Partition, standing: Standing) -> str:
    """Return a message's state, or "parked" if it must not be woken. Raises: ReplicaDamaged."""
    if standing.state == DELAYED and not standing.delivery_count:
        stored = batch_at(group, partition.queue, partition.number, Offset(standing.start))
        if standing.until - stored.log_time > _PARKED_US:
            return "parked"
    return standing.state
