"""Verifies a client's login by SCRAM, with a password or a token. A connection's guard calls it for each step.

A throttle slows password guessing without locking the real user out. The node also remembers how the latest logins
ended, so that `raftq cluster check` can name a program that is locked out.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from raftq.base.security import scram
from raftq.base.security.permissions import ADMIN
from raftq.base.security.user_limits import FailureLimit
from raftq.base.wire import handshake
from raftq.base.wire import operations as ops
from raftq.broker.server.access.access_policy import AccessPolicy, SecuritySetup, VerifiedLogin, unconfirmed
from raftq.broker.server.access.audit_trail import AuditTrail
from raftq.broker.server.context import NodeContext
from raftq.errors import AccessDenied, AuthenticationFailed, Busy, RaftqError, Throttled

ROUND_SECONDS: Final = 0.5
CHECKS_PER_ROUND: Final = 10
"""A round checks this many attempts for each address and user name."""
_ROUNDS_MAX: Final = 4
"""An attempt must get its response well within the handshake's deadline."""

LOGINS_MAX: Final = 128
"""Callers choose the names, so the table needs a bound."""


class LoginAttempt:
    """One waiting attempt."""

    def __init__(self) -> None:
        self.is_selected = False
        self.rounds = 0
        self.resume: Callable[[], None] | None = None
        """Called when the attempt is selected or has waited too long. Set it to None to withdraw the attempt."""


class LoginDelayed(Exception):
    """The login must wait. Set `attempt.resume` to a callback that repeats the call."""

    def __init__(self, attempt: LoginAttempt) -> None:
        super().__init__()
        self.attempt = attempt


class LoginThrottle:
    """The waiting attempts of a node.

    A guess looks like the real user's login until it is checked, and the two may share an address.
    So suspect attempts are not refused: they wait for the next round, which checks a random sample of
    them. Right and wrong passwords wait alike, so hanging up early reveals nothing.
    """

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._waiting: dict[tuple[str, str], list[LoginAttempt]] = {}

    def enqueue(self, key: tuple[str, str]) -> LoginAttempt:
        if key not in self._waiting:
            self._context.loop.call_later(ROUND_SECONDS, self._run_round, key)
        attempt = LoginAttempt()
        self._waiting.setdefault(key, []).append(attempt)
        return attempt

    def _run_round(self, key: tuple[str, str]) -> None:
        attempts = [attempt for attempt in self._waiting.pop(key) if attempt.resume is not None]
        rest = list(attempts)
        for _ in range(min(len(attempts), CHECKS_PER_ROUND)):
            rest.pop(self._context.environment.entropy.below(len(rest))).is_selected = True
        for attempt in attempts:
            attempt.rounds += 1
        if left := [attempt for attempt in rest if attempt.rounds < _ROUNDS_MAX]:
            self._waiting[key] = left
            self._context.loop.call_later(ROUND_SECONDS, self._run_round, key)
        for each in attempts:
            if each.resume is not None and (each.is_selected or each.rounds >= _ROUNDS_MAX):
                each.resume()


class _LoginOutcome(NamedTuple):
    at: int
    refusals: int


class RecentLogins:
    """The last outcome for each client host and login name, oldest first."""

    def __init__(self) -> None:
        self._outcomes: dict[tuple[str, str], _LoginOutcome] = {}

    def record(self, peer: str, name: str, now: int, *, is_refused: bool) -> None:
        """Record a login. `name` is its SCRAM user name, or empty if it had no credentials."""
        if scram.is_session_token(name.removeprefix(scram.TOKEN_LOGIN)):
            return  # A browser that is left open outlives its session.
        key = (peer.rpartition(":")[0], name)
        last = self._outcomes.pop(key, None)
        earlier = last.refusals if last and now - last.at < ops.RECENT_LOGIN_US else 0
        self._outcomes[key] = _LoginOutcome(now, refusals=earlier + 1 if is_refused else 0)
        if len(self._outcomes) > LOGINS_MAX:
            del self._outcomes[next(iter(self._outcomes))]

    def rows(self, now: int) -> list[ops.RecentLogin]:
        return [
            {"host": host, "name": name, "refusals": last.refusals, "age_us": now - last.at}
            for (host, name), last in self._outcomes.items()
            if now - last.at < ops.RECENT_LOGIN_US
        ]


