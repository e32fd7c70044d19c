"""Forwards each dead letter exactly once to its queue's `dead_letter_queue`.

A group's leader runs one task for each subscription and partition with dead letters to forward. A
batch takes four steps, and leadership may be lost after any of them:

    open     open a producer, dedicated to this source, on the target partition. That returns its
             next sequence number, and fences whatever a previous leader sent under an older epoch
    begin    commit FORWARD in the source's log: these dead letters, under that sequence number
    publish  send the batch to the target's leader, as a client would
    resolve  commit FORWARD again with the producer's current sequence number. If it is higher, the
             batch was stored; otherwise its messages are ordinary dead letters again

Invariants:

1. A batch is published once per FORWARD, under an epoch opened before that FORWARD. So the next
   open of the producer always reveals whether the batch was stored.
2. If a publish ends with neither a receipt nor a redirect, the producer is reopened to find out.
3. A dead letter that cannot be forwarded can still be redriven. The first retry is immediate and
   sends one message, which may still fit; later ones back off. The queue's description says why.
4. Partition p forwards to partition p modulo the target's partition count, which keeps the order
   per key. In a target that orders or indexes keys, a key goes to its own partition. While that
   partition's group has no quorum, keyless dead letters go to the next available one, and the others wait.
5. Each batch needs the current rights and quota of the user who set up forwarding, or it waits.
6. The leader tells each SQS queue whether its dead-letter queue exists (`queue.consuming.checked_sources`).
7. The source partition's move to another group is like a change of leader: the batch in flight (the
   `shipment`) moves with it. The producer's sequence numbers move with the target partition.

There is one exception to exactly once. If the source group is unavailable, with a batch in flight,
for longer than the target remembers a producer, the outcome is lost and the batch is sent again.

The checks of rights and quotas are only declared here. `access/dead_letter_rights.py`, which is in a higher layer,
implements them. A dead letter of a queue with semantics="sqs" gets the headers and times that SQS would give it.
"""

import asyncio
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from xxhash import xxh3_64_intdigest

from raftq.base import batch, levels
from raftq.base.backoff import Backoff
from raftq.base.batch import KEEPS_AGE
from raftq.base.batch.returned import addressee_of
from raftq.base.ids import GroupId, PartitionNumber, ProducerId, QueueId
from raftq.base.limits import DELAY_US_MAX, KIB, MAX_HEADERS_BYTES
from raftq.base.observability.logs import logger
from raftq.base.placement.partitioner import partition_for
from raftq.base.queue_options import LABEL_PREFIX
from raftq.base.reserved_names import (
    DEAD_HEADER_PREFIX,
    DEAD_QUEUE_HEADER,
    FOREIGN_HEADER,
    REPORTED_HEADER,
    RETURNED_HEADER,
    SQS_CREATED_LABEL,
)
from raftq.base.wire import errors, requests
from raftq.base.wire import operations as ops
from raftq.base.wire.frames import FrameKind
from raftq.broker.metadata import MetadataMachine, Queue
from raftq.broker.queue.administration.queries import OutgoingDeadLetters
from raftq.broker.queue.commands import NO_SESSION
from raftq.broker.queue.commands.dead_letter_commands import (
    DeadLetterShipment,
    SetMissingTarget,
    encode_forward,
    encode_missing_target,
)
from raftq.broker.queue.config import BY_KEY, DISCARD, SQS
from raftq.broker.queue.consuming.requeueing import NACKED
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.replies import Forwarded
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.dead_letter_reader import read_letters
from raftq.broker.server.routing.eager_tasks import EagerSignal
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.stats.group_health import GroupHealth
from raftq.broker.server.stats.recent_failures import DeadLetterEvent, ForwardedDeadLetters
from raftq.errors import AccessDenied, Busy, InvalidArgument, QueueNotFound, RaftqError, Throttled
from raftq.log.host import Group

_log = logger("raftq.server")

Source = tuple[QueueId, PartitionNumber, str]
"""A subscription in one partition."""

Letter = dict[str, Any]
Ranges = tuple[tuple[int, int], ...]


_ORIGIN_FIELDS: Final = ("partition", "offset", "reason", "error", "delivery_count")
"""The fields copied into a forwarded message's headers, besides the queue and the subscription."""

_PRODUCER_SEED: Final = int.from_bytes(b"letters")
"""Clients hash producer names without a seed, so their ids do not collide with these."""

