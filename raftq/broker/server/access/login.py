"""Verifies a client's login by SCRAM, with a password or a token. A connection's guard calls it for each step."""

from collections import Counter
from weakref import WeakKeyDictionary

from raftq.base.security import scram
from raftq.base.security.permissions import ADMIN
from raftq.base.security.rate import FailureLimit
from raftq.base.wire import handshake
from raftq.broker.server.access.confirmation import unconfirmed
from raftq.broker.server.access.login_throttle import ROUND_SECONDS, LoginAttempt, LoginDelayed, LoginThrottle
from raftq.broker.server.access.policy import AccessPolicy, VerifiedLogin
from raftq.broker.server.access.recent_logins import RecentLogins
from raftq.broker.server.access.securing import SecuritySetup
from raftq.broker.server.access.trail import AuditTrail
from raftq.broker.server.context import NodeContext
from raftq.errors import AccessDenied, AuthenticationFailed, Busy, RaftqError, Throttled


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
