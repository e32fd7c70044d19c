"""Tells whether the cluster is open (it has no users) or secured, and which user a login acts as.

A node with stale metadata must not take a secured cluster for an open one, yet an open cluster must
work without the metadata leader. So the first user is created only after every member has stored a
marker file, and a node with the marker first confirms that its metadata is recent (`confirmation.py`). A
node that joins later trusts its copy once that contains its own admission, which comes after the first user.

A forced recovery from a damaged metadata log may lose all users. It then leaves a second marker, with which the
node admits nobody until there is an administrator again.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from raftq.base.security.permissions import ADMIN, NOBODY, REGISTRY, REGISTRY_USER, User
from raftq.base.security.records import Account, SecurityTables, users_of
from raftq.base.security.scram import TOKEN_LOGIN
from raftq.broker.server.context import NodeContext
from raftq.broker.server.replicas.manifest import USERS_LOST
from raftq.log.storage import small_file

MARKER: Final = "access-control"
_REGISTRY_ACCOUNT: Final = Account("raftq:registry", REGISTRY_USER, "", (REGISTRY,))
"""No user can have this name."""


class VerifiedLogin(NamedTuple):
    """What a connection proved: the SCRAM user name and its verifier."""

    name: str
    verifier: str
    user: str
    acting_id: int
    """The id of the user whose permissions apply; an administrator may act as another."""


class AccessPolicy:
    """This node's view of access control."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._has_marker = MARKER in context.environment.disk.names("")
        self.has_lost_users = USERS_LOST in context.environment.disk.names("")
        self._users: dict[int, User] = {}
        self.on_marker: Callable[[], None] = lambda: None
        self.revision = 0
        self.is_secured = False
        self.is_open = False
        """The cluster is certainly open, so nothing is checked."""

    @property
    def requires_login(self) -> bool:
        config = self._context.config
        return self.is_secured or config.admin_verifier is not None or config.requires_login or self.has_lost_users

    @property
    def needs_confirmation(self) -> bool:
        return self._has_marker or self.requires_login

    @property
    def directory(self) -> SecurityTables:
        assert self._context.metadata.machine is not None
        return self._context.metadata.machine.directory

    def refresh(self) -> None:
        machine, identity = self._context.metadata.machine, self._context.host.identity
        if machine is not None and machine.directory.security.revision != self.revision:
            self.revision = machine.directory.security.revision
            users = users_of(machine.directory)
            self._users = {each.id: users[each.name] for each in machine.directory.accounts.values()}
            self._users[REGISTRY_USER] = _REGISTRY_ACCOUNT.user
            self.is_secured = machine.is_secured
            if self.is_secured:
                with suppress(OSError):  # Only a node that joined later lacks it.
                    self.store_marker()
                    if self.has_lost_users:
                        self.has_lost_users = False
                        self._context.environment.disk.remove(USERS_LOST)
        own = machine.node(identity.name) if machine is not None else None
        is_admitted = (own is not None and own.incarnation == identity.incarnation) or (
            identity.state == "active" and (identity.name, identity.incarnation) in identity.first_members()
        )
        self.is_open = is_admitted and not self.needs_confirmation

    def store_marker(self) -> None:
        """Record on disk that this node must no longer assume an open cluster. Raises: OSError."""
        if not self._has_marker:
            small_file.save(self._context.environment.disk, MARKER, b"")
            self._has_marker, self.is_open = True, False
            self.on_marker()

    def user(self, user_id: int) -> User:
        """Return the user of this id, or NOBODY if there is none."""
        return self._users.get(user_id, NOBODY)

    def was_deleted(self, user_id: int) -> bool:
        return user_id not in self._users and user_id < self.directory.security.next_user

    def credential(self, name: str) -> tuple[Account | None, str]:
        """The account and the verifier for a SCRAM user name; "" if it cannot log in."""
        directory = self.directory
        if not name.startswith(TOKEN_LOGIN):
            account = directory.accounts.get(name)
            return account, account.verifier if account else ""
        machine = self._context.metadata.machine
        if machine and (role := machine.shard_role) and name == TOKEN_LOGIN + role.map.token:
            return _REGISTRY_ACCOUNT, role.map.verifier
        token = directory.tokens.get(name.removeprefix(TOKEN_LOGIN))
        if token is None or token.is_expired(self._context.environment.clock.wall()):
            return None, ""
        return directory.accounts[token.user], token.verifier

    def resolve(self, login: VerifiedLogin) -> User:
        """The user whose permissions apply now; NOBODY if the login has been revoked."""
        account, verifier = self.credential(login.name)
        if account is None or verifier != login.verifier:
            return NOBODY
        if account.id != login.acting_id and ADMIN not in account.grants:
            return NOBODY
        return self.user(login.acting_id)
