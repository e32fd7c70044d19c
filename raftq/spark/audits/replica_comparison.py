"""Runs the audit `replicas`: checks that all replicas of a Raft group have the same log.

Each entry has a chain hash, a running hash of the log. Equal values at an index mean equal logs up to there, so
one comparison for each entry is enough, provided that the values verify. A replica whose entry fails its hash
chain has other bytes than the rest, even if it records the same value. Entries past the commit index that a
replica has recorded may differ, since they are not agreed yet.

A lagging replica gets a note. It is a violation if fewer than a majority of the replicas have a committed
entry, unless a node was running while its files were read. That check needs all data directories of the
cluster.

Replicas compact independently, so one may have entries that another lacks. They are compared wherever
both have an entry; replacing a body with its digest does not change the chain hash. The chain hash at
which a truncated log starts is compared with the other replicas too.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from raftq.log.raft.entry import is_whole, replaced
from raftq.spark.audit_report import Finding
from raftq.spark.audits.acknowledged import send_batches
from raftq.spark.audits.integrity import ReadEntry
from raftq.spark.audits.replica_spans import ReplicaInterval
from raftq.spark.audits.stored_entries import StoredCheck, StoredSummary
from raftq.spark.audits.tally import FindingTally
from raftq.spark.logs.batch_copies import CopyChoice
from raftq.spark.logs.log_rows import entry_rows, publishes
from raftq.spark.logs.read_plan import Chunk, PlannedReplica
from raftq.spark.shuffle import ShuffleOutput

NAME: Final = "replicas"

_finding = partial(Finding.about, NAME)


class EntryHash(NamedTuple):
    """What is compared of one replica's copy of an entry."""

    chain: bytes
    chain_ok: bool | None
    """Whether recomputing the chain hash gave the same; None if it could not be recomputed."""
    compacted: object
    """Which bodies are gone. Replicas may differ in that, but then they cannot share a summary."""


Hashes = dict[int, EntryHash]
"""By index, ascending."""


class ReplicaDifference(NamedTuple):
    """Entries that are not the same on all replicas."""

    first_index: int
    entries: int
    chains_text: str = ""
    """Which node has which chain hash at the first index, if those differ."""


@dataclass
class ReplicaComparison:
    """How the committed entries of a group's replicas compare, in one interval or several."""

    entries: int = 0
    copies: int = 0
    differences: dict[str | None, ReplicaDifference] = field(default_factory=dict)
    """A node is listed if it has other bytes under the same chain hash. None is listed if the chain hashes
    differ, because nothing then tells which node is wrong."""
    chains: dict[int, dict[str, bytes]] = field(default_factory=dict)
    """Each node's chain hash at the indexes after which some replica starts."""

    def add_difference(self, node: str | None, later: ReplicaDifference) -> None:
        earlier = self.differences.get(node)
        if earlier is None:
            self.differences[node] = later
        else:
            self.differences[node] = earlier._replace(entries=earlier.entries + later.entries)

    def append(self, later: "ReplicaComparison") -> None:
        self.entries += later.entries
        self.copies += later.copies
        self.chains |= later.chains
        for node, difference in later.differences.items():
            self.add_difference(node, difference)


def compare(hashes: Mapping[str, Hashes], bases: Iterable[int]) -> ReplicaComparison:
    """Compare each node's committed entries of one interval. Some replica starts after each of `bases`."""
    indexes = set[int]().union(*hashes.values())
    comparison = ReplicaComparison(entries=len(indexes), copies=sum(map(len, hashes.values())))
    for base in indexes.intersection(bases):
        comparison.chains[base] = {node: entries[base].chain for node, entries in hashes.items() if base in entries}
    # Replicas that were already found equal share one dictionary, which is the usual case.
    if len({id(entries) for entries in hashes.values()}) == 1:
        return comparison
    for index in sorted(indexes):
        copies = {node: entries[index] for node, entries in hashes.items() if index in entries}
        if len({copy.chain for copy in copies.values()}) > 1:
            texts = sorted(f"{node} has {copy.chain.hex().upper()}" for node, copy in copies.items())
            difference = ReplicaDifference(first_index=index, entries=1, chains_text=", ".join(texts))
            comparison.add_difference(None, difference)
        elif any(copy.chain_ok for copy in copies.values()):
            # If no copy verifies, all may have the same wrong bytes. `integrity` reports those.
            for node, copy in copies.items():
                if copy.chain_ok is False:
                    comparison.add_difference(node, ReplicaDifference(first_index=index, entries=1))
    return comparison


def conclude(
    members: Sequence[PlannedReplica], comparison: ReplicaComparison, recoveries: Iterable[int], *, has_all: bool
) -> FindingTally:
    """Report the comparison of a whole log. `has_all` says that `members` are all replicas of the group."""
    tally = FindingTally()
    group = members[0].group
    tally.count(NAME, comparison.entries, copies=comparison.copies)
    for node, difference in comparison.differences.items():
        if node is None:
            detail = (
                f"the replicas differ from entry {difference.first_index} on, "
                f"in {difference.entries} entries: {difference.chains_text}"
            )
        else:
            detail = (
                f"{difference.entries} entries, the first at {difference.first_index}, "
                "have other bytes than on the other replicas"
            )
        tally.add(_finding(node, group, detail))
    for index in sorted(recoveries):
        detail = (
            f"the group lost its majority after entry {index - 1}, and was recovered by force from "
            "one replica (raftq cluster recover; raftq log inspect --entries has details)"
        )
        tally.add(_finding(None, group, detail, is_note=True))
    tally.extend(_check_starts(members, comparison))
    tally.extend(_check_ends(members, has_all=has_all))
    return tally


