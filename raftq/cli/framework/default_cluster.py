"""Chooses the cluster for a command that was given no URL.

The default URL lists three local ports, and the nodes on them may belong to different clusters.
"""

import asyncio
from typing import Final

from raftq.base.addresses import Address
from raftq.base.env import loop
from raftq.client.ports import real_outside
from raftq.client.transport.routing import Router
from raftq.client.transport.url import Servers, parse_url
from raftq.errors import ConnectionFailed, RaftqError, TlsError

PROBE_SECONDS: Final = 1.0


def first_cluster(url: str) -> str:
    """Probe the nodes in `url`, and return it without those of another cluster than the first to respond.

    A node that refuses the handshake counts as responding. The command must then fail with that refusal,
    instead of going to another cluster.
    """
    addresses = parse_url(url).addresses

    async def probe() -> list[int | RaftqError]:
        return await asyncio.gather(*map(_cluster_at, addresses))

    found = dict(zip(addresses, loop.run(probe()), strict=True))
    first = next(filter(None, found.values()), 0)
    return Servers(tuple(each for each in addresses if found[each] in {0, first})).public_url


async def _cluster_at(address: Address) -> int | RaftqError:
    """The node's cluster id or its refusal; 0 if it is down, silent or in no cluster yet."""
    router = Router(real_outside(), Servers((address,)), "raftq-cli")
    try:
        return (await router.to_address(address, PROBE_SECONDS)).cluster
    except RaftqError as error:
        is_down = isinstance(error, ConnectionFailed) and not isinstance(error, TlsError)
        return 0 if is_down else error
    finally:
        await router.close()
