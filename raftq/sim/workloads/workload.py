"""The simulator's main workload: the state that its workers share, and their reports to the checkers.

Each client host runs one process with a client and several workers (`hosts.py`): tasks that use the
client library as an application would. Workers pace themselves to spread the requested operations
over the run. Some client processes are killed, with messages unacknowledged and in flight, and
restarted.

    create the queues -> work under faults -> producers stop -> consumers drain

Rules

1. The workload sends each payload once; only the client library retries. A payload names its
   producer's run and its number in that run, so that order can be checked. Messages with a dedup id
   are sent several times on purpose, each time with a different payload.
2. An error that faults can cause ends an operation, and its `outcome` tells `checks/ledger.py` whether
   it was applied. Any other RaftqError is a violation, and any other exception fails the run.
3. An operation is one completed call of the client library, successful or not.
"""

import collections
import random
from collections.abc import Sequence

from raftq.base.env import Environment
from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId
from raftq.client.client import AsyncClient
from raftq.client.message import BaseMessage, Message
from raftq.client.producing.receipts import Receipt
from raftq.client.results import DeadLetter, MessageStatus
from raftq.errors import (
    Busy,
    ConnectionFailed,
    NoQuorum,
    RaftqError,
    SessionExpired,
    StaleReceipt,
    StorageFull,
    Timeout,
)
from raftq.sim.checks.ledger import ATTEMPT_SEPARATOR, AvailabilityCheck, Delivery, Ledger, Position
from raftq.sim.checks.register import NameHistory
from raftq.sim.checks.replication import ViolationError
from raftq.sim.checks.status_calls import StatusCalls, WatchedMessage
from raftq.sim.checks.waits import check_waits
from raftq.sim.deployment.cluster import SimCluster
from raftq.sim.deployment.users import EVERYTHING, Grants
from raftq.sim.environment.clock import EPOCH
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.loop import MICROS
from raftq.sim.workloads.queues import READY_CANCELS, QueuePlan, draw_queues, with_limits, with_ready_cancels

SUBSCRIPTION = "default"
SEPARATOR = b" "

CLIENT_SECONDS = (4.0, 8.0, 20.0)
"""Client timeouts: some expire during a fault, and some outlast it."""

PERMISSIONS = {"c1": EVERYTHING, "c2": "send", "c3": EVERYTHING, "c4": "receive manage"}
"""What each host's user may do with the shared queues."""

OWN_QUEUES = "*-*"
"""The names of the queues that workers create. Every host may do everything with them."""

CATCH_UP_FACTOR = 0.25
"""Pauses are multiplied by this while the run is behind schedule or draining."""

REFUSAL_US = 10 * MICROS
"""The maximum age of a QueueFull response, because no attempt takes longer."""

EXPECTED = (Timeout, ConnectionFailed, NoQuorum, Busy, StorageFull)
"""The errors that injected faults can cause."""

EXPECTED_OF_CONSUMERS = (*EXPECTED, StaleReceipt, SessionExpired)
CONSUMING = frozenset({"ack", "extend", "flush", "iterate", "nack", "receive"})


