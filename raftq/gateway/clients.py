"""The HTTP gateway's raftq clients: its own, and one that acts for each authenticated user.

The gateway logs in as an administrator. Acting as the caller lets the cluster enforce that user's grants. An
open cluster has no users, and its callers are anonymous.

The SQS endpoint gets one client interface, whether it fronts a cluster or a federation.
In a federation, a queue has a part in each of several clusters, and users are defined in the home cluster.
"""

import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Final, NamedTuple, Protocol

from async_lru import alru_cache

from raftq import AsyncClient, Message, QueueClient, QueueDescription, SigningKey
from raftq.base.env.network import is_beyond_loopback
from raftq.base.security.allow_open import SWITCH, is_open_allowed
from raftq.base.security.permissions import User
from raftq.base.wire import operations as ops
from raftq.client.internal.client_state import adaptive_timeout
from raftq.client.internal.control_requests import ControlRequests
from raftq.client.internal.external_deliveries import LeaseSource
from raftq.client.internal.serving import ClientSweeper
from raftq.client.internal.setting_checks import ScopedKeys
from raftq.errors import AccessDenied, InvalidArgument, QueueNotFound, RaftqError
from raftq.federation.internal.gateway_client import FederatedLeaseSource, GatewayFederatedClient
from raftq.federation.internal.part_requests import fetch_names
from raftq.gateway.settings import Settings, cannot_listen

_PROBE_SECONDS: Final = 2.0
_CACHE_SECONDS: Final = 1.0
"""How long a deleted access key, or an open cluster's first user, can go unnoticed."""
IDLE_SECONDS: Final = 600.0
"""A sweep closes the clients that were unused for this long, and those of deleted users."""
_NO_LOGIN: Final[dict[str, Any]] = {"user": "", "password": "", "token": None, "credentials": None, "token_file": None}
"""The client options for anonymous callers. With the gateway's login they would be administrators
of a cluster that has just been secured, or of a secured member of a federation."""

_ALL: Final = 1 << 32


class OriginalPosition(NamedTuple):
    """The position of the first message with a dedup id. Only a federation names the `cluster`."""

    partition: int
    offset: int
    cluster: str | None = None


async def find_original(
    client: AsyncClient, queue: str, *, key: bytes, dedup_id: str, compares_key: bool
) -> OriginalPosition | None:
    """Return the message that one with this key and id would duplicate.

    With `compares_key`, the original counts only if it is known to have the same key.

    Raises: RaftqError.
    """
    found = await ControlRequests(client).find_original(queue, key=key, dedup_id=dedup_id, compares_key=compares_key)
    return None if found is None else OriginalPosition(*found.position)


class GatewayClient(QueueClient[Message], Protocol):
    """What the SQS endpoint needs of a cluster or a federation."""

    def __hash__(self) -> int: ...
    async def whoami(self) -> User: ...
    async def list_users(self) -> list[User]: ...


GatewayLeaseSource = LeaseSource | FederatedLeaseSource


def lease_source(client: GatewayClient, queue: str, subscription: str) -> GatewayLeaseSource:
    if isinstance(client, GatewayFederatedClient):
        return client.lease_source(queue, subscription)
    assert isinstance(client, AsyncClient)
    return LeaseSource(client, queue, subscription)


async def policy_holders(client: GatewayClient, queue: str) -> list[AsyncClient]:
    """Return the clients of the clusters that need the grants of a queue's policy."""
    if isinstance(client, GatewayFederatedClient):
        return await client.policy_holders(queue)
    assert isinstance(client, AsyncClient)
    return [client]


async def original_in(
    client: GatewayClient, queue: str, *, key: bytes, dedup_id: str, compares_key: bool
) -> OriginalPosition | None:
    """Find the earlier message that a send with this dedup id would duplicate, in a cluster or a federation."""
    find = partial(find_original, queue=queue, key=key, dedup_id=dedup_id, compares_key=compares_key)
    if isinstance(client, GatewayFederatedClient):
        cluster, found = await client.on_cluster_of_key(queue, key, find)
        return found and found._replace(cluster=cluster)
    assert isinstance(client, AsyncClient)
    return await find(client)


