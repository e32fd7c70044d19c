"""Compatibility: the released import path of the types that `FederatedClient.status` returns."""

from raftq.federation.clusters.health import ClusterRow, FederationStatus, QueueRow

__all__ = ["ClusterRow", "FederationStatus", "QueueRow"]
