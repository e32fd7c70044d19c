"""Defines the receipts that sends return. They are built lazily from their batch's response, on access."""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple, Self, cast, overload

from raftq.base.batch import key_hash
from raftq.base.ids import GroupId, Index, Offset, PartitionNumber, Term
from raftq.base.wire.requests import ACKS_NAMES, NO_OFFSET, Published
from raftq.client import legacy
from raftq.client.producing.outgoing import OutgoingBatch, SentBatch


class _ReceiptFields(NamedTuple):
    partition: PartitionNumber
    offset: Offset
    term: Term
    index: Index  # type: ignore[assignment]  # Shadows tuple.index.
    chain: bytes
    acks: str
    duplicate: bool
    group: GroupId


class Receipt(_ReceiptFields):
    """The position of a published message.

    Attributes:
        partition: The number of its partition.
        offset: Its offset in the partition, or -1 unless `acks` is "quorum".
        term: The Raft term of its log entry.
        index: The index of that entry.
        chain: The log's hash chain at `index`.
        acks: "quorum", "leader" or "none". The position is final only with "quorum".
        duplicate: Its `dedup_id` was already known, and `offset` is that of the original. The
            client's own retries do not set this.
        group: The Raft group that stores the partition.
    """

    # Libraries that validate a named tuple would take an annotation here for a ninth field.
    sent_batch = cast("SentBatch | None", None)
    """Internal: identifies the stored batch. A receipt that a program has built lacks it.

    It is not a tuple field, because programs unpack receipts."""
    _version = cast("int | None", None)

    @property
    def version(self) -> int | None:
        """The version of the message's key just after its append or transaction, for `expected_versions`.

        It is None if the message has no key, if its queue lacks `index_keys`, or if it was neither
        appended nor sent in a transaction.
        """
        return self._version

    @property
    def queue_id(self) -> int | None:
        """The `id` of the queue that stored the message. None in a receipt that was built from its fields."""
        return None if self.sent_batch is None else self.sent_batch.queue


def receipt_of(published: Published, position: int, sent: SentBatch | None = None) -> Receipt:
    """Return the receipt of the message at `position` of a batch."""
    group, partition, base, _, acks, _, term, index, chain, repeated = published
    offset, duplicate = -1 if base == NO_OFFSET else base + position, False
    if repeated:
        at = bisect_left(repeated, (position, 0))
        if at < len(repeated) and repeated[at][0] == position:
            offset, duplicate = repeated[at][1], True
    # Avoids the Python-level call in the NamedTuple's constructor.
    fields = (partition, offset, term, index, chain, ACKS_NAMES[acks], duplicate, group)
    receipt = tuple.__new__(Receipt, fields)
    receipt.sent_batch = sent
    return receipt


def receipt_in(batch: OutgoingBatch, position: int) -> Receipt:
    """Return the receipt of a message of a finished batch, which may have been split. Raises: the message's error."""
    batch, position = batch.locate(position)
    return receipt_of(batch.result(), position, batch.sent)


def receipt_at(partition: int, offset: int, batch: SentBatch | None) -> Receipt:
    """Rebuild as much of a send's receipt as `message_status` and `cancel` need."""
    fields: dict[str, Any] = dict.fromkeys(Receipt._fields)
    fields.update(partition=partition, offset=offset)
    receipt = Receipt(**fields)
    receipt.sent_batch = batch
    return receipt


class PendingReceipt:
    """The future receipt of a submitted message. Await it, or rely on `Producer.flush`."""

    __slots__ = ("_batch", "_has_raised", "_position")

    def __init__(self, batch: OutgoingBatch, position: int) -> None:
        self._batch = batch
        self._position = position
        self._has_raised = False

    def done(self) -> bool:
        """Return whether the send has succeeded or failed."""
        return self._batch.is_done

    def result(self) -> Receipt:
        """Return the receipt. Call it once `done` is true; the blocking form waits by itself.

        Raises:
            RaftqError: The send failed.
        """
        batch, position = self._batch.locate(self._position)
        if batch.untold is not None and not self._has_raised:
            self._has_raised = True
            batch.untold.count -= 1
        return receipt_of(batch.result(), position, batch.sent)

    def peek(self) -> Receipt:
        """Internal: as `result`, but an error does not count as told to the program."""
        return receipt_in(self._batch, self._position)

    def when_done(self, callback: Callable[[], None]) -> None:
        """Internal: call `callback` on the loop once `done` is true."""
        self._batch.wait(asyncio.get_running_loop()).add_done_callback(lambda _: callback())

    def __await__(self) -> Generator[Any, None, Receipt]:
        yield from self._batch.wait(asyncio.get_running_loop())
        return self.result()


