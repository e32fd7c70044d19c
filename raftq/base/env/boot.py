"""Identifies the machine's boot, so that crash recovery knows whether the page cache may have been lost."""

from pathlib import Path

from xxhash import xxh3_64_intdigest

from raftq.base.env import Entropy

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


def is_boot_id_masked() -> bool:
    """Return whether another file is mounted over the boot id, as LXC and systemd-nspawn do in a container."""
    try:
        return _BOOT_ID.stat().st_dev != _BOOT_ID.parent.stat().st_dev
    except OSError:
        return False
