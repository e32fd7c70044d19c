"""Encodes and decodes one partition's state as the stream of bytes that moves, backups and standbys transfer.

    "rqps" | version u8 | a snapshot item with its chunks (`snapshots.chunks`) | xxh3 of all before, u64

The item has the partition and its guests (proxy sessions) as snapshots store them. The version says
which feature level a group needs to load it, so that an older release refuses the state instead of dropping
part of it:

    7   level 10  it has a jump, or a subscription has options of its own, is in a seek, is matching stored messages,
                  or has skipped or redelivered a message that is still in flight
    6   level 9   the partition `needs_level_9`
    5   level 8   it has a subscription whose filter has changed
    4   level 7   it has had a subscription with a filter
    3   level 6   it has removed or forgotten keys, or used erasure
    2   level 5   it has replaced old messages' records by totals (`is_folded`), or has `index_keys`
    1             any other

A standby gets one checkpoint of the primary's state after another. Each is sent as a *delta*, a binary diff against
an earlier one, so that the standby's log grows only with the changes. A delta is a sequence of

    position u64 | copied u32 | length u32 | `length` bytes

each of which stands for `copied` bytes of the base from `position` on, followed by its own bytes.

Both sides of a move log `totals_digest`, a hash of the state's message counts, so that an audit can compare them.
"""

from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from struct import Struct
from typing import Final

from xxhash import xxh3_64, xxh3_64_intdigest

from raftq.base import levels
from raftq.base.batch import Buffer
from raftq.base.limits import KIB
from raftq.base.reserved_names import STAND_IN_SUBSCRIPTION
from raftq.broker.queue.snapshots import encoding
from raftq.broker.queue.snapshots.chunks import FRAME, CapturedItem, SliceReader, read_item
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.transit import DetachedPartition
from raftq.errors import Corrupted, RaftqError, UnsupportedVersion

_MAGIC: Final = b"rqps"
_RULES: Final = {
    1: levels.BASE,
    2: levels.KEPT_FILES,
    3: levels.REMOVAL,
    4: levels.FILTERS,
    5: levels.FILTER_CHANGES,
    6: levels.SPARED_REDRIVES,
    7: levels.SUBSCRIPTION_POLICIES,
}
"""The feature that each version needs."""
_KIND: Final = 1
_CHECKSUM_BYTES: Final = 8

PART_BYTES: Final = 256 * KIB
"""What one delta expands to. Only the last of a sequence is shorter."""

_RECORD: Final = Struct("<QII")
_BLOCK_BYTES: Final = 128
_SEARCH_BYTES: Final = 128 * KIB
"""How far from its expected position a block is looked for."""


def _version_for(partition: Partition) -> int:
    if partition.needs_level_10:
        return 7
    if partition.needs_level_9:
        return 6
    if partition.has_changed_filter:
        return 5
    if partition.has_filtered:
        return 4
    if partition.is_opted_in:
        return 3
    return 2 if partition.needs_level_5 else 1


def level_for(partition: Partition) -> int:
    """The feature level that the partition's state needs."""
    return _RULES[_version_for(partition)].level


def needed_level(parts: Iterable[bytes]) -> int:
    """Return the feature level that an encoded state needs. It is 1 for data that `decode` refuses."""
    head = bytes(islice(chain.from_iterable(parts), len(_MAGIC) + 1))
    if head[:-1] != _MAGIC:
        return levels.BASE.level
    return _RULES.get(head[-1], levels.BASE).level


def encode(export: DetachedPartition, *, is_external: bool = False) -> Iterator[bytes]:
    """Yield the stream in parts. The first step captures the state, and an empty part only yields control.

    It `is_external` if it is for a backup or another cluster.
    """
    values = encoding.export_values(export, is_external=is_external)
    item = CapturedItem(_KIND, values, levels.CHUNKED_SNAPSHOTS.level)
    whole = xxh3_64()
    version = _version_for(export.partition)
    for piece in chain((_MAGIC + bytes((version,)),), item.stream()):
        whole.update(piece)
        yield piece
    yield whole.digest()


def with_losses(stream: Iterator[bytes], lost: Iterable[tuple[int, int]]) -> Iterator[bytes]:
    """Re-encode a state so that these discarded messages also count as lost. A part may be empty, as in `encode`."""
    parts = []
    for part in stream:
        parts.append(part)
        yield b""
    decoding = decode(parts)
    try:
        while True:
            next(decoding)
            yield b""
    except StopIteration as end:
        export: DetachedPartition = end.value
    partition = export.partition
    partition.bounds.note_lost(lost)
    yield from encode(export)


