"""Dead letters go to the queue that their own one names for them, each exactly once.

Theory of operation. The leader of a group forwards what dies in its partitions: one task for each subscription
that has something to forward, and nothing where there is nothing. A batch takes four steps, and any of them may
be the last that this leader does:

    open       the producer that these letters alone have at the other queue: the answer tells the next number
               there, and nothing that a leader before sent under an older epoch enters the log any more
    set out    FORWARD in the own log: these letters, under that number
    publish    by the ordinary way, wherever the other queue's partition is led
    arrive     FORWARD again, with the number that is next by now: higher, and they are done with; else they
               come back

Rules:

1. A batch is published once for each FORWARD, and under an epoch that was opened before it. So whoever opens
   the producer next learns the whole truth about it.
2. If the answer to a publish is neither a receipt nor a redirect, the producer is opened again, and tells.
3. What cannot leave stays a dead letter, free to be redriven, and is tried again: at once, and by itself, for
   there may be room for one; then later each time. The description of its queue says why.
4. Letters go from partition p to partition p modulo the other queue's number of partitions: those of one key
   stay in their order. While that partition's group is dead, letters without a key go to the next partition
   that is available, and the others wait.
5. Each batch needs the current rights and quota of the user who set up forwarding. Without them it waits.

Only if such a letter was under way when its group stood still, and did so for longer than the other queue
remembers a producer, does nobody know any more: it goes again, rather than not at all.
"""

import asyncio
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq import batch
from raftq.errors import AccessDenied, Busy, InvalidArgument, QueueNotFound, RaftqError, Throttled
from raftq.host import Group
from raftq.ids import GroupId, Partition, ProducerId, QueueId
from raftq.limits import KIB, MAX_HEADERS_BYTES
from raftq.machine import Buffer
from raftq.metadata import MetadataMachine, Queue
from raftq.observability.logs import logger
from raftq.queue.commands.forward import encode_forward
from raftq.queue.dead_letters import Shipment
from raftq.queue.machine import QueueMachine
from raftq.queue.queries import Outgoing
from raftq.queue.ranges import RangeSet
from raftq.queue.replies import Forwarded
from raftq.server.context import NodeContext
from raftq.server.dead_letters.read import read_letters
from raftq.server.dead_letters.rights import Charge, ForwardingRights
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.group_health import GroupHealth
from raftq.wire import cbor, errors, requests
from raftq.wire.frames import FrameKind

_log = logger("raftq.server")

Source = tuple[QueueId, Partition, str]
"""A subscription in one partition."""

Letter = dict[str, Any]
Ranges = tuple[tuple[int, int], ...]

ORIGIN: Final = "raftq-dead-"
"""Begins the headers that say where a letter comes from, and why."""

_TOLD: Final = ("partition", "offset", "reason", "error", "delivery_count")
"""Of a letter, besides its queue and subscription."""

_PRODUCER_SEED: Final = int.from_bytes(b"letters")
"""Clients hash the names of their producers without one, so nobody gets our numbers by accident."""

_LETTERS_MAX: Final = 250
_BYTES_MAX: Final = 256 * KIB
"""Of one batch, unless its first letter alone has more: it is made in a few milliseconds."""

_SKIPPED_BYTES_MAX: Final = 16 * _BYTES_MAX
"""Bounds the search for letters without a key, which blocks the event loop."""

_BATCHES_MAX: Final = 4
"""Under way at a time, from this node: bounds memory."""

_PAUSE_SECONDS_MIN: Final = 0.25
_PAUSE_SECONDS_MAX: Final = 30.0
_DENIED_PAUSE_SECONDS: Final = 1.0
"""A denial costs no request, and a new grant should work soon."""


