"""The federated clients of applications and their workers, which poll each part of a queue."""

from typing import Any

from raftq.federation.client import BaseFederatedClient
from raftq.federation.clusters.registry import ClusterOptions
from raftq.federation.member import ClusterClient, MemberClient
from raftq.federation.polled import PolledParts, WorkerClient

__all__ = [
    "BaseFederatedClient",
    "ClusterOptions",
    "MemberClient",
    "PolledParts",
    "WorkerClient",
    "home_of",
    "member_of",
]


def home_of(client: BaseFederatedClient[Any]) -> ClusterClient:
    """Return the client of the federation's home cluster."""
    return client._registry.home  # noqa: SLF001


def member_of(client: Any, receipt: Any) -> MemberClient:
    """Return a federated client's client of the cluster that has given it this receipt."""
    member: MemberClient = client._registry.member(receipt.cluster)  # noqa: SLF001
    return member
