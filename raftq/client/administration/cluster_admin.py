"""Implements `client.cluster`: partition moves, rebalancing, the removal of nodes, log leases and standbys.

A group is a Raft group, which hosts many partitions; a move takes a partition to another group.
A log lease keeps a node from deleting Raft log that a tool, such as an archiver, has yet to read.
A standby is a copy of a queue from another cluster. Promoting it puts it into service, as after a disaster.

Nearly all methods need the admin permission.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, TypedDict

from raftq.base import levels
from raftq.base.backoff import Backoff
from raftq.base.call_errors import after_effect
from raftq.base.ids import GroupId, QueueId
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.base.text import restore_warnings
from raftq.base.text.parsing import Duration, parse_duration
from raftq.base.text.quantities import abridged, counted
from raftq.base.text.shell_commands import raftq_command
from raftq.base.wire import operations as ops
from raftq.base.wire.operations import (
    Abandoned,
    ClusterProgress,
    EndedLogLeases,
    Impact,
    LogLeaseList,
    MoveStatus,
    NewSettings,
    NodePlan,
    RebalancePlan,
    StandbyStatus,
)
from raftq.client.administration.queue_listings import list_completely
from raftq.client.environment import SECOND_US
from raftq.client.results import Listing
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, MoveFailed, NoQuorum, StorageFull, Timeout, UnsupportedVersion

_POLL_SECONDS: Final = 0.05
_QUIET_US: Final = 3 * SECOND_US
"""A promotion waits until the mirror has reported no new message for this long."""
_LAST_NOTICE_US: Final = 3 * SECOND_US // 2
"""A mirror may report the last messages of a primary this long after it has failed."""
_QUIET_POLL_SECONDS: Final = 0.25
_NAMES_SHOWN: Final = 10

_log = logging.getLogger("raftq.client")

POLL_SECONDS: Final = 0.2
_MOVE_POLL_SECONDS: Final = Backoff(first=POLL_SECONDS / 8, limit=POLL_SECONDS)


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
        are_versions_void = any(map(restore_warnings.hands_out_versions, configs))
        return restore_warnings.reused_offsets("promotion", are_versions_void=are_versions_void)

    def warnings(self) -> list[str]:
        """What the operator must know about the promoted queues."""
        if not self.promoted:
            return []
        warnings = [restore_warnings.split_from_its_transactions(name) for name in self.split]
        warnings += [
            f"queue {name!r} is the copy of an earlier queue of that name; the primary's last one has no copy"
            for name in self.recreated
        ]
        names = sorted(each["name"] for each in self.promoted if "creator" not in each["queue"])
        if names and self.is_secured:
            text = restore_warnings.without_creator("these queues have no creator", names, counted_against="nobody")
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


class Transferred(TypedDict):
    """The result of `ClusterAdmin.transfer`: the group's leader `before` and `after`."""

    group: int
    before: str
    after: str