class Authenticator:
    """Verifies logins and limits the rate of failures."""

    def __init__(self, context: NodeContext, policy: AccessPolicy, securing: SecuritySetup, trail: AuditTrail) -> None:
        self._context = context
        self._policy = policy
        self._securing = securing
        self._trail = trail
        # Counted by address and user together, so that failures slow down nobody else.
        self._limit = FailureLimit(rate=1, burst=5)
        # Over that limit, attempts wait, and only some are selected to be verified.
        self._throttle = LoginThrottle(context)
        self._attempts: WeakKeyDictionary[scram.ServerExchange, LoginAttempt] = WeakKeyDictionary()
        self.failures: Counter[str] = Counter(no_credentials=0, malformed=0, denied=0, throttled=0)
        """Failed logins since the node started, by reason."""
        self.recent = RecentLogins()

    def check_hello(self, hello: handshake.Hello, peer: str) -> None:
        """Check that a login can begin.

        Raises: AuthenticationFailed without credentials, Busy while there is no user yet.
        """
        if handshake.LOGIN not in hello.features:
            self.failures["no_credentials"] += 1
            self.recent.record(peer, "", self._context.now(), is_refused=True)
            self._trail.record_limited(None, "login", "denied", client=peer, reason="no credentials")
            raise AuthenticationFailed(
                "this cluster requires authentication: put USER:PASSWORD@ before the host in the "
                "URL, or set RAFTQ_USER and RAFTQ_PASSWORD, or RAFTQ_TOKEN"
            )
        # `pending` says why the configured admin password has not been applied yet.
        is_resetting = self._context.config.reset_admin_password and self._securing.pending
        if not self._policy.is_secured or is_resetting:
            reason = self._context.host.bootstrap_state.problem or self._securing.pending
            raise Busy(f"this node cannot verify logins yet: {reason or 'it is starting'}")

    def begin(self, first: str) -> scram.ServerExchange:
        """Start a SCRAM exchange. An unknown user gets a decoy challenge. Raises: AuthenticationFailed."""

        def verifier_of(name: str) -> str:
            decoy = scram.decoy_verifier(self._policy.directory.security.seed, name)
            return self._policy.credential(name)[1] or decoy

        try:
            return scram.ServerExchange(first, verifier_of)
        except AuthenticationFailed:
            self.failures["malformed"] += 1
            self._trail.record_limited(None, "login", "denied", reason="malformed user name or message")
            raise

    def finish(
        self, exchange: scram.ServerExchange, hello: handshake.Hello, peer: str, *, confirmed: bool
    ) -> tuple[VerifiedLogin, str]:
        """Verify the client's proof, and return the login and the node's signature.

        Raises: LoginDelayed, AuthenticationFailed, AccessDenied, Throttled; Busy where newer metadata
        might accept the login.
        """
        name, now = exchange.name[:64], self._context.now()
        key = (peer.rpartition(":")[0], name)
        attempt = self._attempts.get(exchange)
        is_token = name.startswith(scram.TOKEN_LOGIN)  # Random, so it cannot be guessed.
        if attempt is None and not is_token and self._limit.wait(key, now):
            attempt = self._attempts[exchange] = self._throttle.enqueue(key)
            raise LoginDelayed(attempt)
        if attempt is not None and not attempt.is_selected:
            self.failures["throttled"] += 1
            self._trail.record_limited(None, "login", "throttled", user=name, client=peer)
            raise Throttled(
                "too many failed logins as this user from this address; check the password, or use a token",
                retry_after=ROUND_SECONDS,
            )
        signature = None
        try:
            signature = exchange.verify(hello.scram or "")
            login = self._login(exchange, hello.act_as)
        except RaftqError as error:
            self.failures["denied"] += 1
            if confirmed:  # This node knows that its metadata is current.
                self.recent.record(peer, name, now, is_refused=True)
            if signature is None and not self._limit.wait(key, now):
                self._limit.failed(key, now)
            self._trail.record_limited(None, "login", "denied", user=name, client=peer, reason=str(error))
            raise (error if confirmed else unconfirmed()) from None
        self.recent.record(peer, name, now, is_refused=False)
        return login, signature

    def _login(self, exchange: scram.ServerExchange, act_as: str | None) -> VerifiedLogin:
        account, verifier = self._policy.credential(exchange.name)
        if account is None or verifier != exchange.verifier:
            raise scram.wrong_credentials()
        if act_as not in {None, account.name} and ADMIN not in account.grants:
            raise AccessDenied(f"user {account.name!r} needs the admin permission for act_as")
        acting = account if act_as is None else self._policy.directory.accounts.get(act_as)
        if acting is None:
            raise AuthenticationFailed(f"cannot act as {act_as!r}: there is no such user")
        return VerifiedLogin(exchange.name, verifier, account.name, acting.id)
