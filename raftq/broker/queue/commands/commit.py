"""COMMIT: a transaction's acks, followed in the same entry by its publishes.

    COMMIT | PUBLISH | PUBLISH ...

The publishes are ordinary commands, so a reader of the log can ignore transactions. The COMMIT header repeats
their stamps (their headers, with partition and offsets), so it describes the whole transaction and identifies the
commands that belong to it.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from raftq.base.batch import STAMP_BYTES, Stamp
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.core import DeliveryItem, ItemFields, encode_ack
from raftq.broker.queue.commands.origin import CommandSender


class Commit(NamedTuple):
    """Acknowledge `items` and publish the stamped batches, atomically."""

    by: CommandSender
    items: Sequence[DeliveryItem]
    stamps: tuple[Stamp, ...]


def encode_commit(by: CommandSender, items: Iterable[ItemFields], stamps: Iterable[bytes]) -> bytes:
    """The header of a proposal. Its stamps are placeholders until the leader assigns offsets."""
    acks = encode_ack(by, items)
    return b"".join((bytes((layout.COMMIT,)), acks[1:], *stamps))


def with_stamps(header: bytes, stamps: Sequence[bytes]) -> bytes:
    """Replace the header's stamps with the same number of new ones."""
    return b"".join((header[: len(header) - len(stamps) * STAMP_BYTES], *stamps))