class ClusterAdmin:
    """`AsyncClient.cluster`. A change returns its planned `steps` at once and runs in the cluster.

    With `dry_run` a change is checked and planned but not started. Every method raises
    InvalidArgument for an unknown node or an unsafe change, and RaftqError.
    """

    def __init__(self, router: Router, seconds: float, *, keep_alive: object) -> None:
        self._keep_alive = keep_alive  # A client that is garbage collected closes its router.
        self._router = router  # The client's connections and cached metadata.
        self._seconds = seconds

    async def rebalance(self, *, dry_run: bool = False, force: bool = False, cancel: bool = False) -> RebalancePlan:
        """Create the groups that new nodes call for, and even out replicas, partitions and leaders.

        `notes` say what transactions keep together, and `problems` why the groups will stay uneven.

        Args:
            dry_run: Only plan the change.
            force: Also separate partitions that transactions have used together.
            cancel: Start no further partition move of the running rebalance.
        """
        request = ops.REBALANCE(dry_run=dry_run, force=force or None, cancel=cancel or None)
        return await self._call_about_moves(request)

    async def move_partition(
        self,
        name: str,
        partition: int,
        group: int,
        *,
        force: bool = False,
        wait: bool = True,
        on_progress: Callable[[MoveStatus], None] | None = None,
    ) -> MoveStatus | None:
        """Move a partition, and those colocated with it. Returns None if it is in that group already.

        Args:
            name: The name of the queue.
            partition: The number of the partition.
            group: The number of its new group.
            force: Move it even if transactions use it together with other partitions.
            wait: Wait, without a time limit, until it is in service there.
            on_progress: Called with the move's status while waiting.

        Raises:
            MoveFailed: The move was cancelled.
            CrossGroupTransaction: It would break transactions.
            StorageFull: A node of the group lacks the space.
            NoQuorum: The group died after the move was decided.
        """
        request = ops.MOVE_PARTITION(name=name, partition=partition, group=GroupId(group), force=force)
        move = (await self._call_about_moves(request))["move"]
        if move is None or not wait:
            return move
        move = await self._ended(move, on_progress)
        if move["phase"] == "cancelled":
            raise MoveFailed(f"the move was cancelled: {move['note']}")
        if not move["finished"] and move.get("blocked", "").startswith(f"group {group} "):
            raise NoQuorum(f"the partition has moved, but {move['blocked']}")
        return move

    async def partition_moves(self, name: str | None = None) -> list[MoveStatus]:
        """Return the moves in progress and the last 100 that have finished, oldest first.

        Args:
            name: Only those of this queue.
        """
        moves = (await self._call_about_moves(ops.PARTITION_MOVES()))["moves"]
        return [m for m in moves if name is None or any(p["name"] == name for p in m["parts"])]

    async def cancel_move(self, name: str, partition: int) -> MoveStatus | None:
        """Cancel a partition's move, and wait until it is back in service. None if it is not moving.

        Args:
            name: The name of the queue.
            partition: The number of the partition.

        Raises:
            InvalidArgument: It is too late, or the queue is moving to or from another cluster.
        """
        for move in await self.partition_moves(name):
            parts = [p for p in move["parts"] if (p["name"], p["partition"]) == (name, partition)]
            if move["finished"] or not parts:
                continue
            if not (parts[0]["source"] and parts[0]["target"]):  # Group 0 is another cluster.
                raise InvalidArgument(f"queue {name!r} is moving between clusters; see `raftq federation move --help`")
            ended = (await self._call(ops.END_MOVE(move=move["move"], switch=False)))["move"]
            if ended["phase"] == "switched":  # The move is decided, and cannot be undone.
                raise InvalidArgument(f"it has already moved to group {parts[0]['target']}")
            return await self._ended(ended, None)
        await self._router.queue(name, self._seconds)
        return None

    async def _ended(self, move: MoveStatus, on_progress: Callable[[MoveStatus], None] | None) -> MoveStatus:
        """Wait until the move has finished, or is held up only by a group without a quorum."""
        pauses, number = _MOVE_POLL_SECONDS.pauses(), move["move"]
        while not (move["finished"] or "blocked" in move):
            await asyncio.sleep(next(pauses))
            with after_effect():
                found = [each for each in await self.partition_moves() if each["move"] == number]
                move = found[0] if found else await self._forgotten(move)
            if on_progress is not None:
                on_progress(move)
        return move

    async def _forgotten(self, move: MoveStatus) -> MoveStatus:
        """Return the end of a move that later ones have pushed off the list. Raises: Timeout if it is unknown."""
        ended: MoveStatus = {
            "move": move["move"],
            "parts": move["parts"],
            "phase": move["phase"],
            "finished": True,
            "note": move["note"],
        }
        if move["phase"] == "cancelled":
            return ended
        switched = (await self._call(ops.LOG_MOVES(queue=move["parts"][0]["queue"])))["moves"]
        if all(number != move["move"] for number, *_ in switched):
            raise Timeout(f"move {move['move']} is no longer listed", outcome="unknown")
        ended["phase"] = "switched"
        return ended

    async def standbys(self, *, fresh: bool = True) -> Listing[StandbyStatus]:
        """Return the standby queues with their lag, and those that were promoted. Any user may call it.

        Args:
            fresh: Ask the metadata leader, not just any node.
        """
        fetch = partial(list_standbys, self._router, fresh=fresh)
        return await list_completely(self._router, self._seconds, fetch)

    async def promote(
        self, queues: str | Sequence[str], *, force: bool = False, while_copying: bool = False
    ) -> list[StandbyStatus]:
        """Put standby queues and their dead-letter queues into service. It is safe to repeat.

        New messages get offsets above all that the primary can have used, from feature level 10.
        Warnings go to the logger `raftq.client`.

        Args:
            queues: Names, or patterns such as "orders.*".
            force: Open a queue empty if it has no complete copy, and go on without one that has no standby.
            while_copying: Promote although a mirror is still copying new sends. Later ones stay on the primary.

        Raises:
            InvalidArgument: A named queue is no standby, or a mirror is still copying new sends, and nothing has
                changed; or some queues have no complete copy or no standby, and only the others were promoted.
            QueueNotFound: Nothing matches.
        """
        patterns = [queues] if isinstance(queues, str) else queues
        promotion = await promote(self._router, self._seconds, patterns, force=force, while_copying=while_copying)
        for warning in promotion.warnings():
            _log.warning("%s", warning)
        with after_effect(has_effect=bool(promotion.promoted)):
            promotion.check()
        return promotion.rows

    async def drain(self, name: str, *, cancel: bool = False, dry_run: bool = False) -> NodePlan:
        """Move all replicas off a node.

        Args:
            name: The name of the node.
            cancel: Let it hold replicas again.
            dry_run: Only plan the change.
        """
        return await self._call(ops.DRAIN_NODE(name=name, cancel=cancel, dry_run=dry_run))

    async def remove(self, name: str, *, dry_run: bool = False) -> NodePlan:
        """Drain a node, then remove it permanently.

        Args:
            name: The name of the node.
            dry_run: Only plan the change.
        """
        await self._router.learn_nodes(self._seconds)  # It may be the only one in the URL.
        return await self._call(ops.REMOVE_NODE(name=name, dry_run=dry_run))

    async def transfer(self, group: int, name: str, *, dry_run: bool = False) -> Transferred:
        """Transfer the leadership of a group, and wait until that is done.

        Args:
            group: The number of the group.
            name: The node that is to lead it.
            dry_run: Only plan the change.

        Raises:
            Timeout: The leader did not change in time.
        """
        clock = self._router.outside.clock
        deadline = clock.monotonic() + self._seconds * SECOND_US
        request = ops.TRANSFER_LEADER(group=GroupId(group), name=name, dry_run=dry_run)
        before = leader = (await self._call(request))["leader"]
        while leader != name and not dry_run:
            if clock.monotonic() > deadline:
                raise Timeout(f"{leader} still leads group {group}", outcome="unknown")
            await asyncio.sleep(POLL_SECONDS)
            with after_effect():
                leader = (await self._call(request))["leader"]
        return {"group": group, "before": before, "after": name}

    async def what_if(self, *names: str) -> Impact:
        """Return which groups and queues would lose quorum if the nodes `names` failed now."""
        return await self._call(ops.WHAT_IF(names=",".join(names)))

    async def raise_level(self, level: int = FEATURE_LEVEL) -> int:
        """Raise the cluster to the feature level `level`, unless it is there already, and return its level.

        The default is the newest level. This cannot be undone, and releases that lack the level can then
        neither run a node nor replay a log.

        Raises:
            UnsupportedVersion: A node is down, or does not support the level.
            StorageFull: A node's disk is nearly full.
        """
        return (await self._call(ops.RAISE_LEVEL(level=level)))["feature_level"]

    async def abandon(
        self, *groups: int, all_lost: bool = False, lost: Iterable[str] = (), dry_run: bool = False
    ) -> Abandoned:
        """Give up `groups`, of which no replica survives, and restart their partitions empty.

        Returns the abandoned `groups` with their `partitions`, the names of the affected `queues`,
        and under `kept` the other groups without a quorum, each with the reason.

        Args:
            all_lost: Abandon every such group, instead of naming them.
            lost: Nodes whose copies count as lost, whether they are down or not.
            dry_run: Only list what would be lost.

        Raises:
            InvalidArgument: A replica survives, or is on a node that may only be down.
        """
        if bool(groups) == all_lost:
            raise InvalidArgument("name the groups to abandon or pass all_lost=True, but not both")
        if not all(type(group) is int and group >= 0 for group in groups):
            raise InvalidArgument(f"groups are named by their numbers, not {groups!r:.100}")
        names = lost if isinstance(lost, str) else ",".join(lost)
        rows = [[group, 0] for group in groups]
        plan = await self._call(ops.ABANDON_GROUPS(groups=rows, lost=names, dry_run=True))
        if plan["groups"] and not dry_run:
            # Abandoning raises a group's generation, so a retry with these cannot abandon it a second time.
            rows = [[each["group"], each["generation"]] for each in plan["groups"]]
            await self._call(ops.ABANDON_GROUPS(groups=rows, lost=names))
        return plan

    async def configure(
        self,
        *,
        replication_factor: int | None = None,
        down_timeout: Duration | None = None,
        max_moves: int | None = None,
        auto_rebalance: bool | None = None,
        groups: int | None = None,
        dry_run: bool = False,
    ) -> NewSettings:
        """Change the given settings, and return all of them under `settings`.

        Args:
            replication_factor: Replicas of each queue group: 1, 3 or 5.
            down_timeout: Seconds after which a down node's replicas are rebuilt elsewhere.
            max_moves: Groups, or partitions, that move at the same time.
            auto_rebalance: Whether the cluster rebalances without being asked.
            groups: Groups on the hash ring; it can only grow.
            dry_run: Only plan the change.
        """
        seconds = None if down_timeout is None else parse_duration(down_timeout, "down_timeout")
        if seconds is not None and not 1 <= seconds <= 3_650 * 86_400:
            raise InvalidArgument(f"down_timeout must be 1 second to 10 years, not {seconds:g} s")
        request = ops.CONFIGURE_CLUSTER(
            replication_factor=replication_factor,
            down_timeout_us=None if seconds is None else round(seconds * SECOND_US),
            max_moves=max_moves,
            auto_rebalance=auto_rebalance,
            groups=groups,
            dry_run=dry_run,
        )
        return await self._call(request)

    async def wait(
        self, name: str | None = None, *, on_progress: Callable[[ClusterProgress], None] | None = None
    ) -> None:
        """Wait, without a time limit, until no step is left or node `name` is drained or removed.

        `on_progress` is called with the remaining `steps` and the `departing` nodes.

        Raises:
            MoveFailed: A rebalance has ended without some of its partition moves.
        """
        while True:
            progress = await self._call(ops.CLUSTER_PROGRESS())
            if on_progress is not None:
                on_progress(progress)
            if name in progress["staying"]:
                raise InvalidArgument(f"node {name!r} is not being drained, or that was cancelled")
            is_busy = progress["steps"] or progress["rebalancing"]
            if not (is_busy if name is None else name in progress["departing"]):
                if name is None and (problems := progress.get("problems")):
                    raise MoveFailed(f"the rebalance is incomplete: {'; '.join(problems)}")
                return
            await asyncio.sleep(POLL_SECONDS)

    async def log_leases(self) -> LogLeaseList:
        """Return the log `leases` on all nodes, and under `problems` the nodes that did not respond.

        Each has an `id`, an `owner`, a `holder`, and under `nodes` what it keeps on each and until when.
        """
        return await self._call(ops.LIST_LOG_LEASES())

    async def end_log_leases(self, lease_id: str | None = None, *, owner: str | None = None) -> EndedLogLeases:
        """End one log lease, or all those of a user, on all nodes. It is safe to repeat.

        The nodes refuse its renewals until its holder is started again. Returns those that were `ended`,
        and under `problems` the nodes that did not respond, where they may remain.

        Args:
            lease_id: An `id` from `log_leases`.
            owner: The name of a user, instead of an id.

        Raises:
            InvalidArgument: The id is malformed, the user does not exist, or not exactly one is given.
        """
        request = ops.END_LOG_LEASES(id=lease_id, owner=owner)
        return await self._call(request)

    async def join(self, request: ops.Join) -> ops.Joined:
        """Internal: send a starting node's request to join.

        Raises:
            UnsupportedVersion: The cluster is at a feature level at which this release cannot run.
        """
        await self._router.with_retries(self._check_live_level, self._seconds)
        return await self._call(ops.JOIN_NODE(**request))

    async def _check_live_level(self, deadline: RetryDeadline) -> None:
        """A cluster of the last release would admit the node, and then have a member that can never start."""
        connection = await self._router.to_any(deadline.left())
        if connection.names_release:
            return
        level = (await connection.control(ops.STATUS(after=-1), deadline.left()))["feature_level"]
        if level is not None and level < LOWEST_LIVE_LEVEL:
            raise UnsupportedVersion(
                f"the cluster is at feature level {level}, which this release cannot join; "
                f"run `{raftq_command('cluster raise-level', str(LOWEST_LIVE_LEVEL))}` first"
            )

    async def _call(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        return await self._router.call(request.without_nulls(), self._seconds)

    async def _call_about_moves(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        """Send a request about partition moves. A full disk is reported at once."""
        return await self._router.call(request.without_nulls(), self._seconds, no_retry=(StorageFull,))