_LETTERS_MAX: Final = 250
_BYTES_MAX: Final = 256 * KIB
"""Per batch, unless its first message alone is larger. Encoding takes a few milliseconds."""

_SKIPPED_BYTES_MAX: Final = 16 * _BYTES_MAX
"""Bounds the search for dead letters without a key, which blocks the event loop."""

_BATCHES_MAX: Final = 4
"""The batches that one node may have in flight; bounds memory."""

_BACKOFF_SECONDS: Final = Backoff(first=0.25, limit=30.0)
_DENIED_PAUSE_SECONDS: Final = 1.0
"""A denial costs no request, and a new grant should work soon."""


class QuotaCharge(NamedTuple):
    """What one batch counts against the quotas, from its admission until its outcome is known."""

    user: str
    queue: str
    messages: int
    size: int
    creator: str | None
    """The creator of the queue, if that user has a limit on stored bytes."""
    stored_bytes: int


class ForwardingRights(Protocol):
    """The rights and quotas of the user who set up a queue's forwarding."""

    async def confirm(self, source: Queue) -> None: ...

    def check(self, source: Queue, target: str) -> str | None: ...

    def batch_limits(self, user: str | None, target: str, limits: list[int]) -> list[int]: ...

    def reserve(self, user: str, target: str, data: bytes) -> QuotaCharge: ...

    def settle(self, charge: QuotaCharge, *, has_arrived: bool) -> None: ...


def _is_sqs(queue: Queue) -> bool:
    return queue.config.get("semantics") == SQS


def sqs_origin(source: Queue, letter: dict[str, Any]) -> dict[str, str | int]:
    """Return more headers on the origin, without their prefix. They span a chain of dead-letter queues.

    `first-position` is what the gateway derives the message's id from.
    """
    if not _is_sqs(source):
        return {}
    headers, history = letter["headers"], letter["history"]
    earlier = headers.get(DEAD_HEADER_PREFIX + "total-deliveries")
    if not (type(earlier) is int and 0 < earlier < 1 << 32):
        earlier = 0
    # A lease is nacked only if its caller has gone, so nobody has received the message.
    unseen = sum(each.outcome == NACKED and each.session == NO_SESSION for each in history)
    fields: dict[str, str | int] = {"total-deliveries": earlier + letter["delivery_count"] - unseen}
    if DEAD_HEADER_PREFIX + "first-position" not in headers:
        created = source.config.get(LABEL_PREFIX + SQS_CREATED_LABEL, "")
        fields["first-position"] = f"{source.name} {source.queue} {created} {letter['partition']} {letter['offset']}"
        if history:
            fields["first-delivered"] = history[0].handed_out_at
    return fields


def sqs_times(source: Queue, target: Queue, letters: Sequence[dict[str, Any]], now: int) -> dict[str, Any]:
    """The arguments of `batch.encode` that concern time.

    Between SQS queues, a standard message keeps its age and a FIFO message is sent anew.
    """
    sent = {"times": [letter["timestamp"] for letter in letters]}
    if not (_is_sqs(source) and _is_sqs(target)):
        return sent
    if target.config.get("ordering") == BY_KEY:
        return {"times": now}
    if source.config.get("message_ttl_us") and source.config.get("on_expiry") != DISCARD:
        return sent  # Messages that are dead-lettered for their age would expire again at once.
    arrivals = [max(min(letter["arrived_at"], now), DELAY_US_MAX + 1) for letter in letters]
    return {**sent, "ttl_us": KEEPS_AGE, "due": arrivals}