class Workload:
    """The state that all workers of a run share."""

    def __init__(
        self,
        cluster: SimCluster,
        seed: int,
        *,
        operations: int,
        duration: Micros,
        message_bytes: int,
        availability: AvailabilityCheck,
        features: tuple[str, ...] | None = None,
        limits: bool = False,
        ready_cancels: bool = False,
        filters: bool = False,
        changes_filters: bool = False,
        pace: float = 1.0,
    ) -> None:
        """Draw the queues. `pace` stretches the workers' pauses, except while the run is behind schedule."""
        self.cluster = cluster
        self.loop = cluster.loop
        self.queues = draw_queues(generator(seed, "queues"), features)
        if limits:
            self.queues = with_limits(self.queues, generator(seed, "limits"))
        if ready_cancels:
            self.queues = with_ready_cancels(self.queues)
        self.has_filters = filters
        """Whether messages have headers, by which `FilteredSubscriber` selects."""
        self.changes_filters = changes_filters
        self.status_calls = StatusCalls()  # It checks the responses to `message_status`.
        if any(READY_CANCELS in plan.features for plan in self.queues):
            cluster.monitor.observers.append(self.status_calls.applied)
        self.ledger = Ledger(expiring_ids=[plan.name for plan in self.queues if plan.ids_expire])
        """Records and checks every send, delivery and ack that the clients see."""
        self.availability = availability
        self.operations = 0
        self.outcomes: collections.Counter[str] = collections.Counter()
        self.names = NameHistory()
        """The history of the queues that `QueueChurner` creates and deletes."""
        self.queue_ids: dict[str, QueueId] = {}
        self.prefetch_limits = cluster.monitor.prefetch_limits
        self.subscription_deadlines: dict[str, Micros] = {}
        """The time by which each expiring subscription must be gone."""
        self.producing: collections.Counter[str] = collections.Counter()
        """The number of active producers, by host."""
        self.is_ending = False
        """Whether producers must stop, and consumers drain the queues."""
        self.is_drained = False
        self.message_bytes = message_bytes
        """The maximum padding after a body's payload name."""
        self._seed = seed
        self._wanted = operations
        self._pace = pace
        self._begun = cluster.loop.now
        self._duration = duration
        self._runs: collections.Counter[tuple[str, str]] = collections.Counter()
        self._payloads: dict[str, Payloads] = {}
        self._monitor = cluster.monitor
        """It has a model of each queue. A violation within its `recording` ends the run, even if it is caught."""
        self._refusals: dict[str, collections.deque[Micros]] = {}
        """The times of QueueFull errors, by queue."""

    # --- Time ----------------------------------------------------------------------------------

    def begin(self) -> None:
        """Start the period over which the operations are spread."""
        self._begun = self.loop.now

    @property
    def is_enough(self) -> bool:
        return self.operations >= self._wanted

    def pause_seconds(self, choose: random.Random, done: int, share: float) -> float:
        """Draw the pause of a worker that just did `done` operations and has this `share` of all."""
        expected = self._wanted * (self.loop.now - self._begun) / self._duration
        factor = CATCH_UP_FACTOR if self.is_ending or self.operations < expected else self._pace
        part = done / (share * self._wanted)
        return factor * part * choose.random() * 2 * self._duration / MICROS

    @property
    def wall_seconds(self) -> float:
        return (EPOCH + self.loop.now) / MICROS

    # --- Clients -------------------------------------------------------------------------------

    def generator(self, name: str) -> random.Random:
        """A new generator for the next run of the named worker."""
        self._runs["worker", name] += 1
        return generator(self._seed, "worker", name, str(self._runs["worker", name]))

    def payloads(self, name: str, choose: random.Random, *, ordered: bool = True, lasting: bool = False) -> "Payloads":
        """The payloads for the named producer's next run. With `lasting`, all its runs share them."""
        self._runs["payloads", name] += not lasting
        run = f"{name}.{self._runs['payloads', name]}"
        payloads = self._payloads.get(run)
        if payloads is None:
            payloads = self._payloads[run] = Payloads(self, run, choose, ordered=ordered)
        return payloads

    @property
    def grants(self) -> Grants:
        return {
            host: {OWN_QUEUES: EVERYTHING} | {plan.name: permissions for plan in self.queues}
            for host, permissions in PERMISSIONS.items()
        }

    def client(self, environment: Environment, host: str) -> AsyncClient:
        timeout = self.generator(host).choice(CLIENT_SECONDS)
        return AsyncClient(self.cluster.url_for(host), outside=environment, timeout=timeout)

    # --- Reporting results ---------------------------------------------------------------------

    def may_have_gaps(self, plan: QueuePlan) -> bool:
        """Whether a reader may find gaps. A nearly full disk ends audit retention early, except in a log."""
        return plan.messages_expire or (self.cluster.had_full_disk and "log" not in plan.features)

    def succeeded(self, kind: str) -> None:
        self.operations += 1
        self.outcomes[f"{kind} ok"] += 1
        self.availability.succeeded(self.loop.now)

    def failed(self, kind: str, error: RaftqError, allowed: tuple[type[RaftqError], ...] = ()) -> None:
        """Count a failed operation. It is a violation unless the error is expected or `allowed`."""
        self.operations += 1
        self.outcomes[f"{kind} {type(error).__name__} {error.outcome}"] += 1
        self.loop.trace.note(self.loop.now, "", f"{kind}: {error}")
        expected = EXPECTED_OF_CONSUMERS if kind in CONSUMING else EXPECTED
        if not isinstance(error, expected + allowed):
            with self._monitor.recording():
                raise ViolationError(f"{kind} failed with {type(error).__name__}: {error}")

    def acknowledged(self, queue: str, receipt: Receipt, body: bytes) -> None:
        with self._monitor.recording():
            position, payload = Position(queue, receipt.partition, receipt.offset), payload_of(body)
            if receipt.duplicate and ATTEMPT_SEPARATOR in payload:
                self.ledger.duplicate(position, payload)
            else:
                self.ledger.acknowledged(position, payload)

    def cancelled(self, queue: str, receipts: Sequence[Receipt]) -> None:
        with self._monitor.recording():
            for receipt in receipts:
                self.ledger.cancelled(Position(queue, receipt.partition, receipt.offset))

    def status_answered(
        self, messages: Sequence[WatchedMessage], statuses: Sequence[MessageStatus] | None, *, may_forget: bool
    ) -> None:
        with self._monitor.recording():
            self.status_calls.end(messages, statuses, may_forget=may_forget)

    def check_waits(self) -> None:
        with self._monitor.recording():
            for node in self.cluster.servers.values():
                check_waits(node)

    def check_cancelled(self, queue: str, count: int, statuses: Sequence[MessageStatus]) -> None:
        """Check that as many messages as a cancel has counted are now cancelled or unknown."""
        cancelled = sum(status.reason == "cancelled" for status in statuses)
        forgotten = sum(status.state == "unknown" for status in statuses)
        if cancelled + forgotten < count:
            with self._monitor.recording():
                raise ViolationError(f"{count} messages of {queue} were cancelled, not {statuses}")

    def refused(self, body: bytes) -> None:
        with self._monitor.recording():
            self.ledger.refused(payload_of(body))

    def was_full(self, queue: str) -> None:
        """Check that a QueueFull error was justified."""
        now = self.loop.now
        refusals = self._refusals.setdefault(queue, collections.deque())
        refusals.append(now)
        model = self.cluster.monitor.model_of(self.queue_ids[queue], PartitionNumber(0))
        if model is None or len(model.partitions_of(self.queue_ids[queue])) > 1:
            return  # The error does not say which partition was full.
        since = Micros(now - REFUSAL_US)
        # Recently refused sends may have been in flight together with this one.
        over = sum(1 for refused in refusals if refused < since)
        with self._monitor.recording():
            model.refused(
                (self.queue_ids[queue], PartitionNumber(0)), since=EPOCH + since, sent=self.ledger.sent(queue) - over
            )

    def delivered(self, messages: Sequence[BaseMessage]) -> None:
        with self._monitor.recording():
            for message in messages:
                if not self.cluster.monitor.has_delivered(message):
                    raise ViolationError(f"{message} matches no delivery in the log: {message.receipt}")
                self.ledger.delivered(delivery_of(message))

    def read(self, message: Message) -> None:
        with self._monitor.recording():
            self.ledger.read(position_of(message), payload_of(message.body))

    def dead_lettered(self, letter: DeadLetter) -> None:
        """Check a dead letter that a client listed."""
        position = Position(letter.queue, PartitionNumber(letter.partition), Offset(letter.offset))
        with self._monitor.recording():
            self.ledger.read(position, payload_of(letter.body))
            if not letter.reason:
                raise ViolationError(f"the dead letter at {position} has no reason")

    def requeued(self, message: Message) -> None:
        """Record that a consumer of a key-ordered queue requeued a message."""
        with self._monitor.recording():
            self.ledger.requeued(delivery_of(message))

    def settled(self, messages: Sequence[Message], stale: StaleReceipt | None = None) -> None:
        """Record that these messages were acked, except those that `stale` lists."""
        failed = stale.failed if stale is not None else ()
        with self._monitor.recording():
            for message in messages:
                if message.receipt not in failed:
                    self.ledger.settled(delivery_of(message))


