"""The public path of `ClusterAdmin`."""

from raftq.client.administration.cluster import ClusterAdmin

__all__ = ["ClusterAdmin"]
