"""Checks that all replicas of a group have the same log.

Equal chain values at an index mean equal logs up to there, so one comparison for each entry is enough,
provided that the values verify. A replica whose entry fails its hash chain has other bytes than the rest,
even if it records the same value. Entries past the commit mark may differ, since they are not agreed yet.

A lagging replica gets a note. It is a violation if fewer than a majority of the replicas have a committed
entry, unless a node was running while its files were read. That check needs all data directories of the
cluster.

Replicas compact independently, so one may have entries that another lacks. They are compared wherever
both have an entry; replacing a body with its digest does not change the chain value. The chain value at
which a truncated log starts is compared with the other replicas too.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftq.spark.audits.tally import Tally
from raftq.spark.logs.plan import Planned
from raftq.spark.report import Finding

NAME: Final = "replicas"

_finding = partial(Finding.about, NAME)

Hashes = dict[int, tuple[bytes, bool | None, object]]
"""By index: an entry's chain value, whether recomputing it gave the same, and which bodies are gone."""


@dataclass
class Comparison:
    """How the committed entries of a group's replicas compare, in one interval or several."""

    entries: int = 0
    copies: int = 0
    differences: dict[str | None, tuple[int, int, str]] = field(default_factory=dict)
    """The first index, the number of entries, and who has what there. A node is listed for other
    bytes under the same chain value, and None for different chain values."""
    chains: dict[int, dict[str, bytes]] = field(default_factory=dict)
    """Each node's chain value at the indexes after which some replica starts."""

    def differ(self, node: str | None, index: int, count: int, held: str) -> None:
        first, before, text = self.differences.get(node, (index, 0, held))
        self.differences[node] = first, before + count, text

    def append(self, later: "Comparison") -> None:
        self.entries += later.entries
        self.copies += later.copies
        self.chains |= later.chains
        for node, difference in later.differences.items():
            self.differ(node, *difference)


def compare(hashes: Mapping[str, Hashes], bases: Iterable[int]) -> Comparison:
    """`hashes` has each node's committed entries of one interval."""
    indexes = set[int]().union(*hashes.values())
    found = Comparison(len(indexes), sum(map(len, hashes.values())))
    for base in indexes.intersection(bases):
        found.chains[base] = {node: own[base][0] for node, own in hashes.items() if base in own}
    if len(set(map(id, hashes.values()))) == 1:
        return found
    for index in sorted(indexes):
        copies = {node: own[index] for node, own in hashes.items() if index in own}
        if len({each[0] for each in copies.values()}) > 1:
            held = sorted(f"{node} has {each[0].hex().upper()}" for node, each in copies.items())
            found.differ(None, index, 1, ", ".join(held))
        elif any(each[1] for each in copies.values()):
            for node in (node for node, each in copies.items() if each[1] is False):
                found.differ(node, index, 1, "")
    return found


def conclude(
    members: Sequence[Planned], found: Comparison, recoveries: Iterable[int], *, has_all: bool
) -> Tally:
    """`found` covers the whole log. `has_all` says that `members` are all replicas of the group."""
    tally, group = Tally(), members[0].group
    tally.count(NAME, found.entries, copies=found.copies)
    for node, (index, count, held) in found.differences.items():
        detail = (
            f"the replicas differ from entry {index} on, in {count} entries: {held}"
            if node is None
            else f"{count} entries, the first at {index}, have other bytes than on the other replicas"
        )
        tally.add(_finding(node, group, detail))
    for index in sorted(recoveries):
        detail = (
            f"the group lost its majority after entry {index - 1}, and was recovered by force from "
            "one replica (raftq cluster recover; raftq log inspect --entries has details)"
        )
        tally.add(_finding(None, group, detail, is_note=True))
    tally.extend(_other_starts(members, found))
    tally.extend(_short_ends(members, has_all=has_all))
    return tally


def _other_starts(members: Sequence[Planned], found: Comparison) -> Iterator[Finding]:
    for one in members:
        base = one.replica.base
        chains = found.chains.get(base.index, {})
        if others := sorted(node for node, chain in chains.items() if chain != base.chain):
            detail = (
                f"starts after entry {base.index} with a different chain value than "
                f"{', '.join(others)} has there"
            )
            yield _finding(one.node, one.group, detail)


def _short_ends(members: Sequence[Planned], *, has_all: bool) -> Iterator[Finding]:
    ends = sorted((one.marked_through for one in members), reverse=True)
    mark, majority = ends[0], len(ends) // 2 + 1
    for one in members:
        if one.marked_through < mark:
            detail = (
                f"is behind: holds what was committed up to entry {one.marked_through} of {mark}"
            )
            detail += " (or was scanned earlier)" if one.running else ""
            yield _finding(one.node, one.group, detail, is_note=True)
    # Of two replicas or four, one more may exist that was not given. Running nodes are scanned at
    # different times.
    is_comparable = has_all and len(ends) % 2 and not any(one.running for one in members)
    if is_comparable and (held := ends[majority - 1]) < mark:
        detail = (
            f"entries {held + 1} to {mark} are committed, but fewer than {majority} of {len(ends)} "
            "replicas hold them"
        )
        yield _finding(None, members[0].group, detail)
