"""`raftq user` and `raftq quota`: users, permissions, tokens, access keys and quotas."""

import os
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Annotated, Any

import typer

from raftq.base.security.permissions import ADMIN, CLUSTER_PERMISSIONS, User, make_grants, named_queues, split_pattern
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.declaration import App
from raftq.cli.framework.output import iso, print_note, print_result
from raftq.cli.framework.passwords import new_password
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, DURATION, FILE, SIZE, JsonOption, ServerOptions
from raftq.cli.framework.tables import print_table
from raftq.client.administration.user_admin import Quota
from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, RaftqError

app = App(
    help="""Manage users, permissions, tokens and access keys.

    Start the nodes with RAFTQ_ADMIN_PASSWORD to create the user `admin`. Every command logs in with
    RAFTQ_USER and RAFTQ_PASSWORD, with RAFTQ_TOKEN, or with USER:PASSWORD@ in the URL.
    """
)
tokens = App(help="Revocable credentials for services.")
access_keys = App(help="Credentials for the SQS gateway.")
quotas = App(help="Limit what users and queues may use.")


@dataclass(frozen=True, kw_only=True)
class NewUser:
    """The user that the command is to create, with its permissions and the file for its token."""

    name: str
    password: str | None = field(repr=False)
    is_staged: bool
    permissions: list[str]
    queues: str
    token_file: Path | None

    async def create(self, client: AsyncClient) -> User:
        """Create the user. If a later step fails, delete it, so that the command can be repeated.

        Raises: RaftqError, OSError.
        """
        grants = make_grants(self.permissions, self.queues)
        if grants or self.token_file:
            await _require_new(client, self.name)
            if not self.is_staged and (await client.whoami()).name is None:
                if grants != [ADMIN] or self.password is None or self.token_file:
                    raise InvalidArgument(
                        "this cluster is open, so its first user would become an administrator; "
                        "run `raftq user create admin` first, or add --staged"
                    )
                return await self._secure(client)
        if self.token_file:
            _reserve(self.token_file)
        user = await client.create_user(self.name, self.password, staged=self.is_staged)
        try:
            if grants:
                await client.grant(self.name, self.permissions, self.queues)
            if self.token_file:
                token = await client.create_token(self.name)
                _save(self.token_file, str(token.secret))
        except RaftqError, OSError:
            await client.delete_user(self.name)
            raise
        return User(user.name, (*user.grants, *dict.fromkeys(grants)))

    async def _secure(self, client: AsyncClient) -> User:
        """Secure an open cluster with this user. A node accepts any name that has been staged with `admin`."""
        await client.create_user(self.name, staged=True)
        try:
            await client.grant(self.name, self.permissions)
            return await client.create_user(self.name, self.password)
        except RaftqError:
            with suppress(RaftqError):  # The cluster may be secured after all.
                await client.delete_user(self.name)
            raise


async def _require_new(client: AsyncClient, name: str) -> None:
    """Refuse a user that exists.

    `create_user` would accept one without a password, taking the call for a retry.
    """
    if any(user.name == name for user in await client.list_users()):
        raise InvalidArgument(
            f"the user {name!r} already exists; add to it with `raftq user grant` and `raftq user token create`"
        )


def _reserve(path: Path) -> None:
    """Make sure that the token file is empty and writable.

    A new one is private; an existing one keeps its mode.
    """
    try:
        if path == Path("-") or (path.exists() and (not path.is_file() or path.stat().st_size)):
            raise InvalidArgument(f"{path} is not an empty file; give --save-token another one")
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600))
    except OSError as error:
        raise InvalidArgument(f"cannot write a token to {path}: {error.strerror}") from error


def _save(path: Path, secret: str) -> None:
    with path.open("w", encoding="ascii") as file:
        print(secret, file=file, flush=True)
        os.fsync(file.fileno())


app.add_typer(tokens, name="token")
app.add_typer(access_keys, name="access-key")

Name = Annotated[str, typer.Argument(metavar="USER", help="The user's name.")]
AnyName = Annotated[str | None, typer.Argument(metavar="[USER]", help="The user's name.")]
Id = Annotated[str, typer.Argument(metavar="ID", help="As `list` shows it.")]
Permissions = Annotated[
    list[str], typer.Argument(metavar="PERMISSION...", help="send, receive, manage, audit or admin.")
]
_QUEUES = typer.Option(
    "--queues", "--queue", metavar="PATTERN", help="A queue name, or QUEUE~SUBSCRIPTION; `*` matches any characters."
)
Queues = Annotated[str, _QUEUES]
GrantedQueues = Annotated[str | None, _QUEUES]
PasswordFile = Annotated[
    Path | None, typer.Option(**FILE, help="Read the password from this file instead of a prompt or a pipe.")
]


def _rows(as_json: bool, key: str, rows: list[dict[str, Any]]) -> None:
    if rows and not as_json:
        print_table([name.replace("_", " ") for name in rows[0]], [[*row.values()] for row in rows])
    else:
        print_result(as_json, f"no {key.replace('_', ' ')}", **{key: rows})


