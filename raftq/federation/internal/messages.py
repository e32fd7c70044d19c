"""Tells and sets the cluster that a federated message comes from, as for its copy in a handler process."""

from raftq.federation.message import cluster_of, on_cluster

__all__ = ["cluster_of", "on_cluster"]
