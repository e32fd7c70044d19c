"""Implements `raftq cluster relocate`: gives a stopped node new peer addresses, and a new cluster id.

The command is run on each node's data directory, and all derive the same id from the member list.
The id is derived from the one before any relocation, so running the command again, or correcting a mistyped
list, ends the same on every directory. The metadata group learns the addresses after the start
(`RelocateCluster`).

The directories may be a backup, so a relocation also counts as a restore (`floors.py`).
"""

from collections.abc import Callable, Iterable
from dataclasses import replace

from xxhash import xxh3_128_intdigest

from raftq.base.env import Environment
from raftq.base.ids import ClusterId
from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.broker.server.replicas import floors, recover
from raftq.errors import InvalidArgument
from raftq.log.host import identity as identities
from raftq.log.host.identity import Identity, Member, Relocation

__all__ = ["Identity", "relocate", "relocated"]


def relocate(
    environment: Environment, members: Iterable[Member], approve: Callable[[Identity, Identity], bool]
) -> tuple[Identity, Identity]:
    """Relocate a locked directory if `approve(before, after)` agrees, and return those two identities.

    Raises: InvalidArgument, Corrupted, UnsupportedVersion, OSError.
    """
    if recover.decided(environment) is not None:
        raise InvalidArgument("a recovery was interrupted; finish it with `raftq cluster recover`")
    before = identities.stored(environment.disk, boot=environment.boot)
    if before is None:
        raise InvalidArgument("this is not a node's data directory: it has no file 'node'")
    after = relocated(before, members)
    if after != before:
        after = replace(after, floor=floors.next_floor(before, environment.clock.wall()))
    if approve(before, after) and after != before:
        identities.save(environment.disk, after)
    return before, after


def relocated(identity: Identity, members: Iterable[Member]) -> Identity:
    """The identity with the addresses of `members`. Raises: InvalidArgument."""
    if identity.state != "active":
        raise InvalidArgument(
            "the data directory belongs to no cluster yet; just start the node with the new --cluster"
        )
    if identity.incarnation in identity.removed:
        raise InvalidArgument(f"node {identity.name!r} was removed from its cluster")
    addresses = {member.name: (member.host, member.port) for member in members}
    names = [member.name for member in identity.members]
    if sorted(addresses) != sorted(names):
        raise InvalidArgument(
            f"--cluster must name exactly the members stored on node {identity.name!r} "
            f"({', '.join(names)}), not {', '.join(addresses)}; add or remove nodes afterwards"
        )
    rows = sorted(f"{name}={host.lower()}:{port}" for name, (host, port) in addresses.items())
    if len({(host.lower(), port) for host, port in addresses.values()}) < len(addresses):
        raise InvalidArgument("two nodes in --cluster have the same peer address")
    last = identity.relocation
    source = last.source if last and last.cluster == identity.cluster else identity.cluster
    cluster = ClusterId(xxh3_128_intdigest(f"{source:032x} {','.join(rows)}".encode()) or 1)
    return replace(
        identity,
        cluster=cluster,
        relocation=Relocation(identity.first_cluster, source, cluster),
        members=tuple(Member(m.name, *addresses[m.name], m.incarnation) for m in identity.members),
        level=max(identity.level, LOWEST_LIVE_LEVEL),
    )
