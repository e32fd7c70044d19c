"""Serves the operations that ask about particular messages, on their partition's leader.

`message_status` reports their states, and `await_messages` is a long poll until one of them is finished:
acknowledged, dead or discarded. `holds_batch` tells a client whether the partition stores the batch of a send's
receipt, perhaps as a copy made by a partition move, or by replication from another cluster (standby or mirror).

`message_states` tells which messages are ready, delayed, in flight or dead in a subscription. A worker also uses it to
look ahead of a hot key's backlog, and so renews its notice that it is skipping that backlog (`skip_notices.py`).
`message_details` returns a page of a subscription's unfinished messages and dead letters, with their errors. It reads
the applied state, and no message bodies.

`find_original` looks up the offset of the first message that was sent with a dedup id. A partition remembers a hash of
each id for the queue's dedup window. If the request has a key, the stored message must have it too.

A subscription forgets its old filtered ranges, while every other outcome keeps its own record. So a finished message
without a record was acknowledged if its stored headers match the subscription's filter of that time, and was filtered
out otherwise. Its status stays unknown if they cannot be read, or if that filter is forgotten.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import Final

from raftq.base.batch import Batch, read_header, with_queue
from raftq.base.endings import FILTERED
from raftq.base.failure_texts import only_marks
from raftq.base.filters.revisions import FilterHistory
from raftq.base.ids import Offset
from raftq.base.limits import KIB, MAX_BATCH_MESSAGES
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration import message_status
from raftq.broker.queue.administration.message_status import ACKED, UNKNOWN, StatusFields, finished_among, statuses
from raftq.broker.queue.administration.queries import DISCARDED, IN_FLIGHT
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.server.admin.consumer_list import SubscriptionHolders, unnamed_consumer
from raftq.broker.server.admin.fair_keys import KeyReader
from raftq.broker.server.handlers.awaited_messages import AwaitedMessages, SubscriptionKey
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.request import Request
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted_partitions import open_partition
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import Corrupted, InvalidArgument, RaftqError, ReplicaDamaged
from raftq.log.storage.file_reads import StoredBatch
from raftq.log.storage.group_log import GroupLog

_READ_BYTES: Final = 64 * KIB

PAGE_RANGES: Final = 2_000
_UNFINISHED: Final = ("ready", "delayed", "in_flight", "dead")


async def full_statuses(
    log: GroupLog, partition: Partition, subscription: Subscription, offsets: list[int]
) -> list[StatusFields]:
    """Return one status for each offset, in the same order."""
    found = statuses(partition, subscription, offsets)
    if not subscription.filtered_from:  # The ranges below this offset are forgotten.
        return found
    by_offset = dict(zip(offsets, found, strict=True))
    history = subscription.filter_history()
    forgotten = [
        offset
        for offset in sorted(by_offset)
        if by_offset[offset] == UNKNOWN
        and _is_forgotten(partition, subscription, offset)
        and history.text_at(offset) is not None
    ]
    for offset in forgotten:
        if by_offset[offset] == UNKNOWN:
            with suppress(RaftqError, OSError):
                by_offset |= _outcomes_in_batch(log, partition, history, offset, forgotten)
            await asyncio.sleep(0)  # Hundreds of large batches would otherwise stall the node.
    return [by_offset[offset] for offset in offsets]


def _is_forgotten(partition: Partition, subscription: Subscription, offset: int) -> bool:
    """Whether this finished offset has lost its record only because old filtered ranges are forgotten.

    Where other outcomes have been reduced to totals too, a match would not prove an ack.
    """
    return (
        subscription.start <= offset < subscription.filtered_from
        and partition.bounds.skip_truncated(offset) == offset
        and not any(subscription.folded.covered(offset, offset + 1))
        and not any(partition.bounds.removed.covered(offset, offset + 1))
        # In a partition that has moved here, records may be missing below `since`.
        and not (partition.arrival and offset < partition.origins.since)
    )


def _outcomes_in_batch(
    log: GroupLog, partition: Partition, history: FilterHistory, member: int, offsets: list[int]
) -> dict[int, StatusFields]:
    """Read the batch that has the offset `member`, and match those of the `offsets` that it has."""
    outcomes = {}
    start = Offset(member)
    for stored in log.batches(partition.queue, partition.number, start, Offset(start + 1), 1):
        batch = Batch(stored.data)
        for offset in offsets:
            position = offset - stored.base_offset
            if 0 <= position < stored.count:
                [headers] = batch.headers(position, position + 1)
                is_filtered = history.has_filtered(offset, headers)
                outcomes[offset] = StatusFields(DISCARDED, FILTERED) if is_filtered else ACKED
    return outcomes


@serves(ops.MESSAGE_STATUS)
async def _message_status(call: ServerCall, fields: ops.GetMessageStatus) -> ops.MessageStatuses:
    partition = await _confirmed_partition(call)
    offsets = [offset for number, offset in fields["offsets"] if number == partition.number]
    if len(offsets) < len(fields["offsets"]):
        raise InvalidArgument(f"all messages must be in partition {partition.number}")
    if fields.get("id") not in {None, partition.queue}:  # The name now belongs to another queue.
        return {"statuses": [_status_row(UNKNOWN, 0)] * len(offsets)}
    return {"statuses": await _rows(call, fields, partition, offsets)}


class AwaitOperation:
    """Serves `await_messages`."""

    def __init__(self, awaited: AwaitedMessages) -> None:
        self._awaited = awaited

    @serves(ops.AWAIT_MESSAGES)
    async def await_messages(self, call: ServerCall, fields: ops.AwaitMessages) -> ops.FinishedMessages:
        """Wait until one of the messages is finished, and return the statuses of those that are.

        The leadership is confirmed only once, because every later state also arises during the call.
        """
        offsets = ops.unpack_offsets(fields["offsets"])
        term = call.group.raft.term
        partition = _partition_to_wait_in(call, fields, offsets) or await _confirmed_partition(call)
        if fields["id"] != partition.queue:
            return {"offsets": offsets, "statuses": [_status_row(UNKNOWN, 0)] * len(offsets)}
        is_any_finished = any(finished_among(partition, _subscription(partition, fields), offsets))
        if not is_any_finished and call.group.leading:
            key = SubscriptionKey(partition.queue, partition.number, fields["subscription"])
            await self._awaited.wait(call.request, call.group, key, offsets, fields["wait_us"])
        # A deposed leader applies its successor's first entries while it still counts as `leading`.
        if not call.group.leading or call.group.raft.term != term:
            raise call.group.redirect()
        partition = open_partition(call.machine, *call.partition)
        subscription = _subscription(partition, fields)
        finished = list(chain.from_iterable(finished_among(partition, subscription, offsets)))
        rows = await _rows(call, fields, partition, finished)
        return {"offsets": finished, "statuses": rows}


def _partition_to_wait_in(call: ServerCall, fields: ops.AwaitMessages, offsets: list[int]) -> Partition | None:
    """Return the partition if the request can wait without confirming the leadership; otherwise None.

    That is so if the whole log is applied and none of the messages is finished. Only an entry that is
    appended later can then finish one, and its commit in the same term is the confirmation. A deposed leader
    commits nothing, so it cannot report a dead letter from before a redrive. An empty reply claims nothing.
    """
    group = call.group
    if not group.leading or group.applied_index != group.raft.last_index:
        return None
    partition = call.machine.partition_state(*call.partition)
    if partition is None or partition.queue != fields["id"]:
        return None
    subscription = partition.subscriptions.get(fields["subscription"])
    if subscription is None or any(finished_among(partition, subscription, offsets)):
        return None
    return partition


def _subscription(partition: Partition, fields: ops.OfSubscription) -> Subscription:
    subscription = partition.subscriptions.get(fields["subscription"])
    if subscription is None:
        raise InvalidArgument(f"queue {fields['name']!r} has no subscription {fields['subscription']!r}")
    return subscription


async def _rows(
    call: ServerCall, fields: ops.OfSubscription, partition: Partition, offsets: list[int]
) -> list[ops.StatusRow]:
    """Return the statuses. Errors can quote bodies, so they are only for those who may read the bodies."""
    request = call.request
    may_read = not request.user_id or request.principal.may("receive", fields["name"], fields["subscription"])
    lead = call.group.raft.lead_us()  # How far the group's clock is ahead of wall time.
    found = await full_statuses(call.group.log, partition, _subscription(partition, fields), offsets)
    if not may_read:
        found = [each._replace(error=only_marks(each.error)) for each in found]
    return [_status_row(each, lead) for each in found]


def _status_row(status: StatusFields, lead: int) -> ops.StatusRow:
    until = max(status.until - lead, 0) if status.until else 0
    return status.state, status.reason, status.error, status.delivery_count, until


@serves(ops.HOLDS_BATCH)
async def _holds_batch(call: ServerCall, fields: ops.FindBatch) -> ops.BatchPresence:
    """Report whether the batch is stored. Raises: ReplicaDamaged, which clients retry on the next leader."""
    partition = await _confirmed_partition(call)
    start = fields["base_offset"]
    count = min(fields.get("count") or 1, MAX_BATCH_MESSAGES)
    # The log may be truncated inside the batch, which is then still kept for its later messages.
    offsets = range(partition.bounds.skip_truncated(start), min(start + count, partition.next_offset))
    batches = _stored_batches(call, partition, offsets)
    first = next(batches, None)
    if first is None:
        return {"holds": False, "stop": start}
    if _is_original(first, fields) or _is_single(first, fields):
        return {"holds": True, "stop": start + count}
    # A mirror may have copied only part of the batch, or have skipped a removed message in it.
    stop = start
    for batch in chain((first,), batches):
        if not _is_mirrored(batch, fields):
            break
        stop = batch.base_offset + batch.count
    return {"holds": stop > start, "stop": stop}


def _stored_batches(call: ServerCall, partition: Partition, offsets: range) -> Iterator[StoredBatch]:
    """Yield the batches that overlap `offsets`. Raises: ReplicaDamaged."""
    start = Offset(offsets.start)
    max_bytes = 1  # The first batch mostly decides.
    while start < offsets.stop:
        try:
            batches = call.group.log.batches(partition.queue, partition.number, start, Offset(offsets.stop), max_bytes)
        except (Corrupted, OSError) as error:
            raise ReplicaDamaged(f"offset {start} cannot be read here: {error}") from error
        if not batches:
            return
        yield from batches
        start = Offset(batches[-1].base_offset + batches[-1].count)
        max_bytes = _READ_BYTES


def _is_original(stored: StoredBatch, sent: ops.FindBatch) -> bool:
    """Whether this is the sent batch. A copy differs only in the queue's id, which the checksum covers."""
    as_sent = read_header(with_queue(stored.data, sent["sent_to"]))
    return stored.base_offset == sent["base_offset"] and as_sent.checksum == sent["checksum"]


