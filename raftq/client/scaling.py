"""The public path of `ClusterAdmin`."""

from raftq.client.administration.cluster_admin import ClusterAdmin

__all__ = ["ClusterAdmin"]
