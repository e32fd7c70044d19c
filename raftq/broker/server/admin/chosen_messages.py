"""Serves `skip` and `redeliver`, which change chosen messages in one subscription, on their partition's leader."""

import asyncio

from raftq.base.batch import Batch, decode_headers
from raftq.base.filters import Matcher
from raftq.base.filters.revisions import filter_hash
from raftq.base.ids import Offset
from raftq.base.wire import operations as ops
from raftq.base.wire.refusals import missing_subscription
from raftq.broker.queue.administration.redelivery import refusal_of
from raftq.broker.queue.commands.chosen import Matches, Redeliver, Skip, encode_redeliver, encode_skip
from raftq.broker.queue.replies import ChosenOutcomes
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.server.admin.offsets import known_queue
from raftq.broker.server.replicas.batches import batch_at
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import open_partition
from raftq.errors import RETRY_SOON_SECONDS, Busy, InvalidArgument, ProtocolError


@serves(ops.SKIP)
async def _skip(call: ServerCall, fields: ops.ChooseMessages) -> ops.MessageOutcomes:
    partition, subscription, offsets = await _open(call, fields)
    command = Skip(partition.queue, partition.number, subscription.name, fields["call"], offsets)
    reply = await call.propose(encode_skip(command), ChosenOutcomes)
    return {"outcomes": list(reply.outcomes)}


@serves(ops.REDELIVER)
async def _redeliver(call: ServerCall, fields: ops.ChooseMessages) -> ops.MessageOutcomes:
    partition, subscription, offsets = await _open(call, fields)
    matches = await _match(call, partition, subscription, offsets)
    command = Redeliver(partition.queue, partition.number, subscription.name, fields["call"], offsets, matches)
    reply = await call.propose(encode_redeliver(command), ChosenOutcomes)
    return {"outcomes": list(reply.outcomes)}


async def _open(call: ServerCall, fields: ops.ChooseMessages) -> tuple[Partition, Subscription, tuple[int, ...]]:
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
        if offset >= end or refusal_of(partition, offset) is not None:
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
