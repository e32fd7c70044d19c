"""Decides which peer address a node asks its cluster to store. No two members may have the same one."""

from typing import Final

from raftq.base.addresses import Address
from raftq.broker.server.context import NodeContext

_INTERIM_PORT: Final = 1
"""No node listens here. Meanwhile the others reach this one at the address in their seeds."""


def next_peer_address(context: NodeContext) -> Address | None:
    """Return None if the node's address is stored already, or another member has yet to move away from it."""
    config, wanted = context.config, context.peer_address()
    stored = {each.name: Address(each.host, each.port) for each in context.host.identity.members}
    if wanted not in stored.values():
        return wanted
    listed = [Address(seed.host, seed.port) for seed in config.members if seed.name != config.name]
    if config.has_seeds and stored[config.name] != wanted and stored[config.name] in listed:
        # Nodes that have swapped addresses would otherwise wait for each other for ever.
        return Address(wanted.host, _INTERIM_PORT)
    return None
