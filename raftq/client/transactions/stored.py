"""Describes what a commit has stored, and splits that among the transactions that shared the commit."""

from collections.abc import Sequence
from itertools import accumulate, groupby
from typing import NamedTuple

from raftq.base.ids import Offset
from raftq.base.wire.requests import Published
from raftq.client.producing.outgoing import SentBatch
from raftq.client.producing.receipts import Receipts


class CommitResult(NamedTuple):
    """The batches that a commit has stored. Each list has one item for each batch."""

    batches: list[Published]
    positions: list[list[int]]
    """Where the batch's messages are among all that were sent, in ascending order."""
    sent: list[SentBatch]

    def receipts(self) -> Receipts:
        positions = self.positions if len(self.batches) > 1 else None
        return Receipts(self.batches, positions, self.sent)

    def split(self, counts: Sequence[int]) -> list["CommitResult"]:
        """Split the result among transactions that have sent `counts` messages, one after another."""
        parts = [CommitResult([], [], []) for _ in counts]
        starts = [0, *accumulate(counts)]
        senders = [member for member, count in enumerate(counts) for _ in range(count)]
        for batch, positions, sent in zip(self.batches, self.positions, self.sent, strict=True):
            offset = batch.base_offset
            for member, run in groupby(positions, senders.__getitem__):
                own_positions = [position - starts[member] for position in run]
                part = parts[member]
                part.batches.append(batch._replace(base_offset=offset, count=len(own_positions)))
                part.positions.append(own_positions)
                part.sent.append(sent)
                offset = Offset(offset + len(own_positions))
        return parts
