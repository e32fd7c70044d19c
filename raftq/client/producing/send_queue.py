"""Sends a producer's batches for one partition in order, and retries them without duplicates.

A batch is *queued* until it fits the window of batches in flight. It is then numbered, encoded and sent, and is
*outstanding* until its outcome is known:

    queued ---number, send---> outstanding --response--> done
                                   |  ^
                     connection lost, redirect, busy, a gap ...
                                   v  |
                               recovery: pause, find the leader, send all of them again, in order

The server accepts sequence numbers only in order, and responds to a duplicate with the original
response. After any failure it is therefore safe to resend all outstanding batches in order.

Before switching to a direct connection to the leader, the send queue waits for all in-flight batches,
so that none is reordered. It follows a partition to another Raft group in the same way: until then, the
old group's node forwards its batches.

A slow response causes no resend while the batches are with the group's leader, which responds to each.

A *generation* is one transmission of the outstanding batches over one connection. Errors from an
older generation cause no retry, because the batch has been resent since.

A failed batch may leave a sequence gap. Later batches are then refused with SequenceGap, or with
SessionExpired if nothing was published yet. When the first outstanding batch is refused so, the
producer starts a new epoch (`ProducerIdentity.renew`) and learns the last sequence in the log. Batches up
to it are resent unchanged, to get their offsets, and the rest are renumbered. A gap thus costs a
delay and no error, unless the server has evicted the idle producer: then the outcome is unknown.

A batch is split if several calls share it and it is refused for its contents, or if it exceeds a lowered limit
(`batch_splitting.py`). A new epoch first proves that it is not in the log, and that no later batch has overtaken it.
A batch that is refused as plain text, because encryption was switched on, is encrypted after the same proof. A writer
of copies declares them as such instead. It waits for that refusal, because older nodes do not know the flag.

A send queue that is refused backs off (`transport/write_admission.py`), so that its bodies do not cross the
network again and again, and their outcomes are known:

- After a refusal it waits for the responses to its other attempts. Batches that were all refused give up
  their sequence numbers and are queued again, so that those which then time out leave no gap.
- Then, and while the group is overloaded, each large batch first requests *admission*: the leader's promise
  to accept it (`transport/write_admission.py`).
- A batch that has too little time left for a commit fails without being sent.

A batch with acks below "quorum" is done on its response, and may still be lost with its leader.
That is an ordinary gap: later batches are appended after what survived.

While the Raft group is dead (it cannot elect a leader), the producer may move batches to another partition,
but only if every attempt was refused. A batch with an unknown outcome stays, or it could be stored twice.

An idle send queue can lend its connection and its next sequence numbers to a blocking caller's thread
(`direct_sends.py`). It takes them back before it accepts or lists batches.

Invariant: sequence numbers ascend in `_outstanding`.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, Protocol

from raftq.base.batch import read_header
from raftq.base.env import Buffer
from raftq.base.ids import GroupId, PartitionNumber, ProducerId, QueueId
from raftq.base.wire import requests
from raftq.base.wire.errors import Moved, NotLeader, WireError
from raftq.base.wire.frames import Frame, FrameKind
from raftq.base.wire.planned_batches import PlannedBatch
from raftq.client.environment import SECOND_US
from raftq.client.producing.batch_splitting import (
    check_not_held_back,
    divide_refused,
    hold_back_keys,
    is_refused_for_contents,
)
from raftq.client.producing.outgoing import OutgoingBatch
from raftq.client.producing.producer_identity import ProducerIdentity
from raftq.client.transport.borrowed_connection import BorrowedConnection, ReturnedConnection
from raftq.client.transport.connection import ATTEMPT_SECONDS, Callback, Connection
from raftq.client.transport.retry import final_error
from raftq.client.transport.routing import QUEUE_CACHE_US, Router
from raftq.client.transport.write_admission import (
    PendingWrite,
    SendBackoff,
    is_over_limit,
    lacks_capacity,
    leader_timeout_us,
)
from raftq.errors import (
    ConnectionFailed,
    MessageTooLarge,
    ProducerFenced,
    ProtocolError,
    QueueFull,
    QueueNotFound,
    RaftqError,
    SequenceGap,
    SessionExpired,
    Throttled,
    Timeout,
)

RETRY_US_MAX: Final = 24 * 3_600 * SECOND_US
"""Shorter than the time for which the server remembers an idle producer."""

SWEEP_SECONDS_MAX: Final = 1.0
SWEEP_SECONDS_MIN: Final = 0.01

_RESPONSES_POLL_SECONDS: Final = 0.01

Adopted = Callable[[OutgoingBatch], None]
"""Called with a batch that the borrowing thread sent and the send queue took over. Its `batch_done` follows."""


class ResponseTime:
    """Measures one batch in each round trip of the window.

    A slow round counts only if the next one is slow too. After a single stall, such as an election,
    the queued batches would succeed at once, and must not be given up.

    The send queue fails a waiting batch without sending it if its response would come after its deadline.
    """

    __slots__ = ("_last_us", "_measured_at", "usual_us")

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        self.usual_us = 0
        """The time that a response is expected to need at most; 0 while that is not known."""
        self._last_us = 0
        self._measured_at = 0

    def observe(self, sent_at: int, now: int) -> None:
        if sent_at >= self._measured_at:
            took_us = now - sent_at
            self.usual_us = min(took_us, self._last_us) * 5 // 4
            self._last_us = took_us
            self._measured_at = now


class SendQueueOwner(Protocol):
    """The producer's callbacks for its send queues."""

    def batch_done(self, send_queue: "SendQueue", batch: OutgoingBatch) -> None: ...

    def other_send_queue(self, batch: OutgoingBatch, /) -> "SendQueue | None":
        """Return another partition's send queue for a batch whose group is dead, if there is one."""
        ...

    def ended(self, error: RaftqError) -> None:
        """Called with the error that permanently stops the producer."""
        ...