class DeadLetterForwarder:
    """One node's: knows who is at work."""

    def __init__(
        self, context: NodeContext, router: Router, health: GroupHealth, access: ForwardingRights
    ) -> None:
        self._access = access
        self._health = health
        self._context = context
        self._router = router
        self._carriers: dict[GroupId, dict[Source, _SubscriptionForwarder]] = {}
        self._turns = asyncio.Semaphore(_BATCHES_MAX)

    def look(self) -> None:
        """A leadership began, or queues have changed: there may be something to forward."""
        for group in self._context.host.groups.values():
            if group.leading and isinstance(group.machine, QueueMachine):
                for source in group.machine.with_outgoing():
                    self.died(group, source)

    def died(self, group: Group, source: Source) -> None:
        """There are dead letters, perhaps of a queue that forwards them."""
        assert isinstance(group.machine, QueueMachine)
        carriers = self._carriers.setdefault(group.group, {})
        carrier = carriers.get(source)
        if carrier is not None and not carrier.task.done():
            return
        if group.machine.outgoing(*source, limit=1) is not None:
            carrier = carriers[source] = carrier or _SubscriptionForwarder(
                self._context, self._router, self._health, self._access, group, source
            )
            carrier.task = self._context.loop.create_task(carrier.work(self._turns))

    def problems(self, group: Group, queue: QueueId, partition: Partition) -> dict[str, str]:
        """Why dead letters are still here that should not be, by subscription."""
        return {
            source[2]: carrier.problem
            for source, carrier in self._carriers.get(group.group, {}).items()
            if source[:2] == (queue, partition) and carrier.problem is not None
        }

    def deposed(self, group: Group) -> None:
        for carrier in self._carriers.pop(group.group, {}).values():
            carrier.task.cancel()

    def stop(self) -> None:
        for group in self._context.host.groups.values():
            self.deposed(group)


class _Producer(NamedTuple):
    """The letters' own, as it was opened."""

    queue: QueueId
    partition: Partition
    epoch: int
    next_sequence: int


