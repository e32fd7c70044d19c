"""The blocking client's methods for users, permissions, tokens, access keys and quotas."""

from abc import ABC, abstractmethod
from collections.abc import Iterable

from raftq.client.blocking.bridge import Bridge
from raftq.client.blocking.docstrings import documented_by
from raftq.client.users import AccessKey, Quota, SigningKey, Token, UserAdministration
from raftq.parsing import Duration, Size
from raftq.security.permissions import User


@documented_by(UserAdministration)
class BlockingUserAdministration(ABC):
    """Each method is documented on `AsyncClient`."""

    @property
    @abstractmethod
    def _bridge(self) -> Bridge: ...

    _users: UserAdministration

    def whoami(self) -> User:
        return self._bridge.run(self._users.whoami())

    def create_user(self, name: str, password: str | None = None, *, staged: bool = False) -> User:
        return self._bridge.run(self._users.create_user(name, password, staged=staged))

    def delete_user(self, name: str) -> None:
        self._bridge.run(self._users.delete_user(name))

    def list_users(self) -> list[User]:
        return self._bridge.run(self._users.list_users())

    def set_password(self, user: str, password: str) -> None:
        self._bridge.run(self._users.set_password(user, password))

    def grant(self, user: str, permissions: Iterable[str], queues: str = "*") -> None:
        self._bridge.run(self._users.grant(user, permissions, queues))

    def revoke(self, user: str, permissions: Iterable[str], queues: str = "*") -> None:
        self._bridge.run(self._users.revoke(user, permissions, queues))

    def create_token(self, user: str | None = None, *, expires_in: Duration | None = None) -> Token:
        return self._bridge.run(self._users.create_token(user, expires_in=expires_in))

    def list_tokens(self, user: str | None = None) -> list[Token]:
        return self._bridge.run(self._users.list_tokens(user))

    def revoke_token(self, token_id: str) -> None:
        self._bridge.run(self._users.revoke_token(token_id))

    def create_access_key(self, user: str) -> AccessKey:
        return self._bridge.run(self._users.create_access_key(user))

    def list_access_keys(self, user: str | None = None) -> list[AccessKey]:
        return self._bridge.run(self._users.list_access_keys(user))

    def delete_access_key(self, access_key_id: str) -> None:
        self._bridge.run(self._users.delete_access_key(access_key_id))

    def signing_key(
        self, access_key_id: str, *, date: str, region: str, service: str = "sqs"
    ) -> SigningKey | None:
        return self._bridge.run(
            self._users.signing_key(access_key_id, date=date, region=region, service=service)
        )

    def set_quota(
        self,
        user: str | None = None,
        *,
        queue: str | None = None,
        messages_per_second: int | None = None,
        bytes_per_second: Size | None = None,
        connections: int | None = None,
        queues: int | None = None,
        stored_bytes: Size | None = None,
        producers: int | None = None,
        sessions: int | None = None,
    ) -> None:
        self._bridge.run(
            self._users.set_quota(
                user,
                queue=queue,
                messages_per_second=messages_per_second,
                bytes_per_second=bytes_per_second,
                connections=connections,
                queues=queues,
                stored_bytes=stored_bytes,
                producers=producers,
                sessions=sessions,
            )
        )

    def list_quotas(self) -> list[Quota]:
        return self._bridge.run(self._users.list_quotas())