class Receipts(Sequence[Receipt]):
    """One receipt per message, in the order of the messages."""

    __slots__ = ("_batches", "_ends", "_places", "_positions", "_versions", "sent_batches")

    def __init__(
        self,
        batches: list[Published],
        positions: list[list[int]] | None = None,
        sent_batches: Sequence[SentBatch | None] = (),
    ) -> None:
        self._batches = batches
        self.sent_batches = sent_batches or [None] * len(batches)
        """Internal: one for each of `batches`."""
        self._positions = positions
        """The messages in each batch; None if the batches are in input order."""
        self._ends = [batches[0].count] if len(batches) == 1 else list(accumulate(each.count for each in batches))
        self._places: dict[int, tuple[int, int]] | None = None
        self._versions: list[int | None] | None = None

    @classmethod
    def of_batch(cls, batch: OutgoingBatch) -> Self:
        """Internal: return the receipts of one finished batch. Raises: the batch's error."""
        return cls([batch.result()], None, [batch.sent])

    def __setstate__(self, state: tuple[None, dict[str, Any]]) -> None:
        _, slots = state
        for name, value in legacy.with_added_slots(slots).items():
            setattr(self, name, value)

    def set_versions(self, keys: Sequence[bytes | None]) -> None:
        """Internal: compute each receipt's `version`. `keys` has each message's key, or None for no version.

        A node's version of a key is the offset of the last message with the key's hash. Only these
        messages count, even if they shared a commit with others. A version that included another
        caller's write would let this caller overwrite it unseen.
        """
        versions: list[int | None] = [None] * len(keys)
        by_queue: dict[int | None, dict[int, int]] = {}
        positions: Sequence[Sequence[int]] = self._positions or [range(*ends) for ends in pairwise([0, *self._ends])]
        # A key's batches are in the order of its messages, so this meets its last message first.
        for batch, sent, own in reversed(list(zip(self._batches, self.sent_batches, positions, strict=True))):
            last_offsets = by_queue.setdefault(None if sent is None else sent.queue, {})
            offsets = range(batch.base_offset, batch.base_offset + batch.count)
            for position, offset in zip(reversed(own), reversed(offsets), strict=True):
                if key := keys[position]:
                    versions[position] = last_offsets.setdefault(key_hash(key), offset)
        self._versions = versions

    @property
    def batches(self) -> list[Published]:
        """The batches that hold these messages."""
        return self._batches

    def __len__(self) -> int:
        return self._ends[-1] if self._ends else 0

    def _place(self, position: int) -> tuple[int, int]:
        """Return the number of a message's batch, and its position in it."""
        if self._positions is None:
            number = bisect_right(self._ends, position)
            return number, position - (self._ends[number - 1] if number else 0)
        if self._places is None:
            self._places = {
                message: (number, within)
                for number, some in enumerate(self._positions)
                for within, message in enumerate(some)
            }
        return self._places[position]

    @overload
    def __getitem__(self, position: int) -> Receipt: ...

    @overload
    def __getitem__(self, position: slice) -> list[Receipt]: ...

    def __getitem__(self, position: int | slice) -> Receipt | list[Receipt]:
        if isinstance(position, slice):
            return [self[each] for each in range(*position.indices(len(self)))]
        if self._positions is None and self._ends and 0 <= position < self._ends[0]:
            receipt = receipt_of(self._batches[0], position, self.sent_batches[0])
        else:
            if position < 0:
                position += len(self)
            if not 0 <= position < len(self):
                raise IndexError("no such receipt")
            number, within = self._place(position)
            receipt = receipt_of(self._batches[number], within, self.sent_batches[number])
        if self._versions is not None:
            receipt._version = self._versions[position]  # noqa: SLF001
        return receipt

    def __repr__(self) -> str:
        return f"<{len(self)} receipts>"
