"""Gives the gateway's SQS endpoint one client interface, whether it fronts a cluster or a federation.

In a federation, a queue has a part in each of several clusters, and users are defined in the home cluster.
"""

from functools import partial
from typing import Protocol

from raftq import AsyncClient, Message, QueueClient, QueueDescription
from raftq.base.security.permissions import User
from raftq.client.internal.deliveries import LeaseSource
from raftq.federation.internal.serving import FederatedLeaseSource, GatewayFederatedClient
from raftq.gateway.originals import OriginalPosition, find_original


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
