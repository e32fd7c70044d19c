"""Declares the RPCs on users, their credentials, permissions and quotas."""

from typing import Annotated, Final, Generic, NotRequired, TypedDict, TypeVar

from raftq.base import levels
from raftq.base.wire.operations.declaration import Empty, Field, Operation, QueueName, Word

TOKEN_US_MAX: Final = 100 * 366 * 86_400 * 1_000_000
Limit = Annotated[int, Field(low=1, high=1 << 50)]

ListRequest = TypedDict("ListRequest", {"after": Annotated[str, Field(high=256)] | None}, total=False)


_Row = TypeVar("_Row")


class RowsPage(TypedDict, Generic[_Row]):
    """The shape that the replies of all `list_*` operations here share."""

    items: list[_Row]
    after: str | None


class ListOfUser(ListRequest, total=False):
    user: Word | None


class UserRow(TypedDict):
    """A user. `name` is null in an open cluster."""

    name: str | None
    grants: list[Annotated[list[str], "permission, queues"]]


class CallerRow(UserRow):
    """The caller. `has_storage_quota` is whether a quota limits its queues or its stored bytes."""

    has_storage_quota: bool


WHOAMI = Operation("whoami", Empty, CallerRow, "authenticated")
"""The caller."""


class CreateUser(TypedDict):
    user: Word
    verifier: NotRequired[Word | None]
    staged: NotRequired[bool | None]


CREATE_USER = Operation("create_user", CreateUser, UserRow, "admin")
"""Creates a user. Unless `staged`, the first user secures an open cluster and becomes its administrator, so it must
be called `admin`, or have been staged with that permission."""

DeleteUser = TypedDict("DeleteUser", {"user": Word, "missing_ok": NotRequired[bool | None]})
DELETE_USER = Operation("delete_user", DeleteUser, Empty, "admin")
"""Deletes a user. Set `missing_ok` when retrying after an unknown outcome."""

Users = TypedDict("Users", {"items": list[UserRow], "after": str | None})
LIST_USERS = Operation("list_users", ListRequest, Users, "audit", audit="denials")
"""One page of the users. Unless `after` is null, pass it back for the next page."""

SetPassword = TypedDict("SetPassword", {"user": Word, "verifier": Word})
SET_PASSWORD = Operation("set_password", SetPassword, Empty, "authenticated", audit="rate-limited", needs_password=True)
"""Sets a user's password. That ends the user's dashboard logins. Only an administrator may name another user."""

ChangeGrants = TypedDict("ChangeGrants", {"user": Word, "permissions": Word, "queues": Word})
GRANT = Operation("grant", ChangeGrants, Empty, "admin")
"""Grants permissions to a user. `permissions` are comma-separated, and `queues` is a name in which `*` matches
any characters. It may be `QUEUE~SUBSCRIPTION`."""


class RevokeGrants(ChangeGrants):
    """With `keep_subscriptions`, the grants that name a subscription stay."""

    keep_subscriptions: NotRequired[bool | None]


REVOKE = Operation("revoke", RevokeGrants, Empty, "admin")
"""The reverse of `grant`. It also removes what policies have granted."""

PolicyChange = TypedDict("PolicyChange", {"name": QueueName, "user": Word, "permission": Word, "change": Word})
CHANGE_POLICY = Operation("change_policy", PolicyChange, Empty, "admin", needs=levels.POLICY_GRANTS)
"""Changes what the SQS policy of the queue `name` grants to a user: `send` or `receive`, until the queue is deleted.
`change` is `add`, `remove` or `adopt`. The last moves an equal grant of the user's own to the policy."""


class NewToken(TypedDict):
    id: Word
    user: NotRequired[Word | None]
    verifier: Word
    expires_in: NotRequired[Annotated[int, Field(low=1, high=TOKEN_US_MAX)] | None]


TokenRow = TypedDict("TokenRow", {"id": str, "user": str, "expires_at": int})
CREATE_TOKEN = Operation(
    "create_token",
    NewToken,
    TokenRow,
    "authenticated",
    executor="metadata leader",
    audit="rate-limited",
    needs_password=True,
)
"""Creates a token. Only an administrator may name another user. An `expires_at` of 0 means never."""

Tokens = TypedDict("Tokens", {"items": list[TokenRow], "after": str | None})
LIST_TOKENS = Operation("list_tokens", ListOfUser, Tokens, "authenticated")
"""The tokens, paged like `list_users`. Only an administrator sees the tokens of other users."""

DeleteById = TypedDict("DeleteById", {"id": Word, "missing_ok": NotRequired[bool | None]})
REVOKE_TOKEN = Operation("revoke_token", DeleteById, Empty, "authenticated", audit="rate-limited")
"""Revokes a token. Users may revoke their own. `missing_ok` is as in `delete_user`."""

KeyRow = TypedDict("KeyRow", {"id": Word, "user": Word})
NewKey = TypedDict("NewKey", {"id": str, "user": str, "secret": str})
CREATE_ACCESS_KEY = Operation("create_access_key", KeyRow, NewKey, "admin")
"""Creates credentials for the SQS gateway."""

AccessKeys = TypedDict("AccessKeys", {"items": list[KeyRow], "after": str | None})
LIST_ACCESS_KEYS = Operation("list_access_keys", ListOfUser, AccessKeys, "admin", audit="denials")
"""The access keys, paged like `list_users`."""
DELETE_ACCESS_KEY = Operation("delete_access_key", DeleteById, Empty, "admin")
"""Deletes an access key. `missing_ok` is as in `delete_user`."""

KeyScope = TypedDict("KeyScope", {"id": Word, "date": Word, "region": Word, "service": Word})
DerivedKey = TypedDict("DerivedKey", {"user": str, "key": bytes}, total=False)
SIGNING_KEY = Operation("signing_key", KeyScope, DerivedKey, "admin", audit="denials")
"""The AWS Signature Version 4 key of an access key. The reply is empty for an unknown id."""


class SetQuota(TypedDict, total=False):
    user: Word | None
    queue: QueueName | None
    messages_per_second: Limit | None
    bytes_per_second: Limit | None
    connections: Limit | None
    queues: Limit | None
    stored_bytes: Limit | None
    producers: Limit | None
    sessions: Limit | None
    keeps_others: bool


SET_QUOTA = Operation("set_quota", SetQuota, Empty, "admin")
"""Replaces the quota of one user or one queue. With `keeps_others`, from level 10, absent limits stay."""


class QuotaRow(TypedDict):
    """The limits of a `subject`, which is `user:NAME` or `queue:NAME`. 0 means unlimited."""

    subject: str
    messages_per_second: int
    bytes_per_second: int
    connections: int
    queues: NotRequired[int]
    stored_bytes: NotRequired[int]
    producers: NotRequired[int]
    sessions: NotRequired[int]


Quotas = TypedDict("Quotas", {"items": list[QuotaRow], "after": str | None})
LIST_QUOTAS = Operation("list_quotas", ListRequest, Quotas, "audit", audit="denials")
"""The quotas, paged like `list_users`."""