class DeadLetterForwarder:
    """Starts and stops the forwarding tasks of one node."""

    def __init__(
        self,
        context: NodeContext,
        calls: NodeCalls,
        health: GroupHealth,
        access: ForwardingRights,
        deaths: ForwardedDeadLetters,
    ) -> None:
        self._deaths = deaths  # Recently forwarded dead letters, for the failure statistics.
        self._access = access
        self._health = health
        self._context = context
        self._calls = calls
        self._forwarders: dict[GroupId, dict[Source, _SubscriptionForwarder]] = {}
        self._slots = asyncio.Semaphore(_BATCHES_MAX)
        self._reporting: set[tuple[GroupId, QueueId, PartitionNumber]] = set()
        self._rescan: asyncio.TimerHandle | None = None
        self._to_rescan: dict[QueueId, None] = {}
        context.events.led.listen(self._scan_group)
        context.events.metadata_changed.listen(self._queues_changed)
        context.events.deposed.listen(self._deposed)

    def _queues_changed(self) -> None:
        """Scan the queues that have changed, and those whose dead-letter queue has come or gone."""
        metadata, changed = self._context.metadata.machine, self._context.metadata.changed
        if metadata is None or changed is None:
            self.scan(None)
            return
        queues = dict.fromkeys(changed)
        for queue, former in changed.items():
            present = metadata.queue_by_id(queue)
            if (row := present or former) and _is_missing(former) != _is_missing(present):
                queues |= dict.fromkeys(each.queue for each in metadata.forwarding_to(row.name))
        self.scan(queues)

    def scan(self, queues: Collection[QueueId] | None) -> None:
        """Start any forwarding that is due from these queues and those used since the last scan, or from all."""
        for group in self._context.host.groups.values():
            self._scan_group(group, queues)

    def _scan_group(self, group: Group, queues: Collection[QueueId] | None = None) -> None:
        if group.leading and isinstance(group.machine, QueueMachine):
            # The queues that have changed since this reader's last call; None if that is unknown.
            used = group.machine.take_changed("dead letters")
            queues = None if queues is None or used is None else dict.fromkeys([*queues, *used])
            self._report_missing_targets(group, group.machine.sqs_targets(queues))
            # Those with dead letters to forward.
            for source in group.machine.with_outgoing(queues):
                self.wake(group, source)

    def _report_missing_targets(self, group: Group, targets: list[tuple[QueueId, PartitionNumber, str, str]]) -> None:
        metadata = self._context.metadata.machine
        if metadata is None:
            return
        for queue, partition, target, recorded in targets:
            missing = target if _is_missing(metadata.queue_by_name(target)) else ""
            key = (group.group, queue, partition)
            # A node whose metadata lacks the source cannot know about its target.
            if missing != recorded and key not in self._reporting and metadata.queue_by_id(queue):
                self._reporting.add(key)
                header = encode_missing_target(SetMissingTarget(queue, partition, missing))
                group.propose(header, b"", partial(self._reported, key), reserve=True)

    def _reported(self, key: tuple[GroupId, QueueId, PartitionNumber], reply: object, _: object) -> None:
        """Check again, because the metadata may have changed meanwhile."""
        self._reporting.discard(key)
        self._to_rescan[key[1]] = None
        if self._rescan is None and not self._context.stopped:
            pause = _BACKOFF_SECONDS.first if isinstance(reply, Exception) else 0
            self._rescan = self._context.loop.call_later(pause, self._scan_again)

    def _scan_again(self) -> None:
        queues, self._to_rescan, self._rescan = self._to_rescan, {}, None
        if not self._context.stopped:
            self.scan(queues)

    def wake(self, group: Group, source: Source) -> None:
        """Start a task for the source, unless one is running or there is nothing to forward."""
        forwarders = self._forwarders.setdefault(group.group, {})
        forwarder = forwarders.get(source)
        if forwarder is not None and not forwarder.task.done():
            return
        if machine_of(group).outgoing(*source, limit=1) is not None:
            forwarder = forwarders[source] = forwarder or _SubscriptionForwarder(
                self._context, self._calls, self._health, self._access, self._deaths, group, source
            )
            forwarder.task = self._calls.spawn(forwarder.run(self._slots))

    def problems(self, group: Group, queue: QueueId, partition: PartitionNumber) -> dict[str, str]:
        """Why forwarding is stalled, by subscription."""
        return {
            source[2]: forwarder.problem
            for source, forwarder in self._forwarders.get(group.group, {}).items()
            if source[:2] == (queue, partition) and forwarder.problem is not None
        }

    def fenced(self, group: Group, queue: QueueId, partition: PartitionNumber) -> None:
        """Stop a moving partition's tasks. Their producers will be outdated if it returns."""
        forwarders = self._forwarders.get(group.group, {})
        for source in [each for each in forwarders if each[:2] == (queue, partition)]:
            forwarders.pop(source).task.cancel()

    def _deposed(self, group: Group) -> None:
        for forwarder in self._forwarders.pop(group.group, {}).values():
            forwarder.task.cancel()


def _is_missing(target: Queue | None) -> bool:
    return target is None or target.state == "deleting"


def producer_of(source: Source) -> ProducerId:
    """The producer that forwards the source's dead letters."""
    name = "/".join(map(str, source)).encode()
    return ProducerId(xxh3_64_intdigest(name, seed=_PRODUCER_SEED) or 1)


class _TargetProducer(NamedTuple):
    """The state of the forwarding producer on the target partition."""

    queue: QueueId
    partition: PartitionNumber
    epoch: int
    next_sequence: int


