"""Decides when a client's call is retried, how long it backs off, and what it raises when time runs out.

Rules:

1. The error's `retriable` says whether a retry may succeed, and its `outcome` whether one is safe.
   A `repeatable` call is retried even if the outcome is unknown.
2. A redirect (NotLeader, Moved) means that nothing was applied. It is followed quickly, because an
   election takes a fraction of a second.
3. Backoff is exponential with jitter, so that clients do not retry in step.
4. At the deadline the last error is raised if it names the cause (no quorum, no connection, busy),
   and otherwise Timeout, unless the last node that responded knew of no leader.
   Its outcome is "unknown" if any attempt may have been applied.
   Timeout and NoQuorum also say what was slow, if anything was.
5. No retry begins just before the deadline. Its response could not arrive, so Timeout would hide the cause,
   and make the outcome unknown.

Consumers and readers with `reconnect=True` retry through an outage of any length (`Reconnector`). A client that waits
for its cluster logs that once for each outage (`OutageNotice`).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeVar

from raftq.base.addresses import Address
from raftq.base.backoff import Backoff
from raftq.base.env.network import parse_ip
from raftq.base.redaction import printable
from raftq.base.wire.errors import Moved, NotLeader, WireError
from raftq.client.environment import SECOND_US, Outside
from raftq.client.transport.client_tls import is_certificate_date_error
from raftq.errors import (
    AccessDenied,
    AuthenticationFailed,
    Busy,
    CertificateExpired,
    ClusterMismatch,
    ConnectionFailed,
    CredentialsExpired,
    InvalidArgument,
    NoQuorum,
    Outcome,
    ProtocolError,
    QueueFull,
    RaftqError,
    Throttled,
    Timeout,
    TlsError,
)

Renewal = Callable[[RaftqError], Awaitable[None]]
"""Takes the error that would end a call, and raises it, or returns when the call may go on."""

_BACKOFF_US: Final = Backoff(first=10_000, limit=500_000)
_REDIRECT_BACKOFF_US: Final = Backoff(first=10_000, limit=80_000)
_LAST_ATTEMPT_US: Final = 100_000
"""The least time for a retry, unless that is more than a tenth of the timeout."""
_SLOW_ADVICE: Final = "raise `timeout`, or check `raftq cluster status`"
_REFUSALS: Final = (AccessDenied, AuthenticationFailed, ClusterMismatch, ProtocolError, TlsError)

Result = TypeVar("Result")

log: Final = logging.getLogger("raftq.consumer")

_WARN_EVERY_US: Final = 60 * SECOND_US
_STALL_US: Final = 2 * SECOND_US

_SILENT_SECONDS: Final = 1.5
"""How long the nodes may neither accept nor refuse a connection before the notice."""

_SHORT_WAIT_SECONDS: Final = 2.0
"""A call with no more time than this soon raises its own error, or is a refresh in the background."""

DEV_QUESTION: Final = "; is `raftq dev` running?"

_log: Final = logging.getLogger("raftq.client")


class RetryDeadline:
    """The deadline and backoff of one call. Await `after` whenever an attempt fails."""

    __slots__ = (
        "_call_until", "_expiry", "_explain", "_no_leader", "_outside", "_seconds", "_tries",
        "_whole", "before_retry", "full", "holds_messages", "is_patient", "renewal", "unknown", "until",
    )  # fmt: skip

    def __init__(
        self, outside: Outside, seconds: float, explain: Callable[[], str] = str, *, is_patient: bool = False
    ) -> None:
        self._outside = outside
        self._explain = explain
        self.is_patient = is_patient
        """Whether the time of a slow transfer is left uncounted, for work that no call's timeout bounds."""
        self._whole: RetryDeadline | None = None
        self._seconds = seconds
        self._tries = 0
        self._expiry: CertificateExpired | CredentialsExpired | None = None
        """Why the last handshake was refused, if a renewal would help."""
        self._no_leader: WireError | None = None
        """The last response, if it said that the group has no leader. A frozen node's silence must not hide that."""
        self.until = outside.clock.monotonic() + int(seconds * SECOND_US)
        """No attempt begins after this."""
        self._call_until = self.until
        """The deadline for an attempt that has begun."""
        self.unknown = False
        """Whether an attempt may have been applied."""
        self.full: QueueFull | None = None
        """The last attempt's error, if it was QueueFull."""
        self.holds_messages = False
        """Whether the call has deliveries from another group, whose visibility timeout is running."""
        self.before_retry: Callable[[], None] | None = None
        """Called after each backoff. It may raise to end the retries."""
        self.renewal: Renewal | None = None
        """Whenever it lets the call go on, the timeout starts again."""

    def part(self, seconds: float) -> "RetryDeadline":
        """Return a deadline for one of several groups that a call tries in turn.

        It allows retries for at most `seconds`. Its error names the whole call's timeout, which is
        the one that the user set.
        """
        part = RetryDeadline(self._outside, self._seconds, self._explain, is_patient=self.is_patient)
        part._whole = self
        part.until = min(self._outside.clock.monotonic() + int(seconds * SECOND_US), self.until)
        part._call_until = self._call_until
        return part

    def postpone(self, micros: int) -> None:
        """Do not count this much time, in which the call waited on purpose."""
        self.until += micros
        self._call_until += micros
        if self._whole is not None:
            self._whole.postpone(micros)

    def left(self) -> float:
        """Seconds until the call must end; never negative."""
        return max(self._call_until - self._outside.clock.monotonic(), 0) / SECOND_US

    async def after(self, error: WireError, *, repeatable: bool = True) -> None:
        """Back off before the next attempt, or raise the call's final error."""
        try:
            pause_us = self.pause_us(error, repeatable=repeatable)
        except RaftqError as final:
            if self.renewal is None:
                raise
            await self.renewal(final)
            self.until = self._call_until = self._outside.clock.monotonic() + int(self._seconds * SECOND_US)
        else:
            await asyncio.sleep(pause_us / SECOND_US)
        if self.before_retry is not None:
            self.before_retry()

    def pause_us(self, error: WireError, *, repeatable: bool = True) -> int:
        """Return the backoff before the next attempt.

        Raises: the call's final error, if there will be no further attempt.
        """
        if isinstance(error, RaftqError):
            if error.outcome == "unknown":
                self.unknown = True
                if not repeatable:
                    raise error
            if not error.retriable:
                # A client that was closed meanwhile raises a plain InvalidArgument.
                is_refusal = isinstance(error, _REFUSALS) or type(error) is InvalidArgument
                if self.unknown and is_refusal:
                    # Such a refusal says nothing about the attempts before it.
                    raise type(error)(str(error), outcome="unknown", reason=error.reason) from error
                raise error
        self.full = error if isinstance(error, QueueFull) else None
        if not isinstance(error, (Timeout, ConnectionFailed)):
            is_leaderless = isinstance(error, NotLeader) and error.leader is None
            self._no_leader = error if is_leaderless or isinstance(error, NoQuorum) else None
        pause = self._backoff_us(error)
        self._tries += 1
        if self._outside.clock.monotonic() + pause >= self._last_start():
            # The last attempt may have had too little time for a handshake.
            raise self.final((self._expiry or error) if type(error) is ConnectionFailed else error)
        if type(error) is not ConnectionFailed:
            self._expiry = error if isinstance(error, (CertificateExpired, CredentialsExpired)) else None
        return pause

    def _last_start(self) -> int:
        """Return the time by which a retry must begin (rule 5)."""
        if self.backoff_reason is not None:
            return self.until  # The backoff of a write has already left time for its last attempt.
        least_us = min(_LAST_ATTEMPT_US, int(self._seconds * SECOND_US) // 10)
        return min(self.until, self._call_until - least_us)

    def _backoff_us(self, error: WireError) -> int:
        return pause_before(self._outside, self._tries, error)

    @property
    def backoff_reason(self) -> WireError | None:
        """The refusal for which the call backs off, if it is a write."""
        return None

    def final(self, error: WireError | None) -> RaftqError:
        """Return the error for a call that ran out of time, and whose last attempt failed with `error`."""
        if isinstance(error, Timeout):
            error = self._no_leader or error
        return final_error(error, self._seconds, unknown=self.unknown, slow=self._explain())


def pause_before(outside: Outside, tries: int, error: WireError | None) -> int:
    """Return the microseconds to wait before try number `tries` + 1."""
    if isinstance(error, NotLeader) and error.leader is not None and tries < 2:
        return 0
    longest = (_REDIRECT_BACKOFF_US if isinstance(error, NotLeader) else _BACKOFF_US).pause(tries)
    pause = longest // 2 + outside.entropy.below(longest // 2)
    asked = int(error.retry_after * SECOND_US) if isinstance(error, RaftqError) else 0
    return max(pause, asked)


def final_error(error: WireError | None, seconds: float, *, unknown: bool, slow: str = "") -> RaftqError:
    """Return the error to raise after retrying for `seconds`; `error` is that of the last attempt.

    `slow` says what was slow meanwhile.
    """
    cause = f": {slow}" if slow else ""
    outcome: Outcome = "unknown" if unknown else "not_applied"
    if isinstance(error, (NotLeader, Moved)):
        advice = _SLOW_ADVICE if slow else "bring nodes back, then retry"
        found: RaftqError = NoQuorum(
            f"no leader could be reached within {seconds:g} s{cause}; {advice}", outcome=outcome
        )
    elif error is None or (isinstance(error, Timeout) and error.outcome == "unknown"):
        advice = _SLOW_ADVICE if slow else "check `raftq cluster status`"
        found = Timeout(f"no response within {seconds:g} s{cause}; {advice}", outcome=outcome)
    else:
        exceeds_timeout = isinstance(error, (Busy, Throttled)) and error.retry_after > seconds
        if isinstance(error, (QueueFull, Throttled)):
            cause = ""
        found = type(error)(
            str(error) if exceeds_timeout else f"{error} (tried for {seconds:g} s{cause})",
            outcome=outcome,
            retry_after=error.retry_after,
            failed=error.failed,
            reason=error.reason,
        )
    found.__cause__ = error
    return found


class Reconnector:
    """Retries the requests of one consumer or reader, and logs an outage once a minute."""

    def __init__(self, outside: Outside, queue: str, *, enabled: bool) -> None:
        self.enabled = enabled
        self._outside = outside
        self._queue = queue
        self._warned_at: int | None = None
        self._loop_ran_at: int | None = None
        self._stalls = 0
        self._has_connected = False

    async def watch_loop(self) -> None:
        """Notice a blocked event loop. A request that timed out meanwhile is always retried."""
        self._loop_ran_at = self._outside.clock.monotonic()
        try:
            while True:
                await asyncio.sleep(_STALL_US / 2 / SECOND_US)
                self._count_stalls()
        finally:
            self._loop_ran_at = None

    def _count_stalls(self) -> int:
        if self._loop_ran_at is not None:
            now = self._outside.clock.monotonic()
            self._stalls += now - self._loop_ran_at >= _STALL_US
            self._loop_ran_at = now
        return self._stalls

    async def run(self, request: Callable[[], Awaitable[Result]]) -> Result:
        """Retry `request` after transient errors, while reconnecting is enabled."""

        async def repeat(renewal: Renewal) -> Result:
            while True:
                try:
                    return await request()
                except RaftqError as error:
                    await renewal(error)

        return await self.run_once(repeat)

    async def run_once(self, request: Callable[[Renewal], Awaitable[Result]]) -> Result:
        """As `run`, for a request that must not start over. It awaits the renewal with each error that would end it."""
        tries = 0
        stalls = self._count_stalls()

        async def renewal(error: RaftqError) -> None:
            nonlocal tries, stalls
            if not (error.retriable and self._count_stalls() > stalls):
                if not (self.enabled and self._is_transient(error)):
                    raise error
                self._warn(error)
                tries += 1
                await asyncio.sleep(pause_before(self._outside, tries, error) / SECOND_US)
            stalls = self._count_stalls()

        result = await request(renewal)
        self._has_connected = True
        if tries and self._warned_at is not None:
            self._warned_at = None
            log.info("queue %r is available again", self._queue)
        return result

    def _is_transient(self, error: RaftqError) -> bool:
        """Return whether waiting can cure the error. TLS settings that have worked once count as right."""
        is_node_fault = self._has_connected and isinstance(error, TlsError)
        return error.retriable or is_node_fault or is_certificate_date_error(error)

    def _warn(self, error: RaftqError) -> None:
        now = self._outside.clock.monotonic()
        if self._warned_at is None or now - self._warned_at >= _WARN_EVERY_US:
            self._warned_at = now
            log.warning("queue %r is unavailable, retrying: %s", self._queue, printable(error))


class OutageNotice:
    """Logs a warning when a client without any connection keeps a call waiting, if `is_enabled` is set."""

    def __init__(self, addresses: Sequence[Address]) -> None:
        self.is_enabled = False
        self._addresses = addresses
        self._timer: asyncio.TimerHandle | None = None
        self._is_logged = False

    @property
    def advice(self) -> str:
        """A hint to append to a message that says that no node responds; empty unless all nodes are local."""
        return DEV_QUESTION if self.is_enabled and are_local(self._addresses) else ""

    def dialing(self, seconds: float) -> None:
        """Note that a call begins to wait for a connection, for up to this long."""
        if self.is_enabled and seconds > _SHORT_WAIT_SECONDS and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_SILENT_SECONDS, self._slow)

    def unreachable(self) -> None:
        """Log the notice if a call is waiting."""
        self._log_once(self.advice)

    def login_expired(self, error: CredentialsExpired) -> None:
        """Log the notice with its cause. The nodes respond, but the outage lasts until a login succeeds."""
        self._log_once(f": {error}")

    def _slow(self) -> None:
        """Log the notice without implying that the cluster is down, since it may only be busy."""
        detail = ", which has not responded yet and may be busy"
        if are_local(self._addresses):
            detail += "; if you have none, start one with `raftq dev`"
        self._log_once(detail)

    def _log_once(self, detail: str) -> None:
        if self._timer is not None and not self._is_logged:
            self._is_logged = True
            nodes = ", ".join(map(str, self._addresses))
            _log.warning("waiting for the raftq cluster at %s%s", nodes, detail)

    def end(self) -> None:
        """Note that a node has responded, or that the client is closed."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._is_logged = False


def are_local(addresses: Sequence[Address]) -> bool:
    """Return whether all the addresses are on this machine."""
    return all(map(_is_local, addresses))


def _is_local(address: Address) -> bool:
    ip = parse_ip(address.host)
    return address.host == "localhost" if ip is None else ip.is_loopback or ip.is_unspecified
