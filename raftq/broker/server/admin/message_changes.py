"""Serves the operations that change chosen messages, on their partition's leader.

`skip` and `redeliver` change them in one subscription. `wake` makes delayed messages ready now, or only tells what
that would do.
"""

import asyncio
from typing import Final

from raftq.base.batch import Batch, decode_headers
from raftq.base.filters import Matcher
from raftq.base.filters.revisions import filter_hash
from raftq.base.ids import Offset
from raftq.base.limits import DELAY_US_MAX
from raftq.base.wire import operations as ops
from raftq.base.wire.refusals import missing_subscription
from raftq.broker.queue.administration.chosen_messages import redelivery_refusal, wake_refusal
from raftq.broker.queue.administration.message_status import behind_their_keys
from raftq.broker.queue.administration.queries import DELAYED, Standing, standings_at
from raftq.broker.queue.commands.offset_commands import (
    Matches,
    Redeliver,
    Skip,
    Wake,
    encode_redeliver,
    encode_skip,
    encode_wake,
)
from raftq.broker.queue.replies import ChosenOutcomes
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import union
from raftq.broker.server.admin.offset_operations import known_queue
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted_partitions import batch_at, open_partition
from raftq.errors import RETRY_SOON_SECONDS, Busy, InvalidArgument, ProtocolError
from raftq.log.host import Group

_PARKED_US: Final = DELAY_US_MAX // 10 * 9
"""A message that was sent with a longer delay is reported as "parked", and never woken.

A mirror to another cluster gives its copy of a cancelled message the longest delay, until it has cancelled that
too. The margin is for partition moves and restores, which shift due times.
"""
_WOKEN_TOGETHER: Final = 1_024
"""The messages of one command, counted once for each subscription, since they may wake in all."""


@serves(ops.SKIP)
async def _skip(call: ServerCall, fields: ops.ChooseMessages) -> ops.MessageOutcomes:
    partition, subscription, offsets = await _open_chosen(call, fields)
    command = Skip(partition.queue, partition.number, subscription.name, fields["call"], offsets)
    reply = await call.propose(encode_skip(command), ChosenOutcomes)
    return {"outcomes": list(reply.outcomes)}


@serves(ops.REDELIVER)
async def _redeliver(call: ServerCall, fields: ops.ChooseMessages) -> ops.MessageOutcomes:
    partition, subscription, offsets = await _open_chosen(call, fields)
    matches = await _match(call, partition, subscription, offsets)
    command = Redeliver(partition.queue, partition.number, subscription.name, fields["call"], offsets, matches)
    reply = await call.propose(encode_redeliver(command), ChosenOutcomes)
    return {"outcomes": list(reply.outcomes)}


async def _open_chosen(call: ServerCall, fields: ops.ChooseMessages) -> tuple[Partition, Subscription, tuple[int, ...]]:
    """Return what the request names. Raises: InvalidArgument, Busy, QueueNotFound."""
    known_queue(call, ops.KnownQueue(name=fields["name"], id=fields["id"]))
    if any(number != fields["partition"] for number, _ in fields["offsets"]):
        raise InvalidArgument(f"all messages must be in partition {fields['partition']}")
    await call.read_with_early_acks()  # Also sees sends that were acknowledged before their commit.
    partition = open_partition(call.machine, *call.partition)
    subscription = partition.subscriptions.get(fields["subscription"])
    if subscription is None:
        raise missing_subscription(fields["name"], fields["subscription"])
    return partition, subscription, tuple(offset for _, offset in fields["offsets"])


async def _match(
    call: ServerCall, partition: Partition, subscription: Subscription, offsets: tuple[int, ...]
) -> Matches:
    """Match the retained ones among the messages against the subscription's filter. Raises: Busy, ReplicaDamaged."""
    end = partition.next_offset
    text = subscription.filter
    if not text:
        return Matches(end)
    matcher = Matcher([text])
    history = subscription.filter_history()
    unwanted = []
    were_filtered = []
    base = 0
    encoded: list[bytes] = []
    for offset in sorted(offsets):
        if offset >= end or redelivery_refusal(partition, offset) is not None:
            continue
        if offset >= base + len(encoded):
            stored = batch_at(call.group, partition.queue, partition.number, Offset(offset))
            base = stored.base_offset
            encoded = Batch(stored.data).encoded_headers()
            await _pause(call, partition)
        try:
            headers = decode_headers(encoded[offset - base])
        except ProtocolError:  # The state machine takes such headers for none.
            headers = {}
        if not matcher.match(headers):
            unwanted.append(offset)
        if history.has_filtered(offset, headers):
            were_filtered.append(offset)
    return Matches(end, filter_hash(text), tuple(unwanted), tuple(were_filtered))


async def _pause(call: ServerCall, partition: Partition) -> None:
    """Let other work run, or many large batches would stall the node. Raises: Busy, NotLeader."""
    await asyncio.sleep(0)
    if call.group.stopped or not call.group.leading:
        raise call.group.redirect()
    if call.machine.partition_state(*call.partition) is not partition:
        raise Busy("the partition has changed; retry", retry_after=RETRY_SOON_SECONDS)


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
    partition, subscription = _open_for_wake(call, name)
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


def _open_for_wake(call: ServerCall, subscription: str) -> tuple[Partition, Subscription]:
    """Return the partition and the subscription to wake in. Raises: InvalidArgument, Busy, QueueNotFound."""
    partition = open_partition(call.machine, *call.partition)
    if (refusal := wake_refusal(partition, subscription)) is not None:
        raise refusal
    return partition, partition.subscriptions[subscription]


async def _describe(call: ServerCall, name: str, offsets: list[int]) -> ops.WakeResult:
    partition, subscription = _open_for_wake(call, name)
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
