"""Declares every CONTROL operation (an RPC in CBOR): its request, reply, permission, retry and audit rules.

    declaration         what an operation is, and the validation of a request
    queue_rpcs          queues, subscriptions, cursors, dead letters and schedules
    subscription_rpcs   one subscription's filter, policy, position, messages and consumers
    session_rpcs        consumer sessions and their guests, producers and leases
    cluster_rpcs        routes, status, membership, and what `raftq cluster check` examines
    user_rpcs           users, credentials and quotas
    federation_rpcs     the registry of a federation, and what moves and mirrors need
    move_rpcs           moving partitions, and the stream that carries them
    backup_rpcs         backups of a running cluster; standby queues and their promotion
    log_rpcs            logs and snapshots in chunks
    node_rpcs           operations between nodes

Nodes validate, authorize and audit requests by these declarations, mypy checks both ends against
them, and `tools/generate-reference` writes them, with their docstrings, into docs/PROTOCOL.md.

Rules:
1. A client's request with an undeclared field is refused, so a misspelt option is never ignored.
2. Replies are not validated. A reader ignores unknown fields, and a field is `NotRequired` if it
   is sometimes left out, or if the last release does not send it.
3. Only types and bounds are checked here. The state machines check what a value means.
4. A `tuple` is an array of fixed length, and is decoded as a list. Its annotation names the items.
"""

from collections.abc import Mapping
from typing import Any, Final

from raftq.base.wire.operations.backup_rpcs import *
from raftq.base.wire.operations.cluster_rpcs import *
from raftq.base.wire.operations.declaration import *
from raftq.base.wire.operations.declaration import Operation
from raftq.base.wire.operations.federation_rpcs import *
from raftq.base.wire.operations.log_rpcs import *
from raftq.base.wire.operations.move_rpcs import *
from raftq.base.wire.operations.node_rpcs import *
from raftq.base.wire.operations.queue_rpcs import *
from raftq.base.wire.operations.session_rpcs import *
from raftq.base.wire.operations.subscription_rpcs import *
from raftq.base.wire.operations.user_rpcs import *
from raftq.errors import ProtocolError

AnyOperation = Operation[..., Any, Any]

_DECLARED: Final = [each for each in globals().values() if isinstance(each, Operation)]
OPERATIONS: Final = {each.name: each for each in _DECLARED if each.permission != "node"}
"""The operations that clients may call, by name."""
NODE_OPERATIONS: Final = {each.name: each for each in _DECLARED if each.permission == "node"}
CONFIRMED_READS: Final = frozenset(
    {"metadata", "list_queues", "queue_names", "queue_stats", "standby_queues", "dead_letter_sources"}
)
"""The operations that may wait for current metadata, and whose replies have a `Freshness`."""


def check_request(request: Mapping[str, Any]) -> AnyOperation:
    """Validate a client's CONTROL map and return its operation.

    Raises: ProtocolError for an unknown or node-only operation; InvalidArgument, InvalidQueueName.
    """
    name = request.get("do")
    operation = OPERATIONS.get(name) if type(name) is str else None
    if operation is None:
        raise ProtocolError(
            f"no operation is called {str(name)[:80]!r}; upgrade the older side", reason="unknown_operation"
        )
    operation.check(request)
    return operation
