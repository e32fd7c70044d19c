"""The federated clients of applications and their workers, which poll each part of a queue."""

from raftq.federation.client import BaseFederatedClient
from raftq.federation.clusters.registry import ClusterOptions
from raftq.federation.member import MemberClient
from raftq.federation.polled import PolledParts, WorkerClient

__all__ = ["BaseFederatedClient", "ClusterOptions", "MemberClient", "PolledParts", "WorkerClient"]
