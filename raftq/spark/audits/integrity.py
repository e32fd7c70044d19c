"""Runs the audit `integrity`: verifies each Raft log's checksums and hash chain, and decodes it for other audits.

Three hashes are recomputed. The first scan of the files verifies each write unit (the bytes of one
append); the entries that it cannot read show as missing indexes. Each entry has a chain hash, a running hash of
the log, which is verified across units and segments. Each batch has its producer's checksum.

A compacted batch has no checksum. Its digest is in its entry, and the entry's chain hash covers that.
The scan also checks the kept files, which store the still needed messages of truncated entries
(`raftq.past.kept_file_reader`).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from raftq.base.batch import Header, Stamp
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.errors import RaftqError
from raftq.log.raft.entry import Entry
from raftq.spark.audit_report import Finding
from raftq.spark.audits.tally import FindingTally, violation
from raftq.spark.logs.log_rows import Publish, entry_publishes, verify_batch
from raftq.spark.logs.read_plan import PlannedReplica

NAME: Final = "integrity"


class ReadEntry(NamedTuple):
    """One index of a log, as it was read.

    If `entry` is None, either the entry was truncated and only its `kept` batches are left, or `error` says
    why it is unreadable. `chain_ok` is None if the previous chain hash is unknown, so that it was not verified.
    """

    index: int  # type: ignore[assignment]  # Shadows tuple.index.
    entry: Entry | None
    chain_ok: bool | None
    error: str | None = None
    kept: Sequence[Publish] = ()


Reader = Callable[[], Iterable[ReadEntry]]
"""Reads an interval of a log again. It can be pickled."""


class DecodedBatch(NamedTuple):
    """A stored batch. It has no header if it is compacted or unreadable."""

    stamp: Stamp
    data: memoryview
    header: Header | None
    is_compacted: bool
    is_valid: bool
    """Its checksum verifies; or, if it is compacted, the chain hash of its entry does."""


def decode(group: int, read: ReadEntry, tally: FindingTally) -> list[DecodedBatch]:
    """The batches of an entry, decompressed. Damage is added to `tally`."""
    error = read.error
    publishes = read.kept
    if read.entry is not None:
        try:
            publishes = entry_publishes(read.entry)
        except RaftqError as failure:
            error = str(failure)
    if error:
        tally.add(Finding.about(NAME, None, group, f"entry {read.index}: {error}"))
    elif read.chain_ok is False:
        detail = f"entry {read.index}: its hash chain does not verify"
        tally.add(Finding.about(NAME, None, group, detail))
    batches = []
    for stamp, stored, is_compacted in publishes:
        if is_compacted:
            data = stored
            header = None
            is_valid = read.chain_ok
        else:
            data, header, is_valid, problem = verify_batch(stamp, stored, check=True, contents=True)
            if problem:
                detail = f"entry {read.index}: {problem}"
                tally.add(violation(NAME, group, stamp.queue, stamp.partition, stamp.base_offset, detail))
        batches.append(DecodedBatch(stamp, data, header, is_compacted, bool(is_valid)))
    return batches


def check_replica(member: PlannedReplica, readable: RangeSet) -> Iterator[Finding]:
    """Report the damage that the scan found, and the replica's entries that are not among the `readable` ones."""
    replica = member.replica
    for problem in replica.problems:
        yield Finding.about(NAME, member.node, member.group, f"damaged: {problem}")
    for hole in holes(member.group, readable, replica.first_index, replica.last_index):
        yield hole._replace(node=member.node)


def holes(group: int, readable: RangeSet, first: int, last: int) -> Iterator[Finding]:
    for start, stop in readable.missing(first, last + 1):
        yield Finding.about(NAME, None, group, f"entries {start} to {stop - 1} are missing")
