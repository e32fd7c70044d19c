"""Decides what a restore does about the time that has passed since its backup. Pure.

Messages are due and expire at their original times, as after an outage. But an old backup may consist of expired
messages, and restoring it would then restore nothing. So the operator chooses what becomes of them.

The clock also decides where new offsets begin (`raftq.base.jumps`), so a restore checks it.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from raftq.base.jumps import LAST_FLOOR, floor_at
from raftq.base.limits import SECOND
from raftq.base.text.parsing import exact_duration
from raftq.base.text.plurals import abridged, counted
from raftq.errors import InvalidArgument

_QUEUES_SHOWN: Final = 10
_CLOCK_TOLERANCE_US: Final = 300 * SECOND


class IfExpired(StrEnum):
    """What to do if unfinished messages have expired since the backup."""

    EXPIRE = "expire"
    """They expire on arrival: they are discarded or dead-lettered, as their queue says."""
    SHIFT = "shift"
    """Every restored message gets the time to live that it had left at the backup."""


def check_clock(now: int, *, cut_at: int) -> None:
    """Raise InvalidArgument if the target's time `now` cannot be right for a backup of the time `cut_at`."""
    if now < cut_at - _CLOCK_TOLERANCE_US:
        distance = exact_duration((cut_at - now) // SECOND)
        problem = f"is {distance} before the backup was made, so new messages could get the offsets of lost ones"
    elif floor_at(now) == LAST_FLOOR:
        problem = "is past the year 2079, so offsets would jump to the end of their range for good"
    else:
        return
    raise InvalidArgument(
        f"the cluster's clock {problem}. Nothing was restored; set the clocks of its nodes, or add --accept-clock "
        "if they are right"
    )


def would_expire(queues: Mapping[str, int]) -> InvalidArgument:
    """The refusal of a restore that needs this choice. `queues` has the number of such messages in each."""
    messages = counted(sum(queues.values()), "unfinished message")
    counts = abridged([f"{count} in {name!r}" for name, count in queues.items()], _QUEUES_SHOWN)
    return InvalidArgument(
        f"{messages} would expire on arrival ({counts}), so the restore has not begun. `--if-expired expire` lets "
        "them expire. `--if-expired shift` gives all messages the time to live that they had left at the backup",
        reason="would_expire",
    )
