"""Computes the warnings of the cluster status about racks whose loss would stop a group. No I/O.

They concern where replicas are placed, not which are up: a voter counts even while its node is down, which
the status reports by itself. Learners do not count, because they are no part of a quorum.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from raftq.base.ids import METADATA_GROUP, GroupId
from raftq.base.text.plurals import abridged, counted

_NAMES_MAX: Final = 8


class RackedNode(NamedTuple):
    """A member of the cluster. Its `rack` is empty if it has none."""

    name: str
    rack: str
    is_draining: bool = False


def rack_warnings(
    nodes: Sequence[RackedNode], voters: Mapping[GroupId, Collection[str]], replication_factor: int
) -> list[str]:
    """Return the warnings, given the nodes that vote in each group. A cluster without racks gets none."""
    rack_of = {node.name: node.rack for node in nodes if node.rack}
    if not rack_of:
        return []
    # Groups with the same remedy share a warning, so that there are few however large the cluster is.
    racks_by_remedy: dict[str, set[str]] = {}
    groups_by_remedy: dict[str, list[GroupId]] = {}
    for group, names in sorted(voters.items()):
        if racks := _indispensable_racks(names, rack_of):
            wanted_voters = len(names) if group == METADATA_GROUP else replication_factor
            remedy = _remedy(nodes, group, wanted_voters)
            racks_by_remedy.setdefault(remedy, set()).update(racks)
            groups_by_remedy.setdefault(remedy, []).append(group)
    warnings = [
        f"{_loss_text(racks_by_remedy[remedy], groups)}; {remedy}" for remedy, groups in groups_by_remedy.items()
    ]
    if without_rack := [node.name for node in nodes if not node.rack]:
        warnings.append(
            f"no rack is set for {abridged(without_rack, _NAMES_MAX)}, so it is not known what else losing "
            "a rack would stop; start every node with --rack"
        )
    return warnings


def _indispensable_racks(voters: Collection[str], rack_of: Mapping[str, str]) -> list[str]:
    """The racks without which the other voters are no majority."""
    voters_in = Counter(rack_of[name] for name in voters if name in rack_of)
    return [rack for rack, count in voters_in.items() if 2 * count >= len(voters)]


def _remedy(nodes: Sequence[RackedNode], group: GroupId, wanted_voters: int) -> str:
    staying = Counter(node.rack for node in nodes if node.rack and not node.is_draining)
    if wanted_voters == 1 and group != METADATA_GROUP:
        return (
            "each queue group has one replica. With nodes in three racks, run: "
            "raftq cluster configure --replication-factor 3"
        )
    if len(staying) < 3:
        return "a quorum survives that only with nodes in at least three racks, so add or move some"
    voters_per_rack_max = (wanted_voters - 1) // 2
    capacity = sum(min(count, voters_per_rack_max) for count in staying.values())
    if wanted_voters >= 3 and capacity < wanted_voters:
        return (
            f"at most {voters_per_rack_max} of {counted(wanted_voters, 'voter')} may share a rack, "
            "so add nodes to the smaller racks"
        )
    return "the racks have room for a safe placement. With all nodes up, run: raftq cluster rebalance"


def _loss_text(racks: Collection[str], groups: Sequence[GroupId]) -> str:
    names = abridged([repr(rack) for rack in sorted(racks)], _NAMES_MAX)
    numbers = abridged(
        [f"{group} (metadata)" if group == METADATA_GROUP else str(group) for group in groups], _NAMES_MAX
    )
    noun = "group" if len(groups) == 1 else "groups"
    if len(racks) == 1:
        return f"losing rack {names} would stop {noun} {numbers}"
    if len(groups) == 1:
        return f"losing any of the racks {names} would stop group {numbers}"
    return f"losing any of the racks {names} would stop some of the groups {numbers}"