async def describe_parts(client: GatewayClient, queue: str) -> dict[str | None, QueueDescription]:
    """Describe a queue in each available cluster that has a part of it. Without a federation, the cluster is None."""
    if isinstance(client, GatewayFederatedClient):
        return dict((await client.describe_parts(queue)).items())
    return {None: await client.describe_queue(queue)}


def cluster_of(item: object) -> str | None:
    """A message's or receipt's cluster, or None without a federation."""
    return getattr(item, "cluster", None)


def partition_name(item: object, partition: object) -> str:
    """A message's or receipt's partition, made unique within a federation."""
    cluster = cluster_of(item)
    return str(partition) if cluster is None else f"{cluster}/{partition}"


@dataclass(slots=True)
class _SharedClient:
    """One user's client, with the number of requests that use it and the time of its last use."""

    client: GatewayClient
    holders: int = 0
    used_at: float = field(default_factory=time.monotonic)


class GatewayClients:
    """The gateway's own client, and one for each user that it acts for."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._keys = ScopedKeys(settings.encryption_keys)
        self.own = self.create()
        self._by_user: dict[str | None, _SharedClient] = {}
        self._sweeper = ClientSweeper(self.own, self._close_if_unused)
        self._user_names = alru_cache(ttl=_CACHE_SECONDS)(self._list_user_names)
        self._has_users = False
        self._whoami = alru_cache(ttl=_CACHE_SECONDS)(self.own.whoami)
        self._signing_key = alru_cache(maxsize=10_000, ttl=_CACHE_SECONDS)(self.own.signing_key)

    def create(self, **overrides: Any) -> AsyncClient:
        """A new client with the gateway's options, which the caller must close."""
        return AsyncClient(**self._options(**overrides))

    def allow(self, seconds: float) -> float:
        """Return the timeout for a request that normally takes at most `seconds`. It grows in a slow cluster."""
        return adaptive_timeout(self.own, seconds)

    async def probe(self) -> None:
        """Read from a quorum of the metadata group. A node's status can still name a leader that is gone.

        Raises: the error of the last attempt, which cancelling a call with a longer timeout would hide.
        """
        request = ops.METADATA(queue="readiness-probe", fresh=True)
        with suppress(QueueNotFound):
            await ControlRequests(self.own, self.allow(_PROBE_SECONDS)).call(request)

    def _options(self, **overrides: Any) -> dict[str, Any]:
        settings = self._settings
        options: dict[str, Any] = {"url": settings.url, "encryption_keys": self._keys}
        if "password" in overrides:  # Another's login replaces the gateway's own.
            options |= {"credentials": None, "token_file": None}
        return settings.client_options | options | overrides

    @contextmanager
    def for_user(self, user: str | None) -> Iterator[GatewayClient]:
        """A shared client with an authenticated user's permissions; None is for open clusters."""
        if user not in self._by_user:
            client = self._acting_as(user, federated=self._settings.federation)
            self._by_user[user] = _SharedClient(client)
            home = client if isinstance(client, AsyncClient) else client.home_client
            self._sweeper.add(user, home)
        shared = self._by_user[user]
        shared.holders += 1
        try:
            yield shared.client
        finally:
            shared.holders -= 1
            shared.used_at = time.monotonic()

    @asynccontextmanager
    async def for_gateway(self) -> AsyncIterator[GatewayClient]:
        """A client with the gateway's permissions. Unlike `own`, it reaches a federation's queues."""
        with self.for_user((await self._whoami()).name) as client:
            yield client

    async def _list_user_names(self) -> tuple[float, set[str | None]]:
        return time.monotonic(), {each.name for each in await self.own.list_users()}

    async def _close_if_unused(self, user: str | None) -> bool:
        listed_at, names = await self._user_names()
        if (shared := self._by_user.get(user)) is None:
            return True
        idle_seconds = max(IDLE_SECONDS, 2 * self.own.timeout) if user in names else 0
        if shared.holders or listed_at - shared.used_at < idle_seconds:
            return False
        del self._by_user[user]
        await shared.client.close(flush=False)
        return user not in self._by_user

    def _acting_as(self, user: str | None, *, federated: bool) -> AsyncClient | GatewayFederatedClient:
        login = _NO_LOGIN if user is None else {}
        if not federated:
            return self.create(act_as=user, **login)
        each = {name: own | login for name, own in self._settings.cluster_options.items()}
        return GatewayFederatedClient(**self._options(act_as=user, cluster_options=each, **login))

    @asynccontextmanager
    async def for_task(self, user: str | None, queue: str, *, home_only: bool = False) -> AsyncIterator[GatewayClient]:
        """A client with the user's permissions, for a background task that receives from `queue`.

        A connection counts as a consumer until it closes, so the task gets its own, unless a
        quota might refuse that. With `home_only`, it is a client of the cluster in `--url`.
        """
        federated = self._settings.federation and not home_only
        if not home_only and await self._limits_connections(user, queue):
            with self.for_user(user) as shared:
                yield shared
            return
        client = self._acting_as(user, federated=federated)
        try:
            yield client
        finally:
            await client.close(flush=False)

    async def _limits_connections(self, user: str | None, queue: str) -> bool:
        try:
            quotas = await self.own.list_quotas()
        except RaftqError:
            return True
        subjects = {(user, None), (None, queue)}
        return any(each.connections and (each.user, each.queue) in subjects for each in quotas)

    async def is_open(self) -> bool:
        """Whether the cluster has no users. Once it has some, it never opens again.

        Raises: AuthenticationFailed or AccessDenied unless the gateway is an administrator; InvalidArgument if
        it must not serve an open cluster, or plain HTTP.
        """
        if not self._has_users:
            user = await self._whoami()
            if not user.may("admin"):
                raise AccessDenied("the gateway must log in as an administrator")
            self._has_users = user.name is not None
        # Not only at the start: a worker that is restarted may find another cluster at the same URL.
        if not self._has_users and not self._is_network_trusted:
            raise InvalidArgument(
                "the cluster has no users, so anyone who reaches the gateway beyond loopback could use every "
                "queue. To secure it, run `raftq user create admin`, and give the gateway that login in RAFTQ_USER "
                f"and RAFTQ_PASSWORD. On a network that you trust, start the gateway with {SWITCH}"
            )
        if not self._settings.is_https and not self._is_network_trusted:
            raise InvalidArgument(
                "the gateway would serve plain HTTP beyond loopback, so anyone on the network could read messages "
                "and passwords, and repeat signed requests. Give it --tls-cert and --tls-key, or the https:// "
                f"address of its proxy as --public-url. On a network that you trust, start the gateway with {SWITCH}"
            )
        return not self._has_users

    @cached_property
    def _is_network_trusted(self) -> bool:
        settings = self._settings
        try:
            return is_open_allowed(settings.allow_open) or not is_beyond_loopback(settings.host)
        except OSError as error:
            raise cannot_listen(settings, error) from error

    async def signing_key(self, access_key_id: str, date: str, region: str) -> SigningKey | None:
        """The key that verifies SQS requests in this scope, or None for an unknown access key."""
        return await self._signing_key(access_key_id, date=date, region=region)

    async def close(self) -> None:
        for client in (self.own, *(each.client for each in self._by_user.values())):
            await client.close(flush=False)


async def queue_names(
    client: GatewayClient, *, prefix: str = "", after: str = "", limit: int = _ALL, dead_letter_queue: str | None = None
) -> list[str]:
    """Return up to `limit` names with this prefix that sort after `after`.

    With `dead_letter_queue`, only the queues that forward to it count.
    """
    if not prefix.isascii() or len(prefix) > ops.NAME_PART_MAX:
        return []
    after = "".join(min(each, "\x7f") for each in after[: ops.NAME_PART_MAX])
    wanted = ops.GetNames(prefix=prefix, after=after, limit=limit)
    return await fetch_names(client, wanted, dead_letter_queue)
