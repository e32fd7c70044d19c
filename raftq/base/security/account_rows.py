"""The rows in which the metadata group stores users, credentials and quotas.

They are serialized by position, so fields may only be added at the end.

The functions at the end decide which expiry of a user's tokens an operator is warned of, in metrics and in
`raftq cluster check`.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import Final, Protocol

from msgspec import Struct

from raftq.base.limits import SECOND
from raftq.base.security.permissions import Grant, User
from raftq.base.security.scram import is_session_token

TOKEN_WARNING_SECONDS: Final = 14 * 86_400
"""A token is a risk for this long before it expires. The alert RaftqTokenExpiring has the same threshold."""

EXPIRED_TOKEN_SECONDS: Final = 7 * 86_400
"""A token that expired this long ago is taken to be out of use."""


class SecurityState(Struct, frozen=True, array_like=True):
    """The cluster-wide counters and seed, stored as a table of one row."""

    key: int = 0
    revision: int = 0
    """Counts the changes to all tables of this module."""
    next_user: int = 1
    seed: bytes = b""
    """Set when the cluster is secured. It derives the salts shown for unknown users."""


class Account(Struct, frozen=True, array_like=True):
    """A user. The id is never reused; an empty verifier means no password."""

    name: str
    id: int
    verifier: str
    grants: tuple[tuple[str, str], ...] = ()

    @property
    def user(self) -> User:
        return User(self.name, tuple(map(Grant._make, self.grants)))


class TokenRow(Struct, frozen=True, array_like=True):
    """A login token. `expires_at` is in microseconds since 1970, or 0 for never."""

    id: str
    user: str
    verifier: str
    expires_at: int

    def is_expired(self, now: int) -> bool:
        return 0 < self.expires_at <= now


class AccessKeyRow(Struct, frozen=True, array_like=True):
    """An access key for SQS clients.

    Its secret is not stored. It derives from a master key, which is in no log, and whose
    fingerprint is `master`.
    """

    id: str
    user: str
    master: str
    revision: int
    """The `SecurityState.revision` at its creation, so that an id used again gets another secret."""


class QuotaRow(Struct, frozen=True, array_like=True):
    """The limits of one `subject`, which is "user:NAME" or "queue:NAME". 0 means unlimited."""

    subject: str
    messages_per_second: int
    bytes_per_second: int
    connections: int
    queues: int = 0
    stored_bytes: int = 0
    producers: int = 0
    sessions: int = 0


QUOTA_LIMITS: Final = QuotaRow.__struct_fields__[1:]
"""The names of a quota's limits."""


class PolicyRow(Struct, frozen=True, array_like=True):
    """What the policy of the queue with this name grants on it, as pairs of user and permission."""

    queue: str
    grants: tuple[tuple[str, str], ...]


class CreatorRow(Struct, frozen=True, array_like=True):
    """The user who registered a federated queue."""

    queue: str
    user: str


class SecurityTables(Protocol):
    """The metadata's security tables, each keyed by the first field of its rows."""

    accounts: dict[str, Account]
    tokens: dict[str, TokenRow]
    access_keys: dict[str, AccessKeyRow]
    quotas: dict[str, QuotaRow]
    policies: dict[str, PolicyRow]

    @property
    def security(self) -> SecurityState: ...


def users_of(tables: SecurityTables) -> dict[str, User]:
    """Return the users by name, each with its own grants and those of the queues' policies."""
    grants = {name: dict.fromkeys(account.user.grants) for name, account in tables.accounts.items()}
    for _, row in sorted(tables.policies.items()):
        for user, permission in row.grants:
            grants[user][Grant(permission, row.queue)] = None
    return {name: User(name, tuple(held)) for name, held in grants.items()}


def earliest_expiry(expiries: Collection[float | None], now: float) -> float | None:
    """Return when the first of one user's tokens expires, or None if no expiry matters.

    Times are in seconds since 1970, and None is never. A valid token counts even beside a newer one,
    because a program may still use it. An expired one counts only while the user has no valid token.
    """
    dated = [each for each in expiries if each is not None]
    coming = [each for each in dated if each > now]
    if coming or None in expiries:
        return min(coming, default=None)
    return max((each for each in dated if now - each < EXPIRED_TOKEN_SECONDS), default=None)


def expiring_tokens(tokens: Iterable[TokenRow], now_us: int) -> Iterator[TokenRow]:
    """Yield the tokens that will expire, and those whose expiry has just locked a user out."""
    by_user: dict[str, list[TokenRow]] = {}
    for token in tokens:
        if not is_session_token(token.id):  # A dashboard login is meant to expire soon.
            by_user.setdefault(token.user, []).append(token)
    for rows in by_user.values():
        expiries = [row.expires_at / SECOND or None for row in rows]
        if (earliest := earliest_expiry(expiries, now_us / SECOND)) is not None:
            yield from (row for row in rows if row.expires_at / SECOND >= earliest)


def deletable_until(tokens: Iterable[TokenRow], now_us: int) -> int:
    """Return the time up to which expired tokens can be deleted without ending a warning.

    Otherwise any new token, even that of a dashboard login, would hide that another user is locked out.
    """
    before_expiries = [token.expires_at - 1 for token in expiring_tokens(tokens, now_us)]
    return min([now_us, *before_expiries])


def superseded_tokens(tokens: Iterable[TokenRow], new: TokenRow, now_us: int) -> list[TokenRow]:
    """Return the expired tokens of `new`'s user that no warning needs once `new` exists."""
    own = [token for token in tokens if token.user == new.user]
    warned_of = {token.id for token in expiring_tokens([*own, new], now_us)}
    return [token for token in own if token.is_expired(now_us) and token.id not in warned_of]
