"""Bounds how stale a node's copy of the users and permissions can be when it checks a request.

The node confirms its copy by a linearizable read (`routing/confirmation.py`).
The node is then confirmed for `CONFIRMED_US`, counted on its own clock from when
it sent the read. So a revocation takes effect within that time everywhere, also on a node that is cut off.

On a slow link a confirmation can arrive after that time has run out. It still covers the requests that
arrived before it began, so they are served, and each later request waits for a confirmation of its own.
"""

from raftq.errors import Busy


def unconfirmed() -> Busy:
    return Busy(
        "this node cannot check permissions: it is catching up with the metadata group or cannot "
        "reach its leader; see `raftq cluster status`",
        retry_after=0.1,
    )
