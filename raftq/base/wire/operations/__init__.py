"""Declares every CONTROL operation (an RPC in CBOR): its request, reply, permission, retry and audit rules.

    declaration   what an operation is, and the validation of a request
    queues        queues, subscriptions, cursors and dead letters
    filters       reading and changing the filter of a subscription
    policies      reading and changing the options that a subscription has of its own
    seeks         moving a subscription back or forth
    consumers     who receives from a subscription, and holds its messages
    chosen        skipping and redelivering chosen messages
    schedules     the last ticks of recurring messages
    deaths        the dead letters that workers have yet to report
    sessions      consumer sessions, producers and leases
    cluster       routes, status and membership
    facts         what `raftq cluster check` examines
    users         users, credentials and quotas
    federation    the registry of a federation, and what moves and mirrors need
    moves         moving partitions, and the stream that carries them
    backups       a consistent snapshot of a running cluster, and its users
    standbys      copies of another cluster's queues, and their promotion
    guests        what a moved partition's group does for its former groups
    logs          logs and snapshots in chunks
    internal      operations between nodes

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

from raftq.base.wire.operations.backups import *
from raftq.base.wire.operations.chosen import *
from raftq.base.wire.operations.cluster import *
from raftq.base.wire.operations.consumers import *
from raftq.base.wire.operations.deaths import *
from raftq.base.wire.operations.declaration import *
from raftq.base.wire.operations.declaration import Operation
from raftq.base.wire.operations.facts import *
from raftq.base.wire.operations.federation import *
from raftq.base.wire.operations.filters import *
from raftq.base.wire.operations.guests import *
from raftq.base.wire.operations.internal import *
from raftq.base.wire.operations.logs import *
from raftq.base.wire.operations.moves import *
from raftq.base.wire.operations.policies import *
from raftq.base.wire.operations.queues import *
from raftq.base.wire.operations.schedules import *
from raftq.base.wire.operations.seeks import *
from raftq.base.wire.operations.sessions import *
from raftq.base.wire.operations.standbys import *
from raftq.base.wire.operations.users import *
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
