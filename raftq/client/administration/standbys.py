"""Lists and promotes standby queues, for `client.cluster` and the commands.

A standby is a copy of a queue from another cluster. Promoting it puts it into service, as after a disaster.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from raftq import levels
from raftq.client.compat import older_nodes
from raftq.client.ports import SECOND_US
from raftq.client.results import Listing
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, ProtocolError, Timeout
from raftq.partial_effects import after_effect
from raftq.text.plurals import counted
from raftq.wire import operations as ops

_POLL_SECONDS: Final = 0.05


async def _call(router: Router, request: ops.Call[ops.Reply], seconds: float) -> ops.Reply:
    try:
        return await router.call(request, seconds)
    except ProtocolError as error:
        if not older_nodes.lacks_operation(error):
            raise
        raise older_nodes.too_old(levels.STANDBYS.requirement) from error


async def list_standbys(
    router: Router, seconds: float, *, fresh: bool
) -> Listing[ops.StandbyStatus]:
    """Return all standby queues, in the order of their ids. Raises: UnsupportedVersion."""
    rows: Listing[ops.StandbyStatus] = Listing()
    after: int | None = -1
    while after is not None:
        page = await _call(router, ops.STANDBY_QUEUES(after=after, fresh=fresh), seconds)
        rows.add_page(page["queues"], page)
        after = page["next"]
    return rows


async def promote(
    router: Router, seconds: float, patterns: Sequence[str], *, force: bool
) -> list[ops.StandbyStatus]:
    """Promote the matching queues, and wait until they are in service.

    Returns all the chosen queues, including those that have no complete copy and stay standbys.
    """
    clock = router.outside.clock
    request = ops.PROMOTE_QUEUES(patterns=",".join(patterns), force=force)
    numbers = set((await _call(router, request, seconds))["queues"])
    deadline = clock.monotonic() + seconds * SECOND_US
    while True:
        with after_effect():
            found = await list_standbys(router, seconds, fresh=True)
        rows = [each for each in found if each["queue"]["id"] in numbers]
        if not (opening := [each["name"] for each in rows if each["state"] == "promoting"]):
            return rows
        if clock.monotonic() > deadline:
            raise Timeout(
                f"queue {opening[0]!r} is promoted, but one of its groups has yet to open it; see "
                "`raftq cluster status`"
            )
        await asyncio.sleep(_POLL_SECONDS)


def check_promoted(rows: list[ops.StandbyStatus]) -> None:
    """Check that `promote` has left no queue a standby. Raises: InvalidArgument."""
    if left := [each["name"] for each in rows if each["state"] != "promoted"]:
        raise InvalidArgument(
            f"promoted {len(rows) - len(left)} of {counted(len(rows), 'queue')}; there is no complete copy of "
            f"{', '.join(left)}: let the mirror finish, or promote them empty with force"
        )
