"""Builds the client with which a node reaches another cluster of its federation.

A federation's registry of queues can be split over several clusters, whose nodes then call each other.
"""

from raftq.base.ids import ClusterId
from raftq.client.ports import Outside, real_outside
from raftq.client.transport.routing import Router
from raftq.client.transport.tls import Trust, network_for
from raftq.client.transport.url import parse_url


async def dial(
    url: str, token: str, cluster: str, *, outside: Outside | None = None, tls_ca: Trust | None = None
) -> Router:
    """Return a router that accepts only the cluster with the id `cluster`. It connects on first use."""
    servers, outside = parse_url(url).with_login(user="", token=token), outside or real_outside()
    network = network_for(outside.network, servers, tls_ca if servers.tls else None)
    router = Router(outside, servers, "raftq-registry", network=network)
    router.cluster = ClusterId(int(cluster, 16))
    return router
