"""Compatibility: recognizes a node that is too old for a request, by the text of its error.

Nodes have no error code for that, so these sentences are part of the protocol. Each caller's
fallback can go once every supported release has the operation or field that it requests.
"""

import re

from raftq.base.wire import operations as ops
from raftq.errors import InvalidArgument, ProtocolError, RaftqError, UnsupportedVersion


def lacks_operation(error: RaftqError) -> bool:
    return ops.is_unknown_operation(error)


def lacks_field(error: RaftqError, name: str | None = None) -> bool:
    """Whether the node does not know the request's field `name`, or by default any of its fields."""
    text = "has no field" if name is None else f"has no field {name!r}"
    return isinstance(error, InvalidArgument) and text in str(error)


def lacks_conditions(error: RaftqError) -> bool:
    return isinstance(error, ProtocolError) and "batches of a COMMIT do not add up" in str(error)


def refuses_pattern(error: RaftqError) -> bool:
    return isinstance(error, InvalidArgument) and "is not a queue pattern" in str(error)


def lacked_option(error: RaftqError) -> str | None:
    """Return the name of the queue option that the node does not know."""
    found = re.match(r"a queue has no option '(\w+)'", str(error))
    return found[1] if found else None


def too_old(requirement: str) -> UnsupportedVersion:
    """Return the error for a request that a node is too old for. `requirement` says what needs which version."""
    return UnsupportedVersion(f"{requirement}; upgrade every node")
