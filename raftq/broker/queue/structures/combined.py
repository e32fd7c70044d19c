"""Stores several `SnapshotChunks` as one snapshot value.

A structure uses this to save its indexes along with its data. Snapshots below feature level 3 have only the data.
"""

from collections.abc import Iterator, Sequence
from itertools import accumulate, chain, pairwise

import cbor2

from raftq.broker.queue.structures.chunks import Inline, SnapshotChunks, as_bytes
from raftq.broker.queue.structures.deferred import LazyChunks


def combine(values: Sequence[SnapshotChunks], inline: Inline = as_bytes) -> SnapshotChunks:
    """Join values into one. Its first part lists how many parts each value has, and their parts follow.

    Without values, the result has no parts. `inline` must ignore the parts that it is passed.
    """

    def canonical(_: Sequence[bytes]) -> Iterator[bytes]:
        for value in values:
            yield from value.canonical(value.parts)
            yield b"\xff"

    counts = [len(value.parts) for value in values]
    parts = LazyChunks(1 + sum(counts), lambda: chain([cbor2.dumps(counts)], *(value.parts for value in values)))
    return SnapshotChunks(parts if values else (), inline, canonical)


def separate(stored: SnapshotChunks) -> list[SnapshotChunks]:
    """Undo `combine` for a value from a snapshot of feature level 3 or later."""
    starts = accumulate(cbor2.loads(stored.parts[0]), initial=1)
    return [SnapshotChunks(stored.parts[start:stop]) for start, stop in pairwise(starts)]
