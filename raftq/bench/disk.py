"""Measures the disk's own throughput, as a yardstick for the benchmarks.

It limits every broker that syncs each message on three nodes.

Three files grow at once, as the logs of three nodes do, and are synced every 2 MiB. Overwriting a
file can be twice as fast, but logs append. Synced pages are dropped from the cache, or the figure would
show what the kernel spends on fresh pages.
"""

import ctypes
import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from raftq.base.env.disk import drop_cache, sync_data
from raftq.base.limits import MIB
from raftq.bench.results import NODES

_STEP_BYTES: Final = MIB
_SYNC_BYTES: Final = 2 * MIB


def synced_per_second(seconds: float) -> float:
    """Bytes per second of all three files, in the temporary directory. Blocks. Raises: OSError."""
    with tempfile.TemporaryDirectory(prefix="raftq-disk-") as directory, ThreadPoolExecutor(NODES) as pool:
        begun = time.monotonic()
        files = [Path(directory) / str(number) for number in range(NODES)]
        written = sum(pool.map(_grow, files, [begun + seconds] * NODES))
        return written / (time.monotonic() - begun)


def flush() -> None:
    """Write out what is cached for the file system of the temporary directory. Blocks."""
    descriptor = os.open(tempfile.gettempdir(), os.O_RDONLY)
    try:
        ctypes.CDLL(None).syncfs(descriptor)
    finally:
        os.close(descriptor)


def _grow(path: Path, end: float) -> int:
    """Append and sync until `end`; returns the bytes written."""
    step = os.urandom(_STEP_BYTES)
    written = 0
    with path.open("wb", buffering=0) as file:
        while not written or time.monotonic() < end:
            for _ in range(_SYNC_BYTES // _STEP_BYTES):
                written += file.write(step)
            sync_data(file.fileno())
            drop_cache(file.fileno(), written)
    return written