def _split(permissions: list[str]) -> list[str]:
    return " ".join(permissions).replace(",", " ").split()


def _user_map(user: User) -> dict[str, Any]:
    return {"name": user.name, "grants": [grant._asdict() for grant in user.grants]}


def _grants(user: User) -> str:
    texts = [name if name in CLUSTER_PERMISSIONS else f"{name} on {queues}" for name, queues in user.grants]
    return ", ".join(texts) or "no permissions"


@app.command("create")
def create(
    name: Name,
    password_file: PasswordFile = None,
    no_password: Annotated[bool, typer.Option("--no-password", help="For tokens and access keys only.")] = False,
    staged: Annotated[bool, typer.Option("--staged", help="Leave an open cluster open, to prepare its users.")] = False,
    permissions: Annotated[
        list[str] | None, typer.Option("--grant", metavar="A,B", help="Give these permissions, on --queues.")
    ] = None,
    queues: GrantedQueues = None,
    save_token: Annotated[
        Path | None,
        typer.Option(
            **FILE, help="Write a token that never expires to this new or empty file, and ask for no password."
        ),
    ] = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Create a user, by default without permissions.

    On an open cluster, creating `admin` turns access control on for good, and makes it the administrator.
    Any other user there needs --staged, or --grant admin.

    ```
    raftq user create alice
    raftq user create shop --password-file shop.txt
    raftq user create worker --grant send,receive --queues 'shop.*' --save-token worker.token
    ```
    """
    if no_password and password_file:
        raise typer.BadParameter("give either --no-password or --password-file")
    names = [each.lower() for each in _split(permissions or [])]
    if queues is not None and not names:
        raise typer.BadParameter("--queues needs --grant, such as --grant send,receive")
    pattern = named_queues(names, queues)
    has_password = password_file or not (no_password or save_token)
    wanted = NewUser(
        name=name,
        password=new_password(password_file) if has_password else None,
        is_staged=staged,
        permissions=names,
        queues=pattern,
        token_file=save_token,
    )
    user = with_client(servers, wanted.create)
    saved = f"; its token is in {save_token}" if save_token else ""
    print_result(as_json, f"created user {name}: {_grants(user)}{saved}", **_user_map(user))
    if user.grants and not names:
        print_note("the cluster now requires a login: set RAFTQ_USER and RAFTQ_PASSWORD")


@app.command("delete")
def delete(name: Name, servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """Delete a user with their tokens and access keys, and disconnect them.

    ```
    raftq user delete alice
    ```
    """
    with_client(servers, lambda client: client.delete_user(name))
    print_result(as_json, f"deleted user {name}", deleted=name)


@app.command("list")
def list_users(servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """List the users and their permissions.

    ```
    raftq user list
    ```
    """
    users = with_client(servers, lambda client: client.list_users())
    rows = [_user_map(user) if as_json else {"user": user.name, "permissions": _grants(user)} for user in users]
    _rows(as_json, "users", rows)


@app.command("whoami")
def whoami(servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """Show who you are logged in as, and your permissions.

    ```
    raftq user whoami
    ```
    """
    user = with_client(servers, lambda client: client.whoami())
    text = f"{user.name}: {_grants(user)}" if user.name else "this cluster is open to everyone"
    print_result(as_json, text, **_user_map(user))


@app.command("passwd")
def passwd(
    name: Name,
    password_file: PasswordFile = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Change a password. Clients that logged in with the old one are disconnected.

    ```
    raftq user passwd alice
    ```
    """
    password = new_password(password_file)
    with_client(servers, lambda client: client.set_password(name, password))
    print_result(as_json, f"changed the password of {name}", user=name)


@app.command("grant")
def grant(
    name: Name,
    permissions: Permissions,
    queues: GrantedQueues = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Give permissions on queues (send, receive, manage), which need --queues, or on the cluster (audit, admin).

    ```
    raftq user grant shop send receive --queues 'orders*'
    raftq user grant billing receive --queues 'orders~billing'
    raftq user grant alice audit
    ```
    """
    names = _split(permissions)
    queues = named_queues([each.lower() for each in names], queues)
    with_client(servers, lambda client: client.grant(name, names, queues))
    text = f"granted {', '.join(names)} on {queues} to {name}"
    pattern = split_pattern(queues)
    print_result(as_json, text, user=name, granted=names, queues=queues)
    if pattern.subscriptions is not None and pattern.subscriptions.endswith(".fifo"):
        native = f"{pattern.queues}.fifo~{pattern.subscriptions.removesuffix('.fifo')}"
        print_note(f"Grants use native names. For the SQS name {queues}, grant {native!r}.")


@app.command("revoke")
def revoke(
    name: Name,
    permissions: Permissions,
    queues: Queues = "*",
    keep_subscriptions: Annotated[
        bool, typer.Option("--keep-subscriptions", help="Leave the grants that name a subscription.")
    ] = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Take permissions away, also from open connections.

    ```
    raftq user revoke shop send receive --queues 'orders*'
    raftq user revoke shop send
    ```
    """
    names = _split(permissions)
    with_client(servers, lambda client: client.revoke(name, names, queues, keep_subscriptions=keep_subscriptions))
    text = f"revoked {', '.join(names)} on {queues} from {name}"
    print_result(as_json, text, user=name, revoked=names, queues=queues)


@tokens.command("create")
def create_token(
    name: AnyName = None,
    expires_in: Annotated[float | None, typer.Option(**DURATION, help="Like 12h or 90d. Default: never.")] = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Print a new token for RAFTQ_TOKEN, by default for yourself. It is shown only once.

    ```
    raftq user token create shop --expires-in 90d
    ```
    """
    token = with_client(servers, lambda client: client.create_token(name, expires_in=expires_in))
    expiry = {"expires_at": token.expires_at and iso(token.expires_at)}
    print_result(as_json, str(token.secret), **asdict(token) | expiry)


@tokens.command("list")
def list_tokens(name: AnyName = None, servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """List the valid tokens, without their secrets.

    ```
    raftq user token list shop
    ```
    """
    found = with_client(servers, lambda client: client.list_tokens(name))
    rows = [
        {"id": each.id, "user": each.user, "expires_at": each.expires_at and iso(each.expires_at)} for each in found
    ]
    _rows(as_json, "tokens", rows)


@tokens.command("revoke")
def revoke_token(token: Id, servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """Revoke a token and close the connections that use it.

    ```
    raftq user token revoke rqt_0123456789abcdef
    ```
    """
    token_id = token.partition(".")[0]
    with_client(servers, lambda client: client.revoke_token(token_id))
    print_result(as_json, f"revoked token {token_id}", revoked=token_id)


@access_keys.command("create")
def create_access_key(name: Name, servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """Print a new access key for SQS clients. The secret is shown only once.

    ```
    raftq user access-key create shop
    ```
    """
    key = with_client(servers, lambda client: client.create_access_key(name))
    text = f"export AWS_ACCESS_KEY_ID={key.id} AWS_SECRET_ACCESS_KEY={key.secret}"
    print_result(as_json, text, **asdict(key))


@access_keys.command("list")
def list_access_keys(
    name: AnyName = None, servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False
) -> None:
    """List the access keys, without their secrets.

    ```
    raftq user access-key list
    ```
    """
    keys = with_client(servers, lambda client: client.list_access_keys(name))
    _rows(as_json, "access_keys", [{"id": key.id, "user": key.user} for key in keys])


@access_keys.command("delete")
def delete_access_key(key_id: Id, servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """Delete an access key.

    ```
    raftq user access-key delete RQABCDEFGHIJKLMNOPQR
    ```
    """
    with_client(servers, lambda client: client.delete_access_key(key_id))
    print_result(as_json, f"deleted access key {key_id}", deleted=key_id)


@quotas.command("set")
def set_quota(
    user: Annotated[str | None, typer.Option(help="The user to limit.")] = None,
    queue: Annotated[str | None, typer.Option(help="The queue to limit.")] = None,
    messages_per_second: Annotated[int | None, typer.Option(min=0, help="Messages sent, in the whole cluster.")] = None,
    bytes_per_second: Annotated[int | None, typer.Option(**SIZE, help="Bytes sent, in the whole cluster.")] = None,
    connections: Annotated[int | None, typer.Option(min=0, help="Connections to each node.")] = None,
    queues: Annotated[int | None, typer.Option(min=0, help="Queues that the user has created.")] = None,
    stored_bytes: Annotated[
        int | None, typer.Option(**SIZE, help="Bytes stored in the queues that the user has created.")
    ] = None,
    producers: Annotated[int | None, typer.Option(min=0, help="The user's named producers in each group.")] = None,
    sessions: Annotated[int | None, typer.Option(min=0, help="The user's sessions in each group.")] = None,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Change the given limits of a user or a queue, and keep the others. 0 lifts a limit.

    ```
    raftq quota set --user shop --messages-per-second 1000 --connections 20
    raftq quota set --user billing --queues 50 --stored-bytes 10GB
    raftq quota set --queue orders --bytes-per-second 10MB --connections 0
    ```
    """
    limits = (messages_per_second, bytes_per_second, connections)
    given = asdict(Quota(user, queue, *limits, queues, stored_bytes, producers, sessions))

    async def change(client: AsyncClient) -> Quota:
        await client.set_quota(**{name: value for name, value in given.items() if value is not None})
        found = (each for each in await client.list_quotas() if (each.user, each.queue) == (user, queue))
        return next(found, Quota(user, queue))

    _rows(as_json, "quotas", [asdict(with_client(servers, change))])


@quotas.command("list")
def list_quotas(servers: ServerOptions = DEFAULT_SERVERS, as_json: JsonOption = False) -> None:
    """List the quotas.

    ```
    raftq quota list
    ```
    """
    found = with_client(servers, lambda client: client.list_quotas())
    _rows(as_json, "quotas", [asdict(quota) for quota in found])
