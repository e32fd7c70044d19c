"""Verifies the checksums and the hash chain of every log, and decodes it for the other checks.

Three hashes are recomputed. The scan that plans the read verifies each write unit; the entries that it
cannot read show as missing indexes. The hash chain is verified over every entry, across units and
segments. Each batch has its producer's checksum.

A compacted batch has no checksum. Its digest is in its entry, and the entry's chain value covers that.
The scan also reports kept files that are damaged or lack a needed message (`raftq.past.kept_checks`).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from raftq.batch import Header, Stamp
from raftq.errors import RaftqError
from raftq.queue.structures.ranges import RangeSet
from raftq.raft.entry import Entry
from raftq.spark.audits.tally import Tally
from raftq.spark.logs.plan import Planned
from raftq.spark.logs.rows import Publish, entry_publishes, verify_batch
from raftq.spark.report import Finding

NAME: Final = "integrity"


class ReadEntry(NamedTuple):
    """Without `entry`, either only its `kept` batches are left, or `error` says why it is unreadable."""

    index: int  # type: ignore[assignment]  # Shadows tuple.index.
    entry: Entry | None
    chain_ok: bool | None
    error: str | None = None
    kept: Sequence[Publish] = ()


Reader = Callable[[], Iterable[ReadEntry]]


class Decoded(NamedTuple):
    """A stored batch. It has no header if it is compacted or unreadable."""

    stamp: Stamp
    data: memoryview
    header: Header | None
    is_compacted: bool
    is_valid: bool


def decode(group: int, read: ReadEntry, tally: Tally) -> list[Decoded]:
    """The batches of an entry, decompressed. Damage is added to `tally`."""
    index, entry, chain_ok, error, found = read
    try:
        found = found if entry is None else entry_publishes(entry)
    except RaftqError as failure:
        error = str(failure)
    if error or chain_ok is False:
        detail = f"entry {index}: {error or 'its hash chain does not verify'}"
        tally.add(Finding.about(NAME, None, group, detail))
    batches = []
    for stamp, stored, is_compacted in found:
        if is_compacted:
            batches.append(Decoded(stamp, stored, None, True, bool(chain_ok)))
            continue
        data, header, checksum_ok, problem = verify_batch(stamp, stored, check=True, contents=True)
        if problem:
            tally.add(Finding(NAME, False, None, group, *stamp[:3], f"entry {index}: {problem}"))
        batches.append(Decoded(stamp, data, header, False, bool(checksum_ok)))
    return batches


def check_replica(one: Planned, held: RangeSet) -> Iterator[Finding]:
    """What the scan found, and the entries that the replica should have but that are not `held`."""
    for problem in one.replica.problems:
        yield Finding.about(NAME, one.node, one.group, f"damaged: {problem}")
    for hole in holes(one.group, held, one.replica.first_index, one.replica.last_index):
        yield hole._replace(node=one.node)


def holes(group: int, held: RangeSet, first: int, last: int) -> Iterator[Finding]:
    for start, stop in held.missing(first, last + 1):
        yield Finding.about(NAME, None, group, f"entries {start} to {stop - 1} are missing")
