"""Spreads a group's replicas over racks, so that losing a rack loses as few as possible.

Nodes are chosen by, in order:

1. The rack with the fewest replicas of the group. No rack gets two more than another that still has
   unused nodes. Nodes without a rack label are assumed to share one rack.
2. The node that hosts the fewest replicas of any group.
3. A hash of group and node, which scatters groups over otherwise equal nodes.

The choice is made once and stored; nothing here moves a replica.
"""

from collections.abc import Sequence
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.base.ids import GroupId
from raftq.errors import InvalidArgument


class Candidate(NamedTuple):
    """A node that may host a replica. `load` is the number of replicas that it hosts."""

    node: str
    rack: str = ""
    load: int = 0


def choose_nodes(group: GroupId, candidates: Sequence[Candidate], count: int) -> tuple[str, ...]:
    """The `count` nodes that should host `group`, best first, whatever the order of `candidates`.

    Raises: InvalidArgument if there are too few candidates.
    """
    assert count >= 1
    assert len({candidate.node for candidate in candidates}) == len(candidates), "duplicate candidate"
    if len(candidates) < count:
        raise InvalidArgument(
            f"group {group} cannot have {count} replicas on {len(candidates)} nodes; "
            "add nodes, or ask for fewer replicas"
        )
    by_preference = sorted(
        candidates, key=lambda candidate: (candidate.load, _weight(group, candidate.node), candidate.node)
    )
    in_rack = dict.fromkeys((candidate.rack for candidate in by_preference), 0)
    chosen: list[str] = []
    for _ in range(count):
        # `min` returns the first minimum, so the preference order breaks ties between racks.
        best = min(by_preference, key=lambda candidate: in_rack[candidate.rack])
        by_preference.remove(best)
        in_rack[best.rack] += 1
        chosen.append(best.node)
    return tuple(chosen)


def _weight(group: GroupId, node: str) -> int:
    return xxh3_64_intdigest(group.to_bytes(4, "little") + node.encode())
