"""Runs the client's session in each Raft group, which makes receives, acks and commits safe to retry.

The group's state machine identifies a command by session id, *attachment* and number. It responds
to a duplicate with the original response, so a command whose response was lost is retried under the
same number. A session is attached to one connection. On another it must attach again first, which
raises its attachment number, and cancels the requeue that the loss of the old connection would cause.

    command: reserve a number -> attach, if the connection is new -> send -> reply
                    ^                                                  |
                    +---- pause <---- broken, redirected, busy <-------+

Rules:

1. `wanted`, the lowest number that still awaits its response, lets the state machine drop older
   responses. No number is more than SESSION_REPLIES above it.
2. Delivery ids ascend, so a command's deliveries have higher ids than all those seen when it was
   numbered. That bounds the set of ids to remember.
3. Deliveries that no caller takes are requeued without counting a failure: those of a cancelled
   receive, and *orphans*, which an attach lists as in flight although no response brought them.
4. An expired session is replaced. Its deliveries have ended, and the caller gets an error.
5. A long-poll receive (a credit, see `pending_receives.py`) waits only in its first attempt. If that has an unknown
   outcome, the session attaches again, because the request may still be waiting on the leader.
6. A session that has received messages attaches again as soon as its connection breaks. The next
   command may come too late to prevent the requeue.
7. A receive that gets Moved is not retried here: its caller must look the queue's groups up again.
8. While a receive's response is held up on a slow link, its deliveries are extended (`pending_receives.py`).
9. A *verdict* is a refusal of a commit that the group gives only after it has looked for earlier attempts. It is
   not stored, so a delayed attempt could still succeed. If there may be such an attempt, the session attaches
   again, which fences it, and retries once more.
10. A receive that holds up an ack gives up its number, and starts again (`pending_receives.py`).
11. A freed number wakes one command. Receives, extensions and other writes take turns. Otherwise a burst of
    one kind would hold up the others, and deliveries would expire.
12. Between its attempts, a commit keeps its number only if one of them may be applied. One that waits for a full
    queue would otherwise block the session's later commands, including the acks that make room for it.
13. A settlement with an unknown outcome is retried here even if its queue has moved to another cluster. Only this
    group has the response. In the new cluster an applied ack would look stale, and `auto_ack` would drop its message.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from raftq.base.env import Buffer
from raftq.base.ids import GroupId, QueueId, SessionId
from raftq.base.limits import MAX_ACK_RANGES, SESSION_REPLIES, VISIBILITY_US_MAX
from raftq.base.wire import operations as ops
from raftq.base.wire import requests
from raftq.base.wire.errors import Moved, NotLeader, WireError
from raftq.base.wire.frames import Frame, FrameKind
from raftq.base.wire.requests import Delivered, Settle, SettleItem
from raftq.client.delivery_state import DeliveryOwner
from raftq.client.environment import SECOND_US
from raftq.client.transport.connection import Connection, ResponseWait
from raftq.client.transport.pending_receives import (
    Displaced,
    PromptResponse,
    ReceiveCredit,
    ReceiveInTransit,
    SentReceives,
    SessionCredits,
)
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.router_cache import QueueInfo, named_id
from raftq.client.transport.routing import Router
from raftq.client.transport.wait_queue import TimedSemaphore, WaitQueue
from raftq.client.transport.write_admission import UNASKED_BYTES_MAX, PendingWrite
from raftq.errors import (
    Busy,
    Conflict,
    ConnectionFailed,
    ProtocolError,
    QueueFull,
    QueueNotFound,
    RaftqError,
    SessionExpired,
    Timeout,
    TransactionAborted,
)

Result = TypeVar("Result")
EncodedRequest = tuple[int, list[Buffer]]
"""A request's kind and parts."""

ANY_SESSION: Final = SessionId(-1)
"""Settles deliveries that this client received in another cluster, before their queue moved."""

