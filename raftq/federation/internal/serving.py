"""The federated client of a gateway, and its leases."""

from raftq.federation.gateway_client import GatewayFederatedClient
from raftq.federation.leases import FederatedLeaseSource

__all__ = ["FederatedLeaseSource", "GatewayFederatedClient"]