def decode(parts: Iterable[bytes]) -> Generator[None, None, DetachedPartition]:
    """Read a stream in steps, wherever its parts are divided. Raises: Corrupted, UnsupportedVersion."""
    whole = xxh3_64()
    last = b""  # These bytes are not hashed yet, because they may be the checksum itself.

    def hashed() -> Iterator[bytes]:
        nonlocal last
        for part in parts:
            data = last + part
            whole.update(data[:-_CHECKSUM_BYTES])
            last = data[-_CHECKSUM_BYTES:]
            yield part

    reader = SliceReader(hashed())
    try:
        if reader.read(len(_MAGIC)) != _MAGIC:
            raise Corrupted("the data is not the state of a partition")
        [version] = reader.read(1)
        if version not in _RULES:
            raise UnsupportedVersion(f"a partition's state has version {version}; upgrade raftq")
        values = yield from read_item(reader, *FRAME.unpack(reader.read(FRAME.size)))
        checksum = reader.read(_CHECKSUM_BYTES)
        if not reader.at_end() or checksum != whole.digest():
            raise Corrupted("the state of a partition does not match its checksum")
        return (yield from encoding.read_export(values))
    except RaftqError:
        raise
    except Exception as error:
        raise Corrupted("the state of a partition cannot be read") from error


@dataclass(slots=True)
class _DeltaRecord:
    """One record of a delta: `copied` bytes of the base from `position` on, followed by the bytes `own`."""

    position: int
    copied: int
    own: bytearray

    def encoded(self) -> bytes:
        return _RECORD.pack(self.position, self.copied, len(self.own)) + self.own


def encode_delta(data: bytes, base: bytes) -> Iterator[bytes]:
    """Yield one delta against `base` for each `PART_BYTES` of the data."""
    drift = 0  # The last found block's position in the base, less that in the data.
    misses = 0  # The blocks since that one.
    for first in range(0, len(data), PART_BYTES):
        end = min(first + PART_BYTES, len(data))
        records = [_DeltaRecord(0, 0, bytearray())]
        for at in range(first, end, _BLOCK_BYTES):
            block = data[at : min(at + _BLOCK_BYTES, end)]
            found = at + drift
            if not base.startswith(block, found):
                misses += 1
                # Searches become rare within a long stretch of new bytes.
                is_due = misses < 8 or not misses % 32
                low = max(found - _SEARCH_BYTES, 0)
                found = base.find(block, low, found + _SEARCH_BYTES) if is_due else -1
            last = records[-1]
            if found < 0:
                last.own += block
                continue
            drift = found - at
            misses = 0
            if not last.own and found == last.position + last.copied:
                last.copied += len(block)
            else:
                records.append(_DeltaRecord(found, len(block), bytearray()))
        yield b"".join([record.encoded() for record in records])


def expand_delta(delta: Buffer, base: Sequence[bytes]) -> bytes:
    """The part that a delta stands for. `base` has the parts of the earlier version. Raises: Corrupted."""
    view = memoryview(delta)
    part = bytearray()
    while len(view) >= _RECORD.size:
        position, copied, length = _RECORD.unpack_from(view)
        own = view[_RECORD.size :][:length]
        view = view[_RECORD.size + length :]
        stop = len(part) + copied
        if len(own) < length or stop + length > PART_BYTES:
            raise Corrupted("a delta is cut short, or expands to too much")
        while len(part) < stop:
            number, at = divmod(position, PART_BYTES)
            some = base[number][at : at + stop - len(part)] if number < len(base) else b""
            if not some:
                raise Corrupted("a delta refers to bytes that its base lacks")
            part += some
            position += len(some)
        part += own
    if len(view):
        raise Corrupted("a delta has trailing bytes")
    return bytes(part)


def totals_digest(partition: Partition) -> int:
    """A number that is equal before and after a move, and never 0. It takes no time per message.

    Logs store it, so a change to these tuples would fail the audit of every earlier move.
    """
    subscriptions = [
        (
            name,
            each.start,
            each.ready_queue.messages,
            each.in_flight_messages,
            each.delayed_messages,
            each.settled,
            each.dead.messages,
            sum(each.discarded.values()),
        )
        for name, each in sorted(partition.subscriptions.items())
        if name != STAND_IN_SUBSCRIPTION  # Only a copy has it.
    ]
    sizes = len(partition.producers), len(partition.dedup), len(partition.cursors)
    totals = (partition.next_offset, partition.backlog.messages, partition.backlog.message_bytes, sizes)
    return xxh3_64_intdigest(repr((totals, subscriptions)).encode()) >> 1 or 1
