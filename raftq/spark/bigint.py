"""Stores unsigned 64-bit numbers in signed columns, since Spark has no others."""


def signed(value: int) -> int:
    """An unsigned 64-bit number as the BIGINT with the same bits."""
    return value - (1 << 64) if value >> 63 else value
