"""The dashboard's pages and actions that manage users, permissions and credentials. A new secret is shown once."""

from collections.abc import Iterable
from hashlib import sha256
from typing import Final
from urllib.parse import quote

from starlette.exceptions import HTTPException

from raftq import AccessKey, Token
from raftq.base.security.permissions import CLUSTER_PERMISSIONS, PERMISSIONS
from raftq.base.security.scram import MAX_PASSWORD, is_session_token
from raftq.errors import InvalidArgument
from raftq.gateway.ui.forms import WrongField, blaming, integer, require_confirmation
from raftq.gateway.ui.visit import Context, NewSession, Params, SecretPage, Visit, VisitorSessions

USERS_PER_PAGE: Final = 50


def user_url(name: str, done: str = "") -> str:
    return f"/ui/users/{quote(name, safe='')}" + (f"?done={done}" if done else "")


async def list_page(visit: Visit, params: Params) -> Context:
    search, start = params.get("q", "").strip(), integer(params, "start") or 0
    users = await visit.client.list_users()
    found = [each for each in users if search.lower() in (each.name or "").lower()]
    stop = start + USERS_PER_PAGE
    return {
        "search": search,
        "count": len(found),
        "users": found[start:stop],
        "next_start": stop if stop < len(found) else None,
    }


async def page(visit: Visit, params: Params) -> Context:
    client, name = visit.client, params["name"]
    subject = next((each for each in await client.list_users() if each.name == name), None)
    if subject is None:
        raise HTTPException(404, "There is no such user.")
    is_admin = visit.user.may("admin")
    tokens = await client.list_tokens(name) if is_admin else []
    keys = await client.list_access_keys(name) if is_admin else []
    return {
        "subject": subject,
        "tokens": tokens,
        "keys": keys,
        "issued_tokens": _issued(tokens),
        "issued_keys": _issued(keys),
        "own_token": visit.token.partition(".")[0],
    }


def _new_password(params: Params) -> str:
    if (password := params.get("password", "")) != params.get("repeated", password):
        raise WrongField("repeated", InvalidArgument("the two passwords differ"))
    return password


def _issued(credentials: Iterable[Token | AccessKey]) -> str:
    """A digest of a user's credentials, without those of logins."""
    ids = sorted(each.id for each in credentials if not is_session_token(each.id))
    return sha256(" ".join(ids).encode()).hexdigest()[:16]


def _require_first_submission(params: Params, credentials: Iterable[Token | AccessKey]) -> None:
    """Refuse a form that has created its credential already, as when the page with the secret is reloaded."""
    if params.get("issued") not in {None, _issued(credentials)}:
        raise InvalidArgument(
            "nothing was created: this form was submitted before, or the list has changed; check it, and try again"
        )


async def create(visit: Visit, params: Params) -> str:
    """Create a user. The cluster's first does not turn logins on yet, which would lock this gateway out."""
    name, password = params.get("user", "").strip(), _new_password(params) or None
    with blaming("password" if len(password or "") > MAX_PASSWORD else "user"):
        await visit.client.create_user(name, password, staged=visit.user.name is None)
    return user_url(name, "user_created")


async def delete(visit: Visit, params: Params) -> str:
    require_confirmation(params, params["name"])
    await visit.client.delete_user(params["name"])
    return "/ui/users?done=user_deleted"


async def grant(visit: Visit, params: Params) -> str:
    chosen = [each for each in PERMISSIONS if params.get(each)]
    queues = params.get("queues", "").strip()
    if not chosen:
        raise InvalidArgument("choose at least one permission")
    if of_queues := [each for each in chosen if each not in CLUSTER_PERMISSIONS]:
        with blaming("queues"):
            await visit.client.grant(params["name"], of_queues, queues or None)
    if of_cluster := [each for each in chosen if each in CLUSTER_PERMISSIONS]:
        await visit.client.grant(params["name"], of_cluster)
    return user_url(params["name"], "granted")


async def revoke(visit: Visit, params: Params) -> str:
    permission, queues = params.get("permission", ""), params.get("queues", "")
    await visit.client.revoke(params["name"], [permission], queues)
    return user_url(params["name"], "revoked") if params["name"] != visit.user.name else "/ui"


async def set_password(visit: Visit, params: Params) -> str:
    with blaming("password"):
        await visit.client.set_password(params["name"], _new_password(params))
    return user_url(params["name"], "password")


async def create_token(visit: Visit, params: Params) -> SecretPage:
    expires_in = params.get("expires_in", "").strip() or None
    _require_first_submission(params, await visit.client.list_tokens(params["name"]))
    with blaming("expires_in"):
        token = await visit.client.create_token(params["name"], expires_in=expires_in)
    return SecretPage("secret", {"name": params["name"], "secrets": {"Token": token.secret}})


async def revoke_token(visit: Visit, params: Params) -> str:
    await visit.client.revoke_token(params.get("id", ""))
    return user_url(params["name"], "token_revoked")


async def create_key(visit: Visit, params: Params) -> SecretPage:
    _require_first_submission(params, await visit.client.list_access_keys(params["name"]))
    key = await visit.client.create_access_key(params["name"])
    secrets = {"Access key id": key.id, "Secret access key": key.secret}
    return SecretPage("secret", {"name": params["name"], "secrets": secrets})


async def delete_key(visit: Visit, params: Params) -> str:
    await visit.client.delete_access_key(params.get("id", ""))
    return user_url(params["name"], "key_deleted")


async def account(visit: Visit, _params: Params) -> Context:
    if visit.user.name is None:
        raise HTTPException(404, "An open cluster has no logins.")
    return {}


async def change_own_password(sessions: VisitorSessions, visit: Visit, params: Params) -> NewSession:
    """Change the visitor's password. It needs the current one, so a stolen session cannot take over the user."""
    name, current = visit.user.name or "", params.get("current", "")
    new = _new_password(params)
    with blaming("password"):
        await sessions.change_password(name, current=current, new=new)
    return NewSession("/ui/account?done=password", await sessions.log_in(name, new))
