"""Checks one interval of a Raft log on all replicas that have it, in a task of an audit.

Decoding the batches is the costly part, so only the first replica is decoded. The others recompute their hash
chains, and share its summary if their hashes are equal. A replica that differs, by damage or by compaction, is
decoded too.

Equal chain hashes (each entry's running hash) prove equal bytes only where they verify. So a summary is shared
only if every chain hash verified and nothing was violated; otherwise one replica's damage would be reported for
an intact one.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from raftq.log.raft.entry import is_whole, replaced
from raftq.spark.audits import replicas
from raftq.spark.audits.buckets import send_batches
from raftq.spark.audits.cuts import ReplicaInterval
from raftq.spark.audits.integrity import ReadEntry
from raftq.spark.audits.stored import StoredCheck, StoredSummary
from raftq.spark.logs.copies import CopyChoice
from raftq.spark.logs.plan import Chunk
from raftq.spark.logs.rows import entry_rows, publishes
from raftq.spark.shuffle import ShuffleOutput


class ComparedInterval(NamedTuple):
    """The summary of each node's copy of an interval, and their differences."""

    copies: dict[str, StoredSummary]
    comparison: replicas.ReplicaComparison


class _ReplicaCopy(NamedTuple):
    hashes: replicas.Hashes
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
    """Check and compare the replicas' copies. With `output`, batches are also sent to the audit `acknowledged`."""
    group = interval.group
    summaries: dict[str, StoredSummary] = {}
    committed: dict[str, replicas.Hashes] = {}
    intact: list[_ReplicaCopy] = []
    for node, chunks in interval.chunks.items():
        mark = chunks[0].marked_through  # The replica has recorded this commit index.
        hashes: replicas.Hashes = {}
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
    return ComparedInterval(summaries, replicas.compare(committed, interval.bases))


def _equal_copy(
    intact: Sequence[_ReplicaCopy], chunks: Iterable[Chunk], hashes: replicas.Hashes
) -> _ReplicaCopy | None:
    """The copy that has the same entries as `chunks`, if any. Fills `hashes`, unless `intact` is empty."""
    if not intact:
        return None
    errors = [read.error for read in _read_and_hash(chunks, hashes) if read.error]
    if errors:
        return None
    return next((copy for copy in intact if copy.hashes == hashes), None)


def _read_and_hash(chunks: Iterable[Chunk], hashes: replicas.Hashes) -> Iterator[ReadEntry]:
    for read in read_chunks(chunks):
        if (entry := read.entry) is not None:
            compacted = None if is_whole(entry) else replaced(entry)
            hashes[read.index] = replicas.EntryHash(entry.chain, read.chain_ok, compacted)
        yield read