REQUEUE_SECONDS: Final = 10.0
_HURRY_SECONDS: Final = 0.1
"""After this long, a call that already has messages tells the next group to respond now. Otherwise their
deliveries could run out while that group's leader waits for memory.
"""
_EXTEND_SECONDS: Final = 10.0
_LOCK_GRACE_SECONDS: Final = 0.1
EXPIRED_TRIES: Final = 2
"""An outdated attachment also gets SessionExpired, so attach again once before believing it."""

_VERDICTS: Final = (Conflict, QueueFull)
_SEEN_MAX: Final = SESSION_REPLIES
FORMER_SESSIONS_MAX: Final = 64
"""Expired sessions whose messages the client still recognizes as its own."""


class CommandHeader:
    """The fields that every command of a session starts with."""

    __slots__ = ("attachment", "number", "session", "wanted")

    def __init__(self, session: SessionId, attachment: int, number: int, wanted: int) -> None:
        self.session = session
        self.attachment = attachment
        self.number = number
        self.wanted = wanted


class GroupSession:
    """One session in one group. Commands are retried until their deadline."""

    def __init__(
        self, router: Router, group: GroupId, reattached: Callable[[], None], client_credits: set[ReceiveCredit]
    ) -> None:
        self.group = group
        self._reattached = reattached
        self.id = SessionId(0)
        """0 until it is opened."""
        self.owner = DeliveryOwner(router.outside.clock.monotonic)
        self.clock_skew_us = 0
        """How far the group's log time is ahead of this machine's wall clock, as far as known."""
        self.former_ids = deque[SessionId](maxlen=FORMER_SESSIONS_MAX)
        self.credits = SessionCredits(client_credits)
        self.failed_receives = 0
        """Receives that ended without a response. Each may have left messages to requeue."""
        self._router = router
        self._attachment = 0
        self._connection: Connection | None = None
        self._attaching = TimedSemaphore(1)
        self._number = 0
        self._outstanding: dict[int, int] = {}
        """Each number that awaits a response, ascending, with the highest delivery id seen before it."""
        self._abandoned: list[int] = []
        self._in_transit: dict[int, ReceiveInTransit] = {}
        """The outstanding receives, by number."""
        self._waiting_receives = WaitQueue()
        self._waiting_writes = WaitQueue()
        self._waiting_extensions = WaitQueue()
        settles = (self._waiting_writes, self._waiting_extensions)
        self._sent_receives = SentReceives(lambda: self._number, settles)
        self._turns = deque((*settles, self._waiting_receives))
        """The commands that wait for a number. The first queue gets the next one."""
        self._highest = 0
        self._seen: dict[int, None] = {}
        self._orphans: dict[int, tuple[QueueId, str, list[SettleItem]]] = {}
        self._claimed_until = 0
        """Commands up to this number may still claim the orphans."""
        self._tasks: dict[asyncio.Task[None], None] = {}

    @property
    def last_number(self) -> int:
        return self._number

    async def close(self) -> None:
        self.owner.end("the client was closed")
        for task in list(self._tasks):
            task.cancel()

    # --- Commands ----------------------------------------------------------------------------

    async def receive(
        self,
        wanted: Callable[[CommandHeader], requests.Receive],
        deadline: RetryDeadline,
        credit: ReceiveCredit | None = None,
        *,
        queue: QueueInfo,
        visibility_us: int,
    ) -> tuple[SessionId, Delivered]:
        """Receive, waiting only with `credit`. Returns the session's id and the deliveries.

        The time spent waiting does not count against the deadline. If the caller is cancelled,
        deliveries that arrive later are requeued. `visibility_us` is the queue's timeout.

        Raises: Moved, RaftqError.
        """
        session = SessionId(0)

        def make(header: CommandHeader) -> EncodedRequest:
            nonlocal session
            session = header.session
            request = wanted(header)
            if self._connection is not None and self._connection.names_release:
                request = request._replace(merges=True)
            if header.number not in self._in_transit:
                micros = request.visibility_us or visibility_us
                self._in_transit[header.number] = ReceiveInTransit(request.queue, request.subscription, micros)
            now = asyncio.get_running_loop().time()
            max_bytes = self._router.timeouts.download_bytes(now, request.max_bytes)
            if max_bytes < request.max_bytes:
                request = request._replace(max_bytes=max_bytes)
            if credit is not None:
                request = request._replace(wait_us=credit.wait_us)
            return FrameKind.RECEIVE, requests.encode_receive(request)

        sample = wanted(CommandHeader(SessionId(0), 0, 0, 0))
        late = (sample.queue, sample.subscription)
        while True:
            try:
                reply = await self.command(
                    make, self._delivered, deadline, late, credit, waiting=self._waiting_receives, queues=(queue,)
                )
            except Displaced:
                await asyncio.sleep(0)  # The commands that waited take their numbers first.
            except SessionExpired as error:
                # The group has requeued the old session's messages. Retry with a new session.
                await deadline.after(ConnectionFailed(str(error)))
            except BaseException:
                self.failed_receives += 1
                raise
            else:
                return session, reply

    def extend_in_transit(self, connection: Connection) -> None:
        """Extend the deliveries of outstanding receives, because this connection is slow (rule 8)."""
        if connection is not self._connection:
            return
        now = self._router.outside.clock.monotonic()
        for number, receive in self._in_transit.items():
            if micros := receive.extension_us(now):
                self._in_background(self._extend(number, receive, micros))

    async def _extend(self, number: int, receive: ReceiveInTransit, micros: int) -> None:
        # Its response queues behind the download. Giving up on it would cast doubt on the leader.
        with suppress(RaftqError):
            await self.settle(
                self._router.deadline(_EXTEND_SECONDS, is_patient=True),
                session=self.id,
                queue=receive.queue,
                subscription=receive.subscription,
                action=requests.EXTEND,
                items=[requests.item_of_receive(number)],
                time_us=min(micros, VISIBILITY_US_MAX),
            )

    def _delivered(self, frame: Frame) -> Delivered:
        reply = requests.decode_delivered(frame.body)
        self._saw(reply)
        return reply

    async def settle(
        self,
        deadline: RetryDeadline,
        *,
        session: SessionId,
        queue: QueueId,
        subscription: str,
        action: int,
        items: list[SettleItem],
        time_us: int = 0,
        count: bool = True,
        reason: str = "",
        reject: bool = False,
        name: str = "",
    ) -> list[SettleItem]:
        """Ack, nack or extend, and return the stale ranges. `name` is the queue's, unless the session names it."""
        queues = (named_id(name, queue),) if name else ()
        stale: list[SettleItem] = []
        waiting = self._waiting_extensions if action == requests.EXTEND else None
        for begin in range(0, len(items), MAX_ACK_RANGES):
            some = tuple(items[begin : begin + MAX_ACK_RANGES])
            if session not in (self.id, ANY_SESSION):
                stale += some
                continue

            def make(header: CommandHeader, part: tuple[SettleItem, ...] = some) -> EncodedRequest:
                request = Settle(
                    self.group, header.session, header.attachment, header.number, header.wanted, queue,
                    subscription, action, part, time_us, count, reason, reject,
                )  # fmt: skip
                return FrameKind.SETTLE, requests.encode_settle(request)

            try:
                stale += await self.command(make, _stale_items, deadline, None, waiting=waiting, queues=queues)
            except SessionExpired:
                stale += some
            except QueueNotFound as error:
                if error.reason == "moved" or error.outcome == "unknown" or error.failed:
                    raise
                stale += some  # As a group says of a queue that it has dropped.
        return stale

    async def command(
        self,
        make: Callable[[CommandHeader], EncodedRequest],
        read: Callable[[Frame], Result],
        deadline: RetryDeadline,
        late: tuple[QueueId, str] | None,
        credit: ReceiveCredit | None = None,
        write: PendingWrite | None = None,
        waiting: WaitQueue | None = None,
        *,
        is_commit: bool = False,
        queues: Sequence[QueueInfo] = (),
    ) -> Result:
        """Run one numbered command, retrying until it gets a response.

        `read` runs before the number is freed, so that its deliveries are recorded by then.
        `late` is the queue and subscription of a receive, for requeueing a late delivery.
        `write` describes the messages of a transaction, which may have to wait for admission.
        `waiting` is where it waits for a number, if not among the writes (rule 11).
        `is_commit` applies rules 9 and 12. Other commands can be refused after a part was applied.
        Raises: SessionExpired (the session is replaced), Moved or Displaced (only a receive), RaftqError.
        """
        number = 0
        session = SessionId(0)
        expired = 0
        uncertain = False
        unfenced = None  # The attachment of the last attempt with an unknown outcome.
        try:
            while True:
                header = None
                try:
                    connection = await self._connection_for(number, deadline, write, queues)
                    if not number:
                        number = await self._reserve(deadline, waiting)
                        session = self.id
                        if credit is not None:
                            credit.number = number
                        continue  # The connection may have broken while waiting for a number.
                    if session != self.id:
                        raise SessionExpired("the session was replaced meanwhile")
                    header = CommandHeader(session, self._attachment, number, wanted=next(iter(self._outstanding)))
                    kind, parts = make(header)
                    frame = await self._exchange(connection, kind, parts, number, deadline, late, credit)
                    uncertain = False
                    if frame.was_forwarded:
                        self._router.find_leader_later(self.group)
                    return read(frame)
                except SessionExpired:
                    if header and session == self.id and header.attachment != self._attachment:
                        continue  # The session has attached again since this was sent.
                    expired += 1
                    if not self._may_attach_again(session, expired):
                        raise
                except TransactionAborted:
                    raise  # Only a new transaction with new deliveries can succeed.
                except (RaftqError, NotLeader, Moved) as error:
                    if uncertain and queues and late is None and not is_commit and _has_moved_away(error, header):
                        queues = ()  # Rule 13: only the check of the queue has refused.
                        continue
                    if is_commit and header and isinstance(error, _VERDICTS):
                        if not self._accept_verdict(header, unfenced, deadline):
                            continue
                        if not error.retriable:
                            raise
                        unfenced = None
                    elif isinstance(error, RaftqError) and error.outcome == "unknown":
                        uncertain, unfenced = True, header.attachment if header else unfenced
                    self._note_failure(error, number, write if header else None)
                    if late is not None and isinstance(error, Moved):
                        if uncertain:  # An attach lists what the earlier attempt delivered.
                            self._in_background(self._attach_again(number))
                        raise
                    if is_commit and unfenced is None:  # Rule 12.
                        self._end_command(number)
                        number = 0
                    await deadline.after(error)
        finally:
            if uncertain:
                self._abandon(number, late)
            self._end_command(number)

    async def _connection_for(
        self, number: int, deadline: RetryDeadline, write: PendingWrite | None, queues: Sequence[QueueInfo]
    ) -> Connection:
        """Return the connection for a command's next attempt, on which the ids of its `queues` are checked.

        Its `number` is 0 until it has one.
        """
        if not number and self._is_stuck():
            self._connection = None  # Attaching frees the abandoned numbers.
        while True:
            connection = await (self._ready(deadline, write) if write and number else self._attached(deadline))
            unchecked = self._router.first_unchecked(connection, queues)
            if unchecked is None:
                return connection
            await self._router.check_attempt(connection, unchecked, deadline)

    def _may_attach_again(self, session: SessionId, expired: int) -> bool:
        """Drop the connection after the `expired`-th SessionExpired, and replace the session if it is lost."""
        self._connection = None
        if expired < EXPIRED_TRIES and session == self.id:
            return True
        self._replace(session)
        return False

    def _end_command(self, number: int) -> None:
        if not number:
            self._wake_waiters()  # The command may have been woken in place of another.
        elif number not in self._abandoned:
            self._finished(number)

    def _accept_verdict(self, header: CommandHeader, unfenced: int | None, deadline: RetryDeadline) -> bool:
        """Return whether no attempt can be applied any more. If one can, the next attempt fences it (rule 9)."""
        if header.attachment != unfenced:
            deadline.unknown = False
            return True
        if unfenced == self._attachment:
            self._connection = None
        return False

    async def _ready(self, deadline: RetryDeadline, write: PendingWrite) -> Connection:
        """Like `_attached`, and request admission if necessary. It raises the refusal, if there is one."""
        connection = await self._attached(deadline)
        admission = self._router.admission
        if not admission.must_request(self.group, write.size, backoff_reason=deadline.backoff_reason):
            return connection
        if deadline.unknown:
            write = write._replace(batches=())
        left_us = int(deadline.left() * SECOND_US)
        result = await admission.ask(self.group, connection, write._replace(sender=self.id), left_us)
        if result.refusal is not None:
            raise result.refusal
        return await self._attached(deadline)  # The connection may have broken meanwhile.

    def _note_failure(self, error: WireError, number: int, sent: PendingWrite | None) -> None:
        """Update the routes after a failed attempt. `sent` is its write, if it got as far as sending one."""
        if number in self._abandoned:
            # It will be retried, so neither an attach nor a late response may free it.
            self._abandoned.remove(number)
        # A smaller write never asks for admission.
        if sent is not None and sent.size > UNASKED_BYTES_MAX:
            self._router.note_refusal(self.group, self._connection, error, sent.size)
        elif error is not self._router.admission.reason(self.group):
            # An overload says nothing against the leader.
            self._router.note_failure(self.group, error)

    async def _exchange(
        self,
        connection: Connection,
        kind: int,
        parts: list[Buffer],
        number: int,
        deadline: RetryDeadline,
        late: tuple[QueueId, str] | None,
        credit: ReceiveCredit | None,
    ) -> Frame:
        loop = asyncio.get_running_loop()
        # Only a consumer's internal tasks wait with credit, so no application code resumes early.
        future = loop.create_future() if credit is None else PromptResponse(loop=loop)

        def callback(reply: Frame | WireError) -> None:
            if future.done():
                if late is not None:
                    self._on_late_response(number, reply, late)
            elif isinstance(reply, Frame):
                future.set_result(reply)
            else:
                future.set_exception(reply)

        stream = connection.send(kind, parts, callback)
        wait = credit.wait_us / SECOND_US if credit is not None else 0
        attempt = ResponseWait(connection, future, deadline.left(), wait=wait, is_patient=deadline.is_patient)
        hurry = None
        # The call may have deliveries from another group already.
        if deadline.holds_messages and kind == FrameKind.RECEIVE:
            hurry = loop.call_later(_HURRY_SECONDS, connection.cancel, stream)
        try:
            if credit is not None and wait:
                return await self._await_long_poll(attempt, connection, stream, deadline, credit)
            if kind == FrameKind.RECEIVE:
                return await self._await_delivery(attempt, connection, stream, number)
            return await attempt.response()
        except TimeoutError as error:
            if isinstance(error, RaftqError):
                raise
            self._abandon(number, late)
            raise Timeout(f"{connection.node} did not respond in time") from error
        except asyncio.CancelledError:
            self._abandon(number, late)
            connection.cancel(stream)
            if late is not None and _has_result(future):
                # The response came in the same loop iteration as the cancellation.
                self._on_late_response(number, future.result(), late)
            raise
        finally:
            if hurry is not None:
                hurry.cancel()
            if uncounted := attempt.uncounted():
                deadline.postpone(int(uncounted * SECOND_US))

    async def _await_delivery(self, attempt: ResponseWait, connection: Connection, stream: int, number: int) -> Frame:
        """Await the response to a receive that does not wait for messages. Raises: Displaced."""
        connection.expect_promptly(stream)
        sent = self._sent_receives
        sent.add(number, partial(connection.cancel, stream))
        try:
            frame = await attempt.response()
            if sent.was_displaced(number) and not requests.decode_delivered(frame.body).deliveries:
                raise Displaced
        except Busy as error:
            if sent.was_displaced(number) and error.outcome == "not_applied":
                raise Displaced from None
            raise
        finally:
            sent.remove(number)
        return frame

    async def _await_long_poll(
        self, attempt: ResponseWait, connection: Connection, stream: int, deadline: RetryDeadline, credit: ReceiveCredit
    ) -> Frame:
        """Await the response to a waiting receive. The deadline runs again once it stops waiting."""
        clock = self._router.outside.clock
        sent_at = clock.monotonic()

        def revoked() -> None:
            deadline.postpone(clock.monotonic() - sent_at)
            connection.cancel(stream)
            attempt.stop_waiting()

        try:
            credit.on_revoke = revoked
            return await attempt.response(is_timed=False)
        except (TimeoutError, RaftqError) as error:
            if getattr(error, "outcome", "unknown") == "unknown" and connection is self._connection:
                self._connection = None
            raise
        finally:
            if credit.on_revoke is not None:
                deadline.postpone(clock.monotonic() - sent_at)
            credit.on_revoke, credit.wait_us = None, 0

    # --- Attaching ---------------------------------------------------------------------------

    async def _attached(self, deadline: RetryDeadline) -> Connection:
        """Return a connection that the session is attached to."""
        mine = self._connection
        if mine is not None and mine.is_open and mine is self._router.open_to(self.group):
            return mine
        # The holder may have a later deadline.
        if not await self._attaching.acquire(deadline.left() + _LOCK_GRACE_SECONDS):
            raise ConnectionFailed(f"the leader of group {self.group} did not respond")
        try:
            connection = await self._router.to_leader(self.group, deadline.left())
            if connection is not self._connection:
                await self._attach(connection, deadline)
            return connection
        finally:
            self._attaching.release()

    def recover(self) -> None:
        """Attach again in the background, if the connection has broken (rule 6)."""

        async def attempt(deadline: RetryDeadline) -> None:
            if self.id:
                await self._attached(deadline)

        async def attach() -> None:
            with suppress(RaftqError):  # The messages are requeued, and their acks will be stale.
                await self._router.with_retries(attempt, self._router.allow(REQUEUE_SECONDS), group=self.group)

        is_attached = self._connection is not None and self._connection.is_open
        if self._highest and not (is_attached or self._router.is_closed):
            self._in_background(attach())

    async def _attach(self, connection: Connection, deadline: RetryDeadline) -> None:
        seconds = deadline.left()
        self.credits.revoke_sent()
        self._connection = None  # Even an attach that fails may have been applied.
        if not self.id:
            opened = await connection.control(ops.OPEN_SESSION(group=self.group), seconds)
            self.id, self._attachment = opened["session"], opened["attachment"]
            self._highest = 0
            self._seen.clear()
        else:
            last_seen = min(self._outstanding.values(), default=self._highest)
            # Never reuse an attachment number: a request that timed out may still arrive.
            self._attachment += 1
            request = ops.ATTACH(group=self.group, session=self.id, attachment=self._attachment, last_seen=last_seen)
            try:
                reply = await connection.control(request, seconds)
            except SessionExpired:
                self._replace(self.id)
                raise
            self._attachment = reply["attachment"]
            self._adopt(reply["held"])
            self._reattached()
        abandoned, self._abandoned = self._abandoned, []
        for number in abandoned:
            self._finished(number)
        self._connection = connection
        self._requeue_orphans()

    def _replace(self, session: SessionId) -> None:
        if self.id == session:
            self.former_ids.append(session)
            self.owner.end("the session has expired")
            self.owner = DeliveryOwner(self.owner.now)
            self.id = SessionId(0)
            self._connection = None
            self._outstanding.clear()
            self._in_transit.clear()
            self._abandoned.clear()
            self._orphans.clear()
            # Numbers are not reset, so that a request in flight is not mistaken for a new one.
            self._wake_waiters()

    # --- Numbers -----------------------------------------------------------------------------

    def _is_stuck(self) -> bool:
        """Whether the window is blocked by an abandoned number, whose response may never come."""
        first = next(iter(self._outstanding), None)
        return first in self._abandoned and self._number + 1 - (first or 0) >= SESSION_REPLIES

    def _free_numbers(self) -> int:
        """Return how many numbers are in the window, and neither used nor kept for a woken command."""
        following = self._number + 1
        used = following - next(iter(self._outstanding), following)
        first, second, third = self._turns
        return SESSION_REPLIES - used - first.woken - second.woken - third.woken

    async def _reserve(self, deadline: RetryDeadline, waiting: WaitQueue | None) -> int:
        """Return the next number, or 0 if the session must attach again first. Raises: Timeout (not_applied)."""
        while self._free_numbers() <= 0:
            if self._is_stuck():
                return 0
            waiting = self._waiting_writes if waiting is None else waiting
            if waiting is not self._waiting_receives:
                self._sent_receives.displace_later()
            if not await waiting.wait(deadline.left() + _LOCK_GRACE_SECONDS):
                problem = f"group {self.group} has not responded to this client's earlier requests"
                raise Timeout(problem, outcome="not_applied")
            self._sent_receives.stop_if_unblocked()
        self._number += 1
        self._outstanding[self._number] = self._highest
        self.credits.numbered(self._number)
        return self._number

    def _finished(self, number: int) -> None:
        self._outstanding.pop(number, None)
        self._in_transit.pop(number, None)
        # An attach in flight may list recent deliveries.
        if len(self._seen) > _SEEN_MAX and not self._attaching.holders:
            oldest_needed = min(self._outstanding.values(), default=self._highest)
            self._seen = {each: None for each in self._seen if each > oldest_needed}
        self._wake_waiters()
        if self._orphans:
            self._requeue_orphans()

    def _wake_waiters(self) -> None:
        """Wake a command for each free number, or a single one to attach a session that is stuck."""
        while any(self._turns) and self._free_numbers() + int(self._is_stuck()) > 0:
            self._turns[0].wake(1)
            self._turns.rotate()

    def _abandon(self, number: int, late: tuple[QueueId, str] | None) -> None:
        """Mark a receive whose caller has stopped waiting, but whose response may bring a delivery."""
        if late is not None and number in self._outstanding and number not in self._abandoned:
            self._abandoned.append(number)
            self._wake_waiters()

    # --- Unclaimed deliveries ----------------------------------------------------------------

    def _saw(self, reply: Delivered) -> None:
        for delivery in reply.deliveries:
            self._seen[delivery.delivery] = None
            self._highest = max(self._highest, delivery.delivery)
            self._orphans.pop(delivery.delivery, None)

    def _on_late_response(self, number: int, reply: Frame | WireError, late: tuple[QueueId, str]) -> None:
        if number not in self._abandoned:
            return  # It was retried, and the retry's response counts.
        if not isinstance(reply, Frame):
            # An attach lists anything that was delivered, and there may be no next command to cause one.
            is_unknown = isinstance(reply, RaftqError) and reply.outcome == "unknown"
            if is_unknown and not self._router.is_closed:
                self._in_background(self._attach_again(number))
            return
        try:
            delivered = requests.decode_delivered(reply.body)
        except ProtocolError:
            return
        self._saw(delivered)
        self._abandoned.remove(number)
        self._finished(number)
        items = delivered.items()
        if items:
            self.requeue(*late, items)

    async def _attach_again(self, abandoned: int) -> None:
        async def attempt(deadline: RetryDeadline) -> None:
            if abandoned in self._abandoned:
                self._connection = None
                await self._attached(deadline)

        with suppress(RaftqError):  # The visibility timeout requeues them.
            await self._router.with_retries(attempt, self._router.allow(REQUEUE_SECONDS), group=self.group)

    def _adopt(self, in_flight: list[ops.HeldDelivery]) -> None:
        """Record as orphans the deliveries that an attach lists and no response has brought."""
        self._claimed_until = self._number
        for each in in_flight:
            delivery = each["delivery"]
            if delivery not in self._seen:
                items = [SettleItem(each["partition"], delivery, start, stop) for start, stop, _ in each["ranges"]]
                self._orphans[delivery] = (each["queue"], each["subscription"], items)

    def _requeue_orphans(self) -> None:
        """Requeue the orphans once no receive is in flight that might claim them."""
        if self._orphans and not any(each <= self._claimed_until for each in self._outstanding):
            orphans, self._orphans = self._orphans, {}
            for queue, subscription, items in orphans.values():
                self.requeue(queue, subscription, items)

    def requeue(
        self, queue: QueueId, name: str, items: list[SettleItem], rejected: str = "", delay_us: int = 0
    ) -> None:
        """Nack in the background without counting a failure; or reject, if a reason is given."""
        session = self.id

        async def nack() -> None:
            try:
                await self.settle(
                    self._router.deadline(self._router.allow(REQUEUE_SECONDS)),
                    session=session,
                    queue=queue,
                    subscription=name,
                    action=requests.NACK,
                    items=items,
                    time_us=delay_us,
                    count=bool(rejected),
                    reason=rejected,
                    reject=bool(rejected),
                )
            except RaftqError, NotLeader, Moved:
                pass  # The visibility timeout requeues them.

        self._in_background(nack())

    def _in_background(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(lambda done: self._tasks.pop(done, None))


class Sessions:
    """One session per group, made when it is first needed."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._credits: set[ReceiveCredit] = set()
        self.by_group: dict[GroupId, GroupSession] = {}
        self.reattached: dict[Callable[[], None], None] = {}
        """Called after a reconnect, in which a session may have lost deliveries."""
        self.deadline, self.allow = router.deadline, router.allow
        self.seal_error = router.keyring.seal_error
        router.on_connection_lost = self._recover
        router.on_slow_download = self._extend_in_transit

    def of(self, group: GroupId) -> GroupSession:
        session = self.by_group.get(group)
        if session is None:
            session = self.by_group[group] = GroupSession(self._router, group, self._notify_reattached, self._credits)
        return session

    def owns(self, group: GroupId, session: SessionId) -> bool:
        """Whether the session is or was this client's."""
        mine = self.by_group.get(group)
        return mine is not None and (session == mine.id or session in mine.former_ids)

    def _recover(self) -> None:
        for session in self.by_group.values():
            session.recover()

    def _extend_in_transit(self, connection: Connection) -> None:
        for session in self.by_group.values():
            session.extend_in_transit(connection)

    def _notify_reattached(self) -> None:
        for call in self.reattached:
            call()

    async def close(self) -> None:
        for session in self.by_group.values():
            await session.close()


def _has_moved_away(error: Exception, header: CommandHeader | None) -> bool:
    """Whether an attempt was not sent, because the check of a queue found it in another cluster."""
    return header is None and isinstance(error, QueueNotFound) and error.reason == "moved"


def _has_result(future: asyncio.Future[Frame]) -> bool:
    return future.done() and not future.cancelled() and future.exception() is None


def _stale_items(frame: Frame) -> tuple[SettleItem, ...]:
    return requests.decode_settled(frame.body).stale
