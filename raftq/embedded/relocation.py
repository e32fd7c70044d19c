"""Implements `raftq cluster relocate`, which changes the peer addresses in a stopped node's data directory."""

from collections.abc import Callable, Mapping
from pathlib import Path

from raftq.base.env.disk import RealDisk
from raftq.broker.server import Member
from raftq.broker.server.replicas import relocation
from raftq.broker.server.replicas.relocation import Identity
from raftq.embedded.address import Address, parse_advertised
from raftq.embedded.real_environment import environment_of
from raftq.errors import InvalidArgument

__all__ = ["Identity", "relocate"]


def relocate(
    data: Path, members: Mapping[str, str], approve: Callable[[Identity, Identity], bool]
) -> tuple[Identity, Identity]:
    """Store new peer addresses (name to HOST:PORT); returns the identity before and after.

    `approve` sees both while the directory is locked. Nothing changes unless it returns True.

    Raises: InvalidArgument, also while a node runs; Corrupted, UnsupportedVersion, OSError.
    """
    wanted = [_member(name, address) for name, address in members.items()]
    if not (data / "node").is_file():
        raise InvalidArgument(f"{data} is not a node's data directory: it has no file 'node'")
    disk = RealDisk(str(data))
    try:
        disk.lock()
        return relocation.relocate(environment_of(disk), wanted, approve)
    finally:
        disk.unlock()


def _member(name: str, text: str) -> Member:
    host, port = parse_advertised(text, f"the address of {name!r}")
    if not port:
        raise InvalidArgument(f"the address of {name!r} needs a port, as in {name}={Address(host, 7500)}")
    return Member(name, host, port)