class Payloads:
    """Generates the payloads of one producer run. `ordered` means they are sent in that order."""

    def __init__(self, workload: Workload, run: str, choose: random.Random, *, ordered: bool) -> None:
        self.run = run
        self.count = 0
        self._ordered = ordered
        self._workload = workload
        self._choose = choose

    def next(self, queue: str, dedup_id: str = "") -> bytes:
        """Return a unique body, and record its send attempt in the ledger.

        With `dedup_id`, the body is another attempt to send that message.
        """
        self.count += 1
        payload = f"{self.run}{'-' if self._ordered else '/'}{self.count}"
        if dedup_id:
            payload = f"{dedup_id}{ATTEMPT_SEPARATOR}{self.count}"
        self._workload.ledger.attempted(queue, payload)
        padding = self._choose.randrange(self._workload.message_bytes)
        return payload.encode() + SEPARATOR + bytes(padding)


def payload_of(body: bytes) -> str:
    return body.partition(SEPARATOR)[0].decode()


def position_of(message: BaseMessage) -> Position:
    return Position(message.queue, message.partition, Offset(message.offset))


def delivery_of(message: BaseMessage) -> Delivery:
    source = message.source
    return Delivery(
        source.target.subscription,
        position_of(message),
        payload_of(message.body),
        source.delivery_count,
        source.delivery,
        message.key,
    )
