"""Lists and promotes standby queues, for `client.cluster` and the commands.

A standby is a copy of a queue from another cluster. Promoting it puts it into service, as after a disaster.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftq.base import levels
from raftq.base.ids import QueueId
from raftq.base.partial_effects import after_effect
from raftq.base.text import going_back
from raftq.base.text.plurals import abridged, counted
from raftq.base.wire import operations as ops
from raftq.client.ports import SECOND_US
from raftq.client.results import Listing
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, Timeout

_POLL_SECONDS: Final = 0.05
_QUIET_US: Final = 3 * SECOND_US
"""A promotion waits until the mirror has reported no new message for this long."""
_LAST_NOTICE_US: Final = 3 * SECOND_US // 2
"""A mirror may report the last messages of a primary this long after it has failed."""
_QUIET_POLL_SECONDS: Final = 0.25
_NAMES_SHOWN: Final = 10


@dataclass(frozen=True)
class Promotion:
    """What a promotion did, and what it could not do."""

    rows: list[ops.StandbyStatus]
    """All the chosen queues, including those that have no complete copy and stay standbys."""
    missing: list[str]
    """The primary's matching queues for which the mirror could create no standby."""
    recreated: list[str]
    """Those whose standby is a copy of an earlier queue of that name, which the mirror has kept."""
    split: list[str]
    """The promoted queues that are not in the groups of those that share their transactions."""
    is_forced: bool
    is_secured: bool
    reuses_offsets: bool
    """Whether the cluster is below feature level 10, so that the queues have not jumped."""

    @property
    def promoted(self) -> list[ops.StandbyStatus]:
        return [each for each in self.rows if each["state"] == "promoted"]

    @property
    def positions_warning(self) -> str | None:
        if not self.reuses_offsets:
            return None
        configs = (each["queue"]["config"] for each in self.promoted)
        are_versions_void = any(map(going_back.hands_out_versions, configs))
        return going_back.reused_offsets("promotion", are_versions_void=are_versions_void)

    def warnings(self) -> list[str]:
        """What the operator must know about the promoted queues."""
        if not self.promoted:
            return []
        warnings = [going_back.split_from_its_transactions(name) for name in self.split]
        warnings += [
            f"queue {name!r} is the copy of an earlier queue of that name; the primary's last one has no copy"
            for name in self.recreated
        ]
        names = sorted(each["name"] for each in self.promoted if "creator" not in each["queue"])
        if names and self.is_secured:
            text = going_back.without_creator("these queues have no creator", names, counted_against="nobody")
            warnings.append(f"{text}; limit one with `raftq queue update NAME --max-bytes SIZE`")
        if self.missing and self.is_forced:
            warnings.append(self._missing_text())
        if self.positions_warning:
            warnings.append(self.positions_warning)
        return warnings

    def check(self) -> None:
        """Check that no queue is left a standby or, unless forced, is missing. Raises: InvalidArgument."""
        problems = []
        if left := sorted(each["name"] for each in self.rows if each["state"] != "promoted"):
            problems.append(
                f"there is no complete copy of {', '.join(left)}: let the mirror finish, or promote "
                "them empty with force"
            )
        if self.missing and not self.is_forced:
            problems.append(f"{self._missing_text()}; go on without them with force")
        if problems:
            total = counted(len(self.rows) + len(self.missing), "queue")
            raise InvalidArgument(f"promoted {len(self.promoted)} of {total}; {'; '.join(problems)}")

    def _missing_text(self) -> str:
        return (
            f"there is no copy of {', '.join(self.missing)}: the mirror could create no standby, so a "
            "queue of that name here lacks the primary's messages"
        )


async def list_standbys(router: Router, seconds: float, *, fresh: bool) -> Listing[ops.StandbyStatus]:
    """Return all standby queues, in the order of their ids."""
    rows: Listing[ops.StandbyStatus] = Listing()
    after: int | None = -1
    while after is not None:
        page = await router.call(ops.STANDBY_QUEUES(after=after, fresh=fresh), seconds)
        rows.add_page(page["queues"], page)
        after = page["next"]
    return rows


async def promote(
    router: Router, seconds: float, patterns: Sequence[str], *, force: bool, while_copying: bool
) -> Promotion:
    """Promote the matching queues, and wait until they are in service."""
    user = await router.call(ops.WHOAMI(), seconds)
    if not while_copying:
        await _await_quiet(router, seconds, ",".join(patterns))
    # Before the promotion, because the level can rise meanwhile.
    level = (await router.call(ops.STANDBY_QUEUES(after=-1, fresh=True), seconds))["level"]
    request = ops.PROMOTE_QUEUES(patterns=",".join(patterns), force=force)
    reply = await router.call(request, seconds)
    rows = await _opened(router, seconds, set(reply["queues"]))
    split = set(reply["split"])
    return Promotion(
        rows=rows,
        missing=reply["missing"],
        recreated=reply["recreated"],
        split=[each["name"] for each in rows if each["queue"]["id"] in split],
        is_forced=force,
        is_secured=user["name"] is not None,
        reuses_offsets=not levels.JUMPS.at(level),
    )


async def _await_quiet(router: Router, seconds: float, patterns: str) -> None:
    """Wait until no mirror copies or expects new messages for these standbys. Raises: InvalidArgument if more come.

    The primary would keep confirming sends that no consumer of the promoted queues gets.
    """
    clock = router.outside.clock
    began = clock.monotonic()
    while True:
        waited_us = clock.monotonic() - began
        rows = _with_dead_letter_queues(await list_standbys(router, seconds, fresh=True), patterns)
        quiet = {row["name"]: row.get("quiet_us", _QUIET_US) for row in rows}
        busy = sorted(name for name, micros in quiet.items() if micros < _QUIET_US)
        if not busy and not any(row.get("expects_sends") for row in rows):
            return
        if any(quiet[name] < waited_us - _LAST_NOTICE_US for name in busy):
            raise InvalidArgument(
                f"nothing was promoted: a mirror is still copying new sends to {abridged(busy, _NAMES_SHOWN)}, so the "
                "primary is in use, and its later messages would not arrive here; stop its producers and let the "
                "mirror finish, or go on without those messages with --while-copying (while_copying=True)"
            )
        await asyncio.sleep(_QUIET_POLL_SECONDS)


def _with_dead_letter_queues(rows: Sequence[ops.StandbyStatus], patterns: str) -> list[ops.StandbyStatus]:
    """The standbys that a promotion of these patterns would choose."""
    others = {row["name"]: row for row in rows}
    pending = [name for name in others if ops.matches(patterns, name)]
    chosen = []
    while pending:
        if row := others.pop(pending.pop(), None):
            chosen.append(row)
            pending.append(row["queue"]["config"].get("dead_letter_queue") or "")
    return chosen


async def _opened(router: Router, seconds: float, numbers: set[QueueId]) -> list[ops.StandbyStatus]:
    """Return the standbys with these ids, once none is being promoted any more. Raises: Timeout."""
    clock = router.outside.clock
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