class _SubscriptionForwarder:
    """Forwards one source's dead letters, while there are any and this node leads."""

    task: asyncio.Task[None]

    def __init__(
        self,
        context: NodeContext,
        calls: NodeCalls,
        health: GroupHealth,
        access: ForwardingRights,
        deaths: ForwardedDeadLetters,
        group: Group,
        source: Source,
    ) -> None:
        self._deaths = deaths
        self._access = access
        self._health = health
        self.problem: str | None = None
        self._source = source
        self._context = context
        self._calls = calls
        self._group = group
        self._machine = machine_of(group)
        self._producer_id = producer_of(source)
        self._producer: _TargetProducer | None = None
        """None while the next sequence number is unknown."""
        self._batch_limit = _LETTERS_MAX
        """The limit on messages in the next batch."""

    async def run(self, slots: asyncio.Semaphore) -> None:
        """Forward batches, with retries, until nothing is left."""
        failures = 0
        while (found := self._machine.outgoing(*self._source, limit=1)) is not None:
            try:
                async with slots:
                    await self._forward_batch(found)
            except Throttled as error:
                self.problem = f"not forwarded to {found.to} yet: {error}"
                await asyncio.sleep(max(error.retry_after or 0, _BACKOFF_SECONDS.first))
            except AccessDenied as error:
                self._report_problem(f"not forwarded to {found.to}: {error}")
                await asyncio.sleep(_DENIED_PAUSE_SECONDS)
            except (RaftqError, OSError) as error:
                if failures:  # The first retry is immediate and not reported.
                    self._report_problem(f"not forwarded to {found.to or 'another queue'}: {error}")
                await asyncio.sleep(_BACKOFF_SECONDS.pause(failures - 1) if failures else 0)
                failures += 1
            else:
                self.problem, failures = None, 0
        self.problem = None

    def _report_problem(self, problem: str) -> None:
        if problem != self.problem:
            queue, partition, subscription = self._source
            where = {"queue": queue, "partition": partition, "subscription": subscription}
            _log.warning("dead letter forwarding is stalled", **where, reason=problem)
        self.problem = problem

    async def _forward_batch(self, found: OutgoingDeadLetters) -> None:
        """Forward or resolve one batch. Raises: RaftqError, OSError if it was not stored."""
        if found.shipment is not None:
            await self._resolve(found.shipment)
            return
        self._access.check(self._source_queue(), found.to)
        target = self._context.metadata.queue(found.to)
        usual = PartitionNumber(self._source[1] % len(target.groups))
        places_by_key = target.config.get("index_keys") or target.config.get("ordering") == "key"
        by_key = len(target.groups) if places_by_key else 1
        if by_key > 1:  # A key's order and its version hold only within the partition of the key.
            for first in self._next_letters(keyless_only=False, max_messages=1, max_bytes=0):
                usual = partition_for(first["key"], by_key, usual)
        dead = self._health.dead(target.groups[usual])  # Set if that group has no quorum.
        partition = usual if dead is None else self._available(target, usual)
        producer = await self._open(target.queue, partition)
        await self._access.confirm(self._source_queue())
        # Nothing yields from here to the proposal, so FORWARD names exactly what was read.
        user = self._access.check(self._source_queue(), found.to)
        max_messages, max_bytes = self._access.batch_limits(user, found.to, [self._batch_limit, _BYTES_MAX])
        letters = self._next_letters(keyless_only=partition != usual, max_messages=max_messages, max_bytes=max_bytes)
        if by_key > 1:
            letters = [e for e in letters if partition_for(e["key"], by_key, usual) == usual]
        if not letters:
            if dead is not None:
                raise Busy(f"keyed dead letters wait for partition {usual}: {dead.explain()}")
            return
        data = self._encode(letters, producer, target)
        shipment = DeadLetterShipment(target.queue, partition, producer.next_sequence)
        if user is None:
            await self._send(shipment, letters, data)
            return
        charge = self._access.reserve(user, found.to, data)
        has_arrived = False
        try:
            has_arrived = await self._send(shipment, letters, data)
        finally:
            self._access.settle(charge, has_arrived=has_arrived)

    async def _send(self, shipment: DeadLetterShipment, letters: Sequence[Letter], data: bytes) -> bool:
        """Take the steps begin, publish and resolve, and return whether the target stored the batch.

        Raises: RaftqError, OSError.
        """
        refusal = None
        if await self._begin(shipment, letters):
            refusal = await self._publish(data, len(letters))
        if refusal is not None and isinstance(refusal.__cause__, errors.NotLeader):
            # No leader saw the batch, so its dead letters need not wait for that group to return.
            await self._forward(shipment, ())
            raise refusal
        has_arrived = await self._resolve(shipment)
        if not has_arrived and refusal is not None:
            raise refusal
        if has_arrived:
            self._remember(letters)
        return has_arrived

    def _remember(self, letters: Sequence[Letter]) -> None:
        """Keep forwarded dead letters in the statistics, where they show that the subscription is failing."""
        queue, _, subscription = self._source
        deaths = (DeadLetterEvent(each["died_at"], each["reason"], each["error"]) for each in letters)
        now = self._group.raft.log_time()
        self._deaths.add((self._group.group, queue, subscription), deaths, now)

    def _source_queue(self) -> Queue:
        """Return the queue that the dead letters are in. Raises: QueueNotFound."""
        own = self._metadata.queue_by_id(self._source[0])
        if own is None:
            raise QueueNotFound(f"queue {self._source[0]} is not in this node's metadata")
        return own

    def _available(self, target: Queue, usual: PartitionNumber) -> PartitionNumber:
        """The next partition whose group has a quorum, or `usual` if none has."""
        count = len(target.groups)
        others = (PartitionNumber((usual + step) % count) for step in range(1, count))
        return next((each for each in others if not self._health.dead(target.groups[each])), usual)

    @property
    def _metadata(self) -> MetadataMachine:
        found = self._context.metadata.machine
        assert found is not None, "a group's leader has the metadata"
        return found

    # --- The four steps -----------------------------------------------------------------------

    async def _open(self, queue: QueueId, partition: PartitionNumber) -> _TargetProducer:
        """The producer on the target. It is reopened unless every publish has a known outcome."""
        if self._producer is not None and self._producer[:2] == (queue, partition):
            return self._producer
        opener = self._context.environment.entropy.bits(64)
        fields = ops.OfProducer(queue=queue, partition=partition, producer=self._producer_id, opener=opener)
        own = self._metadata.queue_by_id(self._source[0])
        reply = ops.ProducerState(opened=False, epoch=0, last_sequence=-1, last_offset=-1)
        while not reply["opened"]:
            if own is None or own.forwarder is None:
                request = ops.OPEN_NODE_PRODUCER(**fields, epoch=reply["epoch"])
            else:
                user = own.forwarder.user
                request = ops.OPEN_NODE_PRODUCER(**fields, user=user, epoch=reply["epoch"])
            with _at_target():
                reply = await self._calls.call_as(None, request)
        following = reply["last_sequence"] + 1
        self._producer = _TargetProducer(queue, partition, reply["epoch"], following)
        return self._producer

    async def _begin(self, shipment: DeadLetterShipment, letters: Sequence[Letter]) -> bool:
        """Commit FORWARD. Return False if some were redriven or purged meanwhile; the batch is then not sent."""
        offsets = RangeSet()
        for letter in letters:
            offsets.add(letter["offset"], letter["offset"] + 1)
        return await self._forward(shipment, tuple(offsets)) == tuple(offsets)

    async def _publish(self, data: bytes, count: int) -> RaftqError | None:
        """Send the batch, and return the error, if any. The batch may have been stored despite it."""
        producer, self._producer = self._producer, None
        assert producer is not None, "the producer was opened first"
        # A node has no key, so it could not encrypt a plain dead letter. Older nodes refuse the flag.
        is_copy = levels.ONLY_ENCRYPTED.at(self._context.host.identity.level)
        parts = requests.encode_publish(requests.Publish(requests.ACKS_QUORUM, 0, data, is_copy=is_copy))
        try:
            with _at_target():
                await self._calls.request_as(None, FrameKind.PUBLISH, *parts)
        except RaftqError as error:
            self._batch_limit = 1
            return error
        self._producer = producer._replace(next_sequence=producer.next_sequence + count)
        self._batch_limit = min(2 * self._batch_limit, _LETTERS_MAX)
        return None

    async def _resolve(self, shipment: DeadLetterShipment) -> bool:
        """Record the outcome of the batch in flight; returns whether the target stored it."""
        following = shipment
        # A batch sent to a queue that has been deleted cannot be found there any more.
        if not self._metadata.was_deleted(shipment.queue):
            producer = await self._open(shipment.queue, shipment.partition)
            following = shipment._replace(sequence=producer.next_sequence)
        await self._forward(following, ())
        return shipment.has_arrived_before(following)

    async def _forward(self, shipment: DeadLetterShipment, ranges: Ranges) -> Ranges:
        outcome = EagerSignal[object](loop=self._context.loop)
        header = encode_forward(*self._source, shipment, ranges)
        self._group.propose(header, b"", lambda reply, _: outcome.set(reply), reserve=True)
        reply = await outcome
        if isinstance(reply, RaftqError):
            raise reply
        assert isinstance(reply, Forwarded)
        return reply.ranges

    # --- Building a batch -----------------------------------------------------------------------

    def _next_letters(self, *, keyless_only: bool, max_messages: int, max_bytes: int) -> list[Letter]:
        """The next batch's dead letters, with origin headers. Raises: RaftqError, OSError."""
        queue, partition, subscription = self._source
        own = self._source_queue()
        found = self._machine.outgoing(*self._source, limit=_LETTERS_MAX if keyless_only else max_messages)
        chosen: list[Letter] = []
        size = skipped = 0
        for letter in read_letters(self._group, queue, partition, found.letters if found else ()):
            if keyless_only and letter["key"]:
                skipped += len(letter["body"])
                if skipped > _SKIPPED_BYTES_MAX:
                    break
                continue
            self._replace_marker(letter, own.name)
            self._mark_if_reported(letter)
            origin = {"queue": own.name, "subscription": subscription}
            more = sqs_origin(own, letter)
            size += len(letter["body"]) + _add_origin(letter, origin, more)
            if chosen and (size > max_bytes or len(chosen) >= max_messages):
                break
            chosen.append(letter)
        return chosen

    def _replace_marker(self, letter: Letter, queue_name: str) -> None:
        """Replace the header that says which subscription a returned dead letter was for.

        If that was another one, the message is flagged as foreign. It would otherwise return to the
        subscription where it has now died. The header cannot be checked later, because it names the message's
        timestamp, and a FIFO message gets a new one.
        """
        queue, partition, subscription = self._source
        addressee = addressee_of(letter["headers"], queue=queue_name, time_us=letter["timestamp"])
        headers = {
            name: value for name, value in letter["headers"].items() if name not in {RETURNED_HEADER, FOREIGN_HEADER}
        }
        if addressee not in {None, subscription} and any(
            each.number == partition and addressee in each.subscriptions for each in self._machine.partitions_of(queue)
        ):
            headers[FOREIGN_HEADER] = True
        letter["headers"] = headers

    def _mark_if_reported(self, letter: Letter) -> None:
        """Tell the source's workers not to report this death again from the dead-letter queue."""
        queue, number, subscription = self._source
        partition = self._machine.partition_state(queue, number)
        assert partition is not None, "it has dead letters"
        letter["headers"].pop(REPORTED_HEADER, None)
        if partition.subscriptions[subscription].dead.reported.overlaps(letter["offset"], letter["offset"] + 1):
            letter["headers"][REPORTED_HEADER] = True

    def _encode(self, letters: Sequence[Letter], producer: _TargetProducer, target: Queue) -> bytes:
        now = self._context.environment.clock.wall()
        return batch.encode(
            [letter["body"] for letter in letters],
            queue=producer.queue,
            partition=producer.partition,
            producer=self._producer_id,
            epoch=producer.epoch,
            sequence=producer.next_sequence,
            keys=[letter["key"] for letter in letters],
            headers=[letter["headers"] for letter in letters],
            **sqs_times(self._source_queue(), target, letters, now),
        )


def _add_origin(letter: Letter, origin: dict[str, str], more: dict[str, str | int]) -> int:
    """Add the origin headers unless that exceeds the limit; returns the size of all headers."""
    fields = origin | {name: letter[name] for name in _ORIGIN_FIELDS} | more
    headers = letter["headers"] | {DEAD_HEADER_PREFIX + name.replace("_", "-"): value for name, value in fields.items()}
    try:
        size = len(batch.encode_headers(headers))
    except InvalidArgument:
        letter["headers"].pop(DEAD_QUEUE_HEADER, None)  # Its sender may have named any queue there.
        return MAX_HEADERS_BYTES
    letter["headers"] = headers
    return size


@contextmanager
def _at_target() -> Iterator[None]:
    """Turns a redirect from the target's group into Busy, which has it as its cause."""
    try:
        yield
    except (errors.NotLeader, errors.Moved) as error:
        raise Busy("the target partition's group has no leader") from error
