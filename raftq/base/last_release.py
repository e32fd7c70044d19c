"""What a rolling upgrade from release 0.9.0 needs, while its nodes, clients and workers are still connected.

Nothing here reads stored data, so the next release deletes this module, and with it each use.
"""

import re
from typing import Final

from raftq.errors import Busy, ClusterMismatch, ProtocolError, QueueExists, QueueNotFound, Reason

VERSION: Final = "0.9.0"

_SENTENCES: Final[tuple[tuple[int, re.Pattern[str], Reason], ...]] = (
    (QueueNotFound.code, re.compile(" has moved to "), "moved"),
    (QueueNotFound.code, re.compile("does not exist; create it"), "missing"),
    (QueueExists.code, re.compile("no longer colocated"), "not_colocated"),
    (Busy.code, re.compile("^a cluster has at most"), "cluster_limit"),
    (ClusterMismatch.code, re.compile("was removed from the cluster; its data directory"), "node_removed"),
    (ProtocolError.code, re.compile("not finished in time"), "too_slow"),
    (ProtocolError.code, re.compile("^no operation is called"), "unknown_operation"),
)
"""0.9.0 sends no reasons, and matches these words itself, so this release's errors must keep them too."""


def reason_of(code: int, message: str) -> Reason | None:
    """Return the reason of an error that a node of 0.9.0 has raised or forwarded."""
    for its_code, sentence, reason in _SENTENCES:
        if its_code == code and sentence.search(message):
            return reason
    return None
