"""Defines the interface through which the publisher of `raftq replay` informs the simulated consumers.

Those run in the same task, and must know which recorded message each published one copies. `player` calls
the `PublishListener`, and `consumers.playing` implements it.
"""

from typing import NamedTuple, Protocol

import pyarrow as pa


class ReplayFlow(NamedTuple):
    """The messages that go from one source partition to one target partition. `queue` is the source's."""

    queue: str
    source_partition: int
    target_partition: int


class NumberedMessage(NamedTuple):
    """A message by the sequence number that the producer of its flow gave it."""

    flow: ReplayFlow
    sequence: int


class PublishListener(Protocol):
    """Is told of each batch that a replay publishes. `first` is the first of some consecutive messages of a flow."""

    def divide(self, queue: str, partition: int, rows: pa.RecordBatch) -> tuple[pa.RecordBatch, pa.RecordBatch]:
        """Of the rows of a source partition, those to publish ahead of the schedule, and those on it."""

    def sending(self, first: NumberedMessage, rows: pa.RecordBatch, *, is_stored: bool) -> list[int] | None:
        """The rows are about to be sent, unless an earlier attempt of the task has stored them.

        Returns their delays or due times as the column `due` of a batch, or None if none has one.
        """

    def stored(self, first: NumberedMessage, offsets: range) -> None:
        """The target has stored the messages at these offsets."""