def _is_single(stored: StoredBatch, sent: ops.FindBatch) -> bool:
    """Whether this is one message that was split off the sent batch. A batch of one is never split."""
    if stored.count > 1 or (sent.get("count") or 1) == 1:
        return False
    header = read_header(stored.data)
    # Without a producer there are no sequences, and only the time tells batches apart.
    position = stored.base_offset - sent["base_offset"] if header.producer else 0
    return (
        header.producer == sent.get("producer")
        and header.epoch == sent.get("epoch")
        and header.sequence - position == sent.get("sequence")
        and (sent.get("base_time") or 0) <= header.base_time <= (sent.get("max_time") or 0)
    )


def _is_mirrored(stored: StoredBatch, sent: ops.FindBatch) -> bool:
    """Whether the mirror wrote this batch. It encodes anew, with the source's offsets as sequence numbers."""
    header = read_header(stored.data)
    return header.producer == sent.get("mirror_producer") and header.sequence == stored.base_offset


async def _confirmed_partition(call: ServerCall) -> Partition:
    await call.read_with_early_acks()
    return open_partition(call.machine, *call.partition)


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
        if tried is not None and tried not in message_status.HELD:
            raise InvalidArgument(f"tried is one of {', '.join(message_status.HELD)}")
        is_single = fields.get("single")
        if is_single:
            rows, stop = [message_status.detail_at(partition, subscription, start)], partition.next_offset
        else:
            rows, stop = message_status.detail_page(partition, subscription, start, tried)
        lead = call.group.raft.lead_us()  # How far the group's clock is ahead of wall time.
        reply: ops.MessageDetails = {
            "id": call.partition[0],
            "ranges": [_detail_row(each, lead) for each in rows],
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


def _detail_row(detail: message_status.MessageDetail, lead: int) -> ops.DetailRange:
    start, stop, state, delivery_count, failures, until, reason, error, _ = detail
    return (start, stop, state, delivery_count, failures, until and max(until - lead, 0), reason, error)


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


@serves(ops.FIND_ORIGINAL)
async def _find_original(call: ServerCall, fields: ops.FindOriginal) -> ops.Original:
    partition = open_partition(call.machine, *call.partition)
    now = call.group.raft.log_time()
    offset = partition.dedup.find(fields["dedup_hash"], now=now, window=partition.config.dedup_window_us)
    key = fields.get("key")
    if offset is not None and key and KeyReader(call.group).read(partition, offset) != key:
        offset = None
    if offset is not None and partition.unhandled.overlaps(offset, offset + 1):
        return {"offset": offset, "unhandled": True}
    return {"offset": offset}
