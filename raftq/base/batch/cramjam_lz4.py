"""A stand-in for `lz4.block`, built on the package cramjam, for Python versions that lz4 has no wheel for."""

from typing import Final

import cramjam

LZ4BlockError: Final = cramjam.DecompressionError


def compress(data: bytes, *, store_size: bool) -> bytes:
    return bytes(cramjam.lz4.compress_block(data, store_size=store_size))


def decompress(block: bytes, *, uncompressed_size: int) -> bytes:
    """Decompress a block that has no size before it. Raises: LZ4BlockError.

    Nodes must agree on which blocks are valid, and that takes two calls. The first pads a short
    result. The second returns the true length, but also accepts a size before the block.
    """
    padded = bytes(cramjam.lz4.decompress_block(block, output_len=uncompressed_size))
    scratch = bytearray(uncompressed_size)
    length = cramjam.lz4.decompress_block_into(block, scratch, output_len=uncompressed_size)
    return padded[:length]
