"""Records, outside the segments, how far a log was synced when it was closed.

Within a segment, only later units prove that a unit was synced. A truncated file or a zeroed last sector takes
those with it, and what is left looks like a shorter, healthy log. The record is the name of an empty file. It
needs no sync and no space: it is made after the units are durable, so losing it only loses the proof.
"""

import re
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from raftq.base.env import Disk
from raftq.log.storage.segment import segment_name

_NAME: Final = re.compile(r"closed-(?P<segment>\d+)-(?P<unit>\d+)")


def record(disk: Disk, directory: str, *, segment: int, unit: int) -> None:
    """Record that the log is synced through this unit, and ends in this segment. Disk errors are ignored."""
    with suppress(OSError):
        disk.open(f"{directory}/closed-{segment}-{unit}", create=True).close()


def synced_through(names: Collection[str]) -> int:
    """The highest unit number that a directory's names prove to be synced; 0 if there is none.

    A missing segment is left to the index files, because an audit tells an incomplete copy from a damaged log.
    """
    records = filter(None, map(_NAME.fullmatch, names))
    return max((int(each["unit"]) for each in records if segment_name(int(each["segment"])) in names), default=0)


def forget(disk: Disk, directory: str, names: Collection[str]) -> None:
    """Delete the records, once a newer segment proves the same. Raises: OSError."""
    for name in filter(_NAME.fullmatch, names):
        disk.remove(f"{directory}/{name}")