class _SubscriptionForwarder:
    """Forwards the dead letters of one subscription, as long as this node leads and there are some."""

    task: asyncio.Task[None]

    def __init__(
        self,
        context: NodeContext,
        router: Router,
        health: GroupHealth,
        access: ForwardingRights,
        group: Group,
        source: Source,
    ) -> None:
        assert isinstance(group.machine, QueueMachine)
        self._access = access
        self._health = health
        self.problem: str | None = None
        self._source = source
        self._context = context
        self._router = router
        self._group = group
        self._machine = group.machine
        name = "/".join(map(str, source)).encode()
        self._number = ProducerId(xxh3_64_intdigest(name, seed=_PRODUCER_SEED) or 1)
        self._producer: _Producer | None = None
        """None: the next number is not known, or not any more."""
        self._most = _LETTERS_MAX
        """In the next batch."""

    async def work(self, turns: asyncio.Semaphore) -> None:
        """Returns when nothing is left to forward."""
        pause = 0.0
        while (found := self._machine.outgoing(*self._source, limit=1)) is not None:
            try:
                async with turns:
                    await self._carry(found)
            except Throttled as error:
                self.problem = f"not forwarded to {found.to} yet: {error}"
                await asyncio.sleep(max(error.retry_after or 0, _PAUSE_SECONDS_MIN))
            except AccessDenied as error:
                self._note(f"not forwarded to {found.to}: {error}")
                await asyncio.sleep(_DENIED_PAUSE_SECONDS)
            except (RaftqError, OSError) as error:
                if pause:
                    self._note(f"not forwarded to {found.to or 'another queue'}: {error}")
                await asyncio.sleep(pause)
                pause = min(max(2 * pause, _PAUSE_SECONDS_MIN), _PAUSE_SECONDS_MAX)
            else:
                self.problem, pause = None, 0.0
        self.problem = None

    def _note(self, problem: str) -> None:
        if problem != self.problem:
            queue, partition, subscription = self._source
            where = {"queue": queue, "partition": partition, "subscription": subscription}
            _log.warning("dead letters wait", **where, reason=problem)
        self.problem = problem

    async def _carry(self, found: Outgoing) -> None:
        """One batch. Raises: RaftqError, OSError when it did not arrive."""
        if found.shipment is not None:
            await self._arrive(found.shipment)
            return
        self._access.check(self._own_queue(), found.to)
        target = self._context.metadata.queue(found.to)
        usual = Partition(self._source[1] % len(target.groups))
        dead = self._health.dead(target.groups[usual])
        partition = usual if dead is None else self._available(target, usual)
        producer = await self._opened(target.queue, partition)
        await self._access.confirm(self._own_queue())
        # From here to the proposal nobody else has a turn: so they set out as they are read.
        user = self._access.check(self._own_queue(), found.to)
        most, most_bytes = self._access.batch_limits(user, found.to, [self._most, _BYTES_MAX])
        letters = self._next_letters(
            keyless_only=partition != usual, most=most, most_bytes=most_bytes
        )
        if not letters:
            if dead is not None:
                raise Busy(f"letters with a key wait for partition {usual}: {dead.explain()}")
            return
        data = self._encode(letters, producer)
        shipment = Shipment(target.queue, partition, producer.next_sequence)
        if user is None:
            await self._ship(shipment, letters, data)
            return
        charge = Charge(user, found.to, len(letters), batch.read_header(data).payload_bytes)
        self._access.reserve(charge)
        has_arrived = False
        try:
            has_arrived = await self._ship(shipment, letters, data)
        finally:
            self._access.settle(charge, has_arrived=has_arrived)

    async def _ship(self, shipment: Shipment, letters: Sequence[Letter], data: bytes) -> bool:
        """Whether the batch arrived. Raises: RaftqError, OSError."""
        refusal = None
        if await self._set_out(shipment, letters):
            refusal = await self._publish(data, len(letters))
        if refusal is not None and isinstance(refusal.__cause__, errors.NotLeader):
            # No leader saw the batch, so its letters need not wait for that group to return.
            await self._forward(shipment, ())
            raise refusal
        has_arrived = await self._arrive(shipment)
        if not has_arrived and refusal is not None:
            raise refusal
        return has_arrived

    def _own_queue(self) -> Queue:
        """Raises: QueueNotFound."""
        own = self._metadata.queue_by_id(self._source[0])
        if own is None:
            raise QueueNotFound(f"this node does not know queue {self._source[0]} yet, or any more")
        return own

    def _available(self, target: Queue, usual: Partition) -> Partition:
        """The next partition whose group is not dead, or `usual` if all are."""
        count = len(target.groups)
        others = (Partition((usual + step) % count) for step in range(1, count))
        return next((each for each in others if not self._health.dead(target.groups[each])), usual)

    @property
    def _metadata(self) -> MetadataMachine:
        found = self._context.metadata.machine
        assert found is not None, "who leads a group knows the cluster"
        return found

    # --- The four steps -----------------------------------------------------------------------

    async def _opened(self, queue: QueueId, partition: Partition) -> _Producer:
        """Our producer there; opened, unless it is known what became of all that it published."""
        if self._producer is not None and self._producer[:2] == (queue, partition):
            return self._producer
        request: dict[str, Any] = {
            "do": "open_node_producer" if self._machine.level >= 3 else "open_producer",
            "queue": queue,
            "partition": partition,
            "producer": self._number,
            "opener": self._context.environment.entropy.bits(64),
        }
        own = self._metadata.queue_by_id(self._source[0])
        if self._machine.level >= 3 and own is not None and own.forwarder is not None:
            request["user"] = own.forwarder.user
        reply: dict[str, Any] = {"opened": False, "epoch": 0}
        while not reply["opened"]:
            wanted = cbor.encode(request | {"epoch": reply["epoch"]})
            reply = cbor.decode(await self._ask(FrameKind.CONTROL, wanted))
        following = reply["last_sequence"] + 1
        self._producer = _Producer(queue, partition, reply["epoch"], following)
        return self._producer

    async def _set_out(self, shipment: Shipment, letters: Sequence[Letter]) -> bool:
        """False if somebody had some of them redriven or purged meanwhile: then the others come back."""
        offsets = RangeSet()
        for letter in letters:
            offsets.add(letter["offset"], letter["offset"] + 1)
        return await self._forward(shipment, tuple(offsets)) == tuple(offsets)

    async def _publish(self, data: bytes, count: int) -> RaftqError | None:
        """Gives what was said if it was no receipt; the batch may have arrived all the same."""
        producer, self._producer = self._producer, None
        assert producer is not None, "it was opened"
        publish = requests.Publish(requests.ACKS_QUORUM, 0, data)
        try:
            await self._ask(FrameKind.PUBLISH, *requests.encode_publish(publish))
        except RaftqError as error:
            self._most = 1
            return error
        self._producer = producer._replace(next_sequence=producer.next_sequence + count)
        self._most = min(2 * self._most, _LETTERS_MAX)
        return None

    async def _arrive(self, shipment: Shipment) -> bool:
        """Whether it did; its letters are done with, or come back."""
        following = shipment
        # What was published to a queue that is gone is gone with it.
        if not self._metadata.was_deleted(shipment.queue):
            producer = await self._opened(shipment.queue, shipment.partition)
            following = shipment._replace(sequence=producer.next_sequence)
        await self._forward(following, ())
        return shipment.has_arrived_before(following)

    # --- Asking -------------------------------------------------------------------------------

    async def _forward(self, shipment: Shipment, ranges: Ranges) -> Ranges:
        heard: asyncio.Future[object] = self._context.loop.create_future()
        header = encode_forward(*self._source, shipment, ranges)
        self._group.propose(header, b"", lambda reply, _: _tell(heard, reply), reserve=True)
        reply = await heard
        if isinstance(reply, RaftqError):
            raise reply
        assert isinstance(reply, Forwarded)
        return reply.ranges

    async def _ask(self, kind: int, *parts: Buffer) -> memoryview:
        """Ask whoever leads there, as a client would. Raises: RaftqError."""
        heard: asyncio.Future[tuple[int, bytes]] = self._context.loop.create_future()
        self._router.submit_internal(
            Request(
                kind,
                memoryview(b"".join(parts)),
                lambda kind, body: _tell(heard, (kind, b"".join(body))),
            )
        )
        kind, body = await heard
        if kind != FrameKind.ERROR:
            return memoryview(body)
        error = errors.decode_error(body)
        if isinstance(error, RaftqError):
            raise error
        raise Busy("its group has no leader at the moment") from error

    # --- Letters ------------------------------------------------------------------------------

    def _next_letters(self, *, keyless_only: bool, most: int, most_bytes: int) -> list[Letter]:
        """As many as go into one batch, with headers that say where they come from.

        Raises: RaftqError, OSError.
        """
        queue, partition, subscription = self._source
        own = self._own_queue()
        found = self._machine.outgoing(*self._source, limit=_LETTERS_MAX if keyless_only else most)
        chosen: list[Letter] = []
        size = skipped = 0
        for letter in read_letters(self._group, queue, partition, found.letters if found else ()):
            if keyless_only and letter["key"]:
                skipped += len(letter["body"])
                if skipped > _SKIPPED_BYTES_MAX:
                    break
                continue
            origin = {"queue": own.name, "subscription": subscription}
            size += len(letter["body"]) + _add_origin(letter, origin)
            if chosen and (size > most_bytes or len(chosen) >= most):
                break
            chosen.append(letter)
        return chosen

    def _encode(self, letters: Sequence[Letter], producer: _Producer) -> bytes:
        return batch.encode(
            [letter["body"] for letter in letters],
            queue=producer.queue,
            partition=producer.partition,
            producer=self._number,
            epoch=producer.epoch,
            sequence=producer.next_sequence,
            keys=[letter["key"] for letter in letters],
            headers=[letter["headers"] for letter in letters],
            times=[letter["timestamp"] for letter in letters],
        )


def _add_origin(letter: Letter, origin: dict[str, str]) -> int:
    """Adds to the letter's headers, and gives their bytes. Where its own leave no room they stay alone."""
    told = origin | {name: letter[name] for name in _TOLD}
    headers = letter["headers"] | {
        ORIGIN + name.replace("_", "-"): value for name, value in told.items()
    }
    try:
        size = len(batch.encode_headers(headers))
    except InvalidArgument:
        return MAX_HEADERS_BYTES
    letter["headers"] = headers
    return size


def _tell(heard: asyncio.Future[Any], answer: object) -> None:
    """Whoever asked may have been cancelled."""
    if not heard.done():
        heard.set_result(answer)
