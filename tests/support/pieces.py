"""Builds pieces of kept files."""

from collections.abc import Sequence

from raftq.log.storage.kept.kept_format import KeptPiece, PieceBuilder, PlacementKey, StoredBatch


def encode_piece(
    key: PlacementKey, batches: Sequence[StoredBatch], *, file: int, position: int
) -> tuple[KeptPiece, bytes]:
    """Encode a whole piece at once."""
    builder = PieceBuilder(key)
    for batch in batches:
        builder.add(batch)
    return builder.encode(file=file, position=position)
