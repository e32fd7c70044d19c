"""Identifies the machine's boot, so that crash recovery knows whether the page cache may have been lost."""

from pathlib import Path

from xxhash import xxh3_64_intdigest

from raftq.env import Entropy

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def boot_number(entropy: Entropy) -> int:
    """The kernel's boot id as a number. Without one, every process counts as a new boot."""
    return kernel_boot_number() or entropy.bits(64)


def kernel_boot_number() -> int | None:
    """The kernel's boot id as a number other than 0, or None if it has none."""
    try:
        return xxh3_64_intdigest(_BOOT_ID.read_bytes()) or 1
    except OSError:
        return None
