"""Measures some messages of a batch as if they had been sent without the others, for retention by size.

The result is the same whether a replica has the whole batch, or has split it into one-message batches
(`splitting.py`). `raftq.log.storage.retained_size` uses it.
"""

from typing import Final

from raftq.base.batch.codecs import CODECS, NOT_COMPRESSED, compress
from raftq.base.batch.format import HEADER_BYTES, Buffer, Header, blobs_start, column, columns_bytes

_LENGTH_COLUMNS: Final = ("body_length", "key_length", "header_length")
_COMPRESSION_MARGIN: Final = 16
"""One part in this many of a compressed size is not counted.

A codec can do slightly worse with fewer messages, or in another version. Without a margin, removing a
message could make a partition count as larger.
"""


class BatchRemainder:
    """The messages that are left of one batch, in parts that can only be dropped whole."""

    def __init__(self, flags: int, codec: int) -> None:
        """`codec` is the strongest with which the batch may have been sent."""
        self._flags = flags
        self._codec = codec
        self._counts: list[int] = []
        self._blobs: tuple[list[bytes], ...] = ([], [], [])
        """The bodies, the keys and the headers, with one item for each part."""
        self._longest = [0, 0, 0]

    def add(self, data: Buffer, header: Header, ranges: list[tuple[int, int]]) -> None:
        """Add a part: the messages in these ascending ranges of positions in an unpacked batch."""
        self._counts.append(sum(stop - start for start, stop in ranges))
        cursor = blobs_start(header)
        for kind, name in enumerate(_LENGTH_COLUMNS):
            lengths = column(data, header, name)
            if lengths is None:
                continue
            pieces = []
            position = 0
            for start, stop in ranges:
                begin = cursor + sum(lengths[position:start])
                cursor = begin + sum(lengths[start:stop])
                pieces.append(data[begin:cursor])
                self._longest[kind] = max(self._longest[kind], *lengths[start:stop])
                position = stop
            cursor += sum(lengths[position:])
            self._blobs[kind].append(b"".join(pieces))

    @property
    def message_bytes(self) -> int:
        """The size of the bodies, keys and headers, before compression."""
        return sum(sum(map(len, blobs)) for blobs in self._blobs)

    @property
    def largest_single(self) -> int:
        """A bound on the size of any one message as a batch of its own."""
        return HEADER_BYTES + columns_bytes(self._flags, 1) + sum(self._longest)

    def size(self, first_part: int = 0) -> int:
        """The size of one batch with the parts from this one on. Raises: NotInstalled."""
        payload = b"".join([b"".join(blobs[first_part:]) for blobs in self._blobs])
        size = len(payload)
        for codec in CODECS.values():
            if NOT_COMPRESSED < codec <= self._codec:
                packed = len(compress(codec, payload))
                size = min(size, packed - packed // _COMPRESSION_MARGIN)
        return HEADER_BYTES + columns_bytes(self._flags, sum(self._counts[first_part:])) + size


def largest_single(data: Buffer, header: Header) -> int:
    """`BatchRemainder.largest_single` for all messages of a batch, which need not be unpacked."""
    longest = [max(column(data, header, name) or (0,)) for name in _LENGTH_COLUMNS]
    return HEADER_BYTES + columns_bytes(header.flags, 1) + sum(longest)