class LentSendQueue(NamedTuple):
    """What a borrower needs to send a send queue's next batches, of one message each."""

    borrowed: BorrowedConnection[OutgoingBatch]
    group: GroupId
    producer: ProducerId
    epoch: int
    first_sequence: int
    batches: Callable[[], list[OutgoingBatch]]
    """`SendQueue.batches`, which takes the connection back."""


def publish_parts(batch: OutgoingBatch, now: int, *, is_copy: bool = False) -> list[Buffer]:
    """Return the body of the request that sends an encoded batch at this monotonic time."""
    left_ms = max(leader_timeout_us(min(batch.until - now, RETRY_US_MAX)) // 1_000, 1)
    publish = requests.Publish(batch.shared.acks, left_ms, batch.data, batch.gap, is_copy)
    return requests.encode_publish(publish)


class SendQueue:
    """The queued and outstanding batches of one partition."""

    def __init__(
        self,
        router: Router,
        owner: SendQueueOwner,
        identity: ProducerIdentity,
        *,
        queue: QueueId,
        partition: PartitionNumber,
        compression: str,
        window: int,
        seconds: float,
        sends_copies: bool = False,
    ) -> None:
        self.partition = partition
        self.open: OutgoingBatch | None = None
        """The batch that the producer fills; not yet given to `put`."""
        self.timer: asyncio.Handle | None = None
        """The producer's linger timer for `open`."""
        self._router = router
        self._clock = router.outside.clock
        self._owner = owner
        self._identity = identity  # The producer's id, epoch and next sequence number.
        self._acknowledged = identity.next_sequence - 1
        """The last sequence number known to be committed."""
        self._queue = queue
        self.compression = compression
        self._window_max = self._window = window
        """The most batches in flight. An overload or a limit sets it to 0, which sends one; each success adds 1."""
        self._to_resend: deque[OutgoingBatch] = deque()
        """The tail of `_outstanding` that this generation has not resent yet, for lack of window."""
        self._seconds = seconds
        self._connection: Connection | None = None
        self._lent: Connection | None = None
        """The connection, while it is lent."""
        self._queued: deque[OutgoingBatch] = deque()
        self._outstanding: deque[OutgoingBatch] = deque()
        self._generation = partition << 40
        """Distinct from those of other partitions, because a batch may move between send queues."""
        self._tries = 0
        self._acknowledged_at = 0
        self._error: WireError | None = None
        self._reason: WireError | None = None
        """The last error to report to the caller. Sequence gaps are handled here and never reported."""
        self._silent_node: str | None = None
        """The node whose silence ended the last connection."""
        self._sends_copies = sends_copies
        """Whether the bodies are as another queue has stored them."""
        self._has_met_encryption = False
        """Whether a leader has refused plain text. Batches from before that may still be waiting."""
        self._renew = False
        self._recovery: asyncio.Task[None] | None = None
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._admission_request: asyncio.Task[None] | None = None
        """The pending admission request."""
        self._is_admitted = False
        """Whether the leader has promised to admit the next batch."""
        self._response_time = ResponseTime()
        self._backoff = SendBackoff(router.outside, seconds)

    @property
    def _group(self) -> GroupId:
        return self._identity.group

    @property
    def is_idle(self) -> bool:
        return not self._outstanding and not self._queued

    @property
    def is_backlogged(self) -> bool:
        """Whether so much is in flight that the next batch should wait and grow."""
        return len(self._outstanding) > 1 or bool(self._queued)

    @property
    def is_dead(self) -> bool:
        return self._group in self._router.dead_groups

    def batches(self) -> list[OutgoingBatch]:
        """Return all unfinished batches in order, the open one last."""
        self._recall()
        last = [self.open] if self.open is not None else []
        return [*self._outstanding, *self._queued, *last]

    def put(self, batch: OutgoingBatch) -> None:
        """Send the batch, after those put before it."""
        if self._lent is not None:
            self._recall()
        if self.is_idle:
            self._reason = None  # It belonged to an earlier batch.
            self._response_time.forget()
            if self._backoff.reason is not None:
                self._backoff.end_if_stale()
        self._queued.append(batch)
        if self._recovery is None:
            self._pump()

    def fail_all(self, error: RaftqError) -> None:
        """Fail every unfinished batch."""
        batches = self.batches()
        # Clear everything first: the callback for the first failure may try to send more.
        self._outstanding.clear()
        self._to_resend.clear()
        self._queued.clear()
        self.open = None
        for batch in batches:
            if not batch.is_done:
                self._fail(batch, error)

    def resume(self) -> None:
        """Reconnect if that task was cancelled from outside, as `asyncio.run` does when it ends."""
        if self._recovery is not None and self._recovery.cancelled():
            self._recovery = None
        if self._admission_request is not None and self._admission_request.cancelled():
            self._connection = None
        if self._recovery is None and self._connection is None and not self.is_idle:
            self._recover(None)

    def close(self) -> None:
        self._recall()
        if self._recovery is not None:
            self._recovery.cancel()
        self._cancel_admission_request()
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
            self._sweep_timer = None

    # --- Sending -----------------------------------------------------------------------------

    def _pump(self) -> None:
        if self._renew:
            # The server may have raised the epoch already, and would refuse the old one.
            self._recover(None)
            return
        if self._to_resend and not self._resend_more():
            return
        connection = self._connection
        direct = self._router.open_to(self._group)
        if connection is None or not connection.is_open:
            connection = self._switch_to(direct)
        elif direct is not None and direct is not connection:
            if self._outstanding:
                return  # Wait for the forwarded batches, so that none is reordered.
            connection = self._switch_to(direct)
        if connection is None:
            return
        while self._queued and len(self._outstanding) < (self._window or 1):
            if self._must_wait_for_admission(self._queued[0], connection):
                break
            batch = self._queued.popleft()
            if self._backoff.reason is not None and self._is_too_late(batch):
                self._fail(batch, self._final(batch))
                continue
            if self._response_time.usual_us and self._is_hopeless(batch):
                self._fail(batch, self._window_full())
                continue
            if not self._number(batch):
                continue
            self._outstanding.append(batch)
            if not self._send(batch, connection):
                return
        self._watch()

    def _switch_to(self, connection: Connection | None) -> Connection | None:
        """Use the connection if the queue's id is checked on it. Otherwise leave it to a recovery to find one."""
        if connection is not None and self._router.is_checked(connection, self._identity.queue):
            self._connection = connection
            return connection
        self._connection = None
        if not self.is_idle:
            self._recover(None)
        return None

    def _number(self, batch: OutgoingBatch) -> bool:
        identity = self._identity
        batch.number(identity.producer, identity.epoch, identity.next_sequence)
        try:
            if batch.refused_keys:
                check_not_held_back(batch)
            if self._has_met_encryption and batch.is_of_calls and identity.known_queue().wants_marked:
                batch.encrypt(self._router.keyring.marking_sealer(identity.queue.name))
            batch.encode(self._queue, self.partition, self.compression)
        except RaftqError as error:
            hold_back_keys(batch, error)
            # No number was used: the next batch gets this one.
            self._fail(batch, error)
            return False
        identity.next_sequence = batch.sequence + len(batch.bodies)
        return True

    def _send(self, batch: OutgoingBatch, connection: Connection) -> bool:
        now = self._clock.monotonic()
        parts = publish_parts(batch, now, is_copy=self._sends_copies and self._has_met_encryption)
        callback = partial(self._on_response, batch, self._generation)
        try:
            connection.send(FrameKind.PUBLISH, parts, callback)
        except RaftqError as error:
            self._recover(error)
            return False
        batch.unanswered.append(self._generation)  # The attempts that await a response.
        batch.sent_us = now
        self._is_admitted = False
        return True

    # --- Lending -----------------------------------------------------------------------------

    def lend(self, on_adopted: Adopted) -> LentSendQueue | None:
        """Lend the connection and the next sequence numbers to other threads, or return None.

        The send queue must be idle, and its last batch must have gone straight to the leader and been stored.
        """
        connection, identity = self._connection, self._identity
        # `admission.groups` has the groups that are overloaded.
        is_backing_off = self._backoff.reason is not None or bool(self._router.admission.groups)
        is_settled = self._acknowledged == identity.next_sequence - 1 and not self._renew
        if self.batches() or self._recovery is not None or is_backing_off or not is_settled:
            return None
        if connection is None or connection is not self._router.open_to(self._group):
            return None
        borrowed = connection.lend(partial(self._on_return, on_adopted))
        if borrowed is None:
            return None
        self._lent = connection
        return LentSendQueue(
            borrowed=borrowed,
            group=self._group,
            producer=identity.producer,
            epoch=identity.epoch,
            first_sequence=identity.next_sequence,
            batches=self.batches,
        )

    def _recall(self) -> None:
        if self._lent is not None:
            self._lent.recall()

    def _on_return(self, on_adopted: Adopted, returned: ReturnedConnection[OutgoingBatch]) -> Callback | None:
        """Continue after the borrower's batches. One without a response becomes outstanding."""
        self._lent = None
        self._identity.next_sequence += returned.answered
        self._acknowledged += returned.answered
        batch = returned.pending
        if batch is None:
            return None
        self._identity.next_sequence = batch.sequence + 1
        self._reason = None  # As in `put`.
        self._response_time.forget()
        batch.unanswered.append(self._generation)
        self._outstanding.append(batch)
        on_adopted(batch)
        self._watch()
        return partial(self._on_response, batch, self._generation)

    # --- Backing off -------------------------------------------------------------------------

    def _must_wait_for_admission(self, batch: OutgoingBatch, connection: Connection) -> bool:
        """Return whether the next batch must wait for admission, and if so, request that."""
        admission = self._router.admission
        if self._admission_request is not None:
            return True
        backoff_reason = self._backoff.reason
        if self._is_admitted or (backoff_reason is None and not admission.groups):
            return False
        if isinstance(backoff_reason, QueueFull) and self._may_be_one_calls_fault(batch, backoff_reason):
            return False  # It would never be admitted, and `_refused` ends it.
        if not admission.must_request(self._group, batch.size, backoff_reason=backoff_reason):
            return False
        request = self._request_admission(connection, self._write_of(batch))
        self._admission_request = asyncio.get_running_loop().create_task(request)
        return True

    def _write_of(self, batch: OutgoingBatch) -> PendingWrite:
        write = PendingWrite(self._queue, self.partition, sender=self._identity.producer, size=batch.size)
        if batch.may_be_applied:
            return write
        planned = PlannedBatch(
            queue=self._queue,
            partition=self.partition,
            messages=len(batch.bodies),
            body_bytes=sum(map(len, batch.bodies)),
        )
        return write._replace(batches=(planned,))

    async def _request_admission(self, connection: Connection, write: PendingWrite) -> None:
        """Wait for admission, then send the first batch that still has time for a commit."""
        admission = self._router.admission
        self._reason = admission.reason(self._group) or self._reason
        self._postpone()
        # With the first deadline, the request would leave the leader's wait queue whenever a batch expires.
        last_deadline = max((batch.until for batch in (*self._to_resend, *self._queued)), default=0)
        left_us = max(last_deadline - self._clock.monotonic(), 0)
        try:
            result = await admission.ask(self._group, connection, write, left_us)
        except (RaftqError, NotLeader, Moved) as error:
            self._admission_request = None
            self._backoff.refused(error)
            self._router.note_failure(self._group, error)
            self._recover(error)
            return
        self._reason = admission.reason(self._group) or self._reason
        if result.refusal is not None:
            self._reason = result.refusal
            self._backoff.refused(result.refusal)
            if is_over_limit(result.refusal):
                self._window = 0
            else:
                self._tries = 0  # The request has already waited on the leader.
            self._postpone()
            await self._pause(result.refusal)
        self._postpone()
        # A failure's callback may send more, so this state must be up to date before the first one.
        hopeless = self._take_queued_before(self._clock.monotonic() + result.needed_us)
        self._admission_request = None
        self._is_admitted = result.refusal is None and bool(self._to_resend or self._queued)
        for batch in hopeless:
            self._fail(batch, self._final(batch))
        if self._recovery is None:
            # An expired batch that awaits its resend would ask again and again, without a pause, until the sweep.
            self._fail_late()
            self._drop_expired()
            self._pump()

    def _cancel_admission_request(self) -> None:
        self._is_admitted = False
        if self._admission_request is not None:
            self._admission_request.cancel()
            self._admission_request = None

    def _take_queued_before(self, deadline: int) -> list[OutgoingBatch]:
        taken: list[OutgoingBatch] = []
        while self._queued and self._queued[0].until <= deadline:
            taken.append(self._queued.popleft())
        return taken

    def _is_too_late(self, batch: OutgoingBatch) -> bool:
        """Whether another refusal would come after the batch's deadline."""
        # A batch is bounded if a call's timeout fixes its deadline.
        is_fixed = batch.is_bounded or isinstance(self._reason, (QueueFull, Throttled))
        return is_fixed and batch.until - self._clock.monotonic() < self._backoff.needed_us

    def _is_hopeless(self, batch: OutgoingBatch) -> bool:
        """Whether the batch has waited so long for the window that its response would come too late."""
        if not batch.is_bounded or self._is_admitted:
            return False
        left_us = batch.until - self._clock.monotonic()
        return left_us < min(self._response_time.usual_us, self._seconds * SECOND_US * 3 / 4)

    def _window_full(self) -> RaftqError:
        if lacks_capacity(self._backoff.reason):
            return final_error(self._backoff.reason, self._seconds, unknown=False)
        slow = self._router.explain()
        return Timeout(
            f"not sent, because no response would have come within {self._seconds:g} s: the "
            f"producer's window of {self._window_max} batches was full"
            f"{f', and {slow}' if slow else ''}; slow down, or raise `timeout`",
            outcome="not_applied",
        )

    async def _await_responses(self) -> None:
        """After a refusal, wait for the attempts in flight, so that they are not sent twice."""
        while any(batch.unanswered and not batch.is_done for batch in self._outstanding):
            waited_us = self._clock.monotonic() - self._outstanding[-1].sent_us
            if not self._left_us() or waited_us > ATTEMPT_SECONDS * SECOND_US:
                return
            await asyncio.sleep(_RESPONSES_POLL_SECONDS)

    def _take_numbers_back(self) -> None:
        """Queue the last outstanding batches again, as far as every attempt of theirs was refused.

        Their numbers must be the last that were given out. A later batch that has failed with an unknown
        outcome could still be stored, and a new batch with its number would pass for its duplicate.
        """
        identity = self._identity
        while self._outstanding:
            batch = self._outstanding[-1]
            is_last = batch.sequence + len(batch.bodies) == identity.next_sequence
            if batch.is_done or batch.may_be_applied or batch.epoch != identity.epoch or not is_last:
                return
            identity.next_sequence = batch.sequence - batch.gap
            self._queued.appendleft(self._outstanding.pop())

    # --- Responses ---------------------------------------------------------------------------

    def _on_response(self, batch: OutgoingBatch, generation: int, reply: Frame | WireError) -> None:
        if batch.is_done or batch.parts:
            return
        if generation in batch.unanswered:
            batch.unanswered.remove(generation)
        if isinstance(reply, Frame):
            if reply.was_forwarded:
                self._router.find_leader_later(self._group)
            try:
                published = batch.decode_response(reply.body)
            except ProtocolError as error:
                self._give_up(batch, error)
            else:
                self._tries = 0
                if self._backoff.reason is not None:
                    self._backoff.admitted()
                self._acknowledged_at = self._clock.monotonic()
                if self._queued:
                    self._response_time.observe(batch.sent_us, self._acknowledged_at)
                self._identity.stored_in(published.group)
                if not self._to_resend:
                    self._reason = None
                if self._window < self._window_max and generation == self._generation:
                    self._window += 1
                last = batch.sequence + published.count - 1
                if published.acks == requests.ACKS_QUORUM and last > self._acknowledged:
                    self._acknowledged = last
                if self._router.ledger is not None:  # The file of acknowledged sends, for audits.
                    self._router.ledger.record(batch.data, published)
                batch.resolve(published, self._router.cluster)
                self._done(batch)
        elif isinstance(reply, SessionExpired):
            # This attempt was refused, whatever its outcome says. Earlier ones are tracked here.
            if generation == self._generation:
                self._refused(batch, reply)
        elif isinstance(reply, RaftqError) and reply.outcome == "unknown":
            batch.is_unknown = True
            if generation != self._generation:
                return
            if reply.retriable:
                self._recover(reply)
            else:
                self._give_up(batch, reply)
        elif generation == self._generation:
            self._refused(batch, reply)

    def _refused(self, batch: OutgoingBatch, error: WireError) -> None:
        """The batch was not applied by this attempt."""
        if isinstance(error, (MessageTooLarge, QueueFull)) and self._backoff.reason is None:
            self._router.suspect_move(self._identity.queue.name)  # Its limits may be lower now.
        if isinstance(error, (ProducerFenced, QueueNotFound)):
            self._rule_out_successors(batch)
            self._end(error)
        elif isinstance(error, (SequenceGap, SessionExpired)):
            # Unless the batch is the first outstanding one, this only means that an earlier batch
            # did not arrive.
            self._renew = self._renew or batch is self._outstanding[0]
            self._recover(error)
        elif isinstance(error, RaftqError) and error.reason == "not_encrypted":
            self._refused_as_plain(batch, error)
        elif isinstance(error, RaftqError) and self._may_be_one_calls_fault(batch, error):
            self._refused_for_contents(batch, error)
        elif isinstance(error, (NotLeader, Moved)) or error.retriable:
            self._backoff.body_refused(error, size=len(batch.data), sent_at=batch.sent_us)
            if lacks_capacity(error):
                self._window = 0  # The node would read and refuse a full window on every retry.
            self._router.note_refusal(self._group, self._connection, error, len(batch.data))
            self._recover(error)
        else:
            self._give_up(batch, error)

    def _may_be_one_calls_fault(self, batch: OutgoingBatch, error: RaftqError) -> bool:
        return batch.is_of_calls and is_refused_for_contents(batch, error, self._identity.known_queue())

    def _refused_as_plain(self, batch: OutgoingBatch, error: RaftqError) -> None:
        self._has_met_encryption = True
        if batch.is_of_calls:
            self._renew = True
            self._recover(error)
        elif self._sends_copies:
            self._recover(error)
        else:
            self._give_up(batch, error)

    def _refused_for_contents(self, batch: OutgoingBatch, error: RaftqError) -> None:
        # Growing pauses after a run of such batches would time out those behind it.
        self._tries = 0
        has_several_calls = batch.is_shared and len(batch.bodies) > 1
        is_in_log = batch.epoch != self._identity.epoch
        if is_in_log or not (has_several_calls or isinstance(error, QueueFull)):
            hold_back_keys(batch, error)
            self._give_up(batch, error)
            return
        batch.refusal = error
        self._renew = True
        self._recover(None)

    def _queue_again(self, batch: OutgoingBatch) -> None:
        """Put a batch that is not in the log at the front, without the messages for which it was refused."""
        refusal = batch.refusal
        batch.unsent()
        if refusal is None or not self._may_be_one_calls_fault(batch, refusal):
            self._queued.appendleft(batch)
            return
        plans = divide_refused(batch, refusal, self._identity.known_queue())
        parts = batch.split([plan.positions for plan in plans])
        for plan, part in zip(reversed(plans), reversed(parts), strict=True):
            if plan.is_at_fault:
                hold_back_keys(part, refusal)
                self._fail(part, refusal)
            else:
                self._queued.appendleft(part)

    def _rule_out_successors(self, refused: OutgoingBatch) -> None:
        """Batches are stored only in sequence, so none is in doubt behind one that never will be stored."""
        if not refused.may_be_applied:
            for batch in self._outstanding:
                if batch.epoch == refused.epoch and batch.sequence > refused.sequence:
                    batch.unsent()

    def _end(self, error: RaftqError) -> None:
        self._owner.ended(error)
        self.fail_all(error)

    def _give_up(self, batch: OutgoingBatch, error: RaftqError) -> None:
        self._fail(batch, error)
        self._done(batch)

    def _fail(self, batch: OutgoingBatch, error: RaftqError) -> None:
        if error.outcome == "not_applied" and batch.may_be_applied:
            # The latest attempt was not applied, but an earlier one may have been.
            error = type(error)(str(error), outcome="unknown", retry_after=error.retry_after, reason=error.reason)
        error.failed = ()  # A node's are positions in a batch, which no caller knows.
        batch.fail(error)
        if self._admission_request is not None and self.is_idle:
            self._cancel_admission_request()
        self._owner.batch_done(self, batch)

    def _done(self, batch: OutgoingBatch) -> None:
        """Remove finished batches from the window and send more."""
        outstanding = self._outstanding
        while outstanding and outstanding[0].is_done:
            outstanding.popleft()
        if self._to_resend:
            self._drop_expired()
        if batch.published is not None:
            self._owner.batch_done(self, batch)
        if self._recovery is None and (self._queued or self._to_resend):
            self._pump()

    # --- Recovery ----------------------------------------------------------------------------

    def _note(self, error: WireError) -> None:
        """Record an error. It sets the next backoff, and may be reported at the deadline."""
        self._error = error
        if not isinstance(error, (SequenceGap, SessionExpired)):
            self._reason = error

    def _recover(self, error: WireError | None) -> None:
        if error is not None:
            self._note(error)
        self._generation += 1
        self._to_resend.clear()
        self._cancel_admission_request()
        if self._connection is not None and self._connection.has_timed_out:
            self._silent_node = self._connection.node
        self._connection = None
        if self._recovery is None:
            loop = asyncio.get_running_loop()
            self._recovery = loop.create_task(self._recovering())

    async def _recovering(self) -> None:
        generation = -1
        try:
            while generation != self._generation:
                generation = self._generation
                if lacks_capacity(self._error):
                    await self._await_responses()
                    self._take_numbers_back()
                    self._postpone()
                if self._error is not None:
                    await self._pause(self._error)
                self._fail_late()
                self._drop_expired()
                if self.is_dead:
                    self._divert()
                if self.is_idle:
                    self._error, self._tries = None, 0
                    break
                try:
                    await self._reach()
                except (RaftqError, NotLeader, Moved) as error:
                    if isinstance(error, (ProducerFenced, QueueNotFound)):
                        self._end(error)
                        break
                    if isinstance(error, RaftqError) and not error.retriable:
                        self.fail_all(error)
                        break
                    self._router.note_failure(self._group, error)
                    self._note(error)
                    generation = -1
                    continue
                self._resend()
        finally:
            self._recovery = None
        if self._queued:
            self._pump()

    def _divert(self) -> None:
        """Move batches that were certainly not stored here. They leave a sequence gap."""
        for waiting in (self._outstanding, self._queued):
            for batch in [each for each in waiting if not (each.is_done or each.may_be_applied)]:
                if batch in waiting and (other := self._owner.other_send_queue(batch)) is not None:
                    waiting.remove(batch)
                    batch.unsent()
                    other.put(batch)
        self._drop_expired()

    async def _pause(self, error: WireError) -> None:
        """Back off before a retry, but not past the earliest deadline."""
        if isinstance(error, QueueFull):  # If a limit is lowered meanwhile, a batch may never fit.
            self._router.suspect_move(self._identity.queue.name, QUEUE_CACHE_US)
        left = self._left_us()
        deadline = self._clock.monotonic() + left
        pause = self._backoff.pause_us(self._tries, error, left_us=left)
        self._tries += 1
        await asyncio.sleep(min(pause, left) / SECOND_US)
        # A timer can fire early. An attempt in the instant that remains would time out, and turn a
        # clear refusal into a Timeout with an unknown outcome.
        while pause >= left and self._clock.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep((deadline - self._clock.monotonic()) / SECOND_US)

    def _left_us(self) -> int:
        """Microseconds until the earliest batch deadline."""
        first = min((each.until for each in (*self._outstanding, *self._queued) if not each.is_done), default=0)
        return max(first - self._clock.monotonic(), 0)

    def _left_seconds(self) -> float:
        return self._left_us() / SECOND_US

    async def _reach(self) -> None:
        if self._renew:
            # If the limit has been raised, the batch only has to wait for space.
            may_fit_now = any(isinstance(batch.refusal, QueueFull) for batch in self._outstanding)
            if may_fit_now or self._has_met_encryption:
                await self._identity.refresh_queue(self._left_seconds())
            await self._identity.renew(self._left_seconds())
            self._renew = False
            self._sort_outstanding(self._identity.next_sequence - 1)
        connection = await self._router.to_leader(self._group, self._left_seconds())
        await self._router.check_queue(connection, self._identity.queue, self._left_seconds())
        self._connection = connection
        if connection.node == self._silent_node:
            self._silent_node = None
            if isinstance(self._reason, ConnectionFailed):
                self._reason = None  # The node has responded again, so it was only busy.

    def _sort_outstanding(self, published: int) -> None:
        """After `renew`: keep the batches up to sequence `published`, and queue the rest for
        renumbering.
        """
        is_forgotten = published < self._acknowledged
        self._acknowledged = published
        in_log: deque[OutgoingBatch] = deque()
        while self._outstanding:
            batch = self._outstanding.pop()
            if batch.is_done:
                continue
            may_be_evicted = published < 0 and read_header(batch.data).max_time <= self._identity.evicted_time
            if (is_forgotten or may_be_evicted) and batch.may_be_applied:
                self._fail(batch, _forgotten(self.partition))
            elif not is_forgotten and batch.sequence <= published:
                in_log.appendleft(batch)
            else:
                self._queue_again(batch)
        self._outstanding = in_log

    def _resend(self) -> None:
        self._to_resend = self._outstanding.copy()
        self._error = None
        self._resend_more()
        self._watch()

    def _resend_more(self) -> bool:
        """Send outstanding batches again while they fit the window; returns whether all are sent."""
        connection, waiting = self._connection, self._to_resend
        assert connection is not None
        while waiting and len(self._outstanding) - len(waiting) < (self._window or 1):
            if not waiting[0].is_done and self._must_wait_for_admission(waiting[0], connection):
                break
            was_refused = not (waiting[0].is_done or waiting[0].may_be_applied)
            if was_refused and self._is_too_late(waiting[0]):
                break  # The sweep fails it at its deadline.
            batch = waiting.popleft()
            if not batch.is_done and not self._send(batch, connection):
                return False
        return not waiting

    def _drop_expired(self) -> None:
        now = self._clock.monotonic()
        # The monotonic clock stops during system suspend, while the server's eviction time runs on.
        too_old = self._clock.wall() - RETRY_US_MAX
        for batch in self._outstanding:
            if batch.time < too_old and batch.may_be_applied:
                batch.until = now
        for waiting in (self._outstanding, self._queued):
            while waiting and (waiting[0].is_done or waiting[0].until <= now):
                batch = waiting.popleft()
                if not batch.is_done:
                    self._fail(batch, self._final(batch))

    def _fail_late(self) -> None:
        """Fail the batches whose time is up, also behind one whose deadline was postponed."""
        now = self._clock.monotonic()
        late = [each for each in (*self._outstanding, *self._queued) if each.until <= now]
        for batch in late:
            if batch in self._queued:
                self._queued.remove(batch)
            if not batch.is_done:
                self._fail(batch, self._final(batch))

    def _final(self, batch: OutgoingBatch) -> RaftqError:
        reason = self._reason or self._router.admission.reason(self._group)
        if reason is None and not batch.may_be_applied:
            reason = self._backoff.reason
        slow = self._router.explain()
        if batch.unanswered and lacks_capacity(reason):
            # The refusal explains the wait, but the attempt in flight was not refused.
            return final_error(None, self._seconds, unknown=True, slow=str(reason))
        return final_error(reason, self._seconds, unknown=batch.may_be_applied, slow=slow)

    # --- Timeouts ----------------------------------------------------------------------------

    def _watch(self) -> None:
        """Schedule a check of the first batch's deadline and attempt timeout."""
        if self._sweep_timer is not None or self.is_idle:
            return
        first = self._outstanding[0] if self._outstanding else self._queued[0]
        left = first.until - self._clock.monotonic()
        seconds = min(max(left / SECOND_US, SWEEP_SECONDS_MIN), SWEEP_SECONDS_MAX)
        self._sweep_timer = asyncio.get_running_loop().call_later(seconds, self._sweep)

    def _sweep(self) -> None:
        self._sweep_timer = None
        if self._recovery is not None or self.is_idle:
            return
        self._postpone()
        self._fail_late()
        self._drop_expired()
        if self._outstanding:
            first = self._outstanding[0]
            is_sent = not (self._to_resend and first in self._to_resend)
            if is_sent and self._is_stalled(first):
                error = Timeout("no response in time")
                self._router.note_failure(self._group, ConnectionFailed())
                self._recover(error)
                return
        if self._queued or self._to_resend:
            self._pump()
        self._watch()

    def _postpone(self) -> None:
        """Restart the timeout of each batch from the last progress, unless a call has fixed its deadline."""
        now, advanced_at = self._clock.monotonic(), self._acknowledged_at
        if self._connection is not None:
            ago = asyncio.get_running_loop().time() - self._connection.watchdog.transferred_at
            advanced_at = max(advanced_at, now - int(min(ago, self._seconds) * SECOND_US))
        is_refused = isinstance(self._reason, (QueueFull, Throttled))
        for batch in (*self._outstanding, *self._queued):
            if not (batch.is_bounded or is_refused):
                batch.until = max(batch.until, advanced_at + int(self._seconds * SECOND_US))

    def _is_stalled(self, first: OutgoingBatch) -> bool:
        """Whether to send the batches again: they are not with the leader, and nothing advances."""
        connection = self._connection
        if connection is None or connection is self._router.open_to(self._group):
            return False
        now = asyncio.get_running_loop().time()
        waited = (self._clock.monotonic() - max(first.sent_us, self._acknowledged_at)) / SECOND_US
        shortest = self._router.allow_network(ATTEMPT_SECONDS)
        allowed = connection.timeouts.for_response(now, shortest, connection.watchdog.responses)
        # `excused_at` is when the wait last had an explanation, such as a transfer that advanced.
        if min(waited, now - connection.watchdog.excused_at) < allowed:
            return False
        connection.watchdog.waited(now - waited, now)
        return True


def _forgotten(partition: PartitionNumber) -> SessionExpired:
    return SessionExpired(
        f"partition {partition} expired this idle producer, so the messages may or may not "
        "have been published; check before sending them again",
        outcome="unknown",
    )
