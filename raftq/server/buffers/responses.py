"""The memory for responses that carry messages or parts of logs.

A request reserves memory before anything is delivered or read for it. Once it is answered, the response
counts in its place until the socket has taken it.

    reserve ──► wait in line ──► deliver or read ──► in the write buffer ──► free
                (if need be)     (the reservation)   (the response's size)

While less than half of the memory is in use, a request gets what it wants. Beyond that memory is *short*:
a request gets a small part of what is free, and so a smaller response. If even its first message does not
fit, it waits in line (`line.py`). The line stops for the request whose turn it is, so that a large one is
not passed for ever. It hands out the *pool*, which is three quarters of the memory. Light requests do not
wait for it, but borrow from the last quarter (`headroom.py`).

A *recipient* is a client connection or a peer link.

Rules:

1. A recipient holds at most its share. Otherwise one client that sends requests and reads no responses
   would take everything.
2. While requests wait for lack of memory, clients that have stopped reading are disconnected. Otherwise
   enough of them would starve the others. A slow client is left alone.
3. Requests that another node serves hold at most half of the pool, and never keep a request that this
   node serves from being the only one. Otherwise two nodes could each fill up with requests that wait in
   the other's line.
4. A request always fits if it is the only one in the pool. Otherwise a small budget would never deliver
   the largest messages.
5. A loan lasts until its response is sent, and a client with such a response gets no other loan.
   Otherwise slow clients would fill their write buffers through the headroom.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable, Hashable
from typing import Final, NamedTuple

from raftq.errors import Busy, Outcome
from raftq.limits import MIB
from raftq.queue.structures.message_bytes import SMALL_BATCH_BYTES
from raftq.server.buffers.headroom import Headroom, Loan
from raftq.server.buffers.line import Account, Line

_PARTS_WHEN_SHORT: Final = 64
"""While memory is short, a request gets one of this many parts of what is free."""

_POLL_SECONDS: Final = 0.02
"""How often write buffers are measured. A transport does not report that its buffer has emptied."""

_STALLED_POLLS: Final = 150
"""A client has stalled after this many polls (3 s) in which it neither read nor pinged. Polls are
counted instead of time, so that a pause of this process is not held against the client.
"""

_DEAF_POLLS: Final = 500
"""A client that pings has stalled too, once it has read nothing for this many polls (10 s)."""


class Need(NamedTuple):
    """The memory that a response will take."""

    least: int
    """For the smallest useful response, such as one batch."""
    wanted: int
    """For the response that the request asks for; at least `least`."""
    is_remote: bool = False
    """Another node builds the response."""
    may_try_small: bool = False
    """The response is often far below `least`, and the request can be repeated if it is not."""

    @property
    def least_loan(self) -> int:
        return min(self.least, SMALL_BATCH_BYTES) if self.may_try_small else self.least


_NO_NEED: Final = Need(least=0, wanted=0)


class Share(NamedTuple):
    """What one recipient may hold. A single response may exceed each of these."""

    bytes_max: int
    parts_when_short: int
    """While memory is short, it may hold one of this many parts of the whole."""
    response_bytes_max: int


CLIENT_SHARE: Final = Share(bytes_max=24 * MIB, parts_when_short=64, response_bytes_max=24 * MIB)
LINK_SHARE: Final = Share(bytes_max=16 * MIB, parts_when_short=8, response_bytes_max=1 * MIB)
"""A link stands for many clients. Its responses are short, because Raft messages pass only between them."""


class ResponseMemory:
    """One node's memory for responses, and the line of requests that wait for it."""

    def __init__(self, node: str, limit: int, loop: AbstractEventLoop) -> None:
        self.limit = limit
        self.headroom = Headroom(limit // 4)
        self._pool_limit = limit - self.headroom.limit
        self.local_bytes = 0
        """Reserved for responses that this node builds, or in its write buffers."""
        self.remote_bytes = 0
        """Reserved for responses that other nodes build."""
        self.standing_bytes = 0
        """Reserved for requests that may wait for messages on other nodes for a long time."""
        self.disconnected = 0
        """The number of stalled clients that were disconnected."""
        self.shortage = (
            f"node {node} is short of buffer memory: responses may take {limit / MIB:.3g} MiB "
            "(see --buffer-memory), and clients do not read them fast enough"
        )
        """Tells a waiting client why it waits."""
        self._loop = loop
        self._line = Line["Reservation"]()
        self._is_full = False
        """The request whose turn it is does not fit, so new requests must line up behind it."""
        self._is_remote_half_full = False
        """The same, among the requests that other nodes serve."""
        self._is_line_scheduled = False
        self._sending: dict[Recipient, None] = {}
        """The recipients that have unsent responses."""
        self._poll_timer: TimerHandle | None = None

    @property
    def used(self) -> int:
        return self._pool_bytes + self.headroom.used

    @property
    def _pool_bytes(self) -> int:
        return self.local_bytes + self.remote_bytes + self.standing_bytes

    @property
    def spare(self) -> int:
        """What may be taken before memory is short."""
        return max(self.limit // 2 - self._pool_bytes, 0)

    @property
    def waiting(self) -> int:
        """The number of requests in line."""
        return len(self._line.places)

    def abandoned(self, *, outcome: Outcome = "not_applied") -> Busy:
        """The error for a request that is cancelled while it waits in line."""
        return Busy(self.shortage, outcome=outcome, retry_after=0.05)

    def stop(self) -> None:
        """Drop the waiting requests without a response; their connections are closing."""
        self._line = Line()
        self._sending.clear()
        if self._poll_timer is not None:
            self._poll_timer.cancel()

    # --- Granting -------------------------------------------------------------------------------

    def grant_now(self, recipient: "Recipient", need: Need) -> int:
        """The bytes that a new request may reserve; 0 if it must wait."""
        if self._is_full or recipient.waiting or not self._is_within_share(recipient, need):
            return 0
        if need.is_remote and not self._is_within_remote_half(need):
            return 0
        return self._grant(recipient, need)

    def _share_of(self, recipient: "Recipient") -> int:
        if self.spare:
            return recipient.share.bytes_max
        return self.limit // recipient.share.parts_when_short

    def _is_within_share(self, recipient: "Recipient", need: Need) -> bool:
        return not recipient.held or recipient.held + need.least <= self._share_of(recipient)

    def _is_within_remote_half(self, need: Need) -> bool:
        if self._is_remote_half_full:
            return False
        return not self.remote_bytes or self.remote_bytes + need.least <= self._pool_limit // 2

    def _grant(self, recipient: "Recipient", need: Need) -> int:
        """The bytes for a request whose turn it is; 0 if not even its least need fits."""
        free = self._pool_limit - self._pool_bytes
        if need.least > free and self.local_bytes:
            return 0
        offered = min(
            max(self.spare, free // _PARTS_WHEN_SHORT),
            self._share_of(recipient) - recipient.held,
            recipient.share.response_bytes_max,
        )
        return max(min(need.wanted, offered), need.least)

    def lend_now(self, reservation: "Reservation") -> Loan | None:
        """A loan for a new request that the pool has no room for."""
        recipient = reservation.recipient
        if not recipient.may_borrow or self._line.has(reservation.account, recipient):
            return None
        return self._lend(reservation)

    def _lend(self, reservation: "Reservation") -> Loan | None:
        need = reservation.need
        wanted = min(need.wanted, reservation.recipient.share.response_bytes_max)
        return self.headroom.lend(reservation.account, least=need.least_loan, wanted=wanted)

    def repay(self, loan: Loan) -> None:
        self.headroom.resize(loan, 0)
        self.changed()

    # --- The line -------------------------------------------------------------------------------

    def line_up(self, reservation: "Reservation", *, in_front: bool) -> None:
        recipient = reservation.recipient
        recipient.waiting[reservation] = None
        self._line.add(reservation, reservation.account, recipient, in_front=in_front)
        self.changed()

    def leave_line(self, reservation: "Reservation") -> None:
        recipient = reservation.recipient
        del recipient.waiting[reservation]
        self._line.remove(reservation)
        if recipient.next_in_share is reservation:
            recipient.next_in_share = None

    def changed(self) -> None:
        """Serve the line in a later callback, because the caller may be in the middle of a handler."""
        is_stopped = self._is_full or self._is_remote_half_full
        if (self._line.places or is_stopped) and not self._is_line_scheduled:
            self._is_line_scheduled = True
            self._loop.call_soon(self._serve_line)

    def _serve_line(self) -> None:
        self._is_line_scheduled = False
        self._is_full = self._is_remote_half_full = False
        while (reservation := self._next_turn()) is not None:
            granted = self._grant(reservation.recipient, reservation.need)
            if not granted:
                self._is_full = True
                break
            self._line.end_turn(reservation)
            reservation.take_turn(granted)
        for account in list(self._line.accounts()):
            self._lend_to_waiting(account)

    def _next_turn(self) -> "Reservation | None":
        """The first request in line that rules 1 and 3 allow."""
        for account in self._line.accounts():
            for reservation in self._line.heads(account):
                recipient = reservation.recipient
                first = recipient.next_in_share or reservation
                if not self._is_within_share(recipient, first.need):
                    recipient.next_in_share = first
                elif first.need.is_remote and not self._is_within_remote_half(first.need):
                    self._is_remote_half_full = True
                else:
                    return first
        return None

    def _lend_to_waiting(self, account: Account) -> None:
        while True:
            heads = self._line.heads(account)
            reservation = next((each for each in heads if each.recipient.may_borrow), None)
            if reservation is None or (loan := self._lend(reservation)) is None:
                return
            self._line.end_turn_of_connection(reservation)
            reservation.loan = loan
            reservation.take_turn(loan.size)

    # --- Write buffers --------------------------------------------------------------------------

    def watch(self, recipient: "Recipient") -> None:
        """Measure the recipient's write buffer until it is empty."""
        self._sending[recipient] = None
        if self._poll_timer is None:
            self._poll_timer = self._loop.call_later(_POLL_SECONDS, self._poll)

    def _poll(self) -> None:
        for recipient in list(self._sending):
            recipient.poll()
            if not recipient.unsent_bytes:
                del self._sending[recipient]
        if self._is_full or self._pool_bytes > self._pool_limit:
            self._disconnect_stalled()
        self._poll_timer = None
        if self._sending:
            self._poll_timer = self._loop.call_later(_POLL_SECONDS, self._poll)

    def _disconnect_stalled(self) -> None:
        """Those that hold the most go first, until the others have a quarter of the memory."""
        stalled = [recipient for recipient in self._sending if recipient.has_stalled]
        stalled.sort(key=lambda recipient: recipient.unsent_bytes, reverse=True)
        freed = 0
        for recipient in stalled:
            assert recipient.disconnect is not None, "only a client can stall"
            self.disconnected += 1
            freed += recipient.unsent_bytes
            recipient.disconnect()
            if freed >= self.limit // 4:
                break


class Recipient:
    """A client connection or a peer link, with the memory that its requests and responses hold.

    `measure` returns the bytes in its write buffer. Only a client has `disconnect`.
    """

    __slots__ = (
        "_last_measured", "_loans", "_polls_without_ping", "_polls_without_progress",
        "_pool_bytes", "_responses", "_sent_bytes", "disconnect", "measure", "memory",
        "next_in_share", "reserved_bytes", "response_bytes", "share", "unsent_bytes", "waiting",
    )  # fmt: skip

    def __init__(
        self,
        memory: ResponseMemory,
        measure: Callable[[], int],
        disconnect: Callable[[], None] | None = None,
    ) -> None:
        self.memory = memory
        self.disconnect = disconnect
        self.share = LINK_SHARE if disconnect is None else CLIENT_SHARE
        self.waiting: dict[Reservation, None] = {}
        self.next_in_share: Reservation | None = None
        """The request that missed its turn because the share was in use. It goes before the recipient's
        other requests, which could otherwise keep the share in use for ever.
        """
        self.reserved_bytes = 0
        self.response_bytes = 0
        """The sum of `_responses`."""
        self.unsent_bytes = 0
        """What the write buffer counts for: `response_bytes`, or more if it holds other responses too."""
        self.measure = measure
        self._pool_bytes = 0
        """The part of `unsent_bytes` that no loan covers."""
        self._sent_bytes = 0
        self._loans: dict[Loan, int] = {}
        """The loans of unsent responses, each with the value of `_sent_bytes` at which it ends."""
        self._responses: list[int] = []
        """The sizes of the reserved responses in the write buffer, oldest first. A response stays in
        memory until its last byte is sent, so it counts in full until then.
        """
        self._last_measured = 0
        self._polls_without_progress = 0
        self._polls_without_ping = 0

    @property
    def is_client(self) -> bool:
        return self.disconnect is not None

    @property
    def held(self) -> int:
        return self.reserved_bytes + self._pool_bytes

    @property
    def may_borrow(self) -> bool:
        return not (self._loans and self.is_client)

    @property
    def has_stalled(self) -> bool:
        if not self.is_client or self._polls_without_progress < _STALLED_POLLS:
            return False
        is_silent = self._polls_without_ping >= _STALLED_POLLS
        return is_silent or self._polls_without_progress >= _DEAF_POLLS

    def pinged(self) -> None:
        self._polls_without_ping = 0

    def add_response(self, size: int) -> None:
        """A response takes the place of its reservation. Call `refresh` after writing it."""
        self._responses.append(size)
        self.response_bytes += size
        self._last_measured += size
        self._count_unsent(self.unsent_bytes + size)

    def keep_until_sent(self, loans: tuple[Loan, ...], measured_before: int) -> None:
        """Take over the loans of a response that was just written, as one loan of its real size."""
        for loan in loans:
            self.memory.repay(loan)
        measured = self.measure()
        if measured > measured_before:
            self.refresh()
            self.memory.headroom.resize(loans[0], measured - measured_before)
            self._loans[loans[0]] = self._sent_bytes + measured
            self._count_unsent(self.unsent_bytes)

    def _repay_sent(self, measured: int) -> None:
        self._sent_bytes += max(self._last_measured - measured, 0)
        for loan, ends_at in list(self._loans.items()):
            if not measured or self._sent_bytes >= ends_at:
                del self._loans[loan]
                self.memory.repay(loan)

    def refresh(self) -> None:
        """Measure the write buffer, and free what has left it."""
        measured = self.measure()
        if measured < self._last_measured or not measured:
            self._polls_without_progress = 0
        if self._loans:
            self._repay_sent(measured)
        self._last_measured = measured
        while self._responses and self.response_bytes - self._responses[0] >= measured:
            self.response_bytes -= self._responses.pop(0)
        self._count_unsent(max(self.response_bytes, measured))
        if measured:
            self.memory.watch(self)

    def poll(self) -> None:
        self._polls_without_progress += 1
        self._polls_without_ping += 1
        self.refresh()

    def _count_unsent(self, size: int) -> None:
        self.unsent_bytes = size
        if self._loans:
            size = max(size - sum(loan.size for loan in self._loans), 0)
        growth = size - self._pool_bytes
        self._pool_bytes = size
        self.memory.local_bytes += growth
        if growth < 0:
            self.memory.changed()

    def abandon_waiting(self) -> None:
        """The connection is gone: end the requests that wait in line."""
        for reservation in list(self.waiting):
            reservation.abandon()
        self.refresh()


class Reservation:
    """The memory of one request, or its place in line. `abandon` ends the request while it waits."""

    __slots__ = (
        "_is_standing", "_on_turn", "_queue", "_user_id", "abandon", "loan", "need", "recipient",
        "size",
    )  # fmt: skip

    def __init__(
        self, recipient: Recipient, abandon: Callable[[], None], user_id: int, queue: Hashable
    ) -> None:
        self._user_id = user_id
        self._queue = queue
        self.loan: Loan | None = None
        """Set if its memory is from the headroom."""
        self.recipient = recipient
        self.abandon = abandon
        self.size = 0
        self.need = _NO_NEED
        self._is_standing = False
        self._on_turn: Callable[[], None] | None = None

    @property
    def account(self) -> Account:
        is_small = self.need.least_loan <= SMALL_BATCH_BYTES
        return Account(self._user_id, self._queue, is_small)

    def take(self, need: Need, on_turn: Callable[[], None], *, in_front: bool = False) -> int:
        """Returns the reserved bytes, or 0 if the request waits. Then `on_turn` is called once it has them.

        A request that starts over in its turn keeps its memory, so it does not wait twice.
        """
        if self.size and need.is_remote == self.need.is_remote:
            if self.loan is None:
                self._count(max(need.least_loan - self.size, 0))
            if self.size >= need.least_loan:
                return self.size
        if self.size or self._on_turn is not None:
            self.free()
        self.need = need
        memory = self.recipient.memory
        self._count(memory.grant_now(self.recipient, need))
        if self.size:
            return self.size
        self.loan = memory.lend_now(self)
        if self.loan is not None:
            self.size = self.loan.size
        else:
            self._on_turn = on_turn
            memory.line_up(self, in_front=in_front)
        return self.size

    def take_turn(self, size: int) -> None:
        on_turn = self._on_turn
        assert on_turn is not None, "only a request in line has a turn"
        self._on_turn = None
        self.recipient.memory.leave_line(self)
        self._count(size)
        on_turn()

    def stand(self, size: int) -> bool:
        """Hold `size` bytes for as long as the request waits on another node, if they are to spare.

        Such reservations take at most a quarter of the memory, or idle consumers would make it short.
        They do not count for their recipient, whose other requests would wait for as long.
        """
        memory = self.recipient.memory
        others = memory.used - self.size
        if others + size > memory.limit // 4:
            return False
        self.free()
        self._is_standing = True
        self._count(size)
        return True

    def hand_over_loan(self) -> Loan:
        """The caller must repay it."""
        loan = self.loan
        assert loan is not None, "it has borrowed"
        self.loan = None
        self.size = 0
        return loan

    def free(self) -> None:
        """Give up the memory, or the place in line."""
        memory = self.recipient.memory
        if self._on_turn is not None:
            self._on_turn = None
            memory.leave_line(self)
        if self.loan is not None:
            memory.repay(self.hand_over_loan())
        self._count(-self.size)
        self._is_standing = False
        memory.changed()

    def _count(self, growth: int) -> None:
        memory = self.recipient.memory
        self.size += growth
        if self.loan is not None:
            return  # The headroom has counted it.
        if self._is_standing:
            memory.standing_bytes += growth
            return
        self.recipient.reserved_bytes += growth
        if self.need.is_remote:
            memory.remote_bytes += growth
        else:
            memory.local_bytes += growth
