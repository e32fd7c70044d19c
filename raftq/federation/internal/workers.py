"""The federated clients of applications and their workers, which poll each part of a queue."""

from typing import Any

from raftq.federation.client import BaseFederatedClient
from raftq.federation.clusters.registry import ClusterOptions
from raftq.federation.member import ClusterClient, MemberClient
from raftq.federation.polled import PolledParts, WorkerClient

__all__ = ["BaseFederatedClient", "ClusterOptions", "MemberClient", "PolledParts", "WorkerClient", "home_of"]


def home_of(client: BaseFederatedClient[Any]) -> ClusterClient:
    """Return the client of the federation's home cluster."""
    return client._registry.home  # noqa: SLF001
