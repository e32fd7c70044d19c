"""Chooses the best surviving replica of each group, from the reports of stopped nodes. Pure.

`raftq cluster recover` uses it to recover a whole cluster from several nodes. Each node runs it on the same
reports, and so learns which groups it must recover itself.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.broker.server.replicas.inspection import ReplicaReport
from raftq.errors import InvalidArgument


class UnmarkedTail(NamedTuple):
    """The end of a log that is not known to be committed."""

    entries: int = 0
    messages: int = 0


class SurvivorReport(NamedTuple):
    """What one data directory can contribute to a recovery."""

    node: str
    origin: str
    """The id that its cluster was created with."""
    positions: dict[GroupId, tuple[int, int]]
    """Last term and last index of each replica that can be recovered."""
    lost: Mapping[GroupId, int] = {}
    """The number of messages that each replica needs and lacks."""
    published: Mapping[GroupId, int] = {}
    """The number of offsets that each replica has assigned."""
    unmarked: Mapping[GroupId, UnmarkedTail] = {}
    next_queue: int = 0
    """The lowest queue id that its group 0 does not know."""
    queues: Mapping[GroupId, Sequence[int]] = {}
    """The queues of which each replica has messages."""


class RecoveryAssignment(NamedTuple):
    """One survivor's part in the recovery of a whole cluster."""

    groups: list[GroupId]
    """To recover here. With the metadata group the cluster continues from this node; otherwise it rejoins."""
    sources: dict[GroupId, str]
    """The node that each group is taken from."""


def survivor(node: str, origin: int, reports: Sequence[ReplicaReport]) -> SurvivorReport:
    usable = [each for each in reports if not each.obstacle]
    return SurvivorReport(
        node,
        f"{origin:032x}",
        positions={each.group: (each.last_term, each.last_index) for each in usable},
        lost={each.group: each.losses.discarded_messages for each in usable},
        published={each.group: each.published for each in usable if each.published},
        unmarked={each.group: UnmarkedTail(each.unmarked, each.unmarked_messages) for each in usable},
        next_queue=max((each.next_queue for each in usable), default=0),
        queues={each.group: each.queues for each in usable},
    )


def share_of(own: SurvivorReport, survivors: Sequence[SurvivorReport]) -> RecoveryAssignment:
    """Return what `own` must recover. The same reports give every survivor the same sources.

    Raises: InvalidArgument.
    """
    names = [each.node for each in survivors]
    if twice := [name for name in names if names.count(name) > 1]:
        raise InvalidArgument(f"node {twice[0]!r} is reported twice; keep its newest report only")
    if empty := [each.node for each in survivors if not each.origin.strip("0")]:
        raise InvalidArgument(
            f"node {empty[0]!r} is empty or waits to be replaced; leave its report out. If it was "
            "prepared to rejoin, use --undo-rejoin on it and collect its report again"
        )
    if foreign := [each.node for each in survivors if each.origin != own.origin]:
        raise InvalidArgument(
            f"node {foreign[0]!r} belongs to another cluster than node {own.node!r}; leave its report out"
        )
    if own.node not in names:
        raise InvalidArgument(
            f"node {own.node!r} is not among the survivors ({', '.join(names) or 'none'}); add the "
            "output of `raftq cluster recover --data DIR --json`, and use one file on every node"
        )
    reported = survivors[names.index(own.node)]
    if (own.positions, own.lost) != (reported.positions, reported.lost):
        raise InvalidArgument(
            f"the data directory of node {own.node!r} has changed since its report. If it was "
            "recovered, start it; otherwise stop all survivors and collect their reports again"
        )
    first = _best(survivors, METADATA_GROUP, preferred="")
    if not first:
        raise InvalidArgument(
            "no survivor has a usable replica of group 0; keep their data directories, from which "
            "`raftq export` can still read messages"
        )
    groups = sorted({group for each in survivors for group in each.positions})
    sources = {group: _best(survivors, group, preferred=first) for group in groups}
    return RecoveryAssignment([group for group in groups if sources[group] == own.node], sources)


def forgotten_queues(survivors: Sequence[SurvivorReport], sources: Mapping[GroupId, str]) -> list[str]:
    """Describe the queues whose messages the chosen replicas have, and which the chosen group 0 does not know.

    No single directory shows that loss, because group 0 may come from another node than the messages.
    """
    by_node = {each.node: each for each in survivors}
    metadata = by_node[sources[METADATA_GROUP]]
    return [
        f"group {group} on {node} has messages of queue {queue}, which group 0 on {metadata.node} does not know"
        for group, node in sources.items()
        for queue in by_node[node].queues.get(group, ())
        if 0 < metadata.next_queue <= queue
    ]


def _best(survivors: Sequence[SurvivorReport], group: GroupId, *, preferred: str) -> str:
    """The node whose replica loses the least; empty if none has the group.

    Without damage, that is the newest log by Raft's rule. A replica loses the messages whose bodies it lacks,
    and what the newest log has beyond their common part. A log that ends in an older term may be a deposed leader's,
    whose uncommitted end must not make up for the acknowledged messages that it lacks.
    """
    holders = sorted((each for each in survivors if group in each.positions), key=lambda each: each.node)
    if not holders:
        return ""
    newest = max(holders, key=lambda each: each.positions[group])

    def rank(survivor: SurvivorReport) -> tuple[int, tuple[int, int], bool]:
        position = survivor.positions[group]
        last_term, last_index = position
        newest_term, newest_index = newest.positions[group]
        doubtful = survivor.unmarked.get(group, UnmarkedTail()) if last_term < newest_term else UnmarkedTail()
        behind = max(newest_index - (last_index - doubtful.entries), 0)
        if group in survivor.published:
            common_messages = survivor.published[group] - doubtful.messages
            behind = max(behind, newest.published.get(group, 0) - common_messages)
        return -(survivor.lost.get(group, 0) + behind), position, survivor.node == preferred

    return max(holders, key=rank).node