def _check_starts(members: Sequence[PlannedReplica], comparison: ReplicaComparison) -> Iterator[Finding]:
    for member in members:
        base = member.replica.base
        chains = comparison.chains.get(base.index, {})
        differing = sorted(node for node, chain in chains.items() if chain != base.chain)
        if differing:
            detail = (
                f"starts after entry {base.index} with a different chain value than {', '.join(differing)} has there"
            )
            yield _finding(member.node, member.group, detail)


def _check_ends(members: Sequence[PlannedReplica], *, has_all: bool) -> Iterator[Finding]:
    # A mark is the commit index that a replica has recorded.
    marks = sorted((member.marked_through for member in members), reverse=True)
    highest = marks[0]
    for member in members:
        if member.marked_through < highest:
            detail = f"is behind: holds what was committed up to entry {member.marked_through} of {highest}"
            if member.running:
                detail += " (or was scanned earlier)"
            yield _finding(member.node, member.group, detail, is_note=True)
    # With two replicas or four, one more may exist that was not given. Running nodes are scanned at
    # different times. In both cases, a majority may well have what these replicas seem to lack.
    is_odd = len(marks) % 2 == 1
    is_any_running = any(member.running for member in members)
    if not has_all or not is_odd or is_any_running:
        return
    majority = len(marks) // 2 + 1
    held_by_majority = marks[majority - 1]
    if held_by_majority < highest:
        detail = (
            f"entries {held_by_majority + 1} to {highest} are committed, but fewer than {majority} "
            f"of {len(marks)} replicas hold them"
        )
        yield _finding(None, members[0].group, detail)


class ComparedInterval(NamedTuple):
    """The summary of each node's copy of an interval, and their differences."""

    copies: dict[str, StoredSummary]
    comparison: ReplicaComparison


class _ReplicaCopy(NamedTuple):
    hashes: Hashes
    summary: StoredSummary

    def is_intact(self) -> bool:
        if self.summary.tally.violations:
            return False
        return all(entry.chain_ok for entry in self.hashes.values())


def read_chunks(chunks: Iterable[Chunk]) -> Iterator[ReadEntry]:
    for chunk in chunks:
        for row in entry_rows(chunk):
            if row.found is None:  # The entry is damaged, or only its batches were kept.
                yield ReadEntry(row.index, None, row.chain_ok, error=row.error, kept=publishes(row))
            else:
                yield ReadEntry(row.index, row.found.entry, row.chain_ok)


def check_copies(
    interval: ReplicaInterval, choice: CopyChoice, output: ShuffleOutput | None, *, has_moves: bool
) -> ComparedInterval:
    """Check and compare the replicas' copies. With `output`, batches are also sent to the audit `acknowledged`.

    Decoding the batches is the costly part, so only the first replica is decoded. The others recompute their hash
    chains, and share its summary if their hashes are equal. A replica that differs, by damage or by compaction, is
    decoded too.

    Equal chain hashes (each entry's running hash) prove equal bytes only where they verify. So a summary is shared
    only if every chain hash verified and nothing was violated; otherwise one replica's damage would be reported for
    an intact one.
    """
    group = interval.group
    summaries: dict[str, StoredSummary] = {}
    committed: dict[str, Hashes] = {}
    intact: list[_ReplicaCopy] = []
    for node, chunks in interval.chunks.items():
        mark = chunks[0].marked_through  # The replica has recorded this commit index.
        hashes: Hashes = {}
        copy = _equal_copy(intact, chunks, hashes)
        if copy is None:
            check = StoredCheck(group, choice, has_moves=has_moves)
            for read in _read_and_hash(chunks, hashes):
                batches = check.add(read)
                if batches and output is not None:
                    send_batches(output, group, read, batches, choice, is_marked=read.index <= mark)
            copy = _ReplicaCopy(hashes, check.finish())
            if copy.is_intact():
                intact.append(copy)
        summaries[node] = copy.summary
        # An interval is committed wholly or not at all, so its first index tells.
        if hashes and next(iter(hashes)) <= mark:
            committed[node] = copy.hashes
    return ComparedInterval(summaries, compare(committed, interval.bases))


def _equal_copy(intact: Sequence[_ReplicaCopy], chunks: Iterable[Chunk], hashes: Hashes) -> _ReplicaCopy | None:
    """The copy that has the same entries as `chunks`, if any. Fills `hashes`, unless `intact` is empty."""
    if not intact:
        return None
    errors = [read.error for read in _read_and_hash(chunks, hashes) if read.error]
    if errors:
        return None
    return next((copy for copy in intact if copy.hashes == hashes), None)


def _read_and_hash(chunks: Iterable[Chunk], hashes: Hashes) -> Iterator[ReadEntry]:
    for read in read_chunks(chunks):
        if (entry := read.entry) is not None:
            compacted = None if is_whole(entry) else replaced(entry)
            hashes[read.index] = EntryHash(entry.chain, read.chain_ok, compacted)
        yield read
