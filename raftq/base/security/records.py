"""The rows in which the metadata group stores users, credentials and quotas.

They are serialized by position, so fields may only be added at the end.
"""

from typing import Protocol

from msgspec import Struct

from raftq.base.security.permissions import Grant, User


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
