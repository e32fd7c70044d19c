"""Compresses and decompresses a batch's bodies, keys and headers.

    lz4     one LZ4 block, without the size that some libraries write before it
    zstd    one Zstandard frame that states the size of its content, without a dictionary

Rules:

1. Nodes store and deliver compressed batches unchanged. They decompress to forward dead letters, to
   split old batches, and for filters.
2. The libraries are imported on first use, and the error for a missing one gives the command that
   installs it.
3. The columns give the uncompressed size. No more is allocated, whatever the compressed bytes
   claim, and any other size is a ProtocolError.
"""

import sys
from importlib import import_module
from typing import Any, Final

from raftq.errors import NotInstalled, ProtocolError

Buffer = bytes | bytearray | memoryview

NOT_COMPRESSED: Final = 0
LZ4: Final = 1
ZSTD: Final = 2
CODECS: Final = {"none": NOT_COMPRESSED, "lz4": LZ4, "zstd": ZSTD}
"""Codec numbers by the values of a queue's `compression` option."""

_LIBRARIES: Final = {
    # The package lz4 has no wheel for Python 3.15, so installing it there needs a C compiler.
    LZ4: "lz4.block" if sys.version_info < (3, 15) else "raftq.base.batch.cramjam_lz4",
    ZSTD: "zstandard",
}


def compress(codec: int, blobs: Buffer) -> bytes:
    """Compress bytes with the codec of this number. Raises: NotInstalled."""
    library = _library(codec)
    if codec == LZ4:
        return bytes(library.compress(blobs, store_size=False))
    return bytes(library.ZstdCompressor().compress(blobs))


class Decompressor:
    """Decompresses with one codec, on one thread. Making one costs more than decompressing a small block.

    Raises: NotInstalled.
    """

    def __init__(self, codec: int) -> None:
        self._library = _library(codec)
        self._zstd = self._library.ZstdDecompressor() if codec == ZSTD else None
        self._refusal = self._library.ZstdError if codec == ZSTD else self._library.LZ4BlockError

    def decompress(self, packed: Buffer, size: int) -> bytes:
        """The `size` bytes that were compressed. Raises: ProtocolError."""
        blobs = b""
        try:
            if self._zstd is None:
                blobs = self._library.decompress(packed, uncompressed_size=size)
            elif self._library.frame_content_size(packed) == size:
                # Checked first, because the library allocates whatever size a frame claims.
                blobs = self._zstd.decompress(packed, allow_extra_data=False)
        except self._refusal as error:
            raise ProtocolError(f"a compressed batch cannot be unpacked: {error}") from error
        if len(blobs) != size:
            raise ProtocolError(f"a compressed batch does not hold the {size} bytes that it claims")
        return blobs


def decompress(codec: int, packed: Buffer, size: int) -> bytes:
    """The `size` bytes that were compressed.

    Raises: NotInstalled, ProtocolError.
    """
    return Decompressor(codec).decompress(packed, size)


def _library(codec: int) -> Any:
    name = _LIBRARIES[codec]
    try:
        return import_module(name)
    except ImportError as error:
        package = (error.name or name).partition(".")[0]
        raise NotInstalled(
            f"messages are compressed, and {package} is not installed here: pip install {package}"
        ) from error
