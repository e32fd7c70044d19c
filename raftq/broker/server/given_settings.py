"""The settings that an operator gave a node, as far as the cluster may have stored other values."""

from dataclasses import dataclass, field

from raftq.base.addresses import Address


@dataclass(frozen=True, slots=True)
class GivenSettings:
    """None stands for a setting that was left out. A default is nobody's wish, so it never causes a warning."""

    replication_factor: int | None = None
    groups: int | None = None
    peer_address: Address | None = None
    """The address at which the other nodes should dial this one."""
    peer_port: int | None = None
    """The port of --peer-listen."""
    admin_password: str | None = field(default=None, repr=False)
