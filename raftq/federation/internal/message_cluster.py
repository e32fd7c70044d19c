"""Sets the cluster that a federated message comes from, as for its copy in a handler process."""

from raftq.federation.message import on_cluster

__all__ = ["on_cluster"]
