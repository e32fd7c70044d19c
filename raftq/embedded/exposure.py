"""Refuses to start a node that would listen beyond loopback without authentication.

Rules

1. A client port beyond loopback needs users, and both ports there need TLS in the mode `require`. Whoever reaches a
   plain peer port can pose as a node, and whoever is on a plain client's path can take over its login.
2. The check writes nothing. A refused data directory still runs with the release and the settings that it had.
3. Evidence of users may be wrong, so a node that relies on it also serves nobody without a login
   (`NodeConfig.requires_login`).
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftq.base.addresses import Address
from raftq.base.env.network import is_beyond_loopback, parse_ip
from raftq.base.env.threads import offload
from raftq.base.security.allow_open import SWITCH
from raftq.base.task_groups import together
from raftq.broker.server.access.access_policy import MARKER
from raftq.broker.server.replicas.replica_manifest import USERS_LOST
from raftq.embedded import stored_identity
from raftq.errors import AuthenticationFailed, InvalidArgument, RaftqError

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

PROBE_SECONDS: Final = 3.0
"""How long a cluster may take to say whether it has users."""
_IN_USE: Final = (
    "That cuts off the nodes and clients that lack these settings; to keep a cluster serving meanwhile, "
    "follow docs/operating/security.md. "
)


async def is_exposed(address: Address) -> bool:
    """Whether other machines could reach a port that is bound at this address. Raises: OSError."""
    if parse_ip(address.host) is None:
        return await offload(is_beyond_loopback, address.host)
    return is_beyond_loopback(address.host)


def may_have_users(directory: Path) -> bool:
    """Whether a data directory has a marker of access control. Raises: OSError."""
    return any((directory / name).exists() for name in (MARKER, USERS_LOST))


async def has_users(clients: Sequence[Callable[[], "AsyncClient"]]) -> bool | None:
    """Whether any of these clients finds a cluster with users. None if none of them gets a response."""
    responses = await together(_has_users(connect) for connect in clients)
    return max((each for each in responses if each is not None), default=None)


async def _has_users(connect: Callable[[], "AsyncClient"]) -> bool | None:
    try:
        async with connect() as client:
            return (await client.whoami()).name is not None
    except AuthenticationFailed:
        return True
    except RaftqError, OSError:
        return None


def refusal(
    directory: Path,
    *,
    open_clients: Address | None = None,
    plain_clients: Address | None = None,
    open_peers: Address | None = None,
) -> InvalidArgument:
    """Return the error for these unprotected ports of the node in `directory`. At least one is given."""
    risks, steps = [], []
    if open_clients is not None:
        risks.append(f"for clients on {open_clients} without users")
        steps.append("give every node the same password in RAFTQ_ADMIN_PASSWORD")
    elif plain_clients is not None:
        risks.append(f"for clients on {plain_clients} without required TLS")
    if open_peers is not None:
        risks.append(f"for peers on {open_peers} without required TLS")
    if plain_clients is not None or open_peers is not None:
        steps.append(
            "run `raftq tls init certs --hosts HOSTS`, and give every node --tls-cert, --tls-key and --tls-ca "
            "from there, and no other --tls-mode than require"
        )
    return InvalidArgument(
        f"this node would listen {', and '.join(risks)}, so anyone on the network could read and delete every "
        f"queue. To secure it, {'; '.join(steps)}. {_IN_USE if stored_identity.members(directory) else ''}"
        f"On a network that you trust, start it with {SWITCH}"
    )
